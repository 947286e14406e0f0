//! The informer cache: the objects of all watched resources, by name, namespace or a controller's
//! own index. No reconcile scans all objects of a kind.

use alloc::borrow::Borrow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cell::Cell;
use core::ops::Bound::{Excluded, Included, Unbounded};
use core::ops::RangeInclusive;

use bytes::Bytes;
use knarr_api_core::{ObjectKey, Resource};

use crate::controller::Key;
use crate::object::{CachedObject, Reader, key_of};

/// A change to the cache, from a watch.
#[derive(Clone, Debug)]
pub enum Change {
    /// A relist begins: objects not seen before [`Change::Synced`] are deleted. Holds the number of
    /// relists requested by then.
    Restarted(u64),
    /// An object was added or updated, at this revision.
    Put(Bytes, u64),
    /// An object is gone; its last version.
    Deleted(Bytes, u64),
    /// All changes up to this revision have been delivered.
    Synced(u64),
}

/// A cache index, like client-go's Indexers: finds objects by values computed from each.
#[derive(Clone, Copy, Debug)]
pub struct Index {
    /// Its name, unique for a resource.
    pub name: &'static str,
    /// Computes an object's index values.
    pub values: fn(&CachedObject) -> Vec<String>,
}

/// The old and new version of an object. A replacement by another object of the same name is
/// reported as a deletion and a creation.
#[derive(Clone, Copy, Debug)]
pub struct Delta<'a> {
    /// The changed resource.
    pub resource: Resource,
    /// The old version; `None` for a creation.
    pub old: Option<&'a CachedObject>,
    /// The new version; `None` for a deletion.
    pub new: Option<&'a CachedObject>,
}

impl<'a> Delta<'a> {
    /// The old and the new version, where present.
    pub fn versions(&self) -> impl Iterator<Item = &'a CachedObject> + use<'a> {
        self.old.into_iter().chain(self.new)
    }

    /// The latest version; for a deletion, the final one.
    pub fn latest(&self) -> &'a CachedObject {
        self.new.or(self.old).expect("something changed")
    }

    /// Whether the value of `read` changed. Always true for a creation or deletion.
    pub fn differs<T: PartialEq>(&self, read: impl Fn(&'a CachedObject) -> T) -> bool {
        self.old.map(&read) != self.new.map(&read)
    }
}

/// A cached object, ordered by its key.
#[derive(Clone, Debug)]
struct Entry(Arc<CachedObject>);

impl Borrow<ObjectKey> for Entry {
    fn borrow(&self) -> &ObjectKey {
        &self.0.key
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.0.key == other.0.key
    }
}

impl Eq for Entry {}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Self) -> Option<core::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Entry {
    fn cmp(&self, other: &Self) -> core::cmp::Ordering {
        self.0.key.cmp(&other.0.key)
    }
}

type Keys = BTreeSet<Arc<ObjectKey>>;

/// The objects before and after a change.
pub(crate) type Versions = (Option<Arc<CachedObject>>, Option<Arc<CachedObject>>);

/// The state of a resource's first list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FirstList {
    #[default]
    Awaited,
    /// Controllers whose watch of it is optional run without it.
    Overdue,
    Received,
}

#[derive(Clone, Debug, Default)]
struct Table {
    objects: BTreeSet<Entry>,
    indexes: Vec<(Index, BTreeMap<String, Keys>)>,
    revision: u64,
    /// See [`InformerCache::last_written`].
    written: u64,
    synced: bool,
    first_list: FirstList,
    /// The number of relists requested: so far, and when the current list began.
    asked: u64,
    began: u64,
    stale: Keys,
}

impl Table {
    fn put(&mut self, object: Arc<CachedObject>) -> Option<Arc<CachedObject>> {
        self.stale.remove(&object.key);
        self.revision = self.revision.max(object.revision);
        let old = self.objects.replace(Entry(object.clone())).map(|Entry(old)| old);
        self.reindex(old.as_deref(), Some(&object));
        old
    }

    fn remove(&mut self, key: &ObjectKey) -> Option<Arc<CachedObject>> {
        let Entry(old) = self.objects.take(key)?;
        self.reindex(Some(&old), None);
        Some(old)
    }

    fn reindex(&mut self, old: Option<&CachedObject>, new: Option<&CachedObject>) {
        for (index, keys_by_value) in &mut self.indexes {
            let values =
                |object: Option<&CachedObject>| object.map(index.values).unwrap_or_default();
            let before = values(old);
            let after = values(new);

            for value in before.iter().filter(|value| !after.contains(value)) {
                let Some(keys) = keys_by_value.get_mut(value) else { continue };
                keys.remove(&*old.expect("it had values").key);
                if keys.is_empty() {
                    keys_by_value.remove(value);
                }
            }

            for value in after.into_iter().filter(|value| !before.contains(value)) {
                let key = &new.expect("it has values").key;
                keys_by_value.entry(value).or_default().insert(key.clone());
            }
        }
    }

    fn add_index(&mut self, index: Index) {
        if !self.indexes.iter().any(|(known, _)| known.name == index.name) {
            let mut keys_by_value = BTreeMap::<String, Keys>::new();
            for Entry(object) in &self.objects {
                for value in (index.values)(object) {
                    keys_by_value.entry(value).or_default().insert(object.key.clone());
                }
            }
            self.indexes.push((index, keys_by_value));
        }
    }

    fn index(&self, index: &Index) -> &BTreeMap<String, Keys> {
        let mut indexes = self.indexes.iter();
        let found = indexes.find(|(known, _)| known.name == index.name);
        &found.expect("a controller declares the indexes that it uses").1
    }

    fn get(&self, key: &ObjectKey) -> Option<&CachedObject> {
        self.objects.get(key).map(|Entry(object)| &**object)
    }
}

/// The objects of every watched resource.
#[derive(Clone, Debug, Default)]
pub struct InformerCache {
    tables: BTreeMap<Resource, Table>,
    reader: Reader,
    visited: Cell<u64>,
}

impl InformerCache {
    /// Registers a watched resource and adds these indexes to it.
    pub fn watch(&mut self, resource: Resource, indexes: &[Index]) {
        let table = self.tables.entry(resource).or_default();
        indexes.iter().for_each(|index| table.add_index(*index));
    }

    /// Forgets a resource that is no longer watched.
    pub(crate) fn unwatch(&mut self, resource: Resource) {
        self.tables.remove(&resource);
    }

    /// The resources that are watched.
    pub fn resources(&self) -> impl Iterator<Item = Resource> {
        self.tables.keys().copied()
    }

    /// Whether a resource is watched.
    pub fn watches(&self, resource: Resource) -> bool {
        self.tables.contains_key(&resource)
    }

    /// The number of objects and counts read so far: a machine-independent measure of the
    /// controllers' work.
    pub fn visited(&self) -> u64 {
        self.visited.get()
    }

    fn visit(&self) {
        self.visited.set(self.visited.get() + 1);
    }

    /// One object.
    pub fn get(&self, resource: Resource, object: &ObjectKey) -> Option<&CachedObject> {
        self.visit();
        self.tables.get(&resource)?.get(object)
    }

    /// The objects of a resource, in order of namespace and name.
    pub fn all(&self, resource: Resource) -> impl Iterator<Item = &CachedObject> {
        let objects = self.tables.get(&resource).into_iter().flat_map(|table| &table.objects);
        objects.map(|Entry(object)| &**object).inspect(|_| self.visit())
    }

    /// The objects of all resources that follow `position`, in order of resource and key.
    pub(crate) fn objects_after(
        &self,
        position: Option<Key>,
    ) -> impl Iterator<Item = (Resource, &CachedObject)> {
        let first_table = position.as_ref().map_or(Unbounded, |key| Included(key.resource));
        self.tables.range((first_table, Unbounded)).flat_map(move |(resource, table)| {
            let position = position.as_ref().filter(|key| key.resource == *resource);
            let start = position.map_or(Unbounded, |key| Excluded(&*key.object));
            let entries = table.objects.range::<ObjectKey, _>((start, Unbounded));
            entries.map(|Entry(object)| (*resource, &**object))
        })
    }

    /// The objects of one namespace.
    pub fn in_namespace<'a>(
        &'a self,
        resource: Resource,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a CachedObject> {
        let first = ObjectKey::new(namespace, "");
        let table = self.tables.get(&resource).into_iter();
        let objects = table.flat_map(move |table| table.objects.range::<ObjectKey, _>(&first..));
        let objects = objects.map(|Entry(object)| &**object).inspect(|_| self.visit());
        objects.take_while(move |object| object.key.namespace == namespace)
    }

    /// The objects with an index value, in order of namespace and name.
    ///
    /// # Panics
    /// When no controller declares this index for the resource.
    pub fn by_index<'a>(
        &'a self,
        resource: Resource,
        index: &Index,
        value: &str,
    ) -> impl Iterator<Item = &'a CachedObject> + use<'a> {
        let table = self.tables.get(&resource);
        let found = table.and_then(|table| Some((table, table.index(index).get(value)?)));
        let rows =
            found.into_iter().flat_map(|(table, keys)| keys.iter().map(|key| table.get(key)));
        rows.flatten().inspect(|_| self.visit())
    }

    /// The objects with an index value, across all resources that have this index.
    pub fn everywhere(
        &self,
        index: &Index,
        value: &str,
    ) -> impl Iterator<Item = (Resource, &CachedObject)> {
        self.tables.iter().flat_map(move |(resource, table)| {
            let mut indexes = table.indexes.iter();
            let found = indexes.find(|(known, _)| known.name == index.name);
            let keys = found.and_then(|(_, found)| found.get(value)).into_iter().flatten();
            let objects = keys.filter_map(|key| table.get(key)).inspect(|_| self.visit());
            objects.map(|object| (*resource, object))
        })
    }

    /// The number of objects with an index value.
    ///
    /// # Panics
    /// As [`InformerCache::by_index`].
    pub fn count(&self, resource: Resource, index: &Index, value: &str) -> usize {
        self.visit();
        let table = self.tables.get(&resource);
        table.and_then(|table| table.index(index).get(value)).map_or(0, BTreeSet::len)
    }

    /// The objects whose index value is in a range, ordered by that value.
    ///
    /// # Panics
    /// As [`InformerCache::by_index`].
    pub fn by_index_range<'a>(
        &'a self,
        resource: Resource,
        index: &Index,
        values: RangeInclusive<&str>,
    ) -> impl DoubleEndedIterator<Item = &'a CachedObject> + use<'a> {
        let range = (Included(*values.start()), Included(*values.end()));
        let table = self.tables.get(&resource);
        let found = table.map(|table| (table, table.index(index).range::<str, _>(range)));
        let rows = found.into_iter().flat_map(|(table, found)| {
            found.flat_map(|(_, keys)| keys).filter_map(|key| table.get(key))
        });
        rows.inspect(|_| self.visit())
    }

    /// The revision that a resource's cache has reached.
    pub fn revision(&self, resource: Resource) -> u64 {
        self.tables.get(&resource).map_or(0, |table| table.revision)
    }

    /// The newest revision at which a controller may have written a resource: that of the last
    /// finished write, or of the last list, which shows unknown writes and a previous leader's.
    pub fn last_written(&self, resource: Resource) -> u64 {
        self.tables.get(&resource).map_or(0, |table| table.written)
    }

    pub(crate) fn note_write(&mut self, resource: Resource, revision: u64) {
        if let Some(table) = self.tables.get_mut(&resource) {
            table.written = table.written.max(revision);
        }
    }

    /// Whether the initial list has been received.
    pub fn synced(&self, resource: Resource) -> bool {
        self.tables.get(&resource).is_some_and(|table| table.synced)
    }

    /// Whether controllers run without a built-in resource, because it could not be listed yet.
    pub fn has_overdue_list(&self) -> bool {
        self.tables.values().any(|table| table.first_list == FirstList::Overdue)
    }

    pub(crate) fn first_list(&self, resource: Resource) -> Option<FirstList> {
        self.tables.get(&resource).map(|table| table.first_list)
    }

    pub(crate) fn mark_overdue(&mut self, resource: Resource) {
        if let Some(table) = self.tables.get_mut(&resource) {
            table.first_list = FirstList::Overdue;
        }
    }

    /// Marks a resource stale until a relist completes that began after request number `asked`.
    pub fn distrust(&mut self, resource: Resource, asked: u64) {
        if let Some(table) = self.tables.get_mut(&resource) {
            table.asked = asked;
            table.synced = false;
        }
    }

    /// Applies a change, and returns the old and new version of each affected object.
    pub(crate) fn apply(&mut self, resource: Resource, change: &Change) -> Vec<Versions> {
        let Some(table) = self.tables.get_mut(&resource) else { return Vec::new() };

        match change {
            Change::Restarted(began) => {
                table.began = *began;
                // An object stays stale until the new list has it.
                table.stale =
                    table.objects.iter().map(|Entry(object)| object.key.clone()).collect();
                table.synced = false;
                Vec::new()
            }
            Change::Put(bytes, revision) => {
                let cached_key = |key: &ObjectKey| Some(table.objects.get(key)?.0.key.clone());
                let Some(object) = self.reader.read(bytes, *revision, cached_key) else {
                    return Vec::new();
                };

                let new = Arc::new(object);
                // Another UID means that the object was deleted and created again.
                match table.put(new.clone()) {
                    Some(old) if old.meta.uid != new.meta.uid => {
                        [(Some(old), None), (None, Some(new))].into()
                    }
                    old => [(old, Some(new))].into(),
                }
            }
            Change::Deleted(bytes, revision) => {
                table.revision = table.revision.max(*revision);
                let old = key_of(bytes).and_then(|key| table.remove(&key));
                old.map(|old| (Some(old), None)).into_iter().collect()
            }
            Change::Synced(revision) => {
                table.revision = table.revision.max(*revision);
                if !table.synced {
                    table.written = table.written.max(*revision);
                }
                // A list that began before the last requested restart does not count.
                table.synced = table.began >= table.asked;
                table.first_list = FirstList::Received;

                let stale = core::mem::take(&mut table.stale);
                let gone = stale.iter().filter_map(|key| table.remove(key));
                gone.map(|old| (Some(old), None)).collect()
            }
        }
    }
}
