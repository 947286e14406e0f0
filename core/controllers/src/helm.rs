//! The Helm controller: installs, upgrades and uninstalls the release of each of k3s's HelmChart
//! objects, by running `helm` in a Job.
//!
//! A chart has at most one Job. The Job's ServiceAccount is bound to `cluster-admin`, so it and the
//! binding exist only until the Job has finished.

mod job;
mod spec;

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    Ask, CUSTOM_KINDS, CachedObject, Controller, Ctx, DEFINITIONS, Delta, Event, EventKind,
    InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::fields::{ENDPOINTS, JOBS, NAMESPACES, SERVICE_ACCOUNTS, items, text};
use job::{Action, BINDING_PREFIX, Run};
pub use spec::review;
use spec::{Inputs, secret_names};

/// The image of the Jobs unless a flag or the chart names another: that of k3s.
pub const DEFAULT_IMAGE: &str = "rancher/klipper-helm:v0.13.3-build20260727";
/// The only namespace whose HelmCharts are installed by default.
pub const DEFAULT_NAMESPACE: &str = "kube-system";

const API_VERSION: &str = "helm.cattle.io/v1";
const KIND: &str = "HelmChart";
const CHARTS: Resource = Resource::new(API_VERSION, "helmcharts");
const CONFIGS: Resource = Resource::new(API_VERSION, "helmchartconfigs");
const SECRETS: Resource = Resource::new("v1", "secrets");
const BINDINGS: Resource = Resource::new("rbac.authorization.k8s.io/v1", "clusterrolebindings");
const FINALIZER: &str = "knarr.io/helm-uninstall";
/// The annotation with the hash of the inputs that were last installed.
const APPLIED: &str = "knarr.io/helm-applied";
/// The time between two checks for the CRD of HelmChartConfigs.
const WITHOUT_CRD: Duration = Duration::from_secs(5);
/// The finalizer of k3s's helm-controller, which can also run as a Deployment.
const FOREIGN_FINALIZER: &str = "wrangler.cattle.io/on-helm-chart-remove";

/// The controller's definition.
pub fn controller() -> Controller {
    let owned = |resource| Watch::new(resource, Wake::Controller(CHARTS, KIND));
    Controller {
        name: "helm-controller",
        user: "system:serviceaccount:kube-system:helm-controller",
        watches: Vec::from([
            // Watches all custom kinds, because these CRDs may not be installed.
            Watch::new(CUSTOM_KINDS, Wake::With(of_custom)),
            owned(JOBS),
            owned(SERVICE_ACCOUNTS),
            Watch::new(SECRETS, Wake::With(of_secret)),
            Watch::new(BINDINGS, Wake::With(of_binding)),
            Watch::new(ENDPOINTS, Wake::Nobody),
            Watch::new(NAMESPACES, Wake::Nobody),
        ]),
        reconcile,
    }
}

fn of_custom(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let is_helm = [CHARTS, CONFIGS].contains(&delta.resource);
    is_helm.then(|| Key::new(CHARTS, delta.latest().key.clone())).into_iter().collect()
}

/// The charts that own a Secret, or read values from it.
fn of_secret(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let secret = &delta.latest().key;
    let all = [CHARTS, CONFIGS].into_iter().flat_map(|it| view.in_namespace(it, &secret.namespace));
    let readers = all.filter(|row| {
        secret_names(&row.field(&["spec", "valuesSecrets"])).any(|name| name == secret.name)
    });
    let owners = Wake::Controller(CHARTS, KIND).keys(view, delta);
    readers.map(|row| Key::new(CHARTS, row.key.clone())).chain(owners).collect()
}

fn of_binding(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let chart = delta.latest().key.name.strip_prefix(BINDING_PREFIX);
    let chart = chart.and_then(|chart| chart.split_once(':'));
    Vec::from_iter(chart.map(|(namespace, name)| Key::new(CHARTS, ObjectKey::new(namespace, name))))
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(CHARTS, &key.object) else { return unbind(view, &key.object, ctx) };
    let chart = Chart { view, ctx, row, tree: row.tree() };
    let annotations = &chart.tree["metadata"]["annotations"];
    let is_foreign = annotations.get("helmcharts.helm.cattle.io/unmanaged").is_some()
        || annotations
            .get("helmcharts.cattle.io/managed-by")
            .is_some_and(|it| it != "helm-controller");
    if is_foreign {
        return chart.release();
    }
    if row.meta.has_finalizer(FOREIGN_FINALIZER) {
        let why = format!(
            "left to k3s's helm-controller; if that is gone, remove the finalizer \
             {FOREIGN_FINALIZER}"
        );
        return chart.release().with_event(chart.event(EventKind::Warning, "NotInstalled", why));
    }
    let namespace = &row.key.namespace;
    let is_allowed = match &ctx.config.helm.namespaces[..] {
        [] => *namespace == DEFAULT_NAMESPACE,
        allowed => allowed.iter().any(|it| it == "*" || it == namespace),
    };
    match (is_allowed, row.meta.deleting()) {
        (false, true) => chart.release(),
        (false, false) if row.meta.has_finalizer(FINALIZER) => chart.release(),
        (false, false) => Plan::writes(chart.refusal(&format!(
            "its Job would have cluster-admin, and {namespace} is not in --helm-namespaces"
        ))),
        (true, true) => chart.uninstall(),
        (true, false) => chart.install(),
    }
}

/// Deletes the binding of a chart that is gone. It cannot have a namespaced owner.
fn unbind(view: &InformerCache, chart: &ObjectKey, ctx: &Ctx<'_>) -> Plan {
    let Some(binding) = view.get(BINDINGS, &job::binding_key(chart)) else { return Plan::none() };
    // The cache of a custom kind may not have synced.
    let ask = Ask::get(CHARTS, chart.clone());
    match ctx.answer(&ask) {
        None => Plan::ask([ask].into()),
        Some(Value::Null) => Plan::writes([Write::delete(BINDINGS, binding)].into()),
        Some(_) => Plan::view_is_behind(),
    }
}

/// A HelmChart during a reconcile.
struct Chart<'a> {
    view: &'a InformerCache,
    ctx: &'a Ctx<'a>,
    row: &'a CachedObject,
    tree: Value,
}

/// The state of a Job.
#[derive(PartialEq)]
enum Progress {
    Running,
    Complete,
    Failed,
}

impl Progress {
    fn of(job: &CachedObject) -> Self {
        let conditions = job.field(&["status", "conditions"]);
        let has =
            |kind| items(&conditions, "").any(|it| it["type"] == kind && it["status"] == "True");
        match (has("Complete"), has("Failed")) {
            (true, _) => Self::Complete,
            (_, true) => Self::Failed,
            _ => Self::Running,
        }
    }
}

impl Chart<'_> {
    fn install(&self) -> Plan {
        let problems = review(&self.tree);
        if !problems.is_empty() {
            let job = self.job(Action::Install).filter(|it| Progress::of(it) == Progress::Running);
            let plan = job.map_or_else(|| Plan::writes(self.revoke()), |job| self.stop(job));
            return plan.then(self.refusal(&problems.join("; ")));
        }
        if !self.row.meta.has_finalizer(FINALIZER) {
            return self.set_finalizer(true);
        }
        // Deleting that CRD deletes the HelmChartConfig, which must not undo its values.
        if self.is_gone(DEFINITIONS, "helmchartconfigs.helm.cattle.io") {
            return Plan::none().again_after(WITHOUT_CRD);
        }
        let config = self.view.get(CONFIGS, &self.row.key).map(|row| row.field(&["spec"]));
        let inputs = Inputs::new(&self.tree, config.unwrap_or_default());
        let run = Run::new(self, Action::Install, &inputs);
        let applied = self.tree["metadata"]["annotations"][APPLIED].as_str().unwrap_or_default();
        let is_applied = applied == run.hash;
        let job = self.job(Action::Install);
        let is_current = job.map_or(is_applied, |job| run.is_run_by(job));
        if !is_current && let Some(plan) = self.confirm_config(&inputs) {
            return plan;
        }
        match job {
            None if is_applied => Plan::writes(self.revoke()).then(self.job_status(&run, None)),
            // Until the new Job completes, the release may match neither the old nor the new hash.
            None if !applied.is_empty() => self.annotate(""),
            None => self.start(&run),
            Some(job) if !is_current => self.stop(job),
            Some(job) if Progress::of(job) == Progress::Complete && !is_applied => {
                let event = self.event(EventKind::Normal, "Applied", "Helm has applied the chart");
                self.annotate(&run.hash).with_event(event)
            }
            Some(job) => self.follow(&run, job),
        }
    }

    /// Reads the HelmChartConfig live: a run without its values could undo them. `None` if the
    /// cache is right.
    fn confirm_config(&self, inputs: &Inputs<'_>) -> Option<Plan> {
        let ask = Ask::get(CONFIGS, (*self.row.key).clone());
        match self.ctx.answer(&ask) {
            None => Some(Plan::ask([ask].into())),
            Some(live) => (live["spec"] != inputs.config).then(Plan::view_is_behind),
        }
    }

    fn uninstall(&self) -> Plan {
        let meta = &self.row.meta;
        // No Job can start in a terminating namespace, and deleting the CRD must not delete data.
        if !meta.has_finalizer(FINALIZER)
            || meta.has_finalizer("orphan")
            || self.is_gone(NAMESPACES, &self.row.key.namespace)
            || self.is_gone(DEFINITIONS, "helmcharts.helm.cattle.io")
        {
            return self.release();
        }
        // The garbage collector would delete a new Job.
        if meta.has_finalizer("foregroundDeletion") {
            return Plan::none();
        }
        let inputs = Inputs::new(&self.tree, Value::Null);
        let run = Run::new(self, Action::Delete, &inputs);
        match (self.job(Action::Install), self.job(Action::Delete)) {
            (Some(job), _) => self.stop(job),
            (None, None) => self.start(&run),
            (None, Some(job)) if !run.is_run_by(job) => self.stop(job),
            (None, Some(job)) if Progress::of(job) == Progress::Complete => self.release(),
            (None, Some(job)) => self.follow(&run, job),
        }
    }

    /// Whether a cluster-scoped object is missing or terminating.
    fn is_gone(&self, resource: Resource, name: &str) -> bool {
        self.view.get(resource, &ObjectKey::new("", name)).is_none_or(|row| row.meta.deleting())
    }

    fn owned(&self, resource: Resource) -> impl Iterator<Item = &CachedObject> {
        let all = self.view.in_namespace(resource, &self.row.key.namespace);
        all.filter(|row| row.meta.controller().is_some_and(|owner| owner.uid == self.row.meta.uid))
    }

    fn job(&self, action: Action) -> Option<&CachedObject> {
        let name = action.job_name(&self.row.key.name);
        self.owned(JOBS).find(|job| job.key.name == name)
    }

    /// Creates what a Job needs and lacks.
    fn grant(&self, run: &Run<'_>) -> Vec<Write> {
        let key = &*self.row.key;
        let lacks = |resource, object: &Value| {
            !self.owned(resource).any(|row| row.key.name == text(object, "/metadata/name"))
        };
        let own = [(SECRETS, run.secret()), (SERVICE_ACCOUNTS, run.service_account())];
        let own = own.into_iter().filter(|(resource, object)| lacks(*resource, object));
        let own = own.map(|(resource, object)| Write::create(resource, &key.namespace, object));
        let mut writes: Vec<Write> = own.collect();
        // The binding follows the account, so that it never names someone else's.
        if writes.is_empty() && self.view.get(BINDINGS, &job::binding_key(key)).is_none() {
            writes.push(Write::create(BINDINGS, "", run.binding()));
        }
        writes
    }

    /// Deletes what only a running Job needs.
    fn revoke(&self) -> Vec<Write> {
        let binding = self.view.get(BINDINGS, &job::binding_key(&self.row.key));
        let of = |resource| self.owned(resource).map(move |row| Write::delete(resource, row));
        let binding = binding.map(|row| Write::delete(BINDINGS, row));
        binding.into_iter().chain(of(SERVICE_ACCOUNTS)).chain(of(SECRETS)).collect()
    }

    fn start(&self, run: &Run<'_>) -> Plan {
        let stale = self.owned(SECRETS).filter(|row| row.key.name != run.secret_name());
        let mut writes = Vec::from_iter(stale.map(|row| Write::delete(SECRETS, row)));
        writes.extend(self.grant(run));
        let mut plan = Plan::writes(writes);
        if !plan.has_requests() {
            let job = Write::create(JOBS, &self.row.key.namespace, run.job());
            let message = format!("Running helm in Job {}", run.job_name());
            plan = plan.then_reported(job, self.event(EventKind::Normal, "ApplyJob", message));
        }
        plan.on_refusal = Some(self.event(EventKind::Warning, "FailedCreate", "Error creating"));
        plan
    }

    /// Deletes a Job after its Pod, so that two runs never overlap.
    fn stop(&self, job: &CachedObject) -> Plan {
        let options =
            json!({"preconditions": {"uid": job.meta.uid}, "propagationPolicy": "Foreground"});
        let delete = Write::Delete { resource: JOBS, object: (*job.key).clone(), options };
        Plan::writes((!job.meta.deleting()).then_some(delete).into_iter().collect())
    }

    fn follow(&self, run: &Run<'_>, job: &CachedObject) -> Plan {
        let progress = Progress::of(job);
        let writes = if progress == Progress::Running { self.grant(run) } else { self.revoke() };
        let failure = (progress == Progress::Failed).then_some("its Job has failed");
        Plan::writes(writes).then(self.job_status(run, failure))
    }

    /// Stops managing the chart, and leaves its release as it is.
    fn release(&self) -> Plan {
        let finalizer = self.row.meta.has_finalizer(FINALIZER).then(|| self.set_finalizer(false));
        Plan::writes(self.revoke()).then(finalizer.unwrap_or_default().stages.concat())
    }

    fn set_finalizer(&self, is_set: bool) -> Plan {
        let others = self.row.meta.finalizers.iter().filter(|it| *it != FINALIZER).cloned();
        let all: Vec<String> = others.chain(is_set.then(|| FINALIZER.to_string())).collect();
        self.patch_metadata(json!({"finalizers": all}))
    }

    fn annotate(&self, applied: &str) -> Plan {
        self.patch_metadata(json!({"annotations": {APPLIED: applied}}))
    }

    fn patch_metadata(&self, metadata: Value) -> Plan {
        Plan::writes([Write::patch_exact(CHARTS, self.row, json!({"metadata": metadata}))].into())
    }

    /// The status with k3s's conditions.
    fn job_status(&self, run: &Run<'_>, failure: Option<&str>) -> Vec<Write> {
        let message =
            format!("Applying HelmChart using Job {}/{}", self.row.key.namespace, run.job_name());
        let created = json!({"type": "JobCreated", "status": "True",
            "reason": "Job created", "message": message});
        let failed = failed_condition(failure.map(|why| ("Job failed", why)));
        let status = json!({"jobName": run.job_name(), "conditions": [created, failed]});
        Write::status(CHARTS, self.row, &status).into_iter().collect()
    }

    fn refusal(&self, why: &str) -> Vec<Write> {
        let created = json!({"type": "JobCreated", "status": "False"});
        let status = json!({"conditions": [created, failed_condition(Some(("Refused", why)))]});
        Write::status(CHARTS, self.row, &status).into_iter().collect()
    }

    fn event(&self, kind: EventKind, reason: &'static str, message: impl Into<String>) -> Event {
        Event::about(self.row, API_VERSION, KIND, kind, reason, message)
    }
}

fn failed_condition(failure: Option<(&str, &str)>) -> Value {
    match failure {
        Some((reason, message)) => {
            json!({"type": "Failed", "status": "True", "reason": reason, "message": message})
        }
        None => json!({"type": "Failed", "status": "False"}),
    }
}
