//! The Deployment controller: creates, scales and deletes ReplicaSets to follow the template.
//!
//! A reconcile performs only the first pending step (adopt, record revisions, scale, create), and
//! the engine runs the key again once the cache shows it. The status is written when no step is
//! left. No step therefore sees another half done.

mod model;
mod progress;
mod revision;
mod rollout;

use alloc::vec::Vec;

use knarr_api_core::{LabelSelector, ObjectKey};
use knarr_json_core::json;
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, EventKind, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::controller_ref::Owner;
use crate::facts::{BY_CONTROLLER, ORPHANS, Pod, Selects, Workload, selecting};
use crate::fields::{DEPLOYMENTS, PODS, REPLICA_SETS, int};
use model::{Deployment, Rollout};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "deployment-controller",
        user: "system:serviceaccount:kube-system:deployment-controller",
        watches: Vec::from([
            Watch::new(DEPLOYMENTS, Wake::Itself).with_indexes(&[Workload::BY_SELECTOR]),
            Watch::new(REPLICA_SETS, Wake::With(of_changed_set))
                .with_indexes(&[BY_CONTROLLER, ORPHANS]),
            Watch::new(PODS, Wake::With(of_pod)).with_indexes(&[BY_CONTROLLER]),
        ]),
        reconcile,
    }
}

fn of_changed_set(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    delta.rows().flat_map(|set| of_set(view, set)).collect()
}

/// The key of a ReplicaSet's Deployment, or those of the Deployments that could adopt it.
fn of_set(view: &InformerCache, set: &CachedObject) -> Vec<Key> {
    match set.meta.controller() {
        Some(owner) if *owner.kind == *"Deployment" => {
            let object = ObjectKey::new(&*set.key.namespace, &*owner.name);
            [Key::new(DEPLOYMENTS, object)].into()
        }
        Some(_) => Vec::new(),
        None => selecting::<Workload>(view, DEPLOYMENTS, set),
    }
}

/// Only the Recreate strategy waits for Pods to terminate.
fn of_pod(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let pod = delta.latest();
    let Some(owner) = pod.meta.controller().filter(|owner| *owner.kind == *"ReplicaSet") else {
        return Vec::new();
    };
    if delta.new.is_some() && !(Pod::of(pod).finished() && delta.differs(|row| Pod::of(row).phase))
    {
        return Vec::new();
    }
    let set = view.get(REPLICA_SETS, &ObjectKey::new(&*pod.key.namespace, &*owner.name));
    let mut keys = set.map(|set| of_set(view, set)).unwrap_or_default();
    keys.retain(|key| {
        view.get(DEPLOYMENTS, &key.object).is_some_and(|row| Workload::of(row).recreates)
    });
    keys
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(DEPLOYMENTS, &key.object) else { return Plan::none() };
    let deployment = Deployment::read(row, ctx);
    let Some(selector) = LabelSelector::from_object(&deployment.tree["spec"]["selector"]) else {
        return Plan::none();
    };
    if selector.is_empty() {
        return selects_all(&deployment);
    }
    let owner = Owner { row, api_version: "apps/v1", kind: "Deployment", selector: &selector };
    let (rows, claims) = owner.claim(view, REPLICA_SETS, |_| false);
    if !claims.is_empty() {
        return owner.apply_claims(DEPLOYMENTS, claims, ctx);
    }
    let mut rollout = Rollout::new(deployment, rows, owner.reference());
    if row.meta.deleting() {
        return rollout.plain_status();
    }
    if let Some(plan) = rollout.paused_condition().or_else(|| rollout.record_revision()) {
        return plan;
    }
    if rollout.deployment.paused || rollout.is_scaling_event() {
        return rollout.scale();
    }
    match rollout.deployment.rolling {
        true => rollout.roll(view),
        false => rollout.recreate(view),
    }
}

/// An empty selector would conflict with every other workload. Validation refuses it on creation.
fn selects_all(deployment: &Deployment<'_>) -> Plan {
    let generation = int(&deployment.tree, "/metadata/generation");
    let status = json!({"observedGeneration": generation});
    let Some(write) = Write::status(DEPLOYMENTS, deployment.row, &status) else {
        return Plan::none();
    };
    let message = "This deployment is selecting all pods. A non-empty selector is required.";
    let event = deployment.event(EventKind::Warning, "SelectingAll", message.into());
    Plan::writes([write].into()).with_event(event)
}
