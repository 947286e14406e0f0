//! The storage engine: the log and the keyspace as a deterministic state machine without threads.
//! The writer thread or the simulator drives it.
//!
//! Invariant: checkpoints, backups, hashing, compaction and archiving take the state lock in
//! bounded steps.

mod hash;

use std::io;
use std::sync::{Arc, OnceLock, RwLock, Weak};

use knarr_mvcc_core::{Command, Keyspace, Outcome, Refusal, Revision};
use knarr_raft_core::{HashReport, Position};

use crate::archive::{Archive, ArchiveJob};
use crate::checkpoint::{CheckpointJob, checkpoint_name, parse_checkpoint};
use crate::config::{Identity, StoreConfig};
use crate::disk::Disk;
use crate::error::{OpenError, StoreError};
use crate::io_throttle::{Pace, ThrottleSwitch};
use crate::items::Items;
use crate::log::{Log, Segment, SegmentJob};
use crate::past::Past;
use crate::record::{FILE_HEADER, Magic, Record};
use crate::recovery::{Recovered, recover};
use crate::spawn::JobKind;
use crate::store::{read_lock, write_lock};
use hash::HashJob;

/// While it is being archived, history may grow to this multiple of its budget.
const HISTORY_LIMIT: usize = 2;
/// History that cannot be archived is discarded at this multiple of its budget.
const HISTORY_OVERHANG: usize = 4;
/// On a full disk, the first refused batch and every this many after it request a checkpoint.
const STARVED_EVERY: u32 = 64;
/// How often failing probes of a full disk delete old history, in milliseconds. Slowly, because
/// something else may be filling the disk.
const SHED_EVERY: u64 = 60_000;

/// Each batch trims this many changes plus twice its own length, which spreads the work of a
/// compaction and bounds the latency.
const FORGET_PIECE: usize = 64;

/// A command and its encoding.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The decoded command.
    pub command: Command,
    /// Its encoding, for the log.
    pub bytes: Vec<u8>,
}

/// A recovered store without its thread.
#[derive(Debug)]
pub struct Engine {
    keyspace: Arc<RwLock<Keyspace>>,
    log: Log,
    config: StoreConfig,
    /// The size of the log after the latest checkpoint.
    log_bytes: u64,
    checkpoint: Checkpoint,
    archive: Option<Arc<Archive>>,
    archiving: Archiving,
    pace: Pace,
    /// The number of consecutive batches refused for lack of disk space.
    refused: u32,
    /// When a probe of the full disk next deletes old history.
    shed_at: Option<u64>,
    /// Whether a checkpoint is needed to free disk space.
    starved: bool,
    /// Whether a follower waits for a checkpoint.
    is_checkpoint_requested: bool,
    failed: Failure,
    /// The index of a member's finished checkpoint that Raft has not been told of yet.
    saved: Option<u64>,
    /// The index of the latest checkpoint that is known to be whole.
    checkpoint_index: Option<u64>,
    hashing: Hashing,
}

/// The state hashes of a group's corruption check. One is computed at a time.
#[derive(Debug, Default)]
struct Hashing {
    due: Option<HashJob>,
    is_running: bool,
    done: Option<HashReport>,
}

/// The error that made the store reject all writes, once there is one.
pub(crate) type Failure = Arc<OnceLock<Arc<str>>>;

/// Whether a checkpoint is being written.
#[derive(Debug, PartialEq, Eq)]
enum Checkpoint {
    Idle,
    /// A checkpoint is being written. Holds the log's size when it began.
    Running(u64),
}

/// Whether history is being archived.
#[derive(Debug, PartialEq, Eq)]
enum Archiving {
    /// Not running. After a failure, the next attempt waits until the history has this size.
    Idle(usize),
    Running,
}

impl Entry {
    /// Encodes a command.
    pub fn new(command: Command) -> Self {
        Self { bytes: command.encode(), command }
    }
}

impl Engine {
    /// Recovers the state of a directory, or begins a new one.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(disk: Arc<dyn Disk>, config: StoreConfig) -> Result<Self, OpenError> {
        let config = config.fitted();
        let recovered = recover(disk, &config)?;
        Ok(Self::new(recovered, config))
    }

    pub(crate) fn new(recovered: Recovered, config: StoreConfig) -> Self {
        let mut engine = Self {
            archive: recovered.archive,
            archiving: Archiving::Idle(0),
            pace: Pace::default(),
            keyspace: Arc::new(RwLock::new(recovered.keyspace)),
            log: recovered.log,
            config,
            log_bytes: recovered.log_bytes,
            checkpoint: Checkpoint::Idle,
            refused: 0,
            shed_at: None,
            starved: false,
            is_checkpoint_requested: false,
            failed: Failure::default(),
            saved: None,
            checkpoint_index: None,
            hashing: Hashing::default(),
        };

        engine.pin_history();
        engine
    }

    /// The state and its full retained history.
    pub fn past(&self) -> Past {
        Past { keyspace: self.keyspace.clone(), archive: self.archive.clone() }
    }

    pub(crate) fn archive(&self) -> Weak<Archive> {
        self.archive.as_ref().map_or_else(Weak::new, Arc::downgrade)
    }

    pub(crate) fn failure(&self) -> Failure {
        self.failed.clone()
    }

    /// Pins the history that is not archived yet.
    fn pin_history(&mut self) {
        let archived = self.archive.as_ref().map_or(Revision(u64::MAX), |archive| archive.end());
        write_lock(&self.keyspace).retain_history_above(archived);
    }

    /// Discards one batch of the history that is due for removal; returns whether more remains.
    pub fn forget(&mut self) -> bool {
        write_lock(&self.keyspace).forget_within(self.config.history_limits(), FORGET_PIECE)
    }

    /// Whether a command fits the budget after `pending` bytes queued before it; if so, adds its
    /// size to them.
    pub fn admits(&self, command: &Command, pending: &mut usize) -> bool {
        read_lock(&self.keyspace).admits(command, self.config.memory_bytes, pending)
    }

    /// Refuses a command that may read what is no longer in memory.
    ///
    /// # Errors
    /// [`Refusal::Compacted`].
    pub fn check_in_memory(&self, command: &Command) -> Result<(), Refusal> {
        read_lock(&self.keyspace).check_in_memory(command)
    }

    /// The state; it never holds anything that is not durable.
    pub fn keyspace(&self) -> Arc<RwLock<Keyspace>> {
        self.keyspace.clone()
    }

    /// The newest revision, which is durable.
    pub fn revision(&self) -> Revision {
        read_lock(&self.keyspace).revision()
    }

    /// The term of new records.
    pub fn term(&self) -> u64 {
        self.log.term
    }

    /// The store's cluster and member IDs.
    pub fn identity(&self) -> Identity {
        self.log.identity
    }

    /// The maximum size of a batch: a quarter of a segment, so that little of one is left unused.
    pub fn batch_bytes(&self) -> usize {
        self.config.segment_bytes.saturating_sub(FILE_HEADER) / 4
    }

    /// An entry's size in the log.
    pub fn cost(bytes: &[u8]) -> usize {
        Record::size(bytes.len())
    }

    /// Makes the entries durable with one sync, then applies them in order.
    ///
    /// # Errors
    /// `Full` when there is no room: nothing happened, and it may be tried again. `Failed` when the
    /// disk failed: the engine takes no more writes, because a failed sync says nothing about
    /// what is on the disk; the next start finds out.
    pub fn commit(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, StoreError> {
        let first = self.log.next;
        self.write(entries.iter().map(|entry| &entry.bytes[..]))?;
        let commands = entries.iter().map(|entry| &entry.command);
        Ok(self.apply((first..).zip(commands)))
    }

    /// Makes records durable with one sync.
    ///
    /// # Errors
    /// As [`Engine::commit`].
    pub(crate) fn write<'a>(
        &mut self,
        payloads: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> Result<(), StoreError> {
        if let Some(cause) = self.failed.get() {
            return Err(StoreError::Failed(cause.clone()));
        }

        match self.log.reserve(payloads.clone().map(<[u8]>::len)) {
            Ok(()) => (self.refused, self.shed_at) = (0, None),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                // Try to free space at the first refusal, and then at intervals.
                if self.refused.is_multiple_of(STARVED_EVERY) {
                    self.starved = true;
                    self.shed();
                }
                self.refused = self.refused.wrapping_add(1);
                return Err(self.full());
            }
            Err(error) => return Err(self.fail(&error)),
        }

        self.log_bytes += self.log.append(payloads).map_err(|error| self.fail(&error))?;
        Ok(())
    }

    /// Deletes old history to make room for new writes.
    fn shed(&self) {
        if let Some(archive) = &self.archive
            && let Err(error) = archive.shed()
        {
            tracing::warn!(%error, "failed to remove old history");
        }
    }

    /// The number of the next record.
    pub(crate) fn next_record(&self) -> u64 {
        self.log.next
    }

    /// The number of the first record in the oldest segment.
    pub(crate) fn first_record(&self) -> u64 {
        self.log.segments[0]
    }

    pub(crate) fn disk(&self) -> &dyn Disk {
        &*self.log.disk
    }

    pub(crate) fn config(&self) -> &StoreConfig {
        &self.config
    }

    /// Whether a checkpoint, archive or hash job is reading the keyspace.
    pub(crate) fn is_read(&self) -> bool {
        self.checkpoint != Checkpoint::Idle
            || self.archiving == Archiving::Running
            || self.hashing.is_running
    }

    /// Replaces the state with another member's snapshot. Fails if the history on disk cannot be
    /// reset.
    pub(crate) fn replace(&mut self, state: Keyspace) -> Result<(), StoreError> {
        if let Some(archive) = &self.archive {
            archive.reset(state.floor()).map_err(|error| self.fail(&error))?;
        }
        self.hashing.due = None;
        write_lock(&self.keyspace).replace(state);
        self.pin_history();
        Ok(())
    }

    /// Applies durable commands, each at its index.
    pub(crate) fn apply<'a>(
        &mut self,
        commands: impl Iterator<Item = (u64, &'a Command)>,
    ) -> Vec<Outcome> {
        let mut keyspace = write_lock(&self.keyspace);
        let outcomes = commands.map(|(index, command)| keyspace.apply(index, command));
        let outcomes: Vec<Outcome> = outcomes.collect();
        let budget = self.config.history_bytes;
        keyspace.forget_within(self.config.history_limits(), FORGET_PIECE + 2 * outcomes.len());
        // Stop throttling background jobs when the history that waits for them grows too large.
        let over = keyspace.history_bytes() > budget + budget / 2;
        self.pace.set(if over { ThrottleSwitch::Hurried } else { ThrottleSwitch::Calm });
        outcomes
    }

    /// The background job that must finish before more writes are accepted, because the history
    /// that it pins is over the limit.
    pub(crate) fn blocking_job(&self) -> Option<JobKind> {
        let keyspace = read_lock(&self.keyspace);
        let limit = HISTORY_LIMIT * self.config.history_bytes;
        let exceeds = |limit| keyspace.history_bytes() > limit;

        // Ask the keyspace, not `archiving`: a finished job's result may be queued behind many
        // writes.
        if exceeds(limit) && keyspace.is_at_hold() {
            return Some(JobKind::Archive);
        }

        // A checkpoint may pin half the state's size, or a quarter for a large state. A restart
        // replays as much log.
        let live = keyspace.live_bytes();
        let held = (live / 4).max(self.config.checkpoint_bytes.min(live / 2));
        exceeds(limit + held).then_some(JobKind::Checkpoint)
    }

    /// Whether writes must wait for a running background job.
    pub(crate) fn holds_back(&self) -> bool {
        match self.blocking_job() {
            Some(JobKind::Archive) => self.archiving == Archiving::Running,
            Some(JobKind::Checkpoint) => self.checkpoint != Checkpoint::Idle,
            _ => false,
        }
    }

    /// Checks whether a full disk has space for a batch again. While it has none, this deletes old
    /// history once a minute, because a paused member attempts no writes. `now` is in milliseconds.
    pub fn finds_room(&mut self, now: u64) -> bool {
        let Err(error) = self.log.reserve([self.batch_bytes()].into_iter()) else {
            self.shed_at = None;
            return true;
        };
        let next = now.saturating_add(SHED_EVERY);
        if error.kind() == io::ErrorKind::StorageFull && *self.shed_at.get_or_insert(next) <= now {
            self.shed_at = Some(next);
            self.shed();
        }
        false
    }

    /// Disables the throttling of background jobs, because something waits for them.
    pub fn hurry(&self) {
        self.pace.set(ThrottleSwitch::Hurried);
    }

    /// Appends an empty record, so that recovery can tell damage to the last real record from a
    /// torn write.
    ///
    /// # Errors
    /// As [`Engine::commit`]; no acknowledged write is at risk.
    pub fn seal(&mut self) -> Result<(), StoreError> {
        if let Some(why) = self.failed.get() {
            return Err(StoreError::Failed(why.clone()));
        }
        let seal = |log: &mut Log| {
            log.reserve([0].into_iter())?;
            log.append([&[][..]].into_iter())
        };
        seal(&mut self.log).map(drop).map_err(|error| self.fail(&error))
    }

    /// The checkpoint job that is due, to be run on any thread; its result goes to
    /// [`Engine::end_checkpoint`]. On a full disk it is due early, as it frees more than it needs.
    pub fn begin_checkpoint(&mut self) -> Option<CheckpointJob> {
        let starved = std::mem::take(&mut self.starved) && self.log.segments.len() > 1;
        let is_requested = std::mem::take(&mut self.is_checkpoint_requested);
        let is_due = starved || is_requested || self.log_is_long();
        if !is_due || self.checkpoint != Checkpoint::Idle || self.failed.get().is_some() {
            return None;
        }

        let disk = self.log.disk.clone();
        let items = Items::new(self.keyspace.clone(), self.config.history_bytes);
        let log = &self.log;
        let pace = self.pace.clone();
        let job = CheckpointJob::new(disk, log.identity, log.term, items, pace)
            .keeping(self.checkpoint_index);
        self.checkpoint = Checkpoint::Running(self.log_bytes);
        Some(job)
    }

    /// Makes a checkpoint due. Returns false if one is in progress.
    pub(crate) fn request_checkpoint(&mut self) -> bool {
        self.is_checkpoint_requested = self.checkpoint == Checkpoint::Idle && self.saved.is_none();
        self.is_checkpoint_requested
    }

    /// Whether the log has grown enough for a new checkpoint.
    fn log_is_long(&self) -> bool {
        let StoreConfig { checkpoint_bytes, checkpoint_percent, .. } = self.config;
        let state = || read_lock(&self.keyspace).live_bytes() as u64;
        self.log_bytes >= checkpoint_bytes as u64
            && self.log_bytes >= state() / 100 * checkpoint_percent
    }

    /// The archive job that is due, to be run on any thread; its result goes to
    /// [`Engine::end_archive`].
    pub fn begin_archive(&mut self) -> Option<ArchiveJob> {
        let Archiving::Idle(min_history_bytes) = self.archiving else { return None };
        if self.failed.get().is_some() {
            return None;
        }
        let archive = self.archive.clone()?;
        let budget = self.config.history_bytes;

        let keyspace = read_lock(&self.keyspace);
        let history_bytes = keyspace.history_bytes();
        let archive_end = archive.end();
        let is_behind_compaction =
            keyspace.compacted().0 > archive_end.0 + 1 && keyspace.floor() <= archive_end;
        let is_over_budget =
            history_bytes > budget + budget / 4 && archive_end < keyspace.revision();
        drop(keyspace);

        if history_bytes < min_history_bytes || !(is_behind_compaction || is_over_budget) {
            return None;
        }
        self.archiving = Archiving::Running;
        Some(ArchiveJob {
            archive,
            keyspace: self.keyspace.clone(),
            budget,
            pace: self.pace.clone(),
        })
    }

    /// Handles the result of an archive job. Unwritten history stays in memory up to a limit, and
    /// is then discarded.
    pub fn end_archive(&mut self, result: io::Result<()>) {
        self.archiving = Archiving::Idle(0);
        let (Err(error), Some(archive)) = (result, self.archive.clone()) else {
            return self.pin_history();
        };
        tracing::warn!(%error, "failed to archive history");

        let (bytes, newest) = {
            let keyspace = read_lock(&self.keyspace);
            (keyspace.history_bytes(), keyspace.revision())
        };
        let budget = self.config.history_bytes;

        let has_freed_space =
            error.kind() == io::ErrorKind::StorageFull && archive.shed().unwrap_or(false);
        if !has_freed_space && bytes > HISTORY_OVERHANG * budget {
            tracing::warn!(revision = newest.0, "discarding older history");
            if let Err(error) = archive.reset(newest) {
                tracing::warn!(%error, "failed to remove old history");
            }
        }

        // Retry at once if space was freed, and otherwise when the history has grown.
        self.archiving = Archiving::Idle(if has_freed_space { 0 } else { bytes + budget / 4 });
        self.pin_history();
    }

    /// Handles the result of a checkpoint, and removes the files that it replaces.
    pub fn end_checkpoint(&mut self, result: io::Result<u64>) {
        if let Checkpoint::Running(covered) = self.checkpoint {
            // After a failure, the next checkpoint is due only after the same amount of log again.
            self.log_bytes -= covered;
        }
        self.checkpoint = Checkpoint::Idle;

        if let Ok(index) = result {
            self.set_checkpoint_index(index);
        }
        match result {
            // The index is Raft's, not a record number, and Raft must compact its log first.
            Ok(index) if self.log.magic == Magic::GroupLog => self.saved = Some(index),
            Ok(index) => self.retire(index, index, |_| false),
            Err(error) => tracing::warn!(%error, "failed to write a checkpoint"),
        }
    }

    /// Records that the checkpoint at this index was written or loaded.
    pub(crate) fn set_checkpoint_index(&mut self, index: u64) {
        self.checkpoint_index = Some(index);
    }

    /// Takes the index of a member's checkpoint that finished since the last call.
    pub(crate) fn take_saved(&mut self) -> Option<u64> {
        self.saved.take()
    }

    /// Requests a hash of the current state, replacing a request that has not started.
    pub(crate) fn request_hash(&mut self, position: Position) {
        self.hashing.due = Some(HashJob::new(self.keyspace.clone(), position));
    }

    /// The hash job that is due, to be run on any thread; its result goes to [`Engine::end_hash`].
    pub(crate) fn begin_hash(&mut self) -> Option<HashJob> {
        let job = self.hashing.due.take_if(|_| !self.hashing.is_running)?;
        self.hashing.is_running = true;
        Some(job)
    }

    pub(crate) fn end_hash(&mut self, result: io::Result<HashReport>) {
        self.hashing.is_running = false;
        match result {
            Ok(report) => self.hashing.done = Some(report),
            Err(error) => tracing::warn!(%error, "failed to hash the state; this check is skipped"),
        }
    }

    /// The hash that was computed since this was last called.
    pub(crate) fn take_hash(&mut self) -> Option<HashReport> {
        self.hashing.done.take()
    }

    /// Removes the log up to `record`, and the checkpoints before `checkpoint` that are not
    /// `needed`.
    pub(crate) fn retire(&mut self, record: u64, checkpoint: u64, needed: impl Fn(u64) -> bool) {
        let retired = self.log.retire(record);
        if let Err(error) = retired.and_then(|()| self.retire_checkpoints(checkpoint, needed)) {
            tracing::warn!(%error, "failed to remove old log segments or checkpoints");
        }
    }

    /// The job that preallocates the next segment, to be run on any thread; its result goes to
    /// [`Engine::end_segment`].
    pub fn begin_segment(&mut self) -> Option<SegmentJob> {
        self.failed.get().is_none().then(|| self.log.begin_segment())?
    }

    /// Handles a preallocated segment. After a failure, the segment is created when needed, or the
    /// write is rejected then.
    pub fn end_segment(&mut self, result: io::Result<Segment>) {
        self.log.end_segment(result);
    }

    fn retire_checkpoints(&self, newest: u64, needed: impl Fn(u64) -> bool) -> io::Result<()> {
        let disk = &self.log.disk;
        let is_old = |index: u64| index < newest && !needed(index);
        for name in disk.list()? {
            if parse_checkpoint(&name).is_some_and(is_old) {
                disk.remove(&name)?;
            }
        }
        debug_assert!(disk.open(&checkpoint_name(newest)).is_ok(), "the newest stays");
        disk.sync_dir()
    }

    /// Maps the error of a write outside the log: a full disk is temporary, and anything else is
    /// fatal.
    pub(crate) fn failure_of(&self, error: &io::Error) -> StoreError {
        match error.kind() {
            io::ErrorKind::StorageFull => self.full(),
            _ => self.fail(error),
        }
    }

    pub(crate) fn full(&self) -> StoreError {
        StoreError::Full(self.log.disk.path().into())
    }

    fn fail(&self, error: &io::Error) -> StoreError {
        self.fail_permanently(error.to_string())
    }

    /// Fails the store permanently.
    pub(crate) fn fail_permanently(&self, why: String) -> StoreError {
        tracing::error!(why, "the store failed and rejects all writes");
        StoreError::Failed(self.failed.get_or_init(|| why.into()).clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::checkpoint_name;
    use crate::sim::SimDisk;

    fn checkpoint(engine: &mut Engine) -> u64 {
        assert!(engine.request_checkpoint());
        let index = engine.begin_checkpoint().unwrap().run().unwrap();
        engine.end_checkpoint(Ok(index));
        index
    }

    /// A member may be receiving the checkpoint piece by piece.
    #[test]
    fn checkpoint_is_written_again_only_if_its_file_is_missing() {
        let disk = SimDisk::default();
        let mut engine = Engine::open(Arc::new(disk.clone()), StoreConfig::default()).unwrap();
        engine.commit(&[Entry::new(Command::Time { wall_ms: 1 })]).unwrap();
        let name = checkpoint_name(checkpoint(&mut engine));

        let first_byte = || {
            let mut byte = [0];
            disk.open(&name).unwrap().read_at(0, &mut byte).unwrap();
            byte[0]
        };
        let written = first_byte();
        disk.flip(&name, 0, 1);
        checkpoint(&mut engine);
        assert_eq!(first_byte(), written ^ 1);

        disk.remove(&name).unwrap();
        checkpoint(&mut engine);
        assert_eq!(first_byte(), written);
    }
}
