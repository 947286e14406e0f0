//! Projected watches of Nodes. One dispatcher follows the store, projects each event once, and
//! appends it to a log if the projection changed. Watches are cursors into that log, so a status
//! update that changes no projected field wakes none of them.
//!
//! A watch that is behind the log reads the gap from the store. Those watches and initial lists
//! share a cache of projections, because thousands of them start together.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use knarr_apiserver_core::{WatchSpec, project_event, project_node};
use knarr_mvcc_core::{Event, KeyRange, KeyValue, Revision};
use knarr_store::{Watch, WatchError};
use knarr_sync::lock;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::server::Server;

/// The most events in the log.
const MAX_EVENTS: usize = 1024;
/// The most versions of one Node whose projections are cached.
const MAX_VERSIONS: usize = 8;
/// The interval at which an idle dispatcher advances its revision, for bookmarks.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The state that projected watches share.
#[derive(Default)]
pub(crate) struct Projections {
    /// For each key, the projections of its newest versions, oldest first.
    cache: Mutex<BTreeMap<Bytes, Vec<(Revision, Bytes)>>>,
    /// Stops with its last watch.
    dispatcher: Mutex<Weak<Dispatcher>>,
    #[cfg(test)]
    computed: std::sync::atomic::AtomicUsize,
}

impl Projections {
    /// The projection of a decrypted Node. It is computed under the lock, and so only once.
    pub(crate) fn project(&self, kv: &KeyValue) -> Bytes {
        // Decryption failed, and may succeed next time.
        if !kv.value.starts_with(b"{") {
            return kv.value.clone();
        }
        let mut cache = lock(&self.cache);
        let versions = cache.entry(kv.key.clone()).or_default();
        let at = match versions.binary_search_by_key(&kv.mod_revision, |(revision, _)| *revision) {
            Ok(at) => return versions[at].1.clone(),
            Err(at) => at,
        };
        #[cfg(test)]
        self.computed.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let projected = project_node(&kv.value);
        let equal = versions.iter().map(|(_, known)| known).find(|known| **known == projected);
        let projected = equal.cloned().unwrap_or(projected);
        versions.insert(at, (kv.mod_revision, projected.clone()));
        if versions.len() > MAX_VERSIONS {
            versions.remove(0);
        }
        projected
    }

    /// Evicts the Nodes of `range` that no longer exist. `stored` is sorted by key.
    pub(crate) fn evict_deleted(&self, range: &KeyRange, stored: &[KeyValue]) {
        let exists = |key: &Bytes| stored.binary_search_by(|kv| kv.key.cmp(key)).is_ok();
        let mut cache = lock(&self.cache);
        if cache.len() > stored.len() {
            cache.retain(|key, _| !range.contains(key) || exists(key));
        }
    }

    /// The events that change a projection, with projected objects.
    fn project_events(&self, server: &Server, mut events: Vec<Event>) -> Vec<Event> {
        server.decrypt(&mut events);
        events.into_iter().filter_map(|event| project_event(event, |kv| self.project(kv))).collect()
    }

    fn dispatcher(&self, server: &Arc<Server>, prefix: String) -> Arc<Dispatcher> {
        let mut current = lock(&self.dispatcher);
        let is_running = |dispatcher: &Arc<Dispatcher>| dispatcher.log.has_changed().is_ok();
        current.upgrade().filter(is_running).unwrap_or_else(|| {
            let position = server.store().durable();
            let watch = server.store().watch(KeyRange::prefix(prefix.into_bytes()), position);
            let (send, log) =
                watch::channel(Log { events: VecDeque::new(), start: position, position });
            let mut task = JoinSet::new();
            task.spawn(dispatch(server.clone(), watch, send));
            let dispatcher = Arc::new(Dispatcher { log, _task: task });
            *current = Arc::downgrade(&dispatcher);
            dispatcher
        })
    }
}

struct Dispatcher {
    log: watch::Receiver<Log>,
    _task: JoinSet<()>,
}

/// Every change of a projection after `start`, up to `position`.
struct Log {
    events: VecDeque<Event>,
    start: Revision,
    position: Revision,
}

impl Log {
    /// Returns whether there are new events.
    fn append(&mut self, events: Vec<Event>, position: Revision) -> bool {
        let has_events = !events.is_empty();
        self.events.extend(events);
        self.position = position;
        let excess = self.events.len().saturating_sub(MAX_EVENTS);
        if let Some(dropped) = self.events.drain(..excess).next_back() {
            self.start = dropped.revision;
        }
        has_events
    }

    /// The events after a revision; `None` if the log may lack some.
    fn after(&self, cursor: Revision) -> Option<impl Iterator<Item = &Event>> {
        let first = self.events.partition_point(|event| event.revision <= cursor);
        (cursor >= self.start).then(|| self.events.range(first..))
    }
}

async fn dispatch(server: Arc<Server>, mut watch: Watch, log: watch::Sender<Log>) {
    let projections = &server.event_cache.projections;
    loop {
        let events = match tokio::time::timeout(PROGRESS_INTERVAL, watch.next()).await {
            Ok(Ok(batch)) => projections.project_events(&server, batch.events),
            // Clients resume their watches, and then get the error that applies to each.
            Ok(Err(_)) => return,
            Err(_idle) => Vec::new(),
        };
        for deletion in events.iter().filter(|event| event.new.is_none()) {
            lock(&projections.cache).remove(&deletion.key);
        }
        log.send_if_modified(|log| log.append(events, watch.progress()));
        tokio::task::coop::consume_budget().await;
    }
}

/// The changes of Nodes' projections, in order and without gaps.
pub(crate) struct ProjectedWatch {
    _dispatcher: Arc<Dispatcher>,
    log: watch::Receiver<Log>,
    range: KeyRange,
    /// All changes up to this revision have been returned.
    cursor: Revision,
    /// Reads the store while the cursor is behind the log.
    backlog: Option<Watch>,
}

impl ProjectedWatch {
    /// `None` if the watch has no projection, or starts at a compacted revision, which the store
    /// then refuses.
    pub(crate) fn start(server: &Arc<Server>, spec: &WatchSpec, after: Revision) -> Option<Self> {
        let compacted = || server.store().read(|keyspace, _| keyspace.compacted());
        if !spec.is_projected || after.next() < compacted() {
            return None;
        }
        let _dispatcher = server.event_cache.projections.dispatcher(server, spec.kind().prefix());
        let (log, range) = (_dispatcher.log.clone(), spec.range.clone());
        Some(Self { _dispatcher, log, range, cursor: after, backlog: None })
    }

    /// Waits for the next changes, which may be none. Cancel safe.
    pub(crate) async fn next(&mut self, server: &Server) -> Result<Vec<Event>, WatchError> {
        while let Some(events) = self.read_log() {
            if !events.is_empty() {
                return Ok(events);
            }
            self.log.changed().await.map_err(|_| WatchError::Closed)?;
        }
        let open = || server.store().watch(self.range.clone(), self.cursor);
        let backlog = self.backlog.get_or_insert_with(open);
        let events = backlog.try_next().await?.map(|batch| batch.events).unwrap_or_default();
        self.cursor = backlog.progress();
        Ok(server.event_cache.projections.project_events(server, events))
    }

    /// `None` if the cursor is behind the log.
    fn read_log(&mut self) -> Option<Vec<Event>> {
        let log = self.log.borrow_and_update();
        let events = log.after(self.cursor)?.filter(|event| self.range.contains(&event.key));
        let events = events.cloned().collect();
        self.cursor = self.cursor.max(log.position);
        drop(log);
        self.backlog = None;
        Some(events)
    }

    /// Every change up to this revision has been returned.
    pub(crate) fn progress(&self) -> Revision {
        let log = self.log.borrow();
        let is_current = log.after(self.cursor).is_some_and(|mut events| events.next().is_none());
        if is_current { self.cursor.max(log.position) } else { self.cursor }
    }
}

#[cfg(test)]
mod tests;
