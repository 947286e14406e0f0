//! The namespace controller: deletes a terminating namespace's content, Pods first, and then
//! finalizes it.
//!
//! The cache may lag, so the API server is asked for the namespace before deleting, and for
//! remaining objects before finalizing.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::Resource;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    API_SERVICES, Ask, CUSTOM_KINDS, CachedObject, Controller, Ctx, Delta, InformerCache, Key,
    Plan, Wake, Watch, Write, error_message,
};
use knarr_views_core as api;

use crate::fields::{NAMESPACES, PODS, is_same_object, stamp};
use crate::namespace_aggregated::{Content, aggregated_versions, delete_content};
use crate::service_account::namespace_of;

const FINALIZER: &str = "kubernetes";
/// Upstream's delay before a namespace is emptied. `kubectl delete -f` of a file that begins with
/// its Namespace relies on it to find the other objects.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// From this many objects of a resource, they are deleted as a collection.
const MIN_COLLECTION: usize = 32;
/// The first pause before aggregated APIs are asked again.
const POLL: Duration = Duration::from_secs(1);

/// The controller's definition. `resources` are all namespaced ones that can be watched and
/// deleted.
pub fn controller(resources: &[Resource]) -> Controller {
    let content = resources.iter().filter(|resource| **resource != NAMESPACES);
    let content = content.chain([&CUSTOM_KINDS]);
    let content = content.map(|resource| Watch::new(*resource, Wake::With(key_of_terminating)));
    let mut watches = Vec::from([
        Watch::new(NAMESPACES, Wake::Itself),
        Watch::new(API_SERVICES, Wake::With(keys_of_api_service)),
    ]);
    watches.extend(content.map(Watch::optional));

    Controller {
        name: "namespace-controller",
        user: "system:serviceaccount:kube-system:namespace-controller",
        watches,
        reconcile,
    }
}

/// Queues a terminating namespace when an object is added, when an object is held by finalizers,
/// and when the last object of a resource is deleted. Other deletions do not queue it.
fn key_of_terminating(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let key = namespace_of(delta.latest());
    let terminating =
        cache.get(NAMESPACES, &key.object).is_some_and(|namespace| namespace.meta.deleting());
    let remaining = || cache.in_namespace(delta.resource, &key.object.name).next().is_some();
    let matters = || match (delta.old, delta.new) {
        (None, _) => true,
        (Some(old), Some(new)) => old.meta.finalizers != new.meta.finalizers,
        (Some(_), None) => !remaining(),
    };
    if terminating && matters() { Vec::from([key]) } else { Vec::new() }
}

/// Queues terminating namespaces, which a recovered or removed aggregated API may unblock.
fn keys_of_api_service(cache: &InformerCache, _: &Delta<'_>) -> Vec<Key> {
    let terminating = cache.all(NAMESPACES).filter(|namespace| namespace.meta.deleting());
    terminating
        .map(|namespace| Key { resource: NAMESPACES, object: namespace.key.clone() })
        .collect()
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(namespace) = cache.get(NAMESPACES, &key.object) else { return Plan::none() };
    let Some(deleted) = namespace.meta.deletion_timestamp else { return Plan::none() };

    // A timestamp in the future is from a clock that is off, and must not delay the deletion.
    let age = Duration::try_from(ctx.now.duration_since(deleted)).unwrap_or(GRACE_PERIOD);
    if age < GRACE_PERIOD {
        return Plan::none().again_after(GRACE_PERIOD.saturating_sub(age));
    }

    // If its finalizer was removed by hand, the name may be that of a new namespace by now.
    let mut plan = next_step(cache, namespace, ctx);
    let live_read = Ask::get(NAMESPACES, (*namespace.key).clone());
    match ctx.answer(&live_read) {
        None if deletes_objects(&plan) => return Plan::ask([live_read].into()),
        Some(live) if !is_same_object(live, namespace) => {
            return Plan::cache_is_stale();
        }
        _ => {}
    }

    // Answers last for one round, and the next one may delete.
    if !plan.asks.is_empty() {
        plan.asks.push(live_read);
    }
    plan
}

fn deletes_objects(plan: &Plan) -> bool {
    plan.asks.iter().any(|ask| matches!(ask, Ask::Delete(_)))
        || plan.stages.iter().flatten().any(|write| matches!(write, Write::Delete { .. }))
}

/// Deletes the next part of a namespace's content, or finalizes it.
fn next_step(cache: &InformerCache, namespace: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    // Pods that the cache lacks would outlive what protects them.
    if cache.has_overdue_list() && !cache.synced(PODS) {
        return Plan::cache_is_stale();
    }

    let name = &namespace.key.name;
    let aggregated = aggregated_versions(cache);
    let resources = cached_resources(cache, &aggregated, ctx);
    let remaining: Vec<(Resource, &CachedObject)> = resources
        .iter()
        .flat_map(|resource| cache.in_namespace(*resource, name).map(|object| (*resource, object)))
        .collect();

    // Pods are deleted first, so that NetworkPolicies and the like protect them to the end.
    let pods_left = remaining.iter().any(|(resource, _)| *resource == PODS);
    let writes: Vec<Write> = remaining
        .iter()
        .filter(|(resource, _)| !pods_left || *resource == PODS)
        .filter(|(_, object)| !object.meta.deleting())
        .map(|(resource, object)| Write::delete(*resource, object))
        .collect();
    if let Some(plan) = delete_collections(&writes, name, ctx) {
        return plan;
    }

    if !writes.is_empty() {
        let failures = Vec::from_iter(ctx.refused.map(String::from));
        let status =
            report(namespace, &remaining, &Content { failures, ..Content::default() }, ctx);
        return Plan::writes(writes).after_independent(status);
    }
    if pods_left {
        return report(namespace, &remaining, &Content::default(), ctx);
    }

    // The objects of aggregated APIs come last.
    let uncached = match delete_content(&aggregated, name, ctx) {
        Ok(content) => content,
        Err(asks) => return Plan::ask(asks),
    };
    if remaining.is_empty() && uncached.is_empty() {
        return finalize(namespace, &resources, uncached, ctx);
    }

    let plan = report(namespace, &remaining, &uncached, ctx);
    if uncached.is_empty() {
        plan
    } else if uncached.has_deleted {
        plan.again_after(POLL)
    } else {
        plan.back_off(POLL)
    }
}

/// The namespaced resources in the cache, without those of the `aggregated` API versions.
fn cached_resources(cache: &InformerCache, aggregated: &[String], ctx: &Ctx<'_>) -> Vec<Resource> {
    let kinds = ctx.config.kinds.iter();
    kinds
        .filter(|kind| kind.namespaced && cache.watches(kind.resource))
        .map(|kind| kind.resource)
        .filter(|resource| !aggregated.iter().any(|version| version == resource.api_version))
        .collect()
}

/// Updates the namespace's conditions, if they changed.
fn report(
    namespace: &CachedObject,
    cached: &[(Resource, &CachedObject)],
    uncached: &Content,
    ctx: &Ctx<'_>,
) -> Plan {
    let status = json!({"conditions": conditions(namespace, causes(cached, uncached), ctx)});
    Plan::writes(Write::status(NAMESPACES, namespace, &status).into_iter().collect())
}

/// Deletes each resource with many objects in one request. `None` if there is none, or if the
/// server refuses, so that the objects are deleted one by one.
fn delete_collections(deletes: &[Write], namespace: &str, ctx: &Ctx<'_>) -> Option<Plan> {
    let groups = deletes.chunk_by(|one, next| one.resource() == next.resource());
    let large = groups.filter(|group| group.len() >= MIN_COLLECTION);
    let asks = Vec::from_iter(large.map(|group| Ask::Delete(group[0].resource().path(namespace))));
    match ctx.answers_to(&asks) {
        None => Some(Plan::ask(asks)),
        Some(answers) => {
            answers.iter().any(|answer| error_message(answer).is_none()).then(Plan::cache_is_stale)
        }
    }
}

/// Removes the finalizer once live lists confirm that the namespace is empty. A list can fail or
/// find what the cache lacks, as when a conversion webhook is down; the conditions then say so.
fn finalize(
    namespace: &CachedObject,
    resources: &[Resource],
    mut uncached: Content,
    ctx: &Ctx<'_>,
) -> Plan {
    let mut tree = namespace.tree();
    let finalizers = api::Namespace(&tree).spec().finalizers().to_vec();
    if !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
        return report(namespace, &[], &uncached, ctx);
    }

    let name = &namespace.key.name;
    let list = |resource: &Resource| Ask::Any { resource: *resource, namespace: name.clone() };
    let lists: Vec<Ask> = resources.iter().map(list).collect();
    let Some(answers) = ctx.answers_to(&lists) else {
        return Plan::try_ask([uncached.asks, lists].concat());
    };

    for (resource, answer) in resources.iter().zip(answers) {
        if let Some(error) = error_message(answer) {
            uncached.failures.push(error.into());
        } else if !answer.is_null() {
            let finalizers = api::Object(answer).metadata().finalizers();
            let finalizers = finalizers.map(String::from).collect();
            uncached.objects.push((resource_name(*resource), finalizers));
        }
    }
    if !uncached.is_empty() {
        return report(namespace, &[], &uncached, ctx).back_off(POLL);
    }

    tree["spec"]["finalizers"] = finalizers.into_iter().filter(|name| name != FINALIZER).collect();
    Plan::writes([Write::put_exact(NAMESPACES, namespace, "finalize", tree)].into())
}

/// A resource as the conditions name it.
fn resource_name(resource: Resource) -> String {
    format!("{}.{}", resource.plural, resource.group())
}

/// The causes of each of [`CONDITIONS`], with upstream's messages.
fn causes(remaining: &[(Resource, &CachedObject)], aggregated: &Content) -> [Vec<String>; 5] {
    let cached = remaining
        .iter()
        .map(|(resource, object)| (resource_name(*resource), object.meta.finalizers.clone()));
    let cached: Vec<(String, Vec<String>)> = cached.collect();
    let is_cached = |name: &String| cached.iter().any(|(cached, _)| cached == name);
    let others = aggregated.objects.iter().filter(|(name, _)| !is_cached(name));

    let mut by_resource = BTreeMap::new();
    let mut by_finalizer = BTreeMap::new();
    for (name, finalizers) in cached.iter().chain(others) {
        *by_resource.entry(name).or_insert(0) += 1;
        for finalizer in finalizers {
            *by_finalizer.entry(finalizer).or_insert(0) += 1;
        }
    }

    [
        aggregated.undiscovered.clone(),
        Vec::new(),
        aggregated.failures.clone(),
        by_resource
            .iter()
            .map(|(resource, count)| format!("{resource} has {count} resource instances"))
            .collect(),
        by_finalizer
            .iter()
            .map(|(finalizer, count)| format!("{finalizer} in {count} resource instances"))
            .collect(),
    ]
}

fn conditions(namespace: &CachedObject, causes: [Vec<String>; 5], ctx: &Ctx<'_>) -> Vec<Value> {
    let mut conditions: Vec<Value> = CONDITIONS.iter().zip(causes).map(condition).collect();

    // A condition whose status is unchanged keeps its transition time.
    let tree = namespace.tree();
    for condition in &mut conditions {
        let new = api::NamespaceCondition(condition);
        let mut stored = api::Namespace(&tree).status().conditions();
        let old = stored.find(|old| old.type_() == new.type_() && old.status() == new.status());
        condition["lastTransitionTime"] =
            old.map_or_else(|| stamp(ctx).into(), |old| old.json()["lastTransitionTime"].clone());
    }
    conditions
}

/// A condition type, with its reason and message when false and when true. `COUNT` stands for the
/// number of causes.
type Condition = (&'static str, [&'static str; 2], [&'static str; 2]);

const CONDITIONS: [Condition; 5] = [
    (
        "NamespaceDeletionDiscoveryFailure",
        ["ResourcesDiscovered", "All resources successfully discovered"],
        ["DiscoveryFailed", "Discovery failed for some groups, COUNT failing"],
    ),
    (
        "NamespaceDeletionGroupVersionParsingFailure",
        ["ParsedGroupVersions", "All legacy kube types successfully parsed"],
        ["GroupVersionParsingFailed", "Failed to parse some group versions"],
    ),
    (
        "NamespaceDeletionContentFailure",
        ["ContentDeleted", "All content successfully deleted, may be waiting on finalization"],
        ["ContentDeletionFailed", "Failed to delete all resource types, COUNT remaining"],
    ),
    (
        "NamespaceContentRemaining",
        ["ContentRemoved", "All content successfully removed"],
        ["SomeResourcesRemain", "Some resources are remaining"],
    ),
    (
        "NamespaceFinalizersRemaining",
        ["ContentHasNoFinalizers", "All content-preserving finalizers finished"],
        ["SomeFinalizersRemain", "Some content in the namespace has finalizers remaining"],
    ),
];

fn condition((definition, causes): (&Condition, Vec<String>)) -> Value {
    let (kind, when_false, when_true) = definition;
    if causes.is_empty() {
        let [reason, message] = when_false;
        return json!({"type": kind, "status": "False", "reason": reason, "message": message});
    }

    let [reason, summary] = when_true;
    let summary = summary.replace("COUNT", &format!("{}", causes.len()));
    let message = format!("{summary}: {}", causes.join(", "));
    json!({"type": kind, "status": "True", "reason": reason, "message": message})
}
