//! The namespace controller: deletes a terminating namespace's content, Pods first, and then
//! finalizes it.
//!
//! The cache may lag, so the API server is asked for remaining objects before finalizing.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::Resource;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    API_SERVICES, Ask, CUSTOM_KINDS, CachedObject, Controller, Ctx, Delta, InformerCache, Key,
    Plan, Wake, Watch, Write,
};

use crate::fields::{NAMESPACES, PODS, items, stamp};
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
    let content = content.map(|resource| Watch::new(*resource, Wake::With(of_leaving)));
    let mut watches = Vec::from([
        Watch::new(NAMESPACES, Wake::Itself),
        Watch::new(API_SERVICES, Wake::With(of_api_service)),
    ]);
    watches.extend(content);
    Controller {
        name: "namespace-controller",
        user: "system:serviceaccount:kube-system:namespace-controller",
        watches,
        reconcile,
    }
}

/// Queues a terminating namespace when an object is added, when an object is held by finalizers,
/// and when the last object of a resource is deleted. Other deletions do not queue it.
fn of_leaving(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let key = namespace_of(delta.latest());
    let leaving = view.get(NAMESPACES, &key.object).is_some_and(|ns| ns.meta.deleting());
    let left = || view.in_namespace(delta.resource, &key.object.name).next().is_some();
    let matters = || match (delta.old, delta.new) {
        (None, _) => true,
        (Some(old), Some(new)) => old.meta.finalizers != new.meta.finalizers,
        (Some(_), None) => !left(),
    };
    if leaving && matters() { Vec::from([key]) } else { Vec::new() }
}

/// Queues terminating namespaces, which a recovered or removed aggregated API may unblock.
fn of_api_service(view: &InformerCache, _: &Delta<'_>) -> Vec<Key> {
    let leaving = view.all(NAMESPACES).filter(|row| row.meta.deleting());
    leaving.map(|row| Key { resource: NAMESPACES, object: row.key.clone() }).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(NAMESPACES, &key.object) else { return Plan::none() };
    let Some(deleted) = row.meta.deletion_timestamp else { return Plan::none() };
    // A timestamp in the future is from a clock that is off, and must not delay the deletion.
    let age = Duration::try_from(ctx.now.duration_since(deleted)).unwrap_or(GRACE_PERIOD);
    if age < GRACE_PERIOD {
        return Plan::none().again_after(GRACE_PERIOD.saturating_sub(age));
    }
    let name = &row.key.name;
    let remote = aggregated_versions(view);
    let resources: Vec<Resource> = ctx
        .config
        .kinds
        .iter()
        .filter(|kind| kind.namespaced && view.watches(kind.resource))
        .map(|kind| kind.resource)
        .filter(|resource| !remote.iter().any(|version| version == resource.api_version))
        .collect();
    let left: Vec<(Resource, &CachedObject)> = resources
        .iter()
        .flat_map(|resource| view.in_namespace(*resource, name).map(|row| (*resource, row)))
        .collect();
    // Pods are deleted first, so that NetworkPolicies and the like protect them to the end.
    let pods_left = left.iter().any(|(resource, _)| *resource == PODS);
    let turn = |resource: Resource| !pods_left || resource == PODS;
    let doomed = left.iter().filter(|(resource, row)| turn(*resource) && !row.meta.deleting());
    let writes: Vec<Write> = doomed.map(|(resource, row)| Write::delete(*resource, row)).collect();
    if let Some(plan) = delete_collections(&writes, row, ctx) {
        return plan;
    }
    let aggregated = match pods_left || !writes.is_empty() {
        true => Content::default(),
        false => match delete_content(&remote, name, ctx) {
            Ok(content) => content,
            Err(asks) => return Plan::ask(asks),
        },
    };
    if left.is_empty() && aggregated.is_empty() {
        return finalize(row, &resources, aggregated.asks, ctx);
    }
    let conditions = conditions(row, &left, &aggregated, ctx);
    let status = Write::status(NAMESPACES, row, &json!({"conditions": conditions}));
    let plan = Plan::writes(status.into_iter().collect()).then(writes);
    match (aggregated.is_empty(), aggregated.has_deleted) {
        (true, _) => plan,
        (false, true) => plan.again_after(POLL),
        (false, false) => plan.back_off(POLL),
    }
}

/// Deletes each resource with many objects in one request. `None` if there is none, or if the
/// server refuses, so that the objects are deleted one by one.
fn delete_collections(deletes: &[Write], row: &CachedObject, ctx: &Ctx<'_>) -> Option<Plan> {
    let groups = deletes.chunk_by(|one, next| one.resource() == next.resource());
    let large = groups.filter(|group| group.len() >= MIN_COLLECTION);
    let asks =
        Vec::from_iter(large.map(|group| Ask::Delete(group[0].resource().path(&row.key.name))));
    if let Some(answers) = ctx.answers_to(&asks) {
        return answers.iter().any(|it| it["status"] != "Failure").then(Plan::view_is_behind);
    }
    // These requests have no preconditions, and the name may be that of a new namespace by now.
    let live = Ask::get(NAMESPACES, (*row.key).clone());
    Some(match ctx.answer(&live) {
        None => Plan::ask([live].into()),
        Some(live) if live["metadata"]["uid"] == *row.meta.uid => Plan::ask(asks),
        Some(_) => Plan::view_is_behind(),
    })
}

/// Removes the finalizer once live lists confirm that the namespace is empty.
fn finalize(row: &CachedObject, resources: &[Resource], asked: Vec<Ask>, ctx: &Ctx<'_>) -> Plan {
    let mut tree = row.tree();
    let mine = |finalizer: &Value| finalizer == FINALIZER;
    let all: Vec<Value> = items(&tree, "/spec/finalizers").cloned().collect();
    if !all.iter().any(mine) {
        return Plan::none();
    }
    tree["spec"]["finalizers"] = all.into_iter().filter(|f| !mine(f)).collect();
    let namespace = &row.key.name;
    let any = |resource: &Resource| Ask::Any { resource: *resource, namespace: namespace.clone() };
    let asks: Vec<Ask> = resources.iter().map(any).collect();
    match ctx.answers_to(&asks) {
        None => Plan::ask([asked, asks].concat()),
        Some(left) if left.iter().any(|object| !object.is_null()) => Plan::view_is_behind(),
        Some(_) => Plan::writes([Write::put_exact(NAMESPACES, row, "finalize", tree)].into()),
    }
}

/// The conditions about remaining content, with upstream's messages.
fn conditions(
    row: &CachedObject,
    left: &[(Resource, &CachedObject)],
    aggregated: &Content,
    ctx: &Ctx<'_>,
) -> Vec<Value> {
    let cached = left.iter().map(|(resource, row)| {
        (format!("{}.{}", resource.plural, resource.group()), row.meta.finalizers.clone())
    });
    let cached: Vec<(String, Vec<String>)> = cached.collect();
    let is_cached = |name: &String| cached.iter().any(|(cached, _)| cached == name);
    let others = aggregated.objects.iter().filter(|(name, _)| !is_cached(name));
    let (mut by_resource, mut by_finalizer) = (BTreeMap::new(), BTreeMap::new());
    for (name, finalizers) in cached.iter().chain(others) {
        *by_resource.entry(name).or_insert(0) += 1;
        for finalizer in finalizers {
            *by_finalizer.entry(finalizer).or_insert(0) += 1;
        }
    }
    let causes: [Vec<String>; 5] = [
        aggregated.undiscovered.clone(),
        Vec::new(),
        aggregated.failures.clone(),
        by_resource.iter().map(|(r, n)| format!("{r} has {n} resource instances")).collect(),
        by_finalizer.iter().map(|(f, n)| format!("{f} in {n} resource instances")).collect(),
    ];
    let mut all: Vec<Value> = CONDITIONS.iter().zip(causes).map(condition).collect();
    let tree = row.tree();
    for condition in &mut all {
        let mut old = items(&tree, "/status/conditions");
        let old = old
            .find(|old| old["type"] == condition["type"] && old["status"] == condition["status"]);
        condition["lastTransitionTime"] =
            old.map_or_else(|| stamp(ctx).into(), |old| old["lastTransitionTime"].clone());
    }
    all
}

/// A condition type, with its reason and message when false and when true.
type Condition = (&'static str, [&'static str; 2], [&'static str; 2]);

const CONDITIONS: [Condition; 5] = [
    (
        "NamespaceDeletionDiscoveryFailure",
        ["ResourcesDiscovered", "All resources successfully discovered"],
        ["DiscoveryFailed", "Discovery failed for some groups"],
    ),
    (
        "NamespaceDeletionGroupVersionParsingFailure",
        ["ParsedGroupVersions", "All legacy kube types successfully parsed"],
        ["GroupVersionParsingFailed", "Failed to parse some group versions"],
    ),
    (
        "NamespaceDeletionContentFailure",
        ["ContentDeleted", "All content successfully deleted, may be waiting on finalization"],
        ["ContentDeletionFailed", "Failed to delete all resource types"],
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

fn condition(((kind, fine, [reason, message]), causes): (&Condition, Vec<String>)) -> Value {
    match causes.is_empty() {
        true => json!({"type": kind, "status": "False", "reason": fine[0], "message": fine[1]}),
        false => json!({"type": kind, "status": "True", "reason": reason,
            "message": format!("{message}: {}", causes.join(", "))}),
    }
}
