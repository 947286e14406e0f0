//! The state of a shared informer: the objects of one watch, and a queue for each subscriber.
//!
//! A subscriber receives what a reflector of its own could deliver: a list
//! ([`Change::Restarted`], the objects, [`Change::Synced`]), then changes in order. If it falls too
//! far behind, its backlog is replaced by another list from the cache. A list is never interrupted,
//! so a subscriber makes progress however slow it is.
//!
//! Coalescing changes per key would reorder them: a kubelet could see a new Pod before the deletion
//! that makes room for it.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::String;

use bytes::Bytes;
use knarr_api_core::ObjectKey;
use serde::Deserialize;

use crate::object::Labels;
use crate::view::Change;

/// The backlog that any subscriber may have. With more cached objects, the limit is their number,
/// so that a list never costs more than the backlog that it replaces.
const MIN_BACKLOG: usize = 1024;

/// Each object with its revision.
type Objects = BTreeMap<ObjectKey, (Bytes, u64)>;

/// The objects that a subscriber receives. One that leaves the subset is reported as deleted.
#[derive(Clone, Debug)]
pub enum Subset {
    /// Every object.
    All,
    /// The objects that have this label, with any value.
    Labelled(&'static str),
    /// One object.
    Named(ObjectKey),
}

impl Subset {
    fn contains(&self, key: &ObjectKey, object: &[u8]) -> bool {
        match self {
            Self::All => true,
            Self::Named(name) => name == key,
            Self::Labelled(label) => metadata::<RawLabels>(object)
                .is_ok_and(|raw| raw.labels.is_some_and(|labels| labels.contains_key(*label))),
        }
    }
}

/// Identifies a subscriber of one [`SharedCache`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SubscriberId(u64);

#[derive(Debug)]
struct Subscriber {
    subset: Subset,
    /// The undelivered part of a list.
    list: VecDeque<Change>,
    /// The changes since that list; `None` if another list must follow instead.
    backlog: Option<VecDeque<Change>>,
}

/// Distributes the changes of one reflector to any number of subscribers, which share each
/// object's bytes.
#[derive(Debug, Default)]
pub struct SharedCache {
    /// `None` until the first list is complete.
    objects: Option<Objects>,
    /// A list in progress. It replaces `objects` when it is complete.
    listing: Option<Objects>,
    revision: u64,
    subscribers: BTreeMap<SubscriberId, Subscriber>,
    last_id: u64,
}

impl SharedCache {
    /// Adds a subscriber, whose first changes are a list.
    pub fn subscribe(&mut self, subset: Subset) -> SubscriberId {
        self.last_id += 1;
        let id = SubscriberId(self.last_id);
        self.subscribers.insert(id, Subscriber { subset, list: VecDeque::new(), backlog: None });
        id
    }

    /// Removes a subscriber and frees its queue.
    pub fn unsubscribe(&mut self, id: SubscriberId) {
        self.subscribers.remove(&id);
    }

    /// Applies a change from the reflector. Returns whether subscribers should poll again.
    ///
    /// # Errors
    /// The object has no readable name. Nothing changes then.
    pub fn handle(&mut self, change: Change) -> Result<bool, serde_json::Error> {
        match change {
            Change::Restarted(_) => self.listing = Some(Objects::new()),
            Change::Synced(revision) => {
                let Some(listed) = self.listing.take() else { return Ok(false) };
                (self.objects, self.revision) = (Some(listed), revision);
                self.subscribers.values_mut().for_each(|subscriber| subscriber.backlog = None);
            }
            Change::Put(object, revision) => {
                // A received object is a slice of a read buffer, and would keep all of it alive.
                let object = Bytes::copy_from_slice(&object);
                self.store(&key(&object)?, Some(&object), &object, revision);
            }
            Change::Deleted(object, revision) => {
                self.store(&key(&object)?, None, &object, revision);
            }
        }

        Ok(self.listing.is_none())
    }

    /// Stores or deletes an object. `last` is its last version in either case.
    fn store(&mut self, key: &ObjectKey, new: Option<&Bytes>, last: &Bytes, revision: u64) {
        let is_listing = self.listing.is_some();
        let Some(objects) = self.listing.as_mut().or(self.objects.as_mut()) else { return };
        let old = match new {
            Some(new) => objects.insert(key.clone(), (new.clone(), revision)),
            None => objects.remove(key),
        };
        // Subscribers see nothing of an incomplete list.
        if is_listing {
            return;
        }

        self.revision = revision;
        let limit = objects.len().max(MIN_BACKLOG);
        for Subscriber { subset, backlog, .. } in self.subscribers.values_mut() {
            let Some(queue) = backlog else { continue };
            if new.is_some_and(|new| subset.contains(key, new)) {
                queue.push_back(Change::Put(last.clone(), revision));
            } else if old.as_ref().is_some_and(|(old, _)| subset.contains(key, old)) {
                queue.push_back(Change::Deleted(last.clone(), revision));
            }
            // A subscriber that is this far behind starts over from the cached objects.
            if queue.len() > limit {
                *backlog = None;
            }
        }
    }

    /// The next change for a subscriber; `None` if it is up to date.
    pub fn poll(&mut self, id: SubscriberId) -> Option<Change> {
        let subscriber = self.subscribers.get_mut(&id)?;
        if subscriber.list.is_empty() && subscriber.backlog.is_none() {
            subscriber.list = list(self.objects.as_ref()?, &subscriber.subset, self.revision);
            subscriber.backlog = Some(VecDeque::new());
        }
        pop(&mut subscriber.list).or_else(|| pop(subscriber.backlog.as_mut()?))
    }
}

fn list(objects: &Objects, subset: &Subset, revision: u64) -> VecDeque<Change> {
    let selected = objects.iter().filter(|(key, (object, _))| subset.contains(key, object));
    let puts = selected.map(|(_, (object, revision))| Change::Put(object.clone(), *revision));
    [Change::Restarted(0)].into_iter().chain(puts).chain([Change::Synced(revision)]).collect()
}

/// Takes the first change, and frees the queue's memory once it is empty.
fn pop(queue: &mut VecDeque<Change>) -> Option<Change> {
    let change = queue.pop_front();
    if queue.is_empty() {
        queue.shrink_to_fit();
    }
    change
}

#[derive(Deserialize)]
struct RawObject<T> {
    metadata: T,
}

#[derive(Deserialize)]
struct RawKey {
    #[serde(default)]
    namespace: String,
    name: String,
}

#[derive(Deserialize)]
struct RawLabels {
    labels: Option<Labels>,
}

fn metadata<'a, T: Deserialize<'a>>(object: &'a [u8]) -> Result<T, serde_json::Error> {
    serde_json::from_slice::<RawObject<T>>(object).map(|raw| raw.metadata)
}

fn key(object: &[u8]) -> Result<ObjectKey, serde_json::Error> {
    metadata(object).map(|RawKey { namespace, name }| ObjectKey { namespace, name })
}
