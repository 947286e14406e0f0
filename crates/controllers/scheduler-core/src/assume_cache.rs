//! A lister whose objects can show the scheduler's own writes before a watch does.
//!
//! Each such write must be conditional on [`AssumeCache::revision`]. Any later version then either
//! includes the write or makes it fail, so that version can replace the assumed object.

use alloc::borrow::Borrow;
use alloc::collections::BTreeMap;

pub(crate) struct AssumeCache<K, T> {
    entries: BTreeMap<K, Entry<T>>,
}

struct Entry<T> {
    object: T,
    revision: u64,
}

impl<K, T> Default for AssumeCache<K, T> {
    fn default() -> Self {
        Self { entries: BTreeMap::new() }
    }
}

impl<K: Ord, T> AssumeCache<K, T> {
    /// Stores a version from a watch. A relist of the cached version keeps what was assumed.
    pub(crate) fn put(&mut self, key: K, object: T, revision: u64) {
        if self.revision(&key) != Some(revision) {
            self.entries.insert(key, Entry { object, revision });
        }
    }

    pub(crate) fn remove(&mut self, key: &K) {
        self.entries.remove(key);
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&T>
    where
        K: Borrow<Q>,
    {
        self.entries.get(key).map(|entry| &entry.object)
    }

    /// The revision of the version that the watch delivered last.
    pub(crate) fn revision(&self, key: &K) -> Option<u64> {
        self.entries.get(key).map(|entry| entry.revision)
    }

    /// The object, to apply or revert a write. `None` if the watch has moved on from `revision`.
    pub(crate) fn get_mut_at(&mut self, key: &K, revision: u64) -> Option<&mut T> {
        let entry = self.entries.get_mut(key)?;
        (entry.revision == revision).then_some(&mut entry.object)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.entries.keys()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &T)> + Clone {
        self.entries.iter().map(|(key, entry)| (key, &entry.object))
    }
}
