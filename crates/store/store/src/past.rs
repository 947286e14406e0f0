//! Historical reads: recent history comes from memory, older history from the archive.
//!
//! A state that is no longer in memory is rebuilt from the oldest one that is, by undoing the
//! archived changes in between. Changes are read from the archive up to where memory begins.
//! Nothing is evicted before it is archived, so the two always meet.

use std::io;
use std::sync::{Arc, RwLock};

use knarr_mvcc_core::{
    AuthorRun, EventBatch, Item, KeyRange, KeyValue, Keyspace, Mark, Meta, Restore, ReverseBatch,
    Revision, Segment, Undo, Version,
};

use crate::archive::{Access, Archive, BEGINNING, ExpiredRenewals, identity_of};
use crate::backup::EtcdSnapshot;
use crate::config::{ArchiveConfig, StoreConfig};
use crate::disk::Disk;
use crate::error::{OpenError, PastError, RestoreError};
use crate::group::{self, Owner};
use crate::items::Items;
use crate::recovery::{Opened, read};
use crate::sim::SimDisk;
use crate::store::read_lock;

/// The number of attempts to read a directory that its owner is changing.
const ATTEMPTS: usize = 5;
/// How many bytes of changes are undone at a time.
const BATCH: usize = 1 << 20;
/// How far the clock of a group's leader may be ahead of this machine's, in milliseconds.
const CLOCK_SKEW_MS: u64 = 5000;

/// A store's full retained history. Its methods may block on file reads.
#[derive(Clone, Debug)]
pub struct Past {
    pub(crate) keyspace: Arc<RwLock<Keyspace>>,
    pub(crate) archive: Option<Arc<Archive>>,
}

/// A range at a past revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastState {
    /// The revision.
    pub revision: Revision,
    /// The revision's time, in milliseconds since 1970, if known.
    pub wall_ms: Option<u64>,
    /// In key order.
    pub kvs: Vec<KeyValue>,
}

impl Past {
    /// Opens a data directory read-only, even while its owner is running. It includes everything
    /// that was durable when the call began.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(disk: Arc<dyn Disk>) -> Result<Self, OpenError> {
        let mut attempts = 1;
        loop {
            match Self::open_once(disk.clone()) {
                // The owner creates and removes files while it runs.
                Err(OpenError::Corrupt { .. } | OpenError::Io { .. }) if attempts < ATTEMPTS => {
                    attempts += 1;
                }
                done => return done,
            }
        }
    }

    fn open_once(disk: Arc<dyn Disk>) -> Result<Self, OpenError> {
        let unlimited = StoreConfig {
            history_bytes: usize::MAX / 16,
            memory_bytes: usize::MAX,
            archive: ArchiveConfig { bytes: u64::MAX, ..ArchiveConfig::default() },
            ..StoreConfig::default()
        };

        let (keyspace, archive) = match group::owner(&*disk)? {
            Owner::Member(_) => group::read(&disk, &unlimited)?,
            _ => {
                let Opened { keyspace, archive, .. } = read(&disk, &unlimited, Access::Reader)?;
                (keyspace, archive)
            }
        };
        Ok(Self { keyspace: Arc::new(RwLock::new(keyspace)), archive })
    }

    /// Builds the history from a backup: the items of its state, and its archive files by name.
    ///
    /// # Errors
    /// [`RestoreError`]; damage in an archive file loses only that history.
    pub fn restored(
        items: impl IntoIterator<Item = Item>,
        files: impl IntoIterator<Item = (String, Vec<u8>)>,
    ) -> Result<Self, RestoreError> {
        let mut state = Restore::new();
        for item in items {
            state.push(item).map_err(RestoreError::Items)?;
        }
        let keyspace = state.finish().map_err(RestoreError::Items)?;

        let disk = SimDisk::default();
        let mut identity = None;
        for (name, bytes) in files {
            identity = identity.or_else(|| identity_of(&bytes));
            let file = disk.create(&name).and_then(|mut file| file.write_at(0, &bytes));
            file.map_err(RestoreError::Io)?;
        }

        let mut archive = None;
        if let Some(identity) = identity {
            let config = ArchiveConfig { bytes: u64::MAX, ..ArchiveConfig::default() };
            let disk: Arc<dyn Disk> = Arc::new(disk);
            let opened = Archive::open(&disk, identity, config, keyspace.floor(), Access::Reader);
            archive = Some(Arc::new(opened.map_err(RestoreError::Io)?));
        }
        Ok(Self { keyspace: Arc::new(RwLock::new(keyspace)), archive })
    }

    /// The names of the history archive's files, oldest first, without those of renewals.
    pub fn files(&self) -> Vec<String> {
        self.archive.iter().flat_map(|archive| archive.names()).collect()
    }

    /// The content of one of these files; `None` if it has since been removed.
    ///
    /// # Errors
    /// A disk error.
    pub fn file(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.archive.as_ref().map_or(Ok(None), |archive| archive.bytes_of(name))
    }

    /// The timestamps of the revisions in memory.
    pub fn marks(&self) -> Vec<Mark> {
        read_lock(&self.keyspace).marks().iter().collect()
    }

    /// The authors of the revisions in memory.
    pub fn authors(&self) -> Vec<AuthorRun> {
        let keyspace = read_lock(&self.keyspace);
        keyspace.authors().between(keyspace.floor(), keyspace.revision()).collect()
    }

    /// A revision's author; `None` if it was not recorded.
    ///
    /// # Errors
    /// [`PastError`].
    pub fn author_of(&self, revision: Revision) -> Result<Option<Arc<str>>, PastError> {
        let keyspace = read_lock(&self.keyspace);
        if revision > keyspace.floor() {
            return Ok(keyspace.authors().of(revision));
        }

        drop(keyspace);
        self.archive()?.author_of(revision)
    }

    /// The current state as a snapshot in etcd's format.
    pub fn etcd_snapshot(&self) -> EtcdSnapshot {
        EtcdSnapshot::new(Items::new(self.keyspace.clone(), usize::MAX))
    }

    /// The same, with all history in memory regardless of compaction. That history begins where the
    /// archive [files](Self::files) end. On a running store, read the files afterwards, or there
    /// may be a gap.
    pub fn etcd_snapshot_with_history(&self) -> EtcdSnapshot {
        let whole = |item| match item {
            Item::Meta(meta) => Item::Meta(Meta { compacted: meta.floor, ..meta }),
            other => other,
        };
        EtcdSnapshot::new(Items::new(self.keyspace.clone(), usize::MAX).map(whole))
    }

    /// The version that the store's group has agreed on, if any.
    pub fn group_version(&self) -> Option<u32> {
        group::agreed(&read_lock(&self.keyspace))
    }

    /// The newest revision.
    pub fn newest(&self) -> Revision {
        read_lock(&self.keyspace).revision()
    }

    /// The oldest revision whose state can be reconstructed.
    pub fn oldest(&self) -> Revision {
        let archived = self.archive.as_ref().and_then(|archive| archive.oldest());
        let floor = read_lock(&self.keyspace).floor();
        archived.map_or(floor, |archived| archived.min(floor))
    }

    /// The state of a range at a revision, ignoring compaction.
    ///
    /// # Errors
    /// [`PastError`].
    pub fn state(&self, range: &KeyRange, at: Revision) -> Result<PastState, PastError> {
        self.page(range, at, usize::MAX, ExpiredRenewals::Refuse)
    }

    /// The first `limit` key-values of [`Past::state`]. It costs about that many keys, plus the
    /// changes since. With [`ExpiredRenewals::Skip`], a key whose version is unknown has a later
    /// one, with a `mod_revision` above `at`.
    ///
    /// # Errors
    /// [`PastError`].
    pub fn page(
        &self,
        range: &KeyRange,
        at: Revision,
        limit: usize,
        expired: ExpiredRenewals,
    ) -> Result<PastState, PastError> {
        let mut undo = Undo::new(range.clone());
        let mut cursor = at;
        let mut window = limit.max(1);

        // Read a window of keys at the nearest revision in memory, and undo the changes since `at`.
        let mut kvs = loop {
            let keyspace = read_lock(&self.keyspace);
            if at > keyspace.revision() {
                return Err(PastError::Future(keyspace.revision()));
            }
            let base = keyspace.floor().max(cursor);
            let base_kvs = keyspace.held_at(range, base, window);
            drop(keyspace);

            if base == at {
                break base_kvs;
            }

            self.collect_undo(&mut undo, range, cursor, base)?;
            let is_whole_range = base_kvs.len() < window;
            if is_whole_range {
                break undo.finish(base_kvs);
            }
            let kvs = undo.page(base_kvs);
            if kvs.len() >= limit {
                break kvs;
            }

            // Some keys of the window were created later.
            cursor = base;
            window = window.saturating_mul(2);
        };

        kvs.truncate(limit);
        if let Some(kv) = kvs.iter().find(|kv| kv.is_trimmed()) {
            return Err(PastError::trimmed(&kv.key, at.next()));
        }
        if expired == ExpiredRenewals::Refuse && kvs.iter().any(|kv| kv.mod_revision > at) {
            return Err(self.archive()?.renewals_expired(at.next()));
        }
        Ok(PastState { revision: at, wall_ms: self.time_of(at)?, kvs })
    }

    /// Adds the archived changes with `after < revision <= upto`.
    fn collect_undo(
        &self,
        undo: &mut Undo,
        range: &KeyRange,
        mut after: Revision,
        upto: Revision,
    ) -> Result<(), PastError> {
        while after < upto {
            let batch = self.archive()?.events(range, after, upto, BATCH, ExpiredRenewals::Skip)?;
            batch.events.into_iter().for_each(|event| undo.push(event));
            after = batch.next;
        }
        Ok(())
    }

    /// The whole state at a revision as a snapshot without history, to seed a new data directory.
    /// Leases and settings are the current ones, as they have no history. A key whose renewals have
    /// expired gets the next version that is known.
    ///
    /// # Errors
    /// [`PastError`].
    pub fn items(&self, at: Revision) -> Result<Vec<Item>, PastError> {
        let mut state = self.page(&KeyRange::prefix(""), at, usize::MAX, ExpiredRenewals::Skip)?;
        state.kvs.iter_mut().for_each(|kv| kv.mod_revision = kv.mod_revision.min(at));
        let meta = Meta { index: 0, revision: at, compacted: at, floor: at };
        let keyspace = read_lock(&self.keyspace);
        let beside = |item: &Item| {
            matches!(item, Item::Lease { .. } | Item::Settings { .. } | Item::Setting { .. })
        };
        let beside: Vec<Item> = keyspace.snapshot().filter(beside).collect();
        drop(keyspace);
        let mark = state.wall_ms.map(|wall_ms| Item::Mark(Mark { revision: at, wall_ms }));
        let base = state.kvs.iter().map(|kv| Item::Base(Version::of(kv)));
        Ok([Item::Meta(meta)].into_iter().chain(beside).chain(mark).chain(base).collect())
    }

    /// Indexes the segment that follows a cursor. The store must have reached its end.
    pub(crate) fn segment(&self, cursor: Revision) -> Result<Segment, PastError> {
        let (after, upto) = Segment::bounds(cursor);
        let mut segment = Segment::new(cursor);

        let keyspace = read_lock(&self.keyspace);
        let floor = keyspace.floor();
        if after < floor && self.archive.is_none() {
            return Err(PastError::Gone { oldest: floor, since: None });
        }
        let changes = keyspace.touched(after.max(floor)).expect("it is not below the floor");
        let changes = changes.take_while(|(revision, _)| *revision <= upto);
        changes.for_each(|(revision, key)| segment.push(revision, key));
        drop(keyspace);

        if after < floor {
            self.archive()?.index(&mut segment, after, upto.min(floor))?;
        }
        Ok(segment.finish())
    }

    fn archive(&self) -> Result<&Archive, PastError> {
        let gone = || PastError::Gone { oldest: read_lock(&self.keyspace).floor(), since: None };
        self.archive.as_deref().ok_or_else(gone)
    }

    /// The changes of a range with `after < revision <= upto`, ignoring compaction, until they
    /// reach `budget` bytes or a scan limit.
    ///
    /// # Errors
    /// [`PastError`].
    pub fn events(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
        budget: usize,
    ) -> Result<EventBatch, PastError> {
        let batch = self.events_with(range, after, upto, budget, ExpiredRenewals::Refuse)?;
        match batch.events.iter().rfind(|event| event.is_trimmed()) {
            Some(event) => Err(PastError::trimmed(&event.key, event.revision)),
            None => Ok(batch),
        }
    }

    /// As [`Past::events`], with a choice about expired renewals. Changes may be
    /// [trimmed](knarr_mvcc_core::Event::is_trimmed).
    ///
    /// # Errors
    /// [`PastError`].
    pub fn events_with(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
        budget: usize,
        expired: ExpiredRenewals,
    ) -> Result<EventBatch, PastError> {
        let (in_memory, floor) = {
            let keyspace = read_lock(&self.keyspace);
            (keyspace.retained_events(range, after, upto, budget), keyspace.floor())
        };

        match in_memory {
            Ok(batch) => Ok(batch),
            Err(_) => self.archive()?.events(range, after, upto.min(floor), budget, expired),
        }
    }

    /// The newest changes of the selected keys up to a revision, with their authors and times;
    /// `None` where the history begins. Archived renewals are left out, and changes may be trimmed.
    ///
    /// # Errors
    /// [`PastError`].
    pub fn events_backwards(
        &self,
        upto: Revision,
        is_selected: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Option<ReverseBatch>, PastError> {
        let in_memory = read_lock(&self.keyspace).events_backwards(upto, is_selected);
        match (in_memory, &self.archive) {
            (None, Some(archive)) => archive.events_backwards(upto, is_selected),
            (in_memory, _) => Ok(in_memory),
        }
    }

    /// The newest revision before a time, to the second, which is the resolution of timestamps.
    ///
    /// # Errors
    /// [`PastError::Gone`] when history begins later.
    pub fn before(&self, wall_ms: u64) -> Result<Revision, PastError> {
        let (marks, newest, floor) = {
            let keyspace = read_lock(&self.keyspace);
            (keyspace.marks().clone(), keyspace.revision(), keyspace.floor())
        };

        let first = marks.iter().next();
        let since = first.map(|first| first.wall_ms);
        let gone = |oldest| Err(PastError::Gone { oldest, since });

        let mut archived = None;
        // A time before the first mark in memory is looked up in the archive.
        if since.is_none_or(|since| since > wall_ms) {
            let archive = self.archive.as_ref().filter(|archive| archive.oldest().is_some());
            match archive {
                Some(archive) => archived = archive.before(wall_ms)?,
                // Revisions before the first mark have no known time, unless the store began there.
                None if since.is_none() || floor > BEGINNING => return gone(floor),
                None => {}
            }
        }

        let revision = archived.or_else(|| marks.before(wall_ms)).unwrap_or(newest);
        let oldest = self.oldest();
        if revision >= oldest { Ok(revision) } else { gone(oldest) }
    }

    /// As [`Past::before`], for a time that a user asks for at `now_ms`.
    ///
    /// # Errors
    /// Also [`PastError::ClockWasAhead`] if the next revision is dated in the future: it and the
    /// later ones may have been written before that time.
    pub fn revision_at(&self, wall_ms: u64, now_ms: u64) -> Result<Revision, PastError> {
        let found = self.before(wall_ms)?;
        let next = if found < self.newest() { self.time_of(found.next())? } else { None };
        match next.filter(|dated| *dated > now_ms.saturating_add(CLOCK_SKEW_MS)) {
            Some(dated) => Err(PastError::ClockWasAhead { after: found, dated }),
            None => Ok(found),
        }
    }

    /// A revision's time, in milliseconds since 1970; `None` if it was never recorded.
    ///
    /// # Errors
    /// [`PastError`] when the archive cannot be read.
    pub fn time_of(&self, revision: Revision) -> Result<Option<u64>, PastError> {
        let (held, floor) = {
            let keyspace = read_lock(&self.keyspace);
            (keyspace.marks().time_of(revision), keyspace.floor())
        };
        let Some(archive) = self.archive.as_ref().filter(|_| revision < floor) else {
            return Ok(held);
        };
        match archive.time_of(revision) {
            Ok(time) => Ok(time.or(held)),
            Err(PastError::Gone { .. }) => Ok(held),
            Err(error) => Err(error),
        }
    }
}
