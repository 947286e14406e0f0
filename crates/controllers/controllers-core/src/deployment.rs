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
use crate::fields::{DEPLOYMENTS, PODS, REPLICA_SETS};
use model::{Deployment, Rollout};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "deployment-controller",
        user: "system:serviceaccount:kube-system:deployment-controller",
        watches: Vec::from([
            Watch::new(DEPLOYMENTS, Wake::Itself).with_indexes(&[Workload::BY_SELECTOR]),
            Watch::new(REPLICA_SETS, Wake::With(keys_of_changed_set))
                .with_indexes(&[BY_CONTROLLER, ORPHANS]),
            Watch::new(PODS, Wake::With(keys_of_pod)).with_indexes(&[BY_CONTROLLER]),
        ]),
        reconcile,
    }
}

fn keys_of_changed_set(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    delta.versions().flat_map(|set| keys_of_set(cache, set)).collect()
}

/// The key of a ReplicaSet's Deployment, or those of the Deployments that could adopt it.
fn keys_of_set(cache: &InformerCache, set: &CachedObject) -> Vec<Key> {
    match set.meta.controller() {
        Some(owner) if *owner.kind == *"Deployment" => {
            let object = ObjectKey::new(&*set.key.namespace, &*owner.name);
            [Key::new(DEPLOYMENTS, object)].into()
        }
        Some(_) => Vec::new(),
        None => selecting::<Workload>(cache, DEPLOYMENTS, set),
    }
}

/// Only the Recreate strategy waits for Pods to terminate.
fn keys_of_pod(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let pod = delta.latest();
    let Some(owner) = pod.meta.controller().filter(|owner| *owner.kind == *"ReplicaSet") else {
        return Vec::new();
    };

    let has_just_finished = Pod::of(pod).finished() && delta.differs(|pod| Pod::of(pod).phase);
    if delta.new.is_some() && !has_just_finished {
        return Vec::new();
    }

    let set = cache.get(REPLICA_SETS, &ObjectKey::new(&*pod.key.namespace, &*owner.name));
    let mut keys = set.map(|set| keys_of_set(cache, set)).unwrap_or_default();
    keys.retain(|key| {
        cache.get(DEPLOYMENTS, &key.object).is_some_and(|object| Workload::of(object).recreates)
    });
    keys
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(cached_deployment) = cache.get(DEPLOYMENTS, &key.object) else { return Plan::none() };
    let deployment = Deployment::read(cached_deployment, ctx);
    let Some(selector) = LabelSelector::from_object(deployment.view().spec().selector().json())
    else {
        return Plan::none();
    };
    if selector.is_empty() {
        return warn_of_empty_selector(&deployment);
    }

    let owner = Owner {
        object: cached_deployment,
        api_version: "apps/v1",
        kind: "Deployment",
        selector: &selector,
    };
    let (replica_sets, claims) = owner.claim(cache, REPLICA_SETS, |_| false);
    if !claims.is_empty() {
        return owner.apply_claims(DEPLOYMENTS, claims, ctx);
    }

    let mut rollout = Rollout::new(deployment, replica_sets, owner.reference());
    if cached_deployment.meta.deleting() {
        return rollout.plain_status();
    }

    if let Some(plan) = rollout.paused_condition().or_else(|| rollout.record_revision()) {
        return plan;
    }
    if rollout.deployment.paused || rollout.is_scaling_event() {
        return rollout.scale();
    }
    match rollout.deployment.rolling {
        true => rollout.roll(cache),
        false => rollout.recreate(cache),
    }
}

/// An empty selector would conflict with every other workload. Validation refuses it on creation.
fn warn_of_empty_selector(deployment: &Deployment<'_>) -> Plan {
    let generation = deployment.view().metadata().generation();
    let status = json!({"observedGeneration": generation});
    let Some(write) = Write::status(DEPLOYMENTS, deployment.object, &status) else {
        return Plan::none();
    };
    let message = "This deployment is selecting all pods. A non-empty selector is required.";
    let event = deployment.event(EventKind::Warning, "SelectingAll", message.into());
    Plan::writes([write].into()).with_event(event)
}
