//! The garbage collector: cascading deletion by owner references, including foreground deletion and
//! orphaning.
//!
//! Each key is an object, and a change to it enqueues its dependents. An owner's absence is
//! confirmed with the API server before a deletion, because the owner's watch may lag behind the
//! dependent's. Owners of unwatched kinds count as present.

use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::json::elements;
use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    Ask, CUSTOM_KINDS, CachedObject, Controller, Ctx, Delta, Event, EventKind, Index,
    InformerCache, Key, KindInfo, Owner, Plan, Wake, Watch, Write,
};
use knarr_views_core as api;

use crate::facts::BY_OWNER;
use crate::fields::NAMESPACES;

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";
/// The limit on owners per object that are searched for in other namespaces, for an Event.
const MAX_OWNERS_SEARCHED: usize = 4;
/// The first delay before an owner of an unknown kind is looked up again.
const UNKNOWN_KIND_RETRY: Duration = Duration::from_secs(1);
/// Finds terminating objects that wait for their dependents, by UID.
const WAITING: Index = Index {
    name: "waiting",
    values: |object| {
        let waits =
            [FOREGROUND, ORPHAN].iter().any(|finalizer| object.meta.has_finalizer(finalizer));
        let waits = waits && object.meta.deleting();
        if waits { [object.meta.uid.to_string()].into() } else { Vec::new() }
    },
};

/// The controller's definition. `resources` are all that can be watched and deleted.
pub fn controller(resources: &[Resource]) -> Controller {
    Controller {
        name: "garbage-collector-controller",
        user: "system:serviceaccount:kube-system:generic-garbage-collector",
        watches: resources
            .iter()
            .chain([&CUSTOM_KINDS])
            .map(|resource| Watch::new(*resource, Wake::With(keys_of_change)))
            .map(|watch| watch.with_indexes(&[BY_OWNER, WAITING]).optional())
            .collect(),
        reconcile,
    }
}

/// The keys for a change: the object, its owners if they may wait for it, and its dependents if it
/// is deleted.
fn keys_of_change(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let mut keys = Vec::new();
    if !delta.differs(|object| {
        (&object.meta.owner_references, &object.meta.finalizers, object.meta.deleting())
    }) {
        return keys;
    }

    let key =
        |(resource, object): (Resource, &CachedObject)| Key::new(resource, object.key.clone());
    let object = delta.latest();
    if !object.meta.owner_references.is_empty() || !object.meta.finalizers.is_empty() {
        keys.push(key((delta.resource, object)));
    }

    for owner in delta.versions().flat_map(|object| &*object.meta.owner_references) {
        keys.extend(cache.everywhere(&WAITING, &owner.uid).map(key));
    }

    if delta.new.is_none_or(|object| object.meta.deleting()) {
        keys.extend(dependents(cache, object).map(key));
    }
    keys
}

/// The objects of every kind that have an owner reference to this one.
fn dependents<'a>(
    cache: &'a InformerCache,
    object: &CachedObject,
) -> impl Iterator<Item = (Resource, &'a CachedObject)> {
    cache.everywhere(&BY_OWNER, &object.meta.uid)
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let resource = key.resource;
    let Some(object) = cache.get(resource, &key.object) else { return Plan::none() };

    if !object.meta.deleting() {
        let mut plan = collect(cache, resource, object, ctx);
        if plan.asks.is_empty() {
            plan.events.extend(invalid_namespace(cache, object, ctx));
        }
        return plan;
    }

    // A dependent that the cache lacks would be neither orphaned nor waited for.
    let may_lack_dependents = || is_starting(cache, ctx) || cache.has_overdue_list();
    if !object.meta.finalizers.is_empty() && may_lack_dependents() {
        Plan::cache_is_stale()
    } else if object.meta.has_finalizer(ORPHAN) {
        orphan(cache, resource, object)
    } else if object.meta.has_finalizer(FOREGROUND) {
        wait_for_dependents(cache, resource, object)
    } else {
        Plan::none()
    }
}

fn is_in_foreground_deletion(object: &CachedObject) -> bool {
    object.meta.deleting() && object.meta.has_finalizer(FOREGROUND)
}

/// The Event for an object's first reference to an owner in another namespace.
fn invalid_namespace(cache: &InformerCache, object: &CachedObject, ctx: &Ctx<'_>) -> Option<Event> {
    let namespace = &object.key.namespace;
    let mut owners = object.meta.owner_references.iter().take(MAX_OWNERS_SEARCHED);
    let Owner { api_version, kind, name, uid, .. } =
        owners.find(|owner| is_in_other_namespace(cache, object, owner, ctx))?;

    let message = alloc::format!(
        "ownerRef [{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}] \
         does not exist in namespace {namespace:?}"
    );
    let reason = "OwnerRefInvalidNamespace";
    let tree = object.tree();
    let dependent = api::Object(&tree);
    Some(Event::about(
        object,
        dependent.api_version(),
        dependent.kind(),
        EventKind::Warning,
        reason,
        message,
    ))
}

fn is_in_other_namespace(
    cache: &InformerCache,
    dependent: &CachedObject,
    owner: &Owner,
    ctx: &Ctx<'_>,
) -> bool {
    let Some(kind) = kind_of(owner, ctx).filter(|kind| kind.namespaced) else { return false };
    let is_in = |namespace: &str| {
        let found = cache.get(kind.resource, &ObjectKey::new(namespace, &*owner.name));
        found.is_some_and(|found| found.meta.uid == owner.uid)
    };

    // Skip the search for old namespaced objects. With a cross-namespace owner they would have
    // been collected already, so their owner was simply deleted.
    let namespace = &dependent.key.namespace;
    cache.watches(kind.resource)
        && !is_in(namespace)
        && (namespace.is_empty() || is_recently_written(dependent, ctx))
        && cache.all(NAMESPACES).any(|other| is_in(&other.key.name))
}

fn is_recently_written(object: &CachedObject, ctx: &Ctx<'_>) -> bool {
    let managers = object.field(&["metadata", "managedFields"]);
    let times = elements(&managers).filter_map(|entry| api::ManagedFieldsEntry(entry).time());
    times.chain(object.meta.creation_timestamp).any(|at| ctx.now.duration_since(at).as_secs() < 60)
}

/// Whether dependents may be missing from the cache, because a custom or aggregated resource has
/// not been listed yet. A resource that cannot be listed blocks only for a limited time.
fn is_starting(cache: &InformerCache, ctx: &Ctx<'_>) -> bool {
    let is_unlisted =
        |kind: &KindInfo| cache.watches(kind.resource) && !cache.synced(kind.resource);
    ctx.now.duration_since(ctx.since).as_secs() < 30 && ctx.config.kinds.iter().any(is_unlisted)
}

fn kind_of<'a>(owner: &Owner, ctx: &Ctx<'a>) -> Option<&'a KindInfo> {
    let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
    ctx.config.kinds.iter().find(|kind| *kind.kind == *owner.kind && kind.resource.group() == group)
}

/// The resource and key of an owner; `None` for an unknown kind.
fn locate_owner(owner: &Owner, namespace: &str, ctx: &Ctx<'_>) -> Option<(Resource, ObjectKey)> {
    let kind = kind_of(owner, ctx)?;
    // A cluster-scoped object cannot have a namespaced owner, as the namespace is unknown.
    let namespace = match kind.namespaced {
        true if namespace.is_empty() => return None,
        true => namespace,
        false => "",
    };
    Some((kind.resource, ObjectKey::new(namespace, &*owner.name)))
}

/// The state of an owner.
#[derive(Clone, Copy, PartialEq)]
enum OwnerState {
    /// The owner exists, or cannot be checked.
    Present,
    /// The owner is in foreground deletion.
    Waiting,
    /// The cache has no object with the owner's UID.
    Gone,
}

fn owner_state(
    cache: &InformerCache,
    object: &CachedObject,
    owner: &Owner,
    ctx: &Ctx<'_>,
) -> OwnerState {
    let Some((resource, key)) = locate_owner(owner, &object.key.namespace, ctx) else {
        return OwnerState::Present;
    };
    if !cache.watches(resource) {
        return OwnerState::Present;
    }

    match cache.get(resource, &key).filter(|live| live.meta.uid == owner.uid) {
        None => OwnerState::Gone,
        Some(live) if is_in_foreground_deletion(live) => OwnerState::Waiting,
        Some(_) => OwnerState::Present,
    }
}

/// Deletes an object whose owners are all gone or in foreground deletion. If a live owner remains,
/// only removes the references to the others.
fn collect(
    cache: &InformerCache,
    resource: Resource,
    object: &CachedObject,
    ctx: &Ctx<'_>,
) -> Plan {
    let owners = &object.meta.owner_references;
    let states: Vec<OwnerState> =
        owners.iter().map(|owner| owner_state(cache, object, owner, ctx)).collect();
    if owners.is_empty() || states.iter().all(|state| *state == OwnerState::Present) {
        // A CRD or an aggregated API may define an owner's kind later.
        let has_unknown_kind = owners.iter().any(|owner| kind_of(owner, ctx).is_none());
        return Plan { back_off: has_unknown_kind.then_some(UNKNOWN_KIND_RETRY), ..Plan::none() };
    }

    let gone = owners.iter().zip(&states).filter(|(_, state)| **state == OwnerState::Gone);
    let gone: Vec<&Owner> = gone.map(|(owner, _)| owner).collect();
    if let Some(plan) = unless_confirmed_gone(&gone, &object.key.namespace, ctx) {
        return plan;
    }

    if states.contains(&OwnerState::Present) {
        let write = retain_owners(resource, object, |at, _| states[at] == OwnerState::Present);
        return Plan::writes([write].into());
    }

    let write = delete_or_unblock(cache, resource, object, &states);
    Plan::writes([write].into())
}

/// The write for an object without a live owner.
fn delete_or_unblock(
    cache: &InformerCache,
    resource: Resource,
    object: &CachedObject,
    owner_states: &[OwnerState],
) -> Write {
    let is_owner_waiting = owner_states.contains(&OwnerState::Waiting);
    let blocks_owner = object.meta.owner_references.iter().any(|owner| owner.block_owner_deletion);

    // Breaks an ownership cycle, in which foreground deletion would never end.
    if is_owner_waiting
        && blocks_owner
        && dependents(cache, object).any(|(_, dependent)| is_in_foreground_deletion(dependent))
    {
        return change_owners(resource, object, |_, mut owner| {
            owner["blockOwnerDeletion"] = false.into();
            Some(owner)
        });
    }

    let has_dependents = dependents(cache, object).next().is_some();
    let policy =
        if is_owner_waiting && has_dependents { "Foreground" } else { default_policy(object) };
    delete(resource, object, policy)
}

/// The propagation policy that an object's finalizers ask for.
fn default_policy(object: &CachedObject) -> &'static str {
    if object.meta.has_finalizer(ORPHAN) {
        "Orphan"
    } else if object.meta.has_finalizer(FOREGROUND) {
        "Foreground"
    } else {
        "Background"
    }
}

/// The plan to return instead of a write; `None` once live reads confirm that the owners are gone.
fn unless_confirmed_gone(owners: &[&Owner], namespace: &str, ctx: &Ctx<'_>) -> Option<Plan> {
    let locations = owners.iter().filter_map(|owner| locate_owner(owner, namespace, ctx));
    let asks: Vec<Ask> = locations.map(|(resource, key)| Ask::get(resource, key)).collect();
    let Some(answers) = ctx.answers_to(&asks) else { return Some(Plan::ask(asks)) };

    let any_exists = owners
        .iter()
        .zip(answers)
        .any(|(owner, live)| api::Object(live).metadata().uid() == Some(&owner.uid));
    any_exists.then(Plan::cache_is_stale)
}

/// Deletes with a resourceVersion precondition, because the object may just have got another owner.
fn delete(resource: Resource, object: &CachedObject, policy: &str) -> Write {
    Write::delete_with(resource, object, json!({"propagationPolicy": policy})).if_unchanged(object)
}

fn retain_owners(
    resource: Resource,
    object: &CachedObject,
    keep: impl Fn(usize, &Owner) -> bool,
) -> Write {
    let owners = &object.meta.owner_references;
    change_owners(resource, object, |at, owner| keep(at, &owners[at]).then_some(owner))
}

/// Changes or drops each of the owner references.
fn change_owners(
    resource: Resource,
    object: &CachedObject,
    change: impl Fn(usize, Value) -> Option<Value>,
) -> Write {
    let tree = object.tree();
    let references = api::Object(&tree).metadata().owner_references().to_vec();
    let kept = references.into_iter().enumerate();
    let kept: Vec<Value> = kept.filter_map(|(at, owner)| change(at, owner)).collect();
    let list = if kept.is_empty() { Value::Null } else { kept.into() };
    Write::patch_exact(resource, object, json!({"metadata": {"ownerReferences": list}}))
}

/// Removes the dependents' owner references, then the orphan finalizer.
fn orphan(cache: &InformerCache, resource: Resource, object: &CachedObject) -> Plan {
    let writes = dependents(cache, object).map(|(resource, dependent)| {
        retain_owners(resource, dependent, |_, owner| owner.uid != object.meta.uid)
    });
    let writes: Vec<Write> = writes.collect();
    match writes.is_empty() {
        true => Plan::writes([drop_finalizer(resource, object, ORPHAN)].into()),
        false => Plan::writes(writes),
    }
}

/// Removes the foreground finalizer once no blocking dependent is left.
fn wait_for_dependents(cache: &InformerCache, resource: Resource, object: &CachedObject) -> Plan {
    let blocks_deletion = |dependent: &CachedObject| {
        let mut owners = dependent.meta.owner_references.iter();
        owners.any(|owner| owner.uid == object.meta.uid && owner.block_owner_deletion)
    };
    match dependents(cache, object).any(|(_, dependent)| blocks_deletion(dependent)) {
        true => Plan::none(),
        false => Plan::writes([drop_finalizer(resource, object, FOREGROUND)].into()),
    }
}

fn drop_finalizer(resource: Resource, object: &CachedObject, finalizer: &str) -> Write {
    let kept: Vec<&String> =
        object.meta.finalizers.iter().filter(|name| *name != finalizer).collect();
    let list = if kept.is_empty() { Value::Null } else { json!(kept) };
    Write::patch_exact(resource, object, json!({"metadata": {"finalizers": list}}))
}
