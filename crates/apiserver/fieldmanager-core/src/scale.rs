//! Field ownership for the `scale` subresource: `spec.replicas` of the Scale and of its parent are
//! one field with the same managers.

use alloc::borrow::ToOwned;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

use crate::managers::{self, Entry};
use crate::{Versions, set};

const SCALE: &str = "autoscaling/v1";
const REPLICAS: [&str; 2] = ["spec", "replicas"];

/// Maps field ownership between an object and its Scale.
pub struct Scale<'a> {
    /// The versions of the object.
    pub versions: &'a dyn Versions,
    /// `apiVersion` of the object in this request.
    pub api_version: &'a str,
}

impl Scale<'_> {
    /// The Scale's `metadata.managedFields`, derived from its object's.
    pub fn of_object(&self, managed_fields: &Value) -> Value {
        let entries = self.known(managed_fields).into_iter();
        let entries = entries.filter(|entry| set::has(&entry.fields, &REPLICAS));
        managers::encode(entries.map(|entry| Self::in_version(entry, SCALE)).collect())
    }

    /// The object's `metadata.managedFields`, with the owners of the replicas taken from its Scale.
    pub fn to_object(&self, object_fields: &Value, scale_fields: &Value) -> Value {
        let mut scale_entries = managers::trusted(scale_fields.clone());
        let mut entries = self.known(object_fields);

        // An owner of the replicas keeps them only if the Scale still lists it.
        for entry in &mut entries {
            if !set::has(&entry.fields, &REPLICAS) {
                continue;
            }
            let as_scale = Entry { api_version: SCALE.to_owned(), ..entry.clone() };
            match scale_entries.iter().position(|entry| entry.has_same_manager(&as_scale)) {
                Some(index) => drop(scale_entries.remove(index)),
                None => set::subtract(&mut entry.fields, &replicas()),
            }
        }
        entries.retain(|entry| !entry.fields.is_empty());

        let new_owners =
            scale_entries.into_iter().filter(|entry| set::has(&entry.fields, &REPLICAS));
        // As upstream, entries taken from the Scale have no timestamp.
        entries.extend(
            new_owners
                .map(|entry| Entry { time: None, ..Self::in_version(entry, self.api_version) }),
        );
        managers::encode(entries)
    }

    /// The entries whose API version is still served.
    fn known(&self, managed_fields: &Value) -> Vec<Entry> {
        let mut entries = managers::trusted(managed_fields.clone());
        entries.retain(|entry| self.versions.kind_type(&entry.api_version).is_some());
        entries
    }

    fn in_version(entry: Entry, version: &str) -> Entry {
        Entry { api_version: version.to_owned(), fields: replicas(), ..entry }
    }
}

fn replicas() -> set::Node {
    let fields = json!({"f:spec": {"f:replicas": {}}});
    fields.as_object().cloned().unwrap_or_default()
}
