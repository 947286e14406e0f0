//! The whole state as a stream of items, for checkpoints and for members that lag behind.
//!
//! The order is: one [`Item::Meta`], leases, settings, marks, the keys as they stood at the
//! history's floor, and every change since. So the history survives a restart, and each value is
//! written once.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::authors::AuthorRun;
use crate::history::History;
use crate::keyspace::{Keyspace, ReadError};
use crate::lease::Lease;
use crate::model::{Event, KeyRange, KeyValue, LeaseId, Revision};
use crate::past::Omitted;
use crate::time::Mark;
use crate::version::Version;

/// The metadata of a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// Index of the last applied log entry.
    pub index: u64,
    /// The newest revision.
    pub revision: Revision,
    /// The last compaction.
    pub compacted: Revision,
    /// The history holds every change above it.
    pub floor: Revision,
}

/// One piece of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// The metadata. It is the first item.
    Meta(Meta),
    /// A lease without its keys (they follow from the key-values).
    Lease {
        /// Its id.
        id: LeaseId,
        /// Its time to live in seconds.
        ttl_secs: i64,
    },
    /// The settings version: the number of changes so far.
    Settings {
        /// Their version.
        version: u64,
    },
    /// One of the settings.
    Setting {
        /// Its key.
        key: Bytes,
        /// Its value.
        value: Bytes,
    },
    /// A key's version at the floor revision. Sent in key order.
    Base(Version),
    /// A change after the floor, in order of revision.
    Change {
        /// The revision of the change.
        revision: Revision,
        /// The key.
        key: Bytes,
        /// The new version; `None` when deleted.
        new: Option<KeyValue>,
    },
    /// A timestamp mark.
    Mark(Mark),
    /// A change with its previous version. History archives consist of these and of marks; a
    /// snapshot already contains the previous version.
    Past(Event),
    /// In a history archive: changes that it leaves out.
    Omitted(Omitted),
    /// The author of some changes, in a snapshot or a history archive.
    Author(AuthorRun),
}

/// The cursor of an incremental snapshot, taken while writes continue.
#[derive(Clone, Debug)]
pub struct Walk {
    meta: Meta,
    /// The keyspace's generation when the walk began.
    replaced: u64,
    stage: Stage,
}

#[derive(Clone, Debug)]
enum Stage {
    /// The small items that must be captured at one instant.
    Head(Vec<Item>),
    /// The keys at the floor revision, resuming after this key.
    Base(Option<Bytes>),
    /// The changes after this revision.
    Changes(Revision),
}

/// The number of keys scanned per batch of a snapshot.
const PIECE_KEYS: usize = 1024;
/// The size of one batch of changes, in bytes.
const PIECE_BYTES: usize = 256 << 10;

/// Rebuilds a state out of items.
#[derive(Debug, Default)]
pub struct Restore {
    state: Option<(Meta, Keyspace)>,
}

/// The items do not form a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The metadata item is not first, or appears twice.
    #[error("the snapshot does not begin with its metadata")]
    Meta,
    /// A key-value contradicts the metadata or is out of order.
    #[error("the snapshot is inconsistent")]
    Order,
}

impl Keyspace {
    /// The state as items. Cheap handles only: values are shared, not copied.
    pub fn snapshot(&self) -> impl Iterator<Item = Item> + '_ {
        let mut walk = self.walk(self.floor());
        core::iter::from_fn(move || self.next_piece(&mut walk)).flatten()
    }

    /// Begins an incremental snapshot, with `budget` bytes of history plus any that is pinned. That
    /// history stays pinned until [`Keyspace::end_walk`].
    pub fn begin_walk(&mut self, budget: usize) -> Walk {
        let walk = self.walk(self.history.floor_within(budget));
        self.history.enter(walk.meta.floor);
        walk
    }

    /// As [`Keyspace::begin_walk`], but of the newest revision only: the keys as they are now, and
    /// no changes.
    pub fn begin_walk_without_history(&mut self) -> Walk {
        self.history.enter(self.revision);
        self.walk(self.revision)
    }

    /// Releases the history pinned for this snapshot.
    pub fn end_walk(&mut self, walk: &Walk) {
        if walk.replaced == self.replaced {
            self.history.leave(walk.meta.floor);
        }
    }

    pub(crate) fn meta(&self) -> Meta {
        Meta {
            index: self.index,
            revision: self.revision,
            compacted: self.compacted,
            floor: self.floor(),
        }
    }

    fn walk(&self, floor: Revision) -> Walk {
        let meta = Meta { floor, ..self.meta() };
        let leases = self.leases().map(|l| Item::Lease { id: l.id, ttl_secs: l.ttl_secs });
        let version = self.settings.version();
        let settings = self
            .settings
            .iter(&[])
            .map(|(key, value)| Item::Setting { key: key.clone(), value: value.clone() });
        let settings =
            (version > 0).then_some(Item::Settings { version }).into_iter().chain(settings);
        let marks = self.marks.iter().map(Item::Mark);
        let head = core::iter::once(Item::Meta(meta)).chain(leases).chain(settings).chain(marks);
        Walk { meta, replaced: self.replaced, stage: Stage::Head(head.collect()) }
    }

    /// The next piece of a snapshot, as of the moment it began; `None` after the last.
    ///
    /// # Panics
    /// When the history was not held, as after [`Keyspace::end_walk`], and when the state was
    /// replaced.
    pub fn next_piece(&self, walk: &mut Walk) -> Option<Vec<Item>> {
        assert_eq!(walk.replaced, self.replaced, "the state that is read was replaced");

        match &mut walk.stage {
            Stage::Head(head) => {
                let head = core::mem::take(head);
                walk.stage = Stage::Base(None);
                Some(head)
            }
            Stage::Base(after) => {
                let (versions, last) = self.part(after.as_ref(), walk.meta.floor, PIECE_KEYS);
                walk.stage = match last {
                    Some(last_key) => Stage::Base(Some(last_key)),
                    None => Stage::Changes(walk.meta.floor),
                };
                Some(versions.into_iter().map(Item::Base).collect())
            }
            Stage::Changes(after) if *after >= walk.meta.revision => None,
            Stage::Changes(after) => {
                let every_key = KeyRange::prefix(Bytes::new());
                let batch =
                    self.retained_events(&every_key, *after, walk.meta.revision, PIECE_BYTES);
                let batch = batch.expect("the history is held");
                let authors = self.authors.between(*after, batch.next).map(Item::Author);
                *after = batch.next;

                let change =
                    |e: Event| Item::Change { revision: e.revision, key: e.key, new: e.new };
                Some(batch.events.into_iter().map(change).chain(authors).collect())
            }
        }
    }
}

impl Meta {
    /// The revision that a read at `at` (0: the newest) shows.
    ///
    /// # Errors
    /// [`ReadError`] when it is not held.
    pub fn resolve(&self, at: Revision) -> Result<Revision, ReadError> {
        let oldest = self.compacted.max(self.floor);
        match at {
            Revision(0) => Ok(self.revision),
            at if at > self.revision => Err(ReadError::FutureRevision(self.revision)),
            at if at < oldest => Err(ReadError::Compacted(oldest)),
            at => Ok(at),
        }
    }
}

impl Walk {
    /// The snapshot's metadata.
    pub fn meta(&self) -> Meta {
        self.meta
    }
}

impl Restore {
    /// Starts with nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the next snapshot item.
    ///
    /// # Errors
    /// [`RestoreError`] when it cannot come here.
    pub fn push(&mut self, item: Item) -> Result<(), RestoreError> {
        if let Item::Meta(meta) = item {
            return self.begin(meta);
        }

        let (meta, state) = self.state.as_mut().ok_or(RestoreError::Meta)?;
        match item {
            Item::Meta(_) => return Err(RestoreError::Meta),
            Item::Past(_) | Item::Omitted(_) => return Err(RestoreError::Order),
            Item::Mark(mark) => state.marks.push(mark),
            Item::Author(run) => state.authors.push(run),
            Item::Lease { id, ttl_secs } => {
                state.leases.insert(Lease { id, ttl_secs, deadline: 0, keys: BTreeSet::new() });
            }
            Item::Settings { version } => state.settings.restore(version),
            Item::Setting { key, value } => state.settings.insert(key, value),
            Item::Base(version) => {
                require(version.revision() <= meta.floor && version.is_live())?;
                state.begin_with(version);
            }
            Item::Change { revision, key, new } => {
                let earliest_allowed = state.history.newest().max(Revision(meta.floor.0 + 1));
                require(revision >= earliest_allowed && revision <= meta.revision)?;
                let new = match &new {
                    Some(kv) => {
                        require(kv.key == key && kv.mod_revision == revision && kv.version > 0)?;
                        Version::of(kv)
                    }
                    None => Version::gone(revision, &key),
                };
                state.write(&key, |_| new);
            }
        }
        Ok(())
    }

    /// The snapshot's metadata.
    pub fn meta(&self) -> Option<Meta> {
        self.state.as_ref().map(|(meta, _)| *meta)
    }

    /// The size of the state restored so far, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.state.as_ref().map_or(0, |(_, state)| state.held_bytes())
    }

    /// The restored state. Its leases have no deadline until [`Keyspace::renew_all`] is called.
    ///
    /// # Errors
    /// [`RestoreError::Meta`] when there was no item.
    pub fn finish(self) -> Result<Keyspace, RestoreError> {
        self.state.map(|(_, state)| state).ok_or(RestoreError::Meta)
    }

    fn begin(&mut self, meta: Meta) -> Result<(), RestoreError> {
        if self.state.is_some() {
            return Err(RestoreError::Meta);
        }
        require(meta.floor <= meta.revision && meta.compacted <= meta.revision)?;

        let state = Keyspace {
            index: meta.index,
            revision: meta.revision,
            compacted: meta.compacted,
            history: History::starting_at(meta.floor),
            ..Keyspace::new()
        };
        self.state = Some((meta, state));
        Ok(())
    }
}

fn require(holds: bool) -> Result<(), RestoreError> {
    if holds { Ok(()) } else { Err(RestoreError::Order) }
}
