//! Watches. A watch is a cursor over the history and buffers no events, so a slow one fails only
//! when its position is compacted.
//!
//! The hub indexes the watched ranges and notifies only the watches that a change touches. A
//! thousand watchers of a thousand keys thus cost one wake-up per change, and an untouched watcher
//! is implicitly at the store's revision.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use knarr_mvcc_core::{EventBatch, KeyRange, Keyspace, RangeEnd, Revision};
use tokio::sync::{Notify, watch};

use crate::catch_up::CatchUp;
use crate::error::WatchError;
use crate::store::Store;

/// The most slashes in an indexed prefix. It bounds the lookups for a key.
const MAX_DEPTH: usize = 6;

/// Reports which watches have pending changes. Many watches may share one notifier.
#[derive(Debug, Default)]
pub struct WatchNotifier {
    signals: Mutex<NotifierState>,
    notify: Notify,
}

#[derive(Debug, Default)]
struct NotifierState {
    /// For each watch token, the first matching revision since the watch last read.
    first: BTreeMap<u64, Revision>,
    closed: bool,
}

impl WatchNotifier {
    /// Waits until a watch has changes or the store is closed, and returns the tokens of those with
    /// changes. They stay pending until they are read.
    pub async fn wait(&self) -> Vec<u64> {
        loop {
            let notified = self.notify.notified();
            {
                let rung = lock(&self.signals);
                if rung.closed || !rung.first.is_empty() {
                    return rung.first.keys().copied().collect();
                }
            }
            notified.await;
        }
    }

    fn ring(&self, token: u64, revision: Revision) {
        lock(&self.signals).first.entry(token).or_insert(revision);
        self.notify.notify_one();
    }

    fn close(&self) {
        lock(&self.signals).closed = true;
        self.notify.notify_one();
    }
}

/// The index of all watches, which notifies them of changes.
#[derive(Debug, Default)]
pub(crate) struct Hub {
    watched: Mutex<Watched>,
    pub(crate) catch_up: CatchUp,
    /// Watches have been notified of everything up to this revision.
    published: AtomicU64,
    /// The version of the settings that was published.
    settings: AtomicU64,
    /// The bounds of the last range of skipped revisions.
    skipped_after: AtomicU64,
    skipped_to: AtomicU64,
}

#[derive(Debug, Default)]
struct Watched {
    /// Watches of one key.
    keys: HashMap<Bytes, Listeners>,
    /// Watches of a prefix that ends with `/`, as all of the API server's do.
    directories: HashMap<Bytes, Listeners>,
    /// Watches of other ranges, by start and end. Each change scans these.
    ranges: BTreeMap<(Bytes, Option<Bytes>), Listeners>,
    /// Whether all watches have ended.
    closed: bool,
}

/// Keyed by the notifier's address and the token.
type Listeners = BTreeMap<(usize, u64), Listener>;

#[derive(Debug)]
struct Listener {
    bell: Arc<WatchNotifier>,
    token: u64,
}

impl Listener {
    fn notify(&self, revision: Revision) {
        self.bell.ring(self.token, revision);
    }
}

impl Hub {
    fn join(&self, range: &KeyRange, bell: &Arc<WatchNotifier>, token: u64) {
        let mut watched = lock(&self.watched);
        if watched.closed {
            bell.close();
        }
        let id = (Arc::as_ptr(bell).addr(), token);
        let listener = Listener { bell: bell.clone(), token };
        watched.change(range, |listeners| listeners.insert(id, listener));
    }

    fn leave(&self, range: &KeyRange, bell: &Arc<WatchNotifier>, token: u64) {
        let id = (Arc::as_ptr(bell).addr(), token);
        lock(&self.watched).change(range, |listeners| listeners.remove(&id));
    }

    /// Publishes the latest revision, and then notifies the watches of new changes, so that a woken
    /// watch can always read its change.
    pub(crate) fn publish(&self, keyspace: &Keyspace, announce: &watch::Sender<Revision>) {
        let revision = keyspace.revision();
        announce.send_if_modified(|seen| std::mem::replace(seen, revision) != revision);
        let after = self.published();
        let watched = lock(&self.watched);
        match keyspace.touched(after) {
            Ok(touched) => touched.for_each(|(revision, key)| watched.notify(revision, key)),
            // The changes were already trimmed, so wake all watches.
            Err(_) => watched.listeners().for_each(|listener| listener.notify(after.next())),
        }
        self.settings.store(keyspace.settings().version(), Ordering::Release);
        self.published.store(revision.0, Ordering::Release);
    }

    /// Publishes a state that skipped revisions. A watch at a skipped revision has seen a lost
    /// state, and ends. All others continue.
    pub(crate) fn skip(&self, to: Revision, publish: impl FnOnce()) {
        self.skipped_after.store(self.published().0, Ordering::Release);
        self.skipped_to.store(to.0, Ordering::Release);
        publish();
        let next = self.published().next();
        lock(&self.watched).listeners().for_each(|listener| listener.notify(next));
    }

    fn has_skipped(&self, revision: Revision) -> bool {
        revision.0 < self.skipped_to.load(Ordering::Acquire)
            && revision.0 > self.skipped_after.load(Ordering::Acquire)
    }

    pub(crate) fn settings(&self) -> u64 {
        self.settings.load(Ordering::Acquire)
    }

    fn published(&self) -> Revision {
        Revision(self.published.load(Ordering::Acquire))
    }

    pub(crate) fn watchers(&self) -> usize {
        lock(&self.watched).listeners().count()
    }

    /// Ends all watches.
    pub(crate) fn close(&self) {
        let mut watched = lock(&self.watched);
        watched.closed = true;
        watched.listeners().for_each(|listener| listener.bell.close());
    }
}

impl Watched {
    /// Changes the listeners of a range, and forgets a range without any.
    fn change(
        &mut self,
        range: &KeyRange,
        change: impl FnOnce(&mut Listeners) -> Option<Listener>,
    ) {
        let start = range.start.clone();
        let apply_and_is_empty = |listeners: &mut Listeners| {
            change(listeners);
            listeners.is_empty()
        };

        let by_start = match &range.end {
            RangeEnd::Single => &mut self.keys,
            _ if is_directory(range) => &mut self.directories,
            end => {
                let end = if let RangeEnd::Before(end) = end { Some(end.clone()) } else { None };
                let bounds = (start, end);
                if apply_and_is_empty(self.ranges.entry(bounds.clone()).or_default()) {
                    self.ranges.remove(&bounds);
                }
                return;
            }
        };

        if apply_and_is_empty(by_start.entry(start.clone()).or_default()) {
            by_start.remove(&start);
        }
    }

    fn listeners(&self) -> impl Iterator<Item = &Listener> {
        let groups =
            self.keys.values().chain(self.directories.values()).chain(self.ranges.values());
        groups.flat_map(Listeners::values)
    }

    fn notify(&self, revision: Revision, key: &[u8]) {
        let slashes = (0..key.len()).filter(|index| key[*index] == b'/').take(MAX_DEPTH);
        let directories = slashes.filter_map(|index| self.directories.get(&key[..=index]));
        let ranges = self.ranges.iter().take_while(|((start, _), _)| &start[..] <= key);
        let ranges = ranges.filter(|((_, end), _)| end.as_ref().is_none_or(|end| key < end));
        let ranges = ranges.map(|(_, listeners)| listeners);

        let matching = self.keys.get(key).into_iter().chain(directories).chain(ranges);
        matching.flat_map(Listeners::values).for_each(|listener| listener.notify(revision));
    }
}

fn is_directory(range: &KeyRange) -> bool {
    let depth = range.start.iter().filter(|byte| **byte == b'/').count();
    let is_prefix = *range == KeyRange::prefix(range.start.clone());
    is_prefix && range.start.ends_with(b"/") && depth <= MAX_DEPTH
}

/// The changes of a range, in order, without gaps.
#[derive(Debug)]
pub struct Watch {
    store: Store,
    range: KeyRange,
    cursor: Revision,
    /// Whether the watch has caught up: everything up to the cursor is delivered, and it is
    /// notified of later changes.
    is_caught_up: bool,
    notifier: Arc<WatchNotifier>,
    token: u64,
}

impl Watch {
    pub(crate) fn new(
        store: Store,
        range: KeyRange,
        after: Revision,
        bell: Arc<WatchNotifier>,
        token: u64,
    ) -> Self {
        store.hub().join(&range, &bell, token);
        Self { store, range, cursor: after, is_caught_up: false, notifier: bell, token }
    }

    /// Waits for the next changes. Never splits a revision. Cancel safe: a dropped call loses
    /// nothing. Not for watches that share a notifier.
    ///
    /// # Errors
    /// [`WatchError`]; the watch has then ended.
    pub async fn next(&mut self) -> Result<EventBatch, WatchError> {
        loop {
            if let Some(batch) = self.try_next().await? {
                return Ok(batch);
            }
            self.notifier.wait().await;
        }
    }

    /// The next changes, if any; waits only for reads of history that has left memory. Never splits
    /// a revision. Cancel safe.
    ///
    /// # Errors
    /// [`WatchError`]; the watch has then ended.
    pub async fn try_next(&mut self) -> Result<Option<EventBatch>, WatchError> {
        // Read this before checking the notifier: all matching changes up to it have been
        // signalled.
        let published = self.store.hub().published();
        {
            let mut signals = lock(&self.notifier.signals);
            if self.store.hub().has_skipped(self.cursor) {
                self.is_caught_up = false;
            }

            let first_signalled = signals.first.remove(&self.token);
            if first_signalled.is_none() && signals.closed {
                return Err(WatchError::Closed);
            }

            // A watch that is caught up can skip ahead: only signalled changes match its range.
            if self.is_caught_up {
                let Some(first) = first_signalled else {
                    self.cursor = self.cursor.max(published);
                    return Ok(None);
                };
                self.cursor = self.cursor.max(first.previous());
            }
        }

        self.is_caught_up = false;
        // A change that is applied but not yet published is signalled later.
        let newest = self.store.durable();
        while self.cursor < newest {
            let batch = match self.store.events(&self.range, self.cursor, newest).await {
                // The read failed because the store's files are closed, not because history is
                // gone.
                Err(_) if lock(&self.notifier.signals).closed => return Err(WatchError::Closed),
                batch => batch?,
            };
            self.cursor = batch.next;
            if !batch.events.is_empty() {
                return Ok(Some(batch));
            }
        }

        self.is_caught_up = true;
        Ok(None)
    }

    /// Every change up to this revision, inclusive, has been handed out (a bookmark).
    pub fn progress(&self) -> Revision {
        let published = self.store.hub().published();
        let rung = lock(&self.notifier.signals).first.get(&self.token).copied();
        match rung {
            _ if !self.is_caught_up || self.store.hub().has_skipped(self.cursor) => self.cursor,
            Some(first) => self.cursor.max(first.previous()),
            None => self.cursor.max(published),
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.store.hub().leave(&self.range, &self.notifier, self.token);
        lock(&self.notifier.signals).first.remove(&self.token);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
