//! Indexes for the field selectors that find the few troubled objects among many: Pods by
//! `status.phase`, and Events by `type`.
//!
//! An index leaves out the value that most objects have, so it stays small, and most writes do not
//! change it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_api_core::{Kind, json};

use crate::object::mentions;

/// An indexed field.
#[derive(Debug)]
pub(crate) struct Field {
    resource: &'static str,
    /// As a field selector names it.
    selector: &'static str,
    path: &'static [&'static str],
    values: &'static [&'static str],
}

pub(crate) const POD_PHASE: Field = Field {
    resource: "pods",
    selector: "status.phase",
    path: &["status", "phase"],
    values: &["Pending", "Failed", "Unknown"],
};
pub(crate) const EVENT_TYPE: Field =
    Field { resource: "events", selector: "type", path: &["type"], values: &["Warning"] };

/// The keys of one value. Sharded, so that copy-on-write copies few keys.
type Keys = BTreeMap<u8, Arc<BTreeSet<Bytes>>>;

/// The keys of the objects that may have each indexed value.
#[derive(Clone, Debug, Default)]
pub(crate) struct FieldIndex(BTreeMap<(&'static str, &'static str), Arc<Keys>>);

impl FieldIndex {
    /// Records an object's stored form; `None` for a deletion. One that cannot be read may
    /// have any value.
    pub(crate) fn put(this: &mut Arc<Self>, field: &Field, key: Bytes, stored: Option<&[u8]>) {
        let is_unreadable = stored.is_some_and(|stored| !stored.starts_with(b"{"));
        let may_have_value = |stored: &&[u8]| field.values.iter().any(|it| mentions(stored, it));
        let text = stored.filter(may_have_value).and_then(|stored| json::raw(stored, field.path));
        let text = text.and_then(|text| text.strip_prefix(b"\"")?.strip_suffix(b"\""));
        // A hash of the key picks the shard.
        let shard = key.iter().fold(0, |hash: u8, byte| hash.wrapping_mul(31).wrapping_add(*byte));

        for value in field.values {
            let shards = this.0.get(&(field.resource, *value));
            let keys = shards.and_then(|shards| shards.get(&shard));
            let is_indexed = keys.is_some_and(|keys| keys.contains(&key));
            let has_value = is_unreadable || text == Some(value.as_bytes());
            if is_indexed == has_value {
                // `make_mut` would copy a shared index for nothing.
                continue;
            }

            let shards = Arc::make_mut(this).0.entry((field.resource, value)).or_default();
            let keys = Arc::make_mut(Arc::make_mut(shards).entry(shard).or_default());
            if has_value {
                keys.insert(key.clone());
            } else {
                keys.remove(&key);
            }
        }
    }

    /// The unsorted keys that may match a selector whose required values are `exact`. `None` if it
    /// requires no indexed value, or there are more than `limit` keys.
    pub(crate) fn keys<'a>(
        &self,
        kind: &Kind,
        exact: impl Fn(&str) -> Option<&'a str>,
        limit: usize,
    ) -> Option<Vec<Bytes>> {
        let is_of_kind = |field: &&Field| field.resource == kind.plural && !kind.custom;
        let field = [&POD_PHASE, &EVENT_TYPE].into_iter().find(is_of_kind)?;
        let wanted = exact(field.selector)?;
        let value = field.values.iter().find(|value| **value == wanted)?;
        let shards = self.0.get(&(field.resource, *value)).into_iter().flat_map(|it| it.values());
        let count: usize = shards.clone().map(|keys| keys.len()).sum();
        (count <= limit).then(|| shards.flat_map(|keys| keys.iter().cloned()).collect())
    }
}
