//! A cache of recent events, shared by watchers: an object is decoded once for all selectors, and
//! an event is encoded once per binary format.
//!
//! Entries are matched by the object's bytes, so a miss only repeats work.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use knarr_api_core::{EventType, Kind};
use knarr_apiserver_core::{ObservedEvent, Selectable, WatchSpec};
use knarr_mvcc_core::Revision;

use crate::encoding::Encoding;
use crate::projected_watch::Projections;

/// The estimated memory of each of the two caches, in bytes.
const BUDGET: usize = 4 << 20;
/// The estimated size of an entry, without the object.
const OVERHEAD: usize = 2048;

#[derive(Default)]
pub(crate) struct EventCache {
    selectable: Recent<SameKind, Arc<Selectable>>,
    frames: Recent<(EventType, Encoding), Bytes>,
    pub(crate) projections: Projections,
}

impl EventCache {
    /// [`WatchSpec::decode`] of an object in the event at `revision`.
    pub(crate) fn selectable(
        &self,
        spec: &WatchSpec,
        revision: Revision,
        stored: &Bytes,
    ) -> Arc<Selectable> {
        let kind = SameKind(spec.kind().clone());
        self.selectable.get(revision, kind, stored, || Arc::new(spec.decode(stored)))
    }

    /// The wire form of an event with a whole object.
    pub(crate) fn frame(
        &self,
        seen: &ObservedEvent,
        encoding: Encoding,
        encode: impl FnOnce() -> Bytes,
    ) -> Bytes {
        self.frames.get(seen.revision, (seen.event, encoding), &seen.value, encode)
    }
}

/// Compares by identity: a changed CRD may have other selectable fields.
struct SameKind(Arc<Kind>);

impl PartialEq for SameKind {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Values computed from the objects of the newest revisions.
struct Recent<K, V>(Mutex<Entries<K, V>>);

struct Entries<K, V> {
    by_revision: BTreeMap<Revision, Vec<(K, Bytes, V)>>,
    bytes: usize,
}

impl<K, V> Default for Recent<K, V> {
    fn default() -> Self {
        Self(Mutex::new(Entries { by_revision: BTreeMap::new(), bytes: 0 }))
    }
}

impl<K: PartialEq, V: Clone> Recent<K, V> {
    fn get(&self, revision: Revision, key: K, object: &Bytes, compute: impl FnOnce() -> V) -> V {
        let entries = self.entries();
        for (cached_key, bytes, value) in entries.by_revision.get(&revision).into_iter().flatten() {
            // Equal pointers save comparing the bytes.
            if *cached_key == key && (std::ptr::eq(&bytes[..], &object[..]) || bytes == object) {
                return value.clone();
            }
        }
        drop(entries);

        let value = compute();
        let mut entries = self.entries();
        entries.bytes += weight(object);
        entries.by_revision.entry(revision).or_default().push((key, object.clone(), value.clone()));

        while entries.bytes > BUDGET
            && let Some((_, oldest)) = entries.by_revision.pop_first()
        {
            entries.bytes -= oldest.iter().map(|(_, object, _)| weight(object)).sum::<usize>();
        }
        value
    }

    fn entries(&self) -> MutexGuard<'_, Entries<K, V>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn weight(object: &Bytes) -> usize {
    OVERHEAD + object.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_computed_once_per_revision_key_and_object() {
        let cache = Recent::default();
        let get = |revision, key, object: &str, value| {
            cache.get(Revision(revision), key, &Bytes::from(object.to_owned()), || value)
        };
        assert_eq!(get(1, 'a', "x", 1), 1);
        assert_eq!(get(1, 'a', "x", 2), 1);
        assert_eq!([get(2, 'a', "x", 3), get(1, 'b', "x", 4), get(1, 'a', "y", 5)], [3, 4, 5]);
    }

    #[test]
    fn oldest_revisions_are_evicted() {
        let cache = Recent::default();
        let object = Bytes::from(vec![0; BUDGET / 3]);
        for revision in 1..=3 {
            cache.get(Revision(revision), (), &object, || "first");
        }
        let again =
            [1, 2, 3].map(|revision| cache.get(Revision(revision), (), &object, || "again"));
        assert_eq!(again, ["again", "first", "first"]);
    }
}
