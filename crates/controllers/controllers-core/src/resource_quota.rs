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
use knarr_api_core::{GroupResource, ObjectKey, Resource, json};
use knarr_json_core::Value;
use knarr_quota_core::{Evaluator, Related, counted_pod_fields, is_extended_request, recount};
use knarr_reconcile_core::{
    CUSTOM_KINDS, CachedObject, Controller, Ctx, DEFINITIONS, Delta, InformerCache, Key, Plan,
    Wake, Watch, Write,
};
use knarr_views_core as api;

use crate::facts::{Phase, Pod};
use crate::fields::{DEVICE_CLASSES, PODS, RESOURCE_CLAIMS, RESOURCE_QUOTAS, drop_missing};
use crate::local_snapshots::{self, BY_SNAPSHOT_NAMESPACE};

/// The pseudo-resource of work queue keys whose recount may only raise the usage.
const RAISE_ONLY: Resource = Resource::new("v1", "resourcequotas/status");

/// Upstream's `--resource-quota-sync-period`, in seconds. Each quota waits between half and all of
/// it, so that recounts spread out.
const SYNC_PERIOD: u64 = 300;
/// The first delay before a recount that waits for the list of a custom resource.
const UNSYNCED_RETRY: Duration = Duration::from_secs(1);

/// The controller's definition. `resources` are the namespaced ones.
pub fn controller(resources: &[Resource]) -> Controller {
    let counted =
        resources.iter().chain([&CUSTOM_KINDS]).filter(|resource| **resource != RESOURCE_QUOTAS);
    let counted = counted.map(|resource| Watch::new(*resource, Wake::With(quotas_of)));
    let contents = Watch::new(CUSTOM_KINDS, Wake::With(quotas_of_snapshot_content));
    let mut watches = Vec::from([Watch::new(RESOURCE_QUOTAS, Wake::With(key_of_quota))]);
    watches.push(Watch::new(DEFINITIONS, Wake::With(quotas_of_definition)));
    watches.push(Watch::new(DEVICE_CLASSES, Wake::With(quotas_of_device_class)));
    watches.push(contents.with_indexes(&[BY_SNAPSHOT_NAMESPACE]));
    watches.extend(counted.map(Watch::optional));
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
fn quotas_of_definition(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let name = format!("count/{}", delta.latest().key.name);
    let is_limited = |quota: &&CachedObject| quota.field(&["spec", "hard"]).get(&name).is_some();
    let quotas = cache.all(RESOURCE_QUOTAS).filter(is_limited);
    quotas.map(|quota| Key::new(RESOURCE_QUOTAS, quota.key.clone())).collect()
}

/// The quotas towards which a local snapshot counts.
fn quotas_of_snapshot_content(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let Some(namespace) = local_snapshots::quota_namespace(delta) else { return Vec::new() };
    let quotas = cache.in_namespace(RESOURCE_QUOTAS, &namespace);
    quotas.map(|quota| Key::new(RESOURCE_QUOTAS, quota.key.clone())).collect()
}

/// The quotas on extended resources, towards which a class's ResourceClaims may count.
fn quotas_of_device_class(cache: &InformerCache, _: &Delta<'_>) -> Vec<Key> {
    let is_limited = |quota: &&CachedObject| {
        let hard = resource_list(&quota.field(&["spec", "hard"]));
        hard.keys().any(|name| is_extended_request(name))
    };
    let quotas = cache.all(RESOURCE_QUOTAS).filter(is_limited);
    quotas.map(|quota| Key::new(RESOURCE_QUOTAS, quota.key.clone())).collect()
}

/// The key of a changed quota. A charge queues a recount only if the namespace has several quotas:
/// then it is committed before the object's write, and must be undone if that fails.
fn key_of_quota(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    // The remaining quotas may count a deleted one.
    if delta.new.is_none() {
        return quotas_of(cache, delta);
    }

    let key = &delta.latest().key;
    let is_alone = cache.in_namespace(RESOURCE_QUOTAS, &key.namespace).count() == 1;
    let has_same_spec = !delta.differs(|quota| json::raw(&quota.bytes, &["spec"]));
    let status = |quota: &CachedObject| quota.field(&["status"]);
    let resource = match (delta.old, delta.new) {
        (Some(old), Some(new)) if is_alone && has_same_spec => {
            if only_raises(&status(old), &status(new)) {
                return Vec::new();
            }
            RAISE_ONLY
        }
        _ => RESOURCE_QUOTAS,
    };
    [Key::new(resource, key.clone())].into()
}

fn only_raises(old: &Value, new: &Value) -> bool {
    let old = api::ResourceQuotaStatus(old);
    let new = api::ResourceQuotaStatus(new);
    let before = resource_list(old.used());
    let after = resource_list(new.used());
    old.hard() == new.hard()
        && before.keys().eq(after.keys())
        && before.values().zip(after.values()).all(|(before, after)| before <= after)
}

/// The keys of a namespace's quotas, when an object's usage may have decreased.
fn quotas_of(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let quotas: Vec<&CachedObject> =
        cache.in_namespace(RESOURCE_QUOTAS, &delta.latest().key.namespace).collect();
    let uses_less = !quotas.is_empty() && may_lower_usage(delta);

    // A recount may have missed a new object in two cases: it was written after the object, or
    // several quotas were charged in separate transactions.
    let created = delta.new.filter(|_| delta.old.is_none());
    let recounted = cache.last_written(RESOURCE_QUOTAS);
    let is_missed = created.is_some_and(|new| quotas.len() > 1 || recounted > new.revision);

    let stale = quotas.iter().filter(|_| uses_less || is_missed);
    let resource = if uses_less { RESOURCE_QUOTAS } else { RAISE_ONLY };
    stale.map(|quota| Key::new(resource, quota.key.clone())).collect()
}

fn may_lower_usage(delta: &Delta<'_>) -> bool {
    if delta.new.is_none() {
        return true;
    }
    if delta.old.is_none() {
        return false;
    }

    match delta.resource {
        // This avoids parsing the Pod.
        PODS if delta.versions().all(has_initial_resources) => {
            delta.differs(|pod| Pod::of(pod).finished())
        }
        PODS => delta.differs(pod_usage),
        resource => {
            let is_storage = Evaluator::of(group_resource(resource)).counts("requests.storage");
            is_storage || resource.plural == "services"
        }
    }
}

/// The Pod fields that determine quota usage, including those for resizes and deadlines.
fn pod_usage(pod: &CachedObject) -> impl PartialEq + use<> {
    let has_ended = matches!(Pod::of(pod).phase, Phase::Succeeded | Phase::Failed);
    let tree = pod.tree();
    let usage = Evaluator::of(group_resource(PODS)).usage(&tree, jiff::Timestamp::UNIX_EPOCH);
    (has_ended, pod.meta.deleting(), usage, api::Pod(&tree).spec().active_deadline_seconds())
}

/// The objects to count, each with its multiplicity. Parsing dominates the cost of a recount, so
/// Pods with equal counted fields are parsed once.
fn counted_objects<'a>(
    resource: GroupResource<'_>,
    objects: impl Iterator<Item = &'a CachedObject>,
) -> Vec<(Value, usize)> {
    let mut counted = Vec::new();
    let mut pods_by_fields = BTreeMap::<&str, usize>::new();
    let only_counts = Evaluator::of(resource).only_counts();
    for object in objects {
        if resource == group_resource(PODS) && has_initial_resources(object) {
            let fields = || counted_pod_fields(&object.tree()).to_string().into();
            let fields = Pod::of(object).counted_fields.call_once(fields);
            *pods_by_fields.entry(fields).or_default() += 1;
        } else {
            counted.push((if only_counts { Value::Null } else { object.tree() }, 1));
        }
    }

    let parse = |fields: &str| json::parse(fields.as_bytes()).unwrap_or_default();
    counted.extend(pods_by_fields.into_iter().map(|(fields, times)| (parse(fields), times)));
    counted
}

/// Whether a Pod's usage follows from its spec alone: it was never resized and is not terminating.
fn has_initial_resources(pod: &CachedObject) -> bool {
    Pod::of(pod).generation == 1 && !pod.meta.deleting()
}

fn is_countable(name: &str, resources: &[Resource]) -> bool {
    resources.iter().any(|resource| Evaluator::of(group_resource(*resource)).counts(name))
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(cached_quota) = cache.get(RESOURCE_QUOTAS, &key.object) else { return Plan::none() };

    // The engine does not wait for the lists of custom resources, nor for overdue ones.
    let (resources, unsynced): (Vec<Resource>, Vec<Resource>) =
        cache.resources().partition(|resource| cache.synced(*resource));
    let groups: Vec<GroupResource<'_>> = resources.iter().copied().map(group_resource).collect();
    let objects = |wanted: GroupResource<'_>| {
        let resource = resources.iter().find(|resource| group_resource(**resource) == wanted);
        let objects = resource
            .into_iter()
            .flat_map(|resource| cache.in_namespace(*resource, &cached_quota.key.namespace));
        counted_objects(wanted, objects)
    };

    let tree = cached_quota.tree();
    let quota = api::ResourceQuota(&tree);
    let related = Cached { cache, namespace: &cached_quota.key.namespace };
    let mut status = recount(&tree, &groups, objects, &related, ctx.now);
    local_snapshots::add_usage(cache, quota, &mut status["used"]);

    // A usage that cannot be counted stays as it is, or absent.
    let hard = resource_list(quota.spec().hard());
    for name in hard.keys() {
        let needs_resource = name.starts_with("count/") || is_countable(name, &unsynced);
        if needs_resource && !is_countable(name, &resources) {
            status["used"][name] = quota.status().used()[name].clone();
        }
    }

    // Such a recount never lowers a usage that admission has charged.
    let lacks_snapshots = local_snapshots::is_usage_unknown(cache, quota);
    if key.resource == RAISE_ONLY || lacks_snapshots {
        keep_charged_usage(&mut status, quota);
    }

    drop_missing(&mut status["hard"], quota.status().hard());
    drop_missing(&mut status["used"], quota.status().used());

    let plan =
        Plan::writes(Write::status(RESOURCE_QUOTAS, cached_quota, &status).into_iter().collect());

    if key.resource == RAISE_ONLY {
        plan
    } else if lacks_snapshots || hard.keys().any(|name| is_countable(name, &unsynced)) {
        plan.back_off(UNSYNCED_RETRY)
    } else {
        plan.again_after(Duration::from_secs(SYNC_PERIOD - ctx.seed % (SYNC_PERIOD / 2)))
    }
}

fn keep_charged_usage(status: &mut Value, quota: api::ResourceQuota<'_>) {
    let charged = resource_list(quota.status().used());
    for (name, counted) in resource_list(api::ResourceQuotaStatus(status).used()) {
        if charged.get(&name).is_some_and(|charged| *charged > counted) {
            status["used"][&name] = quota.status().used()[&name].clone();
        }
    }
}

/// The cached objects, for a quota in this namespace.
struct Cached<'a> {
    cache: &'a InformerCache,
    namespace: &'a str,
}

impl Related for Cached<'_> {
    fn device_class(&self, name: &str) -> Option<Value> {
        self.cache.get(DEVICE_CLASSES, &ObjectKey::new("", name)).map(CachedObject::tree)
    }

    fn pod(&self, name: &str) -> Option<Value> {
        self.cache.get(PODS, &ObjectKey::new(self.namespace, name)).map(CachedObject::tree)
    }

    fn claims_controlled_by(&self, uid: &str) -> Vec<Value> {
        let is_controlled =
            |claim: &&CachedObject| claim.meta.controller().is_some_and(|owner| *owner.uid == *uid);
        let claims = self.cache.in_namespace(RESOURCE_CLAIMS, self.namespace);
        claims.filter(is_controlled).map(CachedObject::tree).collect()
    }
}
