//! The disruption controller: computes the allowed disruptions of PodDisruptionBudgets.
//!
//! Each eviction decrements the budget and lists the Pod in `disruptedPods`, so that it is not
//! counted as healthy before the cache shows its deletion.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use jiff::SignedDuration;
use knarr_api_core::{ObjectKey, Resource};
use knarr_reconcile_core::{
    Ask, CachedObject, Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Owner, Plan,
    Wake, Watch, Write,
};
use serde_json::{Value, json};

use crate::facts::{BY_LABEL, Pod, Selects, Workload, selected, selecting};
use crate::fields::{DISRUPTION_BUDGETS, PODS, drop_missing, int, scaled_up, stamp, text, time};

/// A Pod in `disruptedPods` that is not deleted within this time counts as healthy again.
const DELETION_TIMEOUT: SignedDuration = SignedDuration::from_secs(120);

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "disruption-controller",
        user: "system:serviceaccount:kube-system:disruption-controller",
        watches: Vec::from([
            Watch::new(DISRUPTION_BUDGETS, Wake::Itself).with_indexes(&[Workload::BY_SELECTOR]),
            Watch::new(PODS, Wake::With(keys_of_pod)).with_indexes(&[BY_LABEL]),
        ]),
        reconcile,
    }
}

/// The keys of the budgets that select a Pod that was added or deleted, or whose health or labels
/// changed.
fn keys_of_pod(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let counted = |pod| {
        let row: &CachedObject = pod;
        (&row.meta.labels, Pod::of(row).ready.is_some(), row.meta.deleting())
    };
    if !delta.differs(counted) {
        return Vec::new();
    }
    let mut keys: Vec<Key> =
        delta.rows().flat_map(|pod| selecting::<Workload>(view, DISRUPTION_BUDGETS, pod)).collect();
    keys.sort();
    keys.dedup();
    keys
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(DISRUPTION_BUDGETS, &key.object) else { return Plan::none() };
    let Some(selector) = &Workload::of(row).selector else { return Plan::none() };
    if row.meta.deleting() {
        return Plan::none();
    }
    let namespace = &row.key.namespace;
    // An empty selector selects all Pods of the namespace.
    let pods: Vec<&CachedObject> = match selector.is_empty() {
        true => view.in_namespace(PODS, namespace).collect(),
        false => selected(view, PODS, &BY_LABEL, namespace, selector).collect(),
    };
    let budget = Budget { row, tree: row.tree(), ctx, pods };
    match budget.expected() {
        Ok((expected, desired)) => budget.status(expected, desired),
        Err(Unknown::Asks(asks)) => Plan::ask(asks),
        Err(Unknown::Failed(why)) => budget.fail(&why),
    }
}

/// Why the expected Pod count is unknown.
enum Unknown {
    /// The Pods' controllers must be read first.
    Asks(Vec<Ask>),
    Failed(String),
}

struct Budget<'a> {
    row: &'a CachedObject,
    tree: Value,
    ctx: &'a Ctx<'a>,
    pods: Vec<&'a CachedObject>,
}

impl Budget<'_> {
    /// The expected and the desired healthy Pod counts.
    fn expected(&self) -> Result<(i64, i64), Unknown> {
        let spec = &self.tree["spec"];
        if let Some(most) = spec.get("maxUnavailable").filter(|most| !most.is_null()) {
            let scale = self.scale()?;
            return Ok((scale, (scale - scaled_up(most, scale)).max(0)));
        }
        match &spec["minAvailable"] {
            Value::String(least) => {
                let scale = self.scale()?;
                Ok((scale, scaled_up(&least.as_str().into(), scale)))
            }
            // Neither limit is set: no Pod is expected, so none may be evicted (as upstream).
            Value::Null => Ok((0, 0)),
            least => Ok((self.pods.len() as i64, least.as_i64().unwrap_or(0))),
        }
    }

    /// The total scale of the Pods' controllers.
    fn scale(&self) -> Result<i64, Unknown> {
        let mut owners: BTreeMap<&str, &Owner> = BTreeMap::new();
        for owner in self.pods.iter().filter_map(|pod| pod.meta.controller()) {
            owners.insert(&owner.uid, owner);
        }
        let asks: Vec<Ask> = owners.values().filter_map(|owner| self.ask(owner, "scale")).collect();
        let Some(scales) = self.ctx.answers_to(&asks) else { return Err(Unknown::Asks(asks)) };
        let mut total = 0;
        for (owner, scale) in owners.values().zip(scales) {
            let Some(replicas) = int(scale, "/spec/replicas") else {
                let (kind, name) = (&owner.kind, &owner.name);
                let why = format!("{kind} {name} does not implement the scale subresource");
                return Err(Unknown::Failed(why));
            };
            total += replicas;
        }
        Ok(total)
    }

    fn ask(&self, owner: &Owner, subresource: &'static str) -> Option<Ask> {
        let resource: Resource = self.ctx.config.resource(&owner.api_version, &owner.kind)?;
        let object = ObjectKey::new(&*self.row.key.namespace, &*owner.name);
        Some(Ask::Get { resource, object, subresource })
    }

    /// The unexpired entries of `disruptedPods`.
    fn disrupted(&self) -> Vec<(&str, SignedDuration)> {
        let noted = self.tree["status"]["disruptedPods"].as_object().into_iter().flatten();
        let noted = noted.filter_map(|(name, at)| {
            let pod = self.pods.iter().find(|pod| pod.key.name == *name)?;
            let left = DELETION_TIMEOUT - self.ctx.now.duration_since(time(at.as_str()?)?);
            (!pod.meta.deleting() && left.is_positive()).then_some((name.as_str(), left))
        });
        noted.collect()
    }

    fn status(&self, expected: i64, desired: i64) -> Plan {
        let disrupted = self.disrupted();
        let is_healthy = |pod: &&&CachedObject| {
            !pod.meta.deleting()
                && Pod::of(pod).ready.is_some()
                && !disrupted.iter().any(|(name, _)| *name == pod.key.name)
        };
        let healthy = self.pods.iter().filter(is_healthy).count() as i64;
        let allowed = if expected > 0 { (healthy - desired).max(0) } else { 0 };
        let mut status = json!({
            "currentHealthy": healthy,
            "desiredHealthy": desired,
            "expectedPods": expected,
            "disruptionsAllowed": allowed,
            "observedGeneration": int(&self.tree, "/metadata/generation"),
        });
        let noted = &self.tree["status"]["disruptedPods"];
        for (name, _) in &disrupted {
            status["disruptedPods"][name] = noted[name].clone();
        }
        drop_missing(&mut status["disruptedPods"], noted);
        status["conditions"] = match allowed {
            0 => self.conditions("False", "InsufficientPods", ""),
            _ => self.conditions("True", "SufficientPods", ""),
        };
        let write = Write::status(DISRUPTION_BUDGETS, self.row, &status);
        let plan = Plan::writes(write.into_iter().collect());
        let next = disrupted.into_iter().map(|(_, left)| left).min();
        match next.and_then(|left| Duration::try_from(left).ok()) {
            Some(left) => plan.again_after(left),
            None => plan,
        }
    }

    /// Allows no disruption while the expected Pod count is unknown.
    fn fail(&self, why: &str) -> Plan {
        let conditions = self.conditions("False", "SyncFailed", why);
        let status = json!({"disruptionsAllowed": 0, "conditions": conditions});
        let write = Write::status(DISRUPTION_BUDGETS, self.row, &status);
        let message = format!("Failed to calculate the number of expected pods: {why}");
        Plan::writes(write.into_iter().collect()).with_event(Event::about(
            self.row,
            "policy/v1",
            "PodDisruptionBudget",
            EventKind::Warning,
            "CalculateExpectedPodCountFailed",
            message,
        ))
    }

    fn conditions(&self, status: &str, reason: &str, message: &str) -> Value {
        let old = &self.tree["status"]["conditions"];
        let old = old.as_array().into_iter().flatten();
        let (ours, mut others): (Vec<Value>, Vec<Value>) =
            old.cloned().partition(|one| one["type"] == "DisruptionAllowed");
        let since = ours.first().filter(|one| one["status"] == status);
        let since = since.map(|one| text(one, "/lastTransitionTime").to_string());
        let generation = int(&self.tree, "/metadata/generation");
        others.push(json!({"type": "DisruptionAllowed", "status": status, "reason": reason,
            "message": message, "observedGeneration": generation,
            "lastTransitionTime": since.unwrap_or_else(|| stamp(self.ctx))}));
        others.into()
    }
}
