//! The Job controller: runs Pods to completion, within `parallelism` and `completions`.
//!
//! A finished Pod is counted exactly once, whatever fails in between (KEP-2307). Its finalizer
//! keeps it until its uid is in `uncountedTerminatedPods`; then the finalizer is removed, and once
//! that is observed the uid moves into the counters. Each reconcile performs the first pending
//! step.

mod backoff;
mod indexes;
mod pod;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use jiff::SignedDuration;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, EventKind, Index, InformerCache, Key, Plan, Wake, Watch,
    Write,
};

use crate::conditions;
use crate::controller_ref::{Owner, keys_of_pod};
use crate::facts::{BY_CONTROLLER, ORPHANS, Pod, Selects, Workload};
use crate::fields::{JOBS, PODS, int, items, stamp, text, time};
use crate::pods::LONGEST_PREFIX;
use backoff::{Backoff, remaining_delay};
use indexes::Indexes;
use pod::{Failure, JobPod};

pub(crate) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
const INDEX: &str = "batch.kubernetes.io/job-completion-index";
const INDEX_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
const CONTROLLER: &str = "kubernetes.io/job-controller";
/// The most UIDs in `uncountedTerminatedPods`.
const MAX_UNCOUNTED: usize = 500;

/// Finds the Pods that are not counted yet, by their Job's namespace and name.
const BY_JOB: Index = Index {
    name: "job",
    values: |row| {
        let job = row.meta.controller().filter(|owner| *owner.kind == *"Job");
        let job = job.filter(|_| row.meta.has_finalizer(FINALIZER));
        job.map(|job| format!("{}/{}", row.key.namespace, job.name)).into_iter().collect()
    },
};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "job-controller",
        user: "system:serviceaccount:kube-system:job-controller",
        watches: Vec::from([
            Watch::new(JOBS, Wake::Itself).with_indexes(&[Workload::BY_SELECTOR, BY_CONTROLLER]),
            Watch::new(PODS, Wake::With(keys)).with_indexes(&[BY_CONTROLLER, BY_JOB, ORPHANS]),
        ]),
        reconcile,
    }
}

fn keys(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let mut keys = keys_of_pod(JOBS, "Job", view, delta);
    // Container restarts count towards the back-off limit.
    if keys.is_empty() && delta.differs(|pod| Pod::of(pod).total_restarts) {
        keys = Wake::Controller(JOBS, "Job").keys(view, delta);
    }

    let orphan = delta.new.filter(|pod| is_tracked_orphan(pod));
    keys.extend(orphan.map(|pod| Key::new(PODS, pod.key.clone())));
    keys
}

/// Whether a Pod still has the tracking finalizer, but no Job that would remove it.
fn is_tracked_orphan(pod: &CachedObject) -> bool {
    pod.meta.controller().is_none() && pod.meta.has_finalizer(FINALIZER)
}

/// Whether a Job is Complete or Failed.
pub(crate) fn is_finished(tree: &Value) -> bool {
    let ended = |one: &Value| {
        (one["type"] == "Complete" || one["type"] == "Failed") && one["status"] == "True"
    };
    items(tree, "/status/conditions").any(ended)
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    if key.resource == PODS {
        let orphan = view.get(PODS, &key.object).filter(|pod| is_tracked_orphan(pod));
        // A Job may have adopted it since.
        let write = orphan.and_then(|pod| Some(release(&JobPod::new(pod))?.if_unchanged(pod)));
        return Plan::writes(write.into_iter().collect());
    }
    let job = view.get(JOBS, &key.object);
    // The Pods of a deleted Job are never counted, even if a new Job has its name.
    let left = view.by_index(PODS, &BY_JOB, &key.object.to_string());
    let left = left.filter(|pod| {
        let is_of =
            |job: &CachedObject| pod.meta.controller().is_some_and(|own| own.uid == job.meta.uid);
        !job.is_some_and(is_of)
    });
    let left: Vec<Write> = left.filter_map(|pod| release(&JobPod::new(pod))).collect();
    if !left.is_empty() {
        return Plan { soft_state: ctx.soft_state.cloned(), ..Plan::writes(left) };
    }
    let Some(row) = job else { return Plan::none() };
    let Some(selector) = &Workload::of(row).selector else { return Plan::none() };
    let tree = row.tree();
    if ![CONTROLLER, ""].contains(&text(&tree, "/spec/managedBy")) {
        return Plan::none();
    }
    let owner = Owner { row, api_version: "batch/v1", kind: "Job", selector };
    let (pods, claims) = owner.claim(view, PODS, |pod| JobPod::new(pod).facts.finished());
    if !claims.is_empty() {
        let soft_state = ctx.soft_state.cloned();
        return Plan { soft_state, ..owner.apply_claims(JOBS, claims, ctx) };
    }
    let pods: Vec<JobPod<'_>> = pods.into_iter().map(JobPod::new).collect();
    if row.meta.deleting() || is_finished(&tree) {
        return Plan::writes(pods.iter().filter_map(release).collect());
    }

    let job = Job::new(row, &tree, ctx, owner, pods);
    Plan { soft_state: Some(job.backoff.to_state(&row.meta.uid)), ..job.act() }
}

/// Removes the tracking finalizer from a counted Pod.
fn release(pod: &JobPod<'_>) -> Option<Write> {
    let body = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": [FINALIZER]}});
    pod.is_tracked().then(|| Write::patch(PODS, pod.row, "", body))
}

/// Why a Job ends: the type, reason and message of its condition.
#[derive(Clone, Debug, PartialEq, Eq)]
struct End {
    succeeded: bool,
    reason: String,
    message: String,
}

impl End {
    fn new(succeeded: bool, reason: &str, message: &str) -> Self {
        Self { succeeded, reason: reason.into(), message: message.into() }
    }

    /// The interim condition that is set until the last Pod has terminated.
    fn interim(&self) -> &'static str {
        if self.succeeded { "SuccessCriteriaMet" } else { "FailureTarget" }
    }
}

/// A Job and its Pods during one reconcile.
struct Job<'a> {
    row: &'a CachedObject,
    tree: &'a Value,
    ctx: &'a Ctx<'a>,
    owner: Owner<'a>,
    pods: Vec<JobPod<'a>>,
    rules: Vec<Value>,
    /// `None` if the first success completes the Job.
    completions: Option<i64>,
    indexed: bool,
    suspended: bool,
    tally: Tally,
    backoff: Backoff<'a>,
}

/// The counts of terminated Pods.
#[derive(Default)]
struct Tally {
    succeeded: i64,
    failed: i64,
    /// UIDs that are counted once their Pods' finalizers are removed.
    uncounted_succeeded: Vec<String>,
    uncounted_failed: Vec<String>,
    completed: Indexes,
    given_up: Indexes,
    /// UIDs of Pods whose finalizer may be removed.
    settled: BTreeSet<String>,
    /// The last failed Pod of each index. It keeps its finalizer until its replacement, which
    /// inherits the failure count, exists.
    last_failed: BTreeMap<i64, String>,
}

impl<'a> Job<'a> {
    fn new(
        row: &'a CachedObject,
        tree: &'a Value,
        ctx: &'a Ctx<'a>,
        owner: Owner<'a>,
        pods: Vec<JobPod<'a>>,
    ) -> Self {
        let mut job = Self {
            row,
            tree,
            ctx,
            owner,
            pods,
            rules: items(tree, "/spec/podFailurePolicy/rules").cloned().collect(),
            completions: int(tree, "/spec/completions"),
            indexed: tree["spec"]["completionMode"] == "Indexed",
            suspended: tree["spec"]["suspend"] == true,
            tally: Tally::default(),
            backoff: Backoff::from_state(ctx.soft_state, &row.meta.uid),
        };
        job.tally = job.count();

        let tracked = job.pods.iter().filter(|pod| pod.is_tracked() && job.is_valid(pod));
        let ended = tracked.filter(|pod| pod.has_succeeded() || job.has_failed(pod));
        let ended: Vec<JobPod<'a>> = ended.copied().collect();
        job.backoff.record(&ended);
        job
    }

    fn number(&self, pointer: &str) -> i64 {
        int(self.tree, pointer).unwrap_or(0)
    }

    fn limit_per_index(&self) -> Option<i64> {
        int(self.tree, "/spec/backoffLimitPerIndex")
    }

    /// Whether a Pod is replaced only once it has fully terminated.
    fn replaces_failed_only(&self) -> bool {
        self.tree["spec"]["podReplacementPolicy"] == "Failed" || !self.rules.is_empty()
    }

    /// A terminating Pod counts as failed unless the Job waits for it, because it may never reach
    /// phase Failed.
    fn has_failed(&self, pod: &JobPod<'_>) -> bool {
        pod.facts.finished() && !pod.has_succeeded()
            || !self.replaces_failed_only() && pod.is_terminating()
    }

    fn is_valid(&self, pod: &JobPod<'_>) -> bool {
        let completions = self.completions.unwrap_or(0);
        !self.indexed || pod.index().is_some_and(|index| index < completions)
    }

    /// Records newly terminated Pods, and moves the UIDs of released Pods into the counters.
    fn count(&self) -> Tally {
        let completions = self.completions.unwrap_or(0);
        let indexes =
            |field: &str| Indexes::parse(text(self.tree, &format!("/status/{field}")), completions);
        let tracked: BTreeSet<&str> =
            self.pods.iter().filter(|pod| pod.is_tracked()).map(|pod| &*pod.row.meta.uid).collect();
        let listed = |list: &str| -> (Vec<String>, i64) {
            let uids = self.tree["status"]["uncountedTerminatedPods"][list].as_array();
            let uids = uids.into_iter().flatten();
            let uids = uids.filter_map(|uid| uid.as_str().map(String::from));
            let (left, gone): (Vec<_>, Vec<_>) = uids.partition(|uid| tracked.contains(&**uid));
            (left, gone.len() as i64)
        };
        let (succeeded, failed) = (listed("succeeded"), listed("failed"));
        let mut tally = Tally {
            succeeded: self.number("/status/succeeded") + succeeded.1,
            failed: self.number("/status/failed") + failed.1,
            uncounted_succeeded: succeeded.0,
            uncounted_failed: failed.0,
            completed: indexes("completedIndexes"),
            given_up: indexes("failedIndexes"),
            ..Tally::default()
        };
        let (mut completed, mut given_up) = (BTreeSet::new(), BTreeSet::new());
        for pod in self.pods.iter().filter(|pod| pod.is_tracked()) {
            if pod.has_succeeded() {
                match pod.index().filter(|_| self.indexed && self.is_valid(pod)) {
                    Some(index) => drop(completed.insert(index)),
                    None if self.indexed => {}
                    None if !tally.add(true, pod) => continue,
                    None => {}
                }
                tally.settled.insert((*pod.row.meta.uid).into());
            } else if self.has_failed(pod) {
                self.count_failure(pod, &mut tally, &mut given_up);
            }
        }
        tally.completed = tally.completed.with(&completed);
        tally.given_up = tally.given_up.with(&given_up);
        if self.indexed {
            tally.succeeded = tally.completed.len();
        }
        if self.limit_per_index().is_some() {
            self.retain_last_failures(&mut tally);
        }
        tally
    }

    fn count_failure(&self, pod: &JobPod<'_>, tally: &mut Tally, given_up: &mut BTreeSet<i64>) {
        let failure = pod.judge(&self.rules);
        if failure != Failure::Ignored && self.is_valid(pod) && !tally.add(false, pod) {
            return;
        }
        tally.settled.insert((*pod.row.meta.uid).into());
        let Some((limit, index)) = self.limit_per_index().zip(pod.index()) else { return };
        let exhausted = failure != Failure::Ignored && pod.failures_before()[0] >= limit;
        if self.is_valid(pod) && (exhausted || failure == Failure::FailsIndex) {
            given_up.insert(index);
        }
    }

    fn retain_last_failures(&self, tally: &mut Tally) {
        let active: BTreeSet<i64> =
            self.pods.iter().filter(|pod| pod.is_active()).filter_map(JobPod::index).collect();
        let mut last: BTreeMap<i64, (i64, &JobPod<'_>)> = BTreeMap::new();
        for pod in self.pods.iter().filter(|pod| pod.is_tracked() && self.has_failed(pod)) {
            let Some(index) = pod.index().filter(|_| self.is_valid(pod)) else { continue };
            let is_over = tally.completed.contains(index) || tally.given_up.contains(index);
            let failures = pod.failures_before().iter().sum();
            if !is_over
                && !active.contains(&index)
                && last.get(&index).is_none_or(|(most, _)| *most <= failures)
            {
                last.insert(index, (failures, pod));
            }
        }
        for (index, (_, pod)) in last {
            tally.settled.remove(&*pod.row.meta.uid);
            tally.last_failed.insert(index, (*pod.row.meta.uid).into());
        }
    }

    /// The interim condition from an earlier reconcile.
    fn decided(&self) -> Option<End> {
        let all: Vec<Value> = items(self.tree, "/status/conditions").cloned().collect();
        ["SuccessCriteriaMet", "FailureTarget"].into_iter().find_map(|kind| {
            let found = conditions::find(&all, kind).filter(|one| one["status"] == "True")?;
            let word = |field: &str| text(found, field);
            Some(End::new(kind == "SuccessCriteriaMet", word("/reason"), word("/message")))
        })
    }

    /// Whether the Job should finish, and why.
    fn end(&self) -> Option<End> {
        self.decided().or_else(|| self.failure()).or_else(|| self.success())
    }

    fn failure(&self) -> Option<End> {
        let rules = self.pods.iter().filter(|pod| self.has_failed(pod));
        let mut rules = rules.map(|pod| pod.judge(&self.rules));
        if let Some(Failure::FailsJob(why)) = rules.find(|one| matches!(one, Failure::FailsJob(_)))
        {
            return Some(End::new(false, "PodFailurePolicy", &why));
        }
        let failed = self.tally.failed + self.tally.uncounted_failed.len() as i64;
        let limit = int(self.tree, "/spec/backoffLimit").unwrap_or(6);
        if failed > limit || self.restarts_too_often(limit) {
            let why = "Job has reached the specified backoff limit";
            return Some(End::new(false, "BackoffLimitExceeded", why));
        }
        if self.left_until_deadline().is_some_and(|left| !left.is_positive()) {
            let why = "Job was active longer than specified deadline";
            return Some(End::new(false, "DeadlineExceeded", why));
        }
        let (given_up, completed) = (self.tally.given_up.len(), self.tally.completed.len());
        if self.limit_per_index().is_none() || given_up == 0 {
            return None;
        }
        if int(self.tree, "/spec/maxFailedIndexes").is_some_and(|most| given_up > most) {
            let why = "Job has exceeded the specified maximal number of failed indexes";
            return Some(End::new(false, "MaxFailedIndexesExceeded", why));
        }
        let all = given_up + completed >= self.completions.unwrap_or(0);
        all.then(|| End::new(false, "FailedIndexes", "Job has failed indexes"))
    }

    /// Container restarts count towards the back-off limit too.
    fn restarts_too_often(&self, limit: i64) -> bool {
        if text(self.tree, "/spec/template/spec/restartPolicy") != "OnFailure" {
            return false;
        }
        let running = self.pods.iter().filter(|pod| !pod.facts.finished());
        let restarts: i64 = running.map(|pod| i64::from(pod.facts.total_restarts)).sum();
        if limit == 0 { restarts > 0 } else { restarts >= limit }
    }

    fn left_until_deadline(&self) -> Option<SignedDuration> {
        let seconds = int(self.tree, "/spec/activeDeadlineSeconds").filter(|_| !self.suspended)?;
        let start = time(text(self.tree, "/status/startTime"))?;
        Some(SignedDuration::from_secs(seconds) - self.ctx.now.duration_since(start))
    }

    fn success(&self) -> Option<End> {
        let mut rules = items(self.tree, "/spec/successPolicy/rules").enumerate();
        let met = rules.find(|(_, rule)| self.indexed && self.is_met(rule));
        if let Some((at, _)) = met {
            let why = format!("Matched rules at index {at}");
            return Some(End::new(true, "SuccessPolicy", &why));
        }
        let succeeded = self.succeeded();
        let enough = match self.completions {
            Some(completions) => succeeded >= completions,
            None => succeeded > 0,
        };
        let none_runs = !self.pods.iter().any(JobPod::is_active);
        let why = "Reached expected number of succeeded pods";
        (enough && none_runs).then(|| End::new(true, "CompletionsReached", why))
    }

    fn is_met(&self, rule: &Value) -> bool {
        let completed = &self.tally.completed;
        let count = int(rule, "/succeededCount");
        let Some(wanted) = rule["succeededIndexes"].as_str() else {
            return count.is_some_and(|count| completed.len() >= count);
        };
        let wanted = Indexes::parse(wanted, self.completions.unwrap_or(0));
        let common = wanted.common(completed);
        common > 0 && (common == wanted.len() || count.is_some_and(|count| common >= count))
    }

    fn succeeded(&self) -> i64 {
        self.tally.succeeded + self.tally.uncounted_succeeded.len() as i64
    }

    /// Plans the first pending step: count Pods, remove finalizers, finish, or manage active Pods.
    fn act(mut self) -> Plan {
        let end = self.end();
        if let Some(end) = &end {
            self.settle_all(end);
        }
        let status = self.status(end.as_ref());
        let released =
            self.pods.iter().filter(|pod| self.tally.settled.contains(&*pod.row.meta.uid));
        let released: Vec<Write> = released.filter_map(release).collect();
        let mut plan = Plan::writes(status.into_iter().collect()).then(released);
        if let Some(wait) =
            self.left_until_deadline().and_then(|left| Duration::try_from(left).ok())
        {
            plan = plan.again_after(wait);
        }
        let Some(end) = end else {
            if self.has_turned() {
                let (reason, message) = match self.suspended {
                    true => ("Suspended", "Job suspended"),
                    false => ("Resumed", "Job resumed"),
                };
                plan = plan.with_event(self.owner.event(EventKind::Normal, reason, message.into()));
            }
            let manage = self.manage();
            // Write the status first. After a rejected write, retry in the same plan, so that
            // status updates cannot postpone the retry.
            let waits = plan.has_requests() && self.ctx.refused.is_none();
            return if waits { plan } else { joined(plan, manage) };
        };
        if plan.has_requests() {
            return plan;
        }
        let active: Vec<&CachedObject> =
            self.pods.iter().filter(|p| p.is_active()).map(|p| p.row).collect();
        if !active.is_empty() {
            return self.owner.delete_pods(plan, active);
        }
        if self.pods.iter().any(JobPod::is_terminating) { plan } else { self.finish(&end) }
    }

    /// Releases all Pods of a finishing Job. Unfinished ones count as failed, unless the Job
    /// succeeded.
    fn settle_all(&mut self, end: &End) {
        for pod in self.pods.iter().filter(|pod| pod.is_tracked()) {
            if !end.succeeded && !pod.has_succeeded() && self.is_valid(pod) {
                let ignored = pod.facts.finished() && pod.judge(&self.rules) == Failure::Ignored;
                if !ignored && !self.tally.add(false, pod) {
                    continue;
                }
            }
            self.tally.settled.insert((*pod.row.meta.uid).into());
        }
    }

    /// Sets the terminal condition.
    fn finish(&self, end: &End) -> Plan {
        let kind = if end.succeeded { "Complete" } else { "Failed" };
        let mut all: Vec<Value> = items(self.tree, "/status/conditions").cloned().collect();
        all.push(self.condition(kind, "True", &end.reason, &end.message));
        let mut change = json!({"conditions": all});
        let (event, reason, message) = match end.succeeded {
            true => {
                change["completionTime"] = stamp(self.ctx).into();
                (EventKind::Normal, "Completed", "Job completed")
            }
            false => (EventKind::Warning, static_reason(&end.reason), end.message.as_str()),
        };
        let plan = Plan::writes(Write::status(JOBS, self.row, &change).into_iter().collect());
        plan.with_event(self.owner.event(event, reason, message.into()))
    }

    fn condition(&self, kind: &str, status: &str, reason: &str, message: &str) -> Value {
        let now = stamp(self.ctx);
        json!({"type": kind, "status": status, "lastProbeTime": now, "lastTransitionTime": now,
            "reason": reason, "message": message})
    }

    /// Whether the Job was suspended or resumed since the last status update.
    fn has_turned(&self) -> bool {
        let suspended = |one: &Value| one["type"] == "Suspended" && one["status"] == "True";
        items(self.tree, "/status/conditions").any(suspended) != self.suspended
    }

    /// The new conditions and start time.
    fn conditions(&self, end: Option<&End>) -> (Vec<Value>, Value) {
        let mut all: Vec<Value> = items(self.tree, "/status/conditions").cloned().collect();
        let mut start = self.tree["status"]["startTime"].clone();
        if start.is_null() && !self.suspended {
            start = stamp(self.ctx).into();
        }
        if let Some(end) = end {
            if conditions::find(&all, end.interim()).is_none() {
                all.push(self.condition(end.interim(), "True", &end.reason, &end.message));
            }
            return (all, start);
        }
        if self.has_turned() {
            let (status, reason, message) = match self.suspended {
                true => ("True", "JobSuspended", "Job suspended"),
                false => ("False", "JobResumed", "Job resumed"),
            };
            conditions::remove(&mut all, "Suspended");
            all.push(self.condition("Suspended", status, reason, message));
            start = if self.suspended { Value::Null } else { stamp(self.ctx).into() };
        }
        (all, start)
    }

    fn status(&self, end: Option<&End>) -> Option<Write> {
        let count = |wanted: &dyn Fn(&JobPod<'_>) -> bool| {
            self.pods.iter().filter(|pod| wanted(pod)).count() as i64
        };
        let some = |number: i64| if number == 0 { Value::Null } else { number.into() };
        let list = |uids: &[String]| if uids.is_empty() { Value::Null } else { json!(uids) };
        let shown = |indexes: &Indexes| match indexes.to_string() {
            empty if empty.is_empty() => Value::Null,
            indexes => indexes.into(),
        };
        let (conditions, start) = self.conditions(end);
        let tally = &self.tally;
        let mut status = json!({
            "conditions": if conditions.is_empty() { Value::Null } else { conditions.into() },
            "startTime": start,
            "active": some(count(&|pod| pod.is_active())),
            "ready": count(&|pod| pod.is_active() && pod.facts.ready.is_some()),
            "terminating": count(&|pod| pod.is_terminating()),
            "succeeded": some(tally.succeeded),
            "failed": some(tally.failed),
            "uncountedTerminatedPods": {
                "succeeded": list(&tally.uncounted_succeeded),
                "failed": list(&tally.uncounted_failed),
            },
        });
        if self.indexed {
            status["completedIndexes"] = shown(&tally.completed);
        }
        if self.limit_per_index().is_some() {
            status["failedIndexes"] = tally.given_up.to_string().into();
        }
        Write::status(JOBS, self.row, &status)
    }

    /// Creates or deletes Pods until the desired number is active.
    fn manage(&self) -> Plan {
        let active: Vec<&JobPod<'_>> = self.pods.iter().filter(|pod| pod.is_active()).collect();
        let parallelism = int(self.tree, "/spec/parallelism").unwrap_or(1);
        let wanted = match self.completions {
            _ if self.suspended => 0,
            Some(completions) => parallelism.min(completions - self.succeeded()).max(0),
            None if self.succeeded() > 0 => active.len() as i64,
            None => parallelism,
        };
        let surplus = self.surplus(&active, wanted);
        if !surplus.is_empty() {
            let released = surplus.iter().filter_map(|pod| release(pod)).collect();
            let rows = surplus.iter().map(|pod| pod.row);
            return self.owner.delete_pods(Plan::writes(released), rows);
        }
        let ending = match self.replaces_failed_only() {
            true => self.pods.iter().filter(|pod| pod.is_terminating()).count() as i64,
            false => 0,
        };
        match usize::try_from(wanted - ending - active.len() as i64) {
            Ok(missing @ 1..) => self.create(missing, &active),
            _ => Plan::none(),
        }
    }

    /// The excess Pods to delete: duplicates of an index first, then the least advanced Pods.
    fn surplus<'p>(&self, active: &[&'p JobPod<'a>], wanted: i64) -> Vec<&'p JobPod<'a>> {
        let mut left: Vec<&JobPod<'_>> = active.to_vec();
        let progress = |pod: &JobPod<'_>| {
            (!pod.facts.node.is_empty(), pod.facts.phase, pod.facts.ready.is_some())
        };
        left.sort_by(|a, b| {
            let by_age = b.row.meta.creation_timestamp.cmp(&a.row.meta.creation_timestamp);
            progress(a).cmp(&progress(b)).then(by_age)
        });
        let mut surplus = Vec::new();
        if self.indexed {
            let mut seen = BTreeSet::new();
            left.reverse();
            left.retain(|pod| {
                let keeps = self.is_valid(pod) && seen.insert(pod.index());
                if !keeps {
                    surplus.push(*pod);
                }
                keeps
            });
            left.reverse();
        }
        let more = active.len() as i64 - wanted - surplus.len() as i64;
        surplus.extend(left.into_iter().take(usize::try_from(more).unwrap_or(0)));
        surplus
    }

    fn create(&self, missing: usize, active: &[&JobPod<'_>]) -> Plan {
        let per_index = self.limit_per_index().is_some();
        if !per_index && let Some(wait) = self.backoff.remaining(self.ctx.now) {
            return Plan::none().again_after(wait);
        }
        let mut template = self.tree["spec"]["template"].clone();
        let finalizers = &mut template["metadata"]["finalizers"];
        let mut all = finalizers.as_array().cloned().unwrap_or_default();
        if !all.iter().any(|one| one == FINALIZER) {
            all.push(FINALIZER.into());
        }
        *finalizers = all.into();
        if !self.indexed {
            let pods = (0..missing as u64).map(|at| self.owner.random_pod(&template, self.ctx, at));
            return self.owner.create_pods(Plan::none(), pods);
        }
        add_index_variable(&mut template);
        let mut taken: BTreeSet<i64> = active.iter().filter_map(|pod| pod.index()).collect();
        if self.replaces_failed_only() {
            taken.extend(
                self.pods.iter().filter(|pod| pod.is_terminating()).filter_map(JobPod::index),
            );
        }
        let taken = self.tally.completed.and(&self.tally.given_up).with(&taken);
        let free = taken.missing(missing, self.completions.unwrap_or(0));
        let waits: BTreeMap<i64, Duration> =
            free.iter().filter_map(|index| Some((*index, self.backoff_of(*index)?))).collect();
        let now: Vec<i64> = free.into_iter().filter(|index| !waits.contains_key(index)).collect();
        let plan = match waits.values().min() {
            Some(wait) => Plan::none().again_after(*wait),
            None => Plan::none(),
        };
        if now.is_empty() {
            return plan;
        }
        let pods = (0..).zip(now).map(|(at, index)| self.indexed_pod(&template, index, at));
        self.owner.create_pods(plan, pods)
    }

    fn indexed_pod(&self, template: &Value, index: i64, at: u64) -> Value {
        let mut template = template.clone();
        let text = index.to_string();
        template["metadata"]["labels"][INDEX] = text.as_str().into();
        template["metadata"]["annotations"][INDEX] = text.as_str().into();
        let name = &self.row.key.name;
        template["spec"]["hostname"] = format!("{name}-{index}").into();
        if self.limit_per_index().is_some() {
            let last = self.last_failure(index);
            let [mut failures, mut ignored] = last.map_or([0, 0], |pod| pod.failures_before());
            match last.map(|pod| pod.judge(&self.rules)) {
                Some(Failure::Ignored) => ignored += 1,
                Some(_) => failures += 1,
                None => {}
            }
            let annotations = &mut template["metadata"]["annotations"];
            annotations[INDEX_FAILURES] = failures.to_string().into();
            if ignored > 0 {
                annotations[IGNORED_FAILURES] = ignored.to_string().into();
            }
        }

        // A long Job name is cut, not the index.
        let infix = format!("-{index}-");
        let base = &name[..name.len().min(LONGEST_PREFIX - infix.len())];
        self.owner.prefixed_pod(&template, &format!("{base}{infix}"), self.ctx, at)
    }

    fn last_failure(&self, index: i64) -> Option<&JobPod<'a>> {
        let uid = self.tally.last_failed.get(&index)?;
        self.pods.iter().find(|pod| *pod.row.meta.uid == **uid)
    }

    fn backoff_of(&self, index: i64) -> Option<Duration> {
        let last = self.last_failure(index)?;
        let failures = last.failures_before().iter().sum::<i64>() + 1;
        remaining_delay(failures, last.finished_at()?, self.ctx.now)
    }
}

impl Tally {
    /// Records a terminated Pod as uncounted. Returns false if the list is full.
    fn add(&mut self, succeeded: bool, pod: &JobPod<'_>) -> bool {
        let uid: String = (*pod.row.meta.uid).into();
        let noted = self.uncounted_succeeded.len() + self.uncounted_failed.len();
        let known = self.uncounted_succeeded.contains(&uid) || self.uncounted_failed.contains(&uid);
        if !known && noted < MAX_UNCOUNTED {
            let list =
                if succeeded { &mut self.uncounted_succeeded } else { &mut self.uncounted_failed };
            list.push(uid);
            return true;
        }
        known
    }
}

/// Maps a reason to the static string that an Event needs.
fn static_reason(reason: &str) -> &'static str {
    const REASONS: [&str; 5] = [
        "BackoffLimitExceeded",
        "DeadlineExceeded",
        "MaxFailedIndexesExceeded",
        "FailedIndexes",
        "PodFailurePolicy",
    ];
    REASONS.into_iter().find(|known| *known == reason).unwrap_or("Failed")
}

fn add_index_variable(template: &mut Value) {
    let field = format!("metadata.labels['{INDEX}']");
    let variable = json!({"name": INDEX_VARIABLE, "valueFrom": {"fieldRef": {"fieldPath": field}}});
    for list in ["/spec/initContainers", "/spec/containers"] {
        let containers = template.pointer_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let mut env: Vec<Value> = items(container, "/env").cloned().collect();
            if !env.iter().any(|one| one["name"] == INDEX_VARIABLE) {
                env.push(variable.clone());
                container["env"] = env.into();
            }
        }
    }
}

fn joined(mut first: Plan, second: Plan) -> Plan {
    first.stages.extend(second.stages);
    first.events.extend(second.events);
    first.write_events.extend(second.write_events);
    first.on_refusal = first.on_refusal.or(second.on_refusal);
    match second.retry_after {
        Some(wait) => first.again_after(wait),
        None => first,
    }
}
