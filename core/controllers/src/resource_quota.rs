//! The ResourceQuota controller: recalculates a namespace's usage.
//!
//! Admission adds created objects to `status.used`; this controller subtracts deleted ones and
//! initializes new quotas. Its update is conditional on the quota's version, which any concurrent
//! creation changes.
//!
//! The cache may show a charge before the object that it is for. With one quota in a namespace,
//! a charge triggers no recount, and one that a creation triggers never lowers the usage. A recount
//! after a deletion, or the periodic one, can undo a concurrent charge until the object is cached,
//! as upstream's can.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::resources::resource_list;
use knarr_api_core::{GroupResource, Resource, json};
use knarr_json_core::Value;
use knarr_quota_core::{Evaluator, counted_pod_fields, recount};
use knarr_reconcile_core::{
    CUSTOM_KINDS, CachedObject, Controller, Ctx, DEFINITIONS, Delta, InformerCache, Key, Plan,
    Wake, Watch, Write,
};

use crate::facts::{Phase, Pod};
use crate::fields::{PODS, RESOURCE_QUOTAS, drop_missing};

/// The pseudo-resource of work queue keys whose recount may only raise the usage.
const RAISE_ONLY: Resource = Resource::new("v1", "resourcequotas/status");

/// Upstream's `--resource-quota-sync-period`, in seconds. Each quota waits between half and all of
/// it, so that recounts spread out.
const SYNC_PERIOD: u64 = 300;
/// The first delay before a recount that waits for the list of a custom resource.
const UNSYNCED_RETRY: Duration = Duration::from_secs(1);

/// The controller's definition. `resources` are the namespaced ones.
pub fn controller(resources: &[Resource]) -> Controller {
    let counted = resources.iter().chain([&CUSTOM_KINDS]).filter(|one| **one != RESOURCE_QUOTAS);
    let counted = counted.map(|resource| Watch::new(*resource, Wake::With(quotas_of)));
    let mut watches = Vec::from([Watch::new(RESOURCE_QUOTAS, Wake::With(own_key))]);
    watches.push(Watch::new(DEFINITIONS, Wake::With(quotas_of_definition)));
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

/// The quotas that limit a CRD's objects.
fn quotas_of_definition(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let name = format!("count/{}", delta.latest().key.name);
    let is_limited = |quota: &&CachedObject| quota.field(&["spec", "hard"]).get(&name).is_some();
    let quotas = view.all(RESOURCE_QUOTAS).filter(is_limited);
    quotas.map(|quota| Key::new(RESOURCE_QUOTAS, quota.key.clone())).collect()
}

/// The key of a changed quota. A charge queues a recount only if the namespace has several quotas:
/// then it is committed before the object's write, and must be undone if that fails.
fn own_key(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    // The remaining quotas may count a deleted one.
    if delta.new.is_none() {
        return quotas_of(view, delta);
    }

    let key = &delta.latest().key;
    let is_alone = view.in_namespace(RESOURCE_QUOTAS, &key.namespace).count() == 1;
    let has_same_spec = !delta.differs(|quota| json::raw(&quota.bytes, &["spec"]));
    let status = |quota: &CachedObject| quota.field(&["status"]);
    let resource = match delta.old.zip(delta.new).filter(|_| is_alone && has_same_spec) {
        Some((old, new)) if only_raises(&status(old), &status(new)) => return Vec::new(),
        Some(_) => RAISE_ONLY,
        None => RESOURCE_QUOTAS,
    };
    [Key::new(resource, key.clone())].into()
}

fn only_raises(old: &Value, new: &Value) -> bool {
    let (before, after) = (resource_list(&old["used"]), resource_list(&new["used"]));
    old["hard"] == new["hard"]
        && before.keys().eq(after.keys())
        && before.values().zip(after.values()).all(|(before, after)| before <= after)
}

/// The keys of a namespace's quotas, when an object's usage may have decreased.
fn quotas_of(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let quotas: Vec<&CachedObject> =
        view.in_namespace(RESOURCE_QUOTAS, &delta.latest().key.namespace).collect();
    let uses_less = match delta.resource {
        _ if quotas.is_empty() => false,
        _ if delta.new.is_none() => true,
        PODS if delta.rows().all(has_initial_resources) => {
            delta.old.is_some() && delta.differs(|pod| Pod::of(pod).finished())
        }
        PODS => delta.old.is_some() && delta.differs(pod_usage),
        resource => {
            let is_storage = Evaluator::of(group_resource(resource)).counts("requests.storage");
            delta.old.is_some() && (is_storage || resource.plural == "services")
        }
    };
    // A recount may have missed a new object in two cases: it was written after the object, or
    // several quotas were charged in separate transactions.
    let (created, recounted) =
        (delta.new.filter(|_| delta.old.is_none()), view.last_written(RESOURCE_QUOTAS));
    let is_missed = created.is_some_and(|new| quotas.len() > 1 || recounted > new.revision);
    let stale = quotas.iter().filter(|_| uses_less || is_missed);
    let resource = if uses_less { RESOURCE_QUOTAS } else { RAISE_ONLY };
    stale.map(|quota| Key::new(resource, quota.key.clone())).collect()
}

/// The Pod fields that determine quota usage, including those for resizes and deadlines.
fn pod_usage(pod: &CachedObject) -> impl PartialEq + use<> {
    let has_ended = matches!(Pod::of(pod).phase, Phase::Succeeded | Phase::Failed);
    let mut tree = pod.tree();
    let usage = Evaluator::of(group_resource(PODS)).usage(&tree, jiff::Timestamp::UNIX_EPOCH);
    (has_ended, pod.meta.deleting(), usage, tree["spec"]["activeDeadlineSeconds"].take())
}

/// The objects to count, each with its multiplicity. Parsing dominates the cost of a recount, so
/// Pods with equal counted fields are parsed once.
fn counted_objects<'a>(
    resource: GroupResource<'_>,
    objects: impl Iterator<Item = &'a CachedObject>,
) -> Vec<(Value, usize)> {
    let (mut counted, mut replicas) = (Vec::new(), BTreeMap::<&str, usize>::new());
    let only_counts = Evaluator::of(resource).only_counts();
    for object in objects {
        if resource == group_resource(PODS) && has_initial_resources(object) {
            let fields = || counted_pod_fields(&object.tree()).to_string().into();
            *replicas.entry(Pod::of(object).counted_fields.call_once(fields)).or_default() += 1;
        } else {
            counted.push((if only_counts { Value::Null } else { object.tree() }, 1));
        }
    }
    let parse = |fields: &str| json::parse(fields.as_bytes()).unwrap_or_default();
    counted.extend(replicas.into_iter().map(|(fields, times)| (parse(fields), times)));
    counted
}

/// Whether a Pod's usage follows from its spec alone: it was never resized and is not terminating.
fn has_initial_resources(pod: &CachedObject) -> bool {
    Pod::of(pod).generation == 1 && !pod.meta.deleting()
}

fn is_countable(name: &str, resources: &[Resource]) -> bool {
    resources.iter().any(|resource| Evaluator::of(group_resource(*resource)).counts(name))
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(RESOURCE_QUOTAS, &key.object) else { return Plan::none() };

    // The engine does not wait for the lists of custom resources.
    let (resources, unsynced): (Vec<Resource>, Vec<Resource>) =
        view.resources().partition(|resource| view.synced(*resource));
    let groups: Vec<GroupResource<'_>> = resources.iter().copied().map(group_resource).collect();
    let objects = |wanted: GroupResource<'_>| {
        let resource = resources.iter().find(|one| group_resource(**one) == wanted);
        let rows = resource.into_iter().flat_map(|one| view.in_namespace(*one, &row.key.namespace));
        counted_objects(wanted, rows)
    };
    let tree = row.tree();
    let mut status = recount(&tree, &groups, objects, ctx.now);

    // A usage that cannot be counted stays as it is, or absent.
    let hard = resource_list(&tree["spec"]["hard"]);
    for name in hard.keys() {
        if name.starts_with("count/") && !is_countable(name, &resources) {
            status["used"][name] = tree["status"]["used"][name].clone();
        }
    }

    if key.resource == RAISE_ONLY {
        let charged = resource_list(&tree["status"]["used"]);
        for (name, counted) in resource_list(&status["used"]) {
            if charged.get(&name).is_some_and(|charged| *charged > counted) {
                status["used"][&name] = tree["status"]["used"][&name].clone();
            }
        }
    }

    for part in ["hard", "used"] {
        drop_missing(&mut status[part], &tree["status"][part]);
    }
    let plan = Plan::writes(Write::status(RESOURCE_QUOTAS, row, &status).into_iter().collect());

    if key.resource == RAISE_ONLY {
        plan
    } else if hard.keys().any(|name| is_countable(name, &unsynced)) {
        plan.back_off(UNSYNCED_RETRY)
    } else {
        plan.again_after(Duration::from_secs(SYNC_PERIOD - ctx.seed % (SYNC_PERIOD / 2)))
    }
}
