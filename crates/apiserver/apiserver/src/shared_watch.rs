//! Shares the work of identical watches, such as every node's watch of Services. While their range
//! is busy, one reader filters, encodes and compresses each event once, and appends it to a log.
//! The watches follow that log, each with its own cursor, so a slow one delays no other.
//!
//! The log is only a shortcut. A watch reads the store itself before it has reached the log, when
//! it has fallen too far behind, and after the reader has ended for any reason.

mod log;
mod reader;

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use knarr_apiserver_core::{SharingKey, WatchSpec};
use knarr_mvcc_core::{Event, Revision};
use knarr_os::sync::lock;
use tokio::sync::watch;
use tokio::time::Instant;

use self::log::Log;
use self::reader::Reader;
use crate::encoding::Encoding;
use crate::server::Server;
use crate::watcher::Next;

/// Fewer identical watches read the store themselves.
pub(crate) const MIN_WATCHES: usize = 16;
/// A reader starts with a backlog, or with the second change within this time. It checks at this
/// interval whether its log is still read.
const IDLE: Duration = Duration::from_secs(10);
/// A watch that allows coalescing leaves the log with this many bytes of updates to go, because
/// only its own reads can skip them.
const MAX_UPDATE_LAG: u64 = if cfg!(test) { 128 << 10 } else { 4 << 20 };

/// The wire form of a watch's events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Format {
    pub(crate) encoding: Encoding,
    /// Whether the watch may get [`Next::Compressed`].
    pub(crate) is_compressed: bool,
}

impl From<Encoding> for Format {
    fn from(encoding: Encoding) -> Self {
        Self { encoding, is_compressed: false }
    }
}

type Key = (SharingKey, Format);
type Groups = Arc<Mutex<HashMap<Key, Weak<Group>>>>;

/// The groups of a server.
#[derive(Default)]
pub(crate) struct SharedWatches(Groups);

impl SharedWatches {
    /// Counts a watch in its group until the result is dropped. `None` if it cannot share events.
    pub(crate) fn join(&self, spec: &WatchSpec, format: Format) -> Option<Member> {
        let key = (spec.sharing_key()?, format);
        let mut groups = lock(&self.0);
        let entry = groups.entry(key.clone()).or_default();

        let new = || Arc::new(Group { key, groups: self.0.clone(), log: Mutex::default() });
        let group = entry.upgrade().unwrap_or_else(new);
        *entry = Arc::downgrade(&group);
        Some(Member { group, read_at: None, joined_at: None })
    }

    /// The format of each group.
    #[cfg(test)]
    pub(crate) fn formats(&self) -> Vec<Format> {
        lock(&self.0).keys().map(|(_, format)| *format).collect()
    }
}

/// Watches that send the same bytes for every change. Each holds one reference.
struct Group {
    key: Key,
    groups: Groups,
    /// The log of the running reader.
    log: Mutex<Weak<watch::Sender<Log>>>,
}

impl Drop for Group {
    fn drop(&mut self) {
        let mut groups = lock(&self.groups);
        // A new watch may have replaced the entry already.
        if groups.get(&self.key).is_some_and(|group| group.strong_count() == 0) {
            groups.remove(&self.key);
        }
    }
}

/// A watch's part in its group.
pub(crate) struct Member {
    group: Arc<Group>,
    /// When it last read changes from the store.
    read_at: Option<Instant>,
    /// The cursor at which it last began to follow a log.
    joined_at: Option<Revision>,
}

impl Member {
    /// Takes the changes that the watch has read from the store, and returns a follower that yields
    /// their events instead. `None` if the watch has to send them itself.
    pub(crate) fn follow(
        &mut self,
        server: &Arc<Server>,
        spec: &WatchSpec,
        changes: &[Event],
    ) -> Option<Follower> {
        let cursor = changes.first()?.revision.previous();
        // A watch that left the log at this cursor made no progress there. Rejoining could loop.
        if Arc::strong_count(&self.group) < MIN_WATCHES || self.joined_at == Some(cursor) {
            return None;
        }
        let has_read_recently =
            self.read_at.replace(Instant::now()).is_some_and(|at| at.elapsed() < IDLE);
        let is_busy = has_read_recently || changes.len() > 1;

        let mut current = lock(&self.group.log);
        let start_reader = || is_busy.then(|| self.start_reader(server, spec, cursor));
        let log = current.upgrade().or_else(start_reader)?;
        *current = Arc::downgrade(&log);
        drop(current);

        let follower = Follower { log: log.subscribe(), cursor, coalesces: spec.allows_coalescing };
        let log = log.borrow();
        let would_wait = log.is_behind && cursor > log.position;
        if would_wait || !follower.can_follow(&log) {
            return None;
        }
        self.joined_at = Some(cursor);
        Some(follower)
    }

    /// The reader starts at this watch's cursor, because on a busy server the others are as late.
    fn start_reader(
        &self,
        server: &Arc<Server>,
        spec: &WatchSpec,
        cursor: Revision,
    ) -> Arc<watch::Sender<Log>> {
        let log = Arc::new(watch::Sender::new(Log::after(cursor)));
        let mut spec = spec.clone();
        spec.audit = Default::default();

        let reader = Reader {
            server: server.clone(),
            spec,
            format: self.group.key.1,
            group: Arc::downgrade(&self.group),
            log: log.clone(),
        };
        tokio::spawn(reader.run());
        log
    }
}

/// A watch's place in the log of its group.
pub(crate) struct Follower {
    log: watch::Receiver<Log>,
    /// All events up to this revision have been read.
    cursor: Revision,
    coalesces: bool,
}

impl Follower {
    fn can_follow(&self, log: &Log) -> bool {
        let should_skip = self.coalesces && log.update_bytes_after(self.cursor) > MAX_UPDATE_LAG;
        log.start <= self.cursor && !should_skip
    }

    /// Waits until [`Follower::read`] would advance or fail. Cancel safe.
    pub(crate) async fn ready(&mut self) {
        self.log.wait_for(|log| log.position > self.cursor || log.has_ended).await.ok();
    }

    /// The next events, which may be none. `None` if the watch has to continue in the store, after
    /// [`Follower::progress`].
    pub(crate) fn read(&mut self) -> Option<Vec<Next>> {
        let log = self.log.borrow();
        if !self.can_follow(&log) {
            return None;
        }

        let (page, cursor) = log.page(self.cursor);
        self.cursor = cursor;
        log.was_read.fetch_or(!page.is_empty(), Relaxed);
        (!log.has_ended).then_some(page)
    }

    /// Every event up to this revision has been read.
    pub(crate) fn progress(&self) -> Revision {
        self.cursor
    }
}

#[cfg(test)]
mod tests;
