//! Field ownership for the `scale` subresource: `spec.replicas` of the Scale and the replicas of
//! its parent are one field with the same managers.

use alloc::borrow::ToOwned;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::managers::{self, Entry};
use crate::set::{self, Node};
use crate::{Versions, typed};

const SCALE: &str = "autoscaling/v1";
const REPLICAS: [&str; 2] = ["spec", "replicas"];

/// Maps field ownership between an object and its Scale.
pub struct Scale<'a> {
    /// The versions of the object.
    pub versions: &'a dyn Versions,
    /// `apiVersion` of the object in this request.
    pub api_version: &'a str,
    /// The path of the replicas in a version of the object; `None` if it cannot be scaled.
    pub replicas_path: &'a dyn Fn(&str) -> Option<Vec<&'a str>>,
}

impl Scale<'_> {
    /// The Scale's `metadata.managedFields`, derived from its object's.
    pub fn of_object(&self, managed_fields: &Value) -> Value {
        let entries = self.known(managed_fields).into_iter();
        let owners = entries.filter(|entry| self.owned_replicas(entry).is_some());
        managers::encode(owners.map(|entry| owning(entry, SCALE, &REPLICAS)).collect())
    }

    /// The object's `metadata.managedFields`, with the owners of the replicas taken from its Scale.
    /// The Scale has no managers if the replicas have none, or are zero.
    pub fn to_object(&self, object_fields: &Value, scale_fields: &Value) -> Value {
        let mut scale_entries = managers::trusted(scale_fields.clone());
        let mut entries = self.known(object_fields);

        // An owner of the replicas keeps them only if the Scale still lists it.
        for entry in &mut entries {
            let Some(path) = self.owned_replicas(entry) else { continue };
            let as_scale = Entry { api_version: SCALE.to_owned(), ..entry.clone() };
            match scale_entries.iter().position(|entry| entry.has_same_manager(&as_scale)) {
                Some(index) => drop(scale_entries.remove(index)),
                None => set::subtract(&mut entry.fields, &only_field(&path)),
            }
        }
        entries.retain(|entry| !entry.fields.is_empty());

        scale_entries.retain(|entry| set::has(&entry.fields, &REPLICAS));
        if let Some(path) = (self.replicas_path)(self.api_version) {
            // As upstream, entries taken from the Scale have no timestamp.
            let in_object = |entry| Entry { time: None, ..owning(entry, self.api_version, &path) };
            entries.extend(scale_entries.into_iter().map(in_object));
        }
        managers::encode(entries)
    }

    /// The path of the replicas, if an entry of the object owns them.
    fn owned_replicas(&self, entry: &Entry) -> Option<Vec<&str>> {
        (self.replicas_path)(&entry.api_version).filter(|path| set::has(&entry.fields, path))
    }

    /// The entries whose API version is still served.
    fn known(&self, managed_fields: &Value) -> Vec<Entry> {
        let mut entries = managers::trusted(managed_fields.clone());
        entries.retain(|entry| self.versions.kind_type(&entry.api_version).is_some());
        entries
    }
}

/// The same manager in another version, where it owns one field.
fn owning(entry: Entry, version: &str, path: &[&str]) -> Entry {
    Entry { api_version: version.to_owned(), fields: only_field(path), ..entry }
}

fn only_field(path: &[&str]) -> Node {
    path.iter().rfold(Node::new(), |nested, name| {
        let mut parent = Node::new();
        parent.insert(typed::field_element(name), nested.into());
        parent
    })
}
