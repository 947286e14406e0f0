//! The garbage collector: cascading deletion by owner references, including foreground deletion and
//! orphaning.
//!
//! Each key is an object, and a change to it enqueues its dependents. An owner's absence is
//! confirmed with the API server before a deletion, because the owner's watch may lag behind the
//! dependent's. Owners of unwatched kinds count as present.

use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    Ask, CUSTOM_KINDS, CachedObject, Controller, Ctx, Delta, Event, EventKind, Index,
    InformerCache, Key, KindRow, Owner, Plan, Wake, Watch, Write,
};

use crate::facts::BY_OWNER;
use crate::fields::{NAMESPACES, items, text, time};

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";
/// The limit on owners per object that are searched for in other namespaces, for an Event.
const MAX_OWNERS_SEARCHED: usize = 4;
/// The first delay before an owner of an unknown kind is looked up again.
const UNKNOWN_KIND_RETRY: Duration = Duration::from_secs(1);
/// Finds terminating objects that wait for their dependents, by UID.
const WAITING: Index = Index {
    name: "waiting",
    values: |row| {
        let waits = [FOREGROUND, ORPHAN].iter().any(|finalizer| row.meta.has_finalizer(finalizer));
        let waits = waits && row.meta.deleting();
        if waits { [row.meta.uid.to_string()].into() } else { Vec::new() }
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
            .map(|resource| Watch::new(*resource, Wake::With(concerned)))
            .map(|watch| watch.with_indexes(&[BY_OWNER, WAITING]))
            .collect(),
        reconcile,
    }
}

/// The keys for a change: the object, its owners if they may wait for it, and its dependents if it
/// is deleted.
fn concerned(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let mut keys = Vec::new();
    if !delta.differs(|row| (&row.meta.owner_references, &row.meta.finalizers, row.meta.deleting()))
    {
        return keys;
    }
    let key = |(resource, row): (Resource, &CachedObject)| Key::new(resource, row.key.clone());
    let row = delta.latest();
    if !row.meta.owner_references.is_empty() || !row.meta.finalizers.is_empty() {
        keys.push(key((delta.resource, row)));
    }
    for owner in delta.rows().flat_map(|row| &*row.meta.owner_references) {
        keys.extend(view.everywhere(&WAITING, &owner.uid).map(key));
    }
    if delta.new.is_none_or(|row| row.meta.deleting()) {
        keys.extend(dependents(view, row).map(key));
    }
    keys
}

/// The objects of every kind that have an owner reference to this one.
fn dependents<'a>(
    view: &'a InformerCache,
    row: &CachedObject,
) -> impl Iterator<Item = (Resource, &'a CachedObject)> {
    view.everywhere(&BY_OWNER, &row.meta.uid)
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let resource = key.resource;
    let Some(row) = view.get(resource, &key.object) else { return Plan::none() };
    match row.meta.deleting() {
        true if !row.meta.finalizers.is_empty() && is_starting(view, ctx) => Plan::view_is_behind(),
        true if row.meta.has_finalizer(ORPHAN) => orphan(view, resource, row),
        true if row.meta.has_finalizer(FOREGROUND) => wait_for_dependents(view, resource, row),
        true => Plan::none(),
        false => {
            let mut plan = follow_owners(view, resource, row, ctx);
            if plan.asks.is_empty() {
                plan.events.extend(invalid_namespace(view, row, ctx));
            }
            plan
        }
    }
}

/// The Event for an object's first reference to an owner in another namespace.
fn invalid_namespace(view: &InformerCache, row: &CachedObject, ctx: &Ctx<'_>) -> Option<Event> {
    let namespace = &row.key.namespace;
    let is_elsewhere = |owner: &&Owner| {
        let Some(kind) = kind_of(owner, ctx).filter(|kind| kind.namespaced) else { return false };
        let is_in = |namespace: &str| {
            let found = view.get(kind.resource, &ObjectKey::new(namespace, &*owner.name));
            found.is_some_and(|found| found.meta.uid == owner.uid)
        };
        // Skip the search for old namespaced objects. With a cross-namespace owner they would have
        // been collected already, so their owner was simply deleted.
        view.watches(kind.resource)
            && !is_in(namespace)
            && (namespace.is_empty() || is_recently_written(row, ctx))
            && view.all(NAMESPACES).any(|other| is_in(&other.key.name))
    };
    let Owner { api_version, kind, name, uid, .. } =
        row.meta.owner_references.iter().take(MAX_OWNERS_SEARCHED).find(is_elsewhere)?;
    let message = alloc::format!(
        "ownerRef [{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}] \
         does not exist in namespace {namespace:?}"
    );
    let (tree, reason) = (row.tree(), "OwnerRefInvalidNamespace");
    let (version, kind) = (text(&tree, "/apiVersion"), text(&tree, "/kind"));
    Some(Event::about(row, version, kind, EventKind::Warning, reason, message))
}

fn is_recently_written(row: &CachedObject, ctx: &Ctx<'_>) -> bool {
    let managers = row.field(&["metadata", "managedFields"]);
    let times = items(&managers, "").filter_map(|entry| time(text(entry, "/time")));
    times.chain(row.meta.creation_timestamp).any(|at| ctx.now.duration_since(at).as_secs() < 60)
}

/// Whether dependents may be missing from the cache, because a custom or aggregated resource has
/// not been listed yet. A resource that cannot be listed blocks only for a limited time.
fn is_starting(view: &InformerCache, ctx: &Ctx<'_>) -> bool {
    let is_unlisted = |kind: &KindRow| view.watches(kind.resource) && !view.synced(kind.resource);
    ctx.now.duration_since(ctx.since).as_secs() < 30 && ctx.config.kinds.iter().any(is_unlisted)
}

fn kind_of<'a>(owner: &Owner, ctx: &Ctx<'a>) -> Option<&'a KindRow> {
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
enum State {
    /// The owner exists, or cannot be checked.
    Solid,
    /// The owner is in foreground deletion.
    Waiting,
    /// The cache has no object with the owner's UID.
    Gone,
}

fn state(view: &InformerCache, row: &CachedObject, owner: &Owner, ctx: &Ctx<'_>) -> State {
    let Some((resource, key)) = locate_owner(owner, &row.key.namespace, ctx) else {
        return State::Solid;
    };
    if !view.watches(resource) {
        return State::Solid;
    }
    match view.get(resource, &key).filter(|live| live.meta.uid == owner.uid) {
        None => State::Gone,
        Some(live) => {
            let waits = live.meta.deleting() && live.meta.has_finalizer(FOREGROUND);
            if waits { State::Waiting } else { State::Solid }
        }
    }
}

/// Deletes an object whose owners are all gone or in foreground deletion. If a live owner remains,
/// only removes the references to the others.
fn follow_owners(
    view: &InformerCache,
    resource: Resource,
    row: &CachedObject,
    ctx: &Ctx<'_>,
) -> Plan {
    let owners = &row.meta.owner_references;
    let states: Vec<State> = owners.iter().map(|owner| state(view, row, owner, ctx)).collect();
    let any = |wanted: State| states.contains(&wanted);
    if owners.is_empty() || states.iter().all(|state| *state == State::Solid) {
        // A CRD or an aggregated API may define an owner's kind later.
        let has_unknown_kind = owners.iter().any(|owner| kind_of(owner, ctx).is_none());
        return Plan { back_off: has_unknown_kind.then_some(UNKNOWN_KIND_RETRY), ..Plan::none() };
    }
    let gone = owners.iter().zip(&states).filter(|(_, state)| **state == State::Gone);
    let gone: Vec<&Owner> = gone.map(|(owner, _)| owner).collect();
    let places = gone.iter().filter_map(|owner| locate_owner(owner, &row.key.namespace, ctx));
    let asks: Vec<Ask> = places.map(|(resource, object)| Ask::get(resource, object)).collect();
    let Some(answers) = ctx.answers_to(&asks) else { return Plan::ask(asks) };
    let is_there = |(owner, live): (&&Owner, &&Value)| live["metadata"]["uid"] == *owner.uid;
    if gone.iter().zip(&answers).any(is_there) {
        return Plan::view_is_behind();
    }
    if any(State::Solid) {
        let write = retain_owners(resource, row, |at, _| states[at] == State::Solid);
        return Plan::writes([write].into());
    }
    let depended_on = dependents(view, row).next().is_some();
    let is_leaving = |row: &CachedObject| row.meta.deleting() && row.meta.has_finalizer(FOREGROUND);
    let blocks = owners.iter().any(|owner| owner.block_owner_deletion);
    // Breaks an ownership cycle, in which foreground deletion would never end.
    if any(State::Waiting) && blocks && dependents(view, row).any(|(_, row)| is_leaving(row)) {
        let write = change_owners(resource, row, |_, mut owner| {
            owner["blockOwnerDeletion"] = false.into();
            Some(owner)
        });
        return Plan::writes([write].into());
    }
    let policy = match any(State::Waiting) {
        true if depended_on => "Foreground",
        _ if row.meta.has_finalizer(ORPHAN) => "Orphan",
        _ if row.meta.has_finalizer(FOREGROUND) => "Foreground",
        _ => "Background",
    };
    Plan::writes([delete(resource, row, policy)].into())
}

/// Deletes with a resourceVersion precondition, because the object may just have got another owner.
fn delete(resource: Resource, row: &CachedObject, policy: &str) -> Write {
    Write::delete_with(resource, row, json!({"propagationPolicy": policy})).if_unchanged(row)
}

fn retain_owners(
    resource: Resource,
    row: &CachedObject,
    keep: impl Fn(usize, &Owner) -> bool,
) -> Write {
    let owners = &row.meta.owner_references;
    change_owners(resource, row, |at, owner| keep(at, &owners[at]).then_some(owner))
}

/// Changes or drops each of the owner references.
fn change_owners(
    resource: Resource,
    row: &CachedObject,
    change: impl Fn(usize, Value) -> Option<Value>,
) -> Write {
    let tree = row.tree();
    let all = tree["metadata"]["ownerReferences"].as_array().cloned().unwrap_or_default();
    let kept = all.into_iter().enumerate();
    let kept: Vec<Value> = kept.filter_map(|(at, owner)| change(at, owner)).collect();
    let list = if kept.is_empty() { Value::Null } else { kept.into() };
    Write::patch_exact(resource, row, json!({"metadata": {"ownerReferences": list}}))
}

/// Removes the dependents' owner references, then the orphan finalizer.
fn orphan(view: &InformerCache, resource: Resource, row: &CachedObject) -> Plan {
    let writes = dependents(view, row).map(|(resource, dependent)| {
        retain_owners(resource, dependent, |_, owner| owner.uid != row.meta.uid)
    });
    let writes: Vec<Write> = writes.collect();
    match writes.is_empty() {
        true => Plan::writes([drop_finalizer(resource, row, ORPHAN)].into()),
        false => Plan::writes(writes),
    }
}

/// Removes the foreground finalizer once no blocking dependent is left.
fn wait_for_dependents(view: &InformerCache, resource: Resource, row: &CachedObject) -> Plan {
    let holds = |dependent: &CachedObject| {
        let mut owners = dependent.meta.owner_references.iter();
        owners.any(|owner| owner.uid == row.meta.uid && owner.block_owner_deletion)
    };
    match dependents(view, row).any(|(_, dependent)| holds(dependent)) {
        true => Plan::none(),
        false => Plan::writes([drop_finalizer(resource, row, FOREGROUND)].into()),
    }
}

fn drop_finalizer(resource: Resource, row: &CachedObject, finalizer: &str) -> Write {
    let kept: Vec<&String> = row.meta.finalizers.iter().filter(|f| *f != finalizer).collect();
    let list = if kept.is_empty() { Value::Null } else { json!(kept) };
    Write::patch_exact(resource, row, json!({"metadata": {"finalizers": list}}))
}
