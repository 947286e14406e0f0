//! The EndpointSlice reconciler: computes the fewest writes that turn an owner's existing slices
//! into the desired ones (KEP-752).
//!
//! Endpoints stay in their slice. New ones first fill slices that change anyway, then one with
//! room, then new slices. An obsolete slice is reused for a new one.
//!
//! As upstream, a controller's slices are those with its labels, whoever owns them.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::ip::Family;
use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    CachedObject, Delta, Event, EventKind, Index, InformerCache, Key, Plan, Write,
};

use crate::controller_ref::controller_reference;
use crate::fields::{ENDPOINT_SLICES, items, suffix, text, timestamp};
use crate::service_selector::{Readiness, trigger_time};

/// The most endpoints in a slice (`--max-endpoints-per-slice`).
pub(crate) const MAX_ENDPOINTS: usize = 100;
/// The most bytes of labels, annotations and ports that an owner's slices repeat.
const MAX_REPEATED_BYTES: usize = 16 << 20;

pub(crate) const SERVICE_NAME: &str = "kubernetes.io/service-name";
pub(crate) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";

/// Finds the slices that are not terminating, by `NAMESPACE/SERVICE MANAGER`.
pub(crate) const BY_SERVICE: Index = Index {
    name: "service and manager",
    values: |slice| {
        let labels = slice.meta.labels.get(SERVICE_NAME).zip(slice.meta.labels.get(MANAGED_BY));
        let labels = labels.filter(|_| !slice.meta.deleting());
        let namespace = &slice.key.namespace;
        Vec::from_iter(labels.map(|(service, manager)| format!("{namespace}/{service} {manager}")))
    },
};

/// The slices of a Service that are labelled with this manager.
pub(crate) fn managed_slices<'a>(
    cache: &'a InformerCache,
    service: &ObjectKey,
    manager: &str,
) -> Vec<&'a CachedObject> {
    cache.by_index(ENDPOINT_SLICES, &BY_SERVICE, &format!("{service} {manager}")).collect()
}

/// The keys of the objects of `resource` that a slice of this manager is or was labelled with.
pub(crate) fn keys_of_slice(delta: &Delta<'_>, manager: &str, resource: Resource) -> Vec<Key> {
    let key_of = |slice: &CachedObject| {
        let labels = &slice.meta.labels;
        let name = labels.get(SERVICE_NAME)?;
        (labels.get(MANAGED_BY)? == manager)
            .then(|| Key::new(resource, ObjectKey::new(&slice.key.namespace, name)))
    };
    delta.rows().filter_map(key_of).collect()
}

/// Deletes a slice, unless its labels or owner may have changed since it was cached.
pub(crate) fn delete_slice(slice: &CachedObject) -> Write {
    Write::delete(ENDPOINT_SLICES, slice).if_unchanged(slice)
}

/// Endpoints of one family that share their ports.
pub(crate) struct Group {
    pub(crate) family: Family,
    pub(crate) ports: Value,
    pub(crate) endpoints: Vec<Value>,
}

/// The owner of a set of slices, and their common metadata.
pub(crate) struct Owned<'a> {
    pub(crate) owner: &'a CachedObject,
    pub(crate) namespace: &'a str,
    pub(crate) resource: Resource,
    pub(crate) kind: &'static str,
    pub(crate) labels: Value,
    pub(crate) annotations: Value,
    /// The cache with the endpoints' Pods, if the slices get a trigger time.
    pub(crate) pods: Option<&'a InformerCache>,
    /// The seed for the names of new slices.
    pub(crate) seed: u64,
}

/// The desired content of a new or existing slice.
struct Draft<'a> {
    row: Option<&'a CachedObject>,
    family: String,
    ports: Value,
    endpoints: Vec<Value>,
    changed: bool,
}

impl Draft<'_> {
    fn room(&self) -> usize {
        MAX_ENDPOINTS.saturating_sub(self.endpoints.len())
    }
}

/// Drops the endpoints whose slices exceed [`MAX_REPEATED_BYTES`], and returns an Event if any.
pub(crate) fn limit_size(owned: &Owned<'_>, groups: &mut [Group]) -> Option<Event> {
    let size = |value: &Value| value.to_string().len();
    let metadata = size(&owned.labels) + size(&owned.annotations);
    let (mut left, mut is_cut) = (MAX_REPEATED_BYTES, false);
    for group in groups {
        let per_slice = metadata + size(&group.ports);
        let fitting = left / per_slice * MAX_ENDPOINTS;
        is_cut |= group.endpoints.len() > fitting;
        group.endpoints.truncate(fitting);
        left -= group.endpoints.len().div_ceil(MAX_ENDPOINTS) * per_slice;
    }
    let why = "the EndpointSlices would repeat over 16 MiB of labels, annotations and ports";
    is_cut.then(|| truncated(owned.owner, owned.kind, why))
}

/// The Event for a Service or Endpoints object that has more endpoints than its slices hold.
pub(crate) fn truncated(owner: &CachedObject, kind: &'static str, why: &str) -> Event {
    let message = format!("Some endpoints are left out: {why}");
    Event::about(owner, "v1", kind, EventKind::Warning, "EndpointsTruncated", message)
}

/// An endpoint's identity: its addresses and its target's UID.
fn identity(endpoint: &Value) -> String {
    format!("{} {}", endpoint["addresses"], text(endpoint, "/targetRef/uid"))
}

/// The writes that turn `existing` into `wanted`. Each of `families` keeps a slice, even an empty
/// one.
pub(crate) fn reconcile(
    owned: &Owned<'_>,
    families: &[Family],
    existing: &[&CachedObject],
    mut wanted: Vec<Group>,
) -> Plan {
    wanted.retain(|group| !group.endpoints.is_empty());
    for family in families {
        if !wanted.iter().any(|group| group.family == *family) {
            wanted.push(Group { family: *family, ports: json!([]), endpoints: Vec::new() });
        }
    }

    // A slice from a backup, or of an earlier owner of this name, is replaced. The garbage
    // collector may be about to delete it.
    let (existing, leftovers): (Vec<&CachedObject>, Vec<&CachedObject>) =
        existing.iter().partition(|slice| {
            slice.meta.owner_references.iter().any(|owner| owner.uid == owned.owner.meta.uid)
        });

    let mut drafts: Vec<Draft<'_>> = existing.iter().map(|row| draft(row)).collect();
    let mut kept = Vec::new();
    for group in wanted {
        let fits =
            |draft: &Draft<'_>| draft.family == group.family.word() && draft.ports == group.ports;
        let own: Vec<usize> = (0..drafts.len()).filter(|at| fits(&drafts[*at])).collect();
        let own: Vec<Draft<'_>> = own.into_iter().rev().map(|at| drafts.remove(at)).collect();
        let (used, free) = pack_slices(own, group);
        kept.extend(used);
        drafts.extend(free);
    }
    reuse(&mut kept, &mut drafts);

    // A terminating owner may be orphaning its slices.
    let leftovers = leftovers.into_iter().filter(|_| !owned.owner.meta.deleting());
    let obsolete = drafts.iter().filter_map(|draft| draft.row).chain(leftovers);
    Plan::writes(writes(owned, kept, existing.is_empty()))
        .then(obsolete.map(delete_slice).collect())
}

fn draft(row: &CachedObject) -> Draft<'_> {
    let mut tree = row.tree();
    let endpoints = tree.get_mut("endpoints").and_then(Value::as_array_mut);
    let endpoints = endpoints.map(core::mem::take).unwrap_or_default();
    Draft {
        family: text(&tree, "/addressType").to_string(),
        ports: match &tree["ports"] {
            Value::Null => json!([]),
            ports => ports.clone(),
        },
        endpoints,
        row: Some(row),
        changed: false,
    }
}

/// Distributes a group's endpoints over its slices. Returns the used and the emptied slices.
fn pack_slices<'a>(mut own: Vec<Draft<'a>>, group: Group) -> (Vec<Draft<'a>>, Vec<Draft<'a>>) {
    let empty = group.endpoints.is_empty();
    let mut rest: BTreeMap<String, Value> =
        group.endpoints.into_iter().map(|endpoint| (identity(&endpoint), endpoint)).collect();
    for draft in &mut own {
        let before = core::mem::take(&mut draft.endpoints);
        draft.endpoints =
            before.iter().filter_map(|endpoint| rest.remove(&identity(endpoint))).collect();
        draft.changed = draft.endpoints != before;
    }
    let mut rest: Vec<Value> = rest.into_values().collect();
    let (mut used, mut free): (Vec<_>, Vec<_>) =
        own.into_iter().partition(|draft| !draft.endpoints.is_empty());
    for changing in [true, false] {
        // Prefers slices that are written anyway, then the fullest one that fits all remaining
        // endpoints.
        let mut candidates: Vec<&mut Draft<'_>> = used
            .iter_mut()
            .filter(|draft| draft.changed == changing)
            .filter(|draft| if changing { draft.room() > 0 } else { draft.room() >= rest.len() })
            .collect();
        candidates.sort_by_key(|draft| draft.room());
        for draft in candidates {
            if rest.is_empty() {
                break;
            }
            draft.endpoints.extend(rest.drain(..rest.len().min(draft.room())));
            draft.changed = true;
        }
    }
    let fresh = |endpoints: Vec<Value>| Draft {
        row: None,
        family: group.family.word().into(),
        ports: group.ports.clone(),
        endpoints,
        changed: true,
    };
    while !rest.is_empty() {
        used.push(fresh(rest.drain(..rest.len().min(MAX_ENDPOINTS)).collect()));
    }
    if empty {
        // A Service without endpoints keeps one placeholder slice.
        used.push(free.pop().unwrap_or_else(|| fresh(Vec::new())));
    }
    (used, free)
}

/// Turns a slice deletion plus a creation into one update.
fn reuse<'a>(kept: &mut [Draft<'a>], free: &mut Vec<Draft<'a>>) {
    for new in kept.iter_mut().filter(|draft| draft.row.is_none()) {
        if let Some(at) = free.iter().position(|old| old.family == new.family) {
            new.row = free.remove(at).row;
        }
    }
}

fn writes(owned: &Owned<'_>, kept: Vec<Draft<'_>>, is_first: bool) -> Vec<Write> {
    let mut puts = Vec::new();
    for draft in kept {
        match draft.row {
            None if owned.owner.meta.deleting() => {}
            None => {
                let mut object = fresh(owned, &draft, puts.len());
                if let Some(view) = owned.pods {
                    let time = match is_first {
                        true => owned.owner.meta.creation_timestamp,
                        false => {
                            trigger_time(view, core::iter::empty(), readiness(&object["endpoints"]))
                        }
                    };
                    set_trigger_time(&mut object, time);
                }
                puts.push(Write::create(ENDPOINT_SLICES, owned.namespace, object));
            }
            Some(row) => {
                if draft.changed || row.field(&["metadata", "labels"]) != owned.labels {
                    let mut tree = row.tree();
                    tree["metadata"]["labels"] = owned.labels.clone();
                    tree["ports"] = null_if_empty(draft.ports);
                    let old = tree["endpoints"].take();
                    tree["endpoints"] = null_if_empty(draft.endpoints.into());
                    if let Some(view) = owned.pods {
                        let time =
                            trigger_time(view, readiness(&old), readiness(&tree["endpoints"]));
                        set_trigger_time(&mut tree, time);
                    }
                    puts.push(Write::put_exact(ENDPOINT_SLICES, row, "", tree));
                }
            }
        }
    }
    puts
}

/// The annotation from which kube-proxy measures its network programming latency.
pub(crate) const LAST_CHANGE_TRIGGER_TIME: &str =
    "endpoints.kubernetes.io/last-change-trigger-time";

/// Sets or removes [`LAST_CHANGE_TRIGGER_TIME`].
pub(crate) fn set_trigger_time(object: &mut Value, time: Option<Timestamp>) {
    let metadata = &mut object["metadata"];
    if let Some(time) = time {
        metadata["annotations"][LAST_CHANGE_TRIGGER_TIME] = timestamp(time).into();
    } else if let Some(Value::Object(annotations)) = metadata.get_mut("annotations") {
        annotations.remove(LAST_CHANGE_TRIGGER_TIME);
    }
}

fn readiness(endpoints: &Value) -> impl Iterator<Item = Readiness<'_>> {
    items(endpoints, "").map(|it| (&it["targetRef"], it["conditions"]["serving"] == true))
}

fn null_if_empty(list: Value) -> Value {
    if list.as_array().is_some_and(Vec::is_empty) { Value::Null } else { list }
}

fn fresh(owned: &Owned<'_>, draft: &Draft<'_>, at: usize) -> Value {
    let owner = &owned.owner;
    let prefix = format!("{}-", owner.key.name);
    let prefix = if prefix.len() > 248 { owner.key.name.clone() } else { prefix };
    let name = format!("{prefix}{}", suffix(owned.seed.wrapping_add(at as u64)));
    let mut object = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"generateName": prefix, "name": name, "namespace": owned.namespace,
            "labels": owned.labels, "ownerReferences":
                [controller_reference(owned.resource.api_version, owned.kind, owner)]},
        "addressType": draft.family, "ports": null_if_empty(draft.ports.clone()),
        "endpoints": null_if_empty(draft.endpoints.clone().into()),
    });
    if owned.annotations.as_object().is_some_and(|annotations| !annotations.is_empty()) {
        object["metadata"]["annotations"] = owned.annotations.clone();
    }
    object
}
