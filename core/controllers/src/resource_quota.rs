//! The ResourceQuota controller: recalculates a namespace's usage.
//!
//! Admission adds created objects to `status.used`; this controller subtracts deleted ones and
//! initializes new quotas. Its update is conditional on the quota's version, which any concurrent
//! creation changes.

use alloc::vec::Vec;

use knarr_api_core::{GroupResource, Resource};
use knarr_quota_core::{Evaluator, recount};
use knarr_reconcile_core::{
    CUSTOM_KINDS, CachedObject, Controller, Ctx, Delta, InformerCache, Key, Plan, Wake, Watch,
    Write,
};

use crate::facts::{Phase, Pod};
use crate::fields::{PODS, RESOURCE_QUOTAS, drop_missing};

/// The controller's definition. `resources` are the namespaced ones.
pub fn controller(resources: &[Resource]) -> Controller {
    let counted = resources.iter().chain([&CUSTOM_KINDS]).filter(|one| **one != RESOURCE_QUOTAS);
    let counted = counted.map(|resource| Watch::new(*resource, Wake::With(quotas_of)));
    let mut watches = Vec::from([Watch::new(RESOURCE_QUOTAS, Wake::Itself)]);
    watches.extend(counted);
    Controller {
        name: "resourcequota-controller",
        user: "system:serviceaccount:kube-system:resourcequota-controller",
        watches,
        reconcile,
    }
}

fn group_resource(resource: Resource) -> GroupResource<'static> {
    GroupResource { group: resource.group(), resource: resource.plural }
}

/// The quotas of a namespace, when something in it may use less than before.
fn quotas_of(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let uses_less = match delta.resource {
        _ if delta.new.is_none() => true,
        PODS => delta.differs(|pod| {
            matches!(Pod::of(pod).phase, Phase::Succeeded | Phase::Failed) || pod.meta.deleting()
        }),
        resource => {
            delta.old.is_some()
                && Evaluator::of(group_resource(resource)).counts("requests.storage")
                || resource.plural == "services"
        }
    };
    let quotas: Vec<&CachedObject> =
        view.in_namespace(RESOURCE_QUOTAS, &delta.latest().key.namespace).collect();
    // A count may have missed what is created, though it was charged: when the quota was written
    // after that, or was not charged in the same transaction, as with several quotas.
    let is_missed = |quota: &CachedObject| {
        let created = delta.new.filter(|_| delta.old.is_none());
        created.is_some_and(|new| quotas.len() > 1 || quota.revision > new.revision)
    };
    let stale = quotas.iter().filter(|quota| uses_less || is_missed(quota));
    stale.map(|quota| Key::new(RESOURCE_QUOTAS, quota.key.clone())).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(RESOURCE_QUOTAS, &key.object) else { return Plan::none() };
    if row.meta.deleting() {
        return Plan::none();
    }
    // A view of something that is older than the quota may miss what the quota was charged for.
    let resources: Vec<Resource> = view.resources().collect();
    let groups: Vec<GroupResource<'_>> = resources.iter().copied().map(group_resource).collect();
    let objects = |wanted: GroupResource<'_>| {
        let resource = resources.iter().find(|one| group_resource(**one) == wanted);
        let rows = resource.into_iter().flat_map(|one| view.in_namespace(*one, &row.key.namespace));
        rows.map(|row| row.tree()).collect::<Vec<_>>().into_iter()
    };
    let tree = row.tree();
    let mut status = recount(&tree, &groups, objects, ctx.now);
    for part in ["hard", "used"] {
        drop_missing(&mut status[part], &tree["status"][part]);
    }
    Plan::writes(Write::status(RESOURCE_QUOTAS, row, &status).into_iter().collect())
}
