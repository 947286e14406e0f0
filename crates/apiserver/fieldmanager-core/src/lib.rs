//! Managed fields and server-side apply (KEP-555): upstream's structured-merge-diff and
//! `apimachinery/pkg/util/managedfields`.
//!
//! Every write passes through a [`FieldManager`] before admission. [`FieldManager::update`] records
//! the fields that a client changed. [`FieldManager::apply`] merges a configuration into the live
//! object, and removes fields that its manager no longer applies and no other manager owns. Both
//! update `metadata.managedFields`.
//!
//! The caller must pass objects in stored form (defaulted, normalised), but the applied
//! configuration as it was sent. It must call [`restore_timestamps`] on the final object, so that
//! a write without changes stays a no-op.

#![no_std]

extern crate alloc;

mod apply;
mod compare;
mod last_applied;
mod managers;
mod merge;
mod patch;
mod scale;
mod set;
mod typed;
mod validate;

use alloc::borrow::{Cow, ToOwned};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Map, Str, Value, json};
use knarr_schema_core::{Schema, Shape, TypeId};

use compare::{Comparison, collapsed_atomic, compare};
use managers::Entry;
use set::Node;
use typed::Type;

pub use apply::{Conflict, Mode, Refusal};
pub use patch::merge_patch;
pub use scale::Scale;

/// The maximum number of separate `Update` managers per object.
const MAX_UPDATE_MANAGERS: usize = 10;
/// The metadata fields that no manager owns.
const METADATA: [&str; 9] = [
    "name",
    "namespace",
    "creationTimestamp",
    "selfLink",
    "uid",
    "clusterName",
    "generation",
    "managedFields",
    "resourceVersion",
];

/// The versions in which objects of a kind are known.
pub trait Versions {
    /// The type of a version such as `apps/v1`; `None` if it is not served.
    fn kind_type(&self, api_version: &str) -> Option<TypeId>;

    /// Converts an object between two served versions.
    fn convert(&self, object: &Value, from: &str, to: &str) -> Value;
}

/// The fields that writes through a resource cannot change, and therefore cannot own. Paths are
/// dot-separated.
#[derive(Clone, Copy, Debug)]
pub enum ResetFields {
    /// Everything is writable except these fields and their children.
    Except(&'static [&'static str]),
    /// Only these fields and their children are writable; `*` matches any list element.
    Only(&'static [&'static str]),
}

/// Tracks the field ownership of one object during one request.
pub struct FieldManager<'a> {
    /// Describes the types.
    pub schema: &'a Schema,
    /// The versions of the object.
    pub versions: &'a dyn Versions,
    /// The request's `apiVersion`.
    pub api_version: &'a str,
    /// The request's kind.
    pub kind: &'a str,
    /// The subresource being written; empty for the object itself.
    pub subresource: &'a str,
    /// The fields that writes through a resource cannot change, and therefore cannot own. Paths are
    /// dot-separated.
    pub reset: ResetFields,
    /// The time, RFC 3339 in whole seconds.
    pub now: &'a str,
}

impl FieldManager<'_> {
    /// Updates the managed fields of `new` after a create or update by `manager`.
    ///
    /// `given` is the `metadata.managedFields` of the request, which `new` has no more: clients may
    /// change or clear them.
    pub fn update(
        &self,
        live: Option<&Value>,
        new: &mut Value,
        given: Option<Value>,
        manager: &str,
    ) {
        let mut entries = self.entries(live, given);

        // An object without managed fields gets none until it is first applied.
        if !entries.is_empty() || live.is_none() {
            let empty;
            let live = match live {
                Some(live) => live,
                None => {
                    empty = self.empty();
                    &empty
                }
            };
            self.transfer_changes(live, new, &mut entries, manager);
        }

        set_managed_fields(new, entries);
    }

    /// The managers before the request: those in the request if they are valid, or else the live
    /// ones.
    fn entries(&self, live: Option<&Value>, given: Option<Value>) -> Vec<Entry> {
        let known = live.and_then(|live| live["metadata"].get("managedFields"));
        match given {
            Some(given) if Some(&given) == known => managers::trusted(given),
            None => known.cloned().map(managers::trusted).unwrap_or_default(),
            _ if !self.subresource.is_empty() => self.entries(live, None),
            Some(given) if [json!([]), json!([{}])].contains(&given) => Vec::new(),
            Some(given) => match managers::decode(&given) {
                Ok(entries) if !entries.is_empty() => entries,
                _ => self.entries(live, None),
            },
        }
    }

    /// An empty object of this type.
    fn empty(&self) -> Value {
        let mut empty = Value::Object(Map::new());
        if let Some(id) = self.versions.kind_type(self.api_version) {
            self.schema.normalize(id, &mut empty);
        }
        empty
    }

    /// Transfers the fields that differ between two objects to `manager`.
    fn transfer_changes(&self, old: &Value, new: &Value, entries: &mut Vec<Entry>, manager: &str) {
        self.reconcile(entries);
        let Ok(comparison) = self.remove_from_managers(old, new, entries, Mode::Force) else {
            return;
        };

        let entry = self.entry(manager, comparison.changed, Some(self.now.to_owned()));
        if !entry.fields.is_empty() {
            match entries.iter_mut().find(|earlier| earlier.has_same_manager(&entry)) {
                Some(earlier) => {
                    set::union(&mut earlier.fields, &entry.fields);
                    earlier.time = entry.time;
                }
                None => entries.push(entry),
            }
        }

        managers::cap(entries, MAX_UPDATE_MANAGERS);
    }

    /// An `Update` entry for this resource.
    fn entry(&self, manager: &str, mut fields: Node, time: Option<String>) -> Entry {
        strip(&mut fields);
        Entry {
            manager: if manager.is_empty() { "unknown" } else { manager }.to_owned(),
            applied: false,
            api_version: self.api_version.to_owned(),
            subresource: self.subresource.to_owned(),
            time,
            fields,
        }
    }

    /// Drops the managers of versions that are no longer served, and adapts the others to the
    /// current types.
    fn reconcile(&self, entries: &mut Vec<Entry>) {
        entries.retain_mut(|entry| {
            let Some(id) = self.versions.kind_type(&entry.api_version) else { return false };
            let shape = Shape::Ref(id);
            if let Some(fields) = collapsed_atomic(Type::new(self.schema, &shape), &entry.fields) {
                entry.fields = fields;
            }
            true
        });
    }

    /// Removes the changed fields from their managers, or returns those managers as conflicts.
    fn remove_from_managers(
        &self,
        old: &Value,
        new: &Value,
        entries: &mut Vec<Entry>,
        mode: Mode,
    ) -> Result<Comparison, Vec<(Entry, Node)>> {
        let mut by_version: BTreeMap<String, Comparison> = BTreeMap::new();
        by_version.insert(self.api_version.to_owned(), self.compare(self.api_version, old, new));
        for version in entries.iter().map(|entry| &entry.api_version) {
            if !by_version.contains_key(version) {
                by_version.insert(version.clone(), self.compare(version, old, new));
            }
        }

        if mode == Mode::Fail {
            let mut conflicts = Vec::new();
            for entry in entries.iter() {
                let changed = &by_version[&entry.api_version].changed;
                let lost = set::intersection(&entry.fields, changed);
                if !lost.is_empty() {
                    conflicts.push((entry.clone(), lost));
                }
            }
            if !conflicts.is_empty() {
                return Err(conflicts);
            }
        }

        for entry in entries.iter_mut() {
            let Comparison { changed, removed } = &by_version[&entry.api_version];
            set::subtract(&mut entry.fields, changed);
            set::subtract(&mut entry.fields, removed);
        }
        entries.retain(|entry| !entry.fields.is_empty());
        Ok(by_version.remove(self.api_version).unwrap_or_default())
    }

    /// Compares two objects of this request after converting them to a version.
    fn compare(&self, version: &str, old: &Value, new: &Value) -> Comparison {
        let Some(id) = self.versions.kind_type(version) else { return Comparison::default() };
        let shape = Shape::Ref(id);
        let old = self.convert(old, version);
        let new = self.convert(new, version);
        let mut out = compare(Type::new(self.schema, &shape), Some(&old), Some(&new));
        self.reset.filter(&mut out.changed);
        self.reset.filter(&mut out.removed);
        out
    }

    /// An object of this request in another version.
    fn convert<'v>(&self, object: &'v Value, version: &str) -> Cow<'v, Value> {
        match version == self.api_version {
            true => Cow::Borrowed(object),
            false => Cow::Owned(self.versions.convert(object, self.api_version, version)),
        }
    }
}

impl ResetFields {
    fn filter(self, fields: &mut Node) {
        match self {
            Self::Except(paths) => paths.iter().for_each(|path| set::remove_below(fields, path)),
            Self::Only(paths) => {
                let mut kept = Node::new();
                paths.iter().for_each(|path| set::union(&mut kept, &set::only_below(fields, path)));
                *fields = kept;
            }
        }
    }
}

/// Removes the fields that no manager may own.
fn strip(fields: &mut Node) {
    set::edit(fields, "f:apiVersion", |_, _| false);
    set::edit(fields, "f:kind", |_, _| false);
    set::edit(fields, "f:metadata", |_, metadata| {
        for name in METADATA {
            set::edit(metadata, &typed::field_element(name), |_, _| false);
        }
        false
    });
}

fn set_managed_fields(object: &mut Value, entries: Vec<Entry>) {
    if !entries.is_empty() {
        object["metadata"]["managedFields"] = managers::encode(entries);
    } else if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}

/// Validates client-supplied `metadata.managedFields`.
///
/// # Errors
/// If the fields are invalid, with upstream's message.
pub fn validate(managed_fields: &Value) -> Result<(), String> {
    managers::decode(managed_fields).map(drop)
}

/// Restores the timestamps of `live` in `new`, if nothing else differs.
pub fn restore_timestamps(live: &Value, new: &mut Value) {
    let old = &live["metadata"]["managedFields"];
    let managed = &new["metadata"]["managedFields"];
    let (Value::Array(old), Value::Array(managed)) = (old, managed) else { return };
    let timeless = || old.iter().zip(managed).all(|(old, new)| same_but(&["time"], old, new));
    let same = old != managed
        && old.len() == managed.len()
        && timeless()
        && same_but(&["managedFields", "resourceVersion"], &live["metadata"], &new["metadata"])
        && same_but(&["metadata", "kind", "apiVersion"], live, new);
    if same {
        new["metadata"]["managedFields"] = Value::Array(old.clone());
    }
}

/// Whether two objects have the same entries, except the ignored ones.
fn same_but(ignored: &[&str], one: &Value, other: &Value) -> bool {
    entries_but(ignored, one).eq(entries_but(ignored, other))
}

fn entries_but<'v>(
    ignored: &'v [&str],
    object: &'v Value,
) -> impl Iterator<Item = (&'v Str, &'v Value)> {
    let entries = object.as_object().into_iter().flatten();
    entries.filter(|(key, _)| !ignored.contains(&key.as_str()))
}
