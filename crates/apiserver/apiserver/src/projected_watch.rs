//! Projected watches of Nodes. One dispatcher follows the store, projects each event once, and
//! appends it to a log if the projection changed. Watches are cursors into that log, so a status
//! update that changes no projected field wakes none of them. A watch without selectors skips the
//! superseded versions in the log.
//!
//! If a watch starts before the log, as after a restart, the log is extended backwards for all
//! watches. Beyond that, a watch reads the gap from the store. Those watches and initial lists
//! share a cache of projections, because thousands of them start together.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use knarr_apiserver_core::{WatchSpec, project_event, project_node};
use knarr_mvcc_core::{Event, KeyRange, KeyValue, Revision};
use knarr_os::sync::lock;
use knarr_store::{Watch, WatchError};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::server::Server;
use crate::watcher::has_raw_version;

/// Capacity of the log. A joining node adds three events.
const MAX_EVENTS: usize = if cfg!(test) { 2 * PAGE } else { 16_384 };
/// The most bytes of projections in the log. Nodes choose their size.
const MAX_BYTES: usize = if cfg!(test) { 1 << 20 } else { 64 << 20 };
/// The most events that a watch takes from the log at once.
const PAGE: usize = 64;
/// Maximum backfill, in revisions.
const BACKFILL_SPAN: u64 = 500_000;
/// Revisions per backfill step. Each step releases the watches that it has reached.
const BACKFILL_STEP: u64 = if cfg!(test) { 50 } else { 10_000 };
/// The most versions of one Node whose projections are cached.
const MAX_VERSIONS: usize = 8;
/// The interval at which an idle dispatcher advances its revision, for bookmarks.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The state that projected watches share.
#[derive(Default)]
pub(crate) struct Projections {
    /// For each key, the projections of its newest versions, oldest first.
    cache: Mutex<BTreeMap<Bytes, Vec<(Revision, Bytes)>>>,
    /// The shared dispatcher, which stops with its last watch.
    dispatcher: Mutex<Weak<Dispatcher>>,
    #[cfg(test)]
    computed: std::sync::atomic::AtomicUsize,
    /// Stalls a backfill while it is locked, like a slow store.
    #[cfg(test)]
    backfill_gate: tokio::sync::Mutex<()>,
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
        let index = match versions.binary_search_by_key(&kv.mod_revision, |(revision, _)| *revision)
        {
            Ok(index) => return versions[index].1.clone(),
            Err(index) => index,
        };

        #[cfg(test)]
        self.computed.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let projected = project_node(&kv.value);
        // Equal projections share one allocation.
        let equal = versions.iter().map(|(_, cached)| cached).find(|cached| **cached == projected);
        let projected = equal.cloned().unwrap_or(projected);

        versions.insert(index, (kv.mod_revision, projected.clone()));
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
        if let Some(dispatcher) = current.upgrade().filter(is_running) {
            return dispatcher;
        }

        let position = server.store().durable();
        let range = KeyRange::prefix(prefix.into_bytes());
        let (send, log) = watch::channel(Log { start: position, position, ..Log::default() });
        let (wanted, requests) = watch::channel(position);
        let mut task = JoinSet::new();
        task.spawn(dispatch(server.clone(), range, send, requests));

        let dispatcher = Arc::new(Dispatcher { log, wanted, _task: task });
        *current = Arc::downgrade(&dispatcher);
        dispatcher
    }
}

struct Dispatcher {
    log: watch::Receiver<Log>,
    /// The earliest start of the log that a watch has asked for.
    wanted: watch::Sender<Revision>,
    _task: JoinSet<()>,
}

/// Every change of a projection after `start`, up to `position`.
#[derive(Default)]
struct Log {
    events: VecDeque<Event>,
    bytes: usize,
    /// The revision of each key's last event.
    newest: HashMap<Bytes, Revision>,
    start: Revision,
    position: Revision,
    /// Whether the log has dropped events, or a backfill has failed.
    is_truncated: bool,
}

impl Log {
    /// Returns whether there are new events.
    fn append(&mut self, events: Vec<Event>, position: Revision) -> bool {
        let has_events = !events.is_empty();
        self.newest.extend(events.iter().map(|event| (event.key.clone(), event.revision)));
        self.bytes += size(&events);
        self.events.extend(events);
        self.position = position;
        self.truncate();
        has_events
    }

    /// Prepends the events in `(start, self.start]`.
    fn prepend(&mut self, events: Vec<Event>, start: Revision) {
        self.bytes += size(&events);
        for event in events.into_iter().rev() {
            self.newest.entry(event.key.clone()).or_insert(event.revision);
            self.events.push_front(event);
        }
        self.start = start;
        self.truncate();
    }

    fn can_reach(&self, start: Revision) -> bool {
        !self.is_truncated && self.position.0.saturating_sub(start.0) <= BACKFILL_SPAN
    }

    fn truncate(&mut self) {
        while (self.events.len() > MAX_EVENTS || self.bytes > MAX_BYTES)
            && let Some(dropped) = self.events.pop_front()
        {
            self.bytes -= size([&dropped]);
            (self.start, self.is_truncated) = (dropped.revision, true);
            if self.newest.get(&dropped.key) == Some(&dropped.revision) {
                self.newest.remove(&dropped.key);
            }
        }
    }

    /// Whether a later event replaces this one. Nothing replaces a deletion.
    fn is_superseded(&self, event: &Event) -> bool {
        event.new.is_some() && self.newest.get(&event.key) > Some(&event.revision)
    }

    /// The events after a revision; `None` if the log may lack some.
    fn after(&self, cursor: Revision) -> Option<impl Iterator<Item = &Event>> {
        let first = self.events.partition_point(|event| event.revision <= cursor);
        (cursor >= self.start).then(|| self.events.range(first..))
    }
}

fn size<'a>(events: impl IntoIterator<Item = &'a Event>) -> usize {
    let versions = events.into_iter().flat_map(|event| event.new.iter().chain(&event.old));
    versions.map(|version| version.value.len()).sum()
}

async fn dispatch(
    server: Arc<Server>,
    range: KeyRange,
    log: watch::Sender<Log>,
    wanted: watch::Receiver<Revision>,
) {
    // Concurrently, because a backfill may wait seconds for an external etcd.
    tokio::select! {
        () = follow_store(&server, &range, &log) => {}
        () = serve_backfills(&server, &range, &log, wanted) => {}
    }
}

/// Appends live events to the log, until the store's watch ends.
async fn follow_store(server: &Server, range: &KeyRange, log: &watch::Sender<Log>) {
    let projections = &server.event_cache.projections;
    let mut watch = server.store().watch(range.clone(), log.borrow().position);

    loop {
        let next = tokio::time::timeout(PROGRESS_INTERVAL, watch.next()).await;
        let events = match next {
            Ok(Ok(batch)) => projections.project_events(server, batch.events),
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

/// Extends the log backwards whenever a watch asks for an earlier start.
async fn serve_backfills(
    server: &Server,
    range: &KeyRange,
    log: &watch::Sender<Log>,
    mut wanted: watch::Receiver<Revision>,
) {
    loop {
        let start = *wanted.borrow_and_update();
        let needs_backfill = !log.borrow().is_truncated && start < log.borrow().start;

        if needs_backfill {
            backfill(server, range, log, start).await;
        } else if wanted.changed().await.is_err() {
            return;
        }
    }
}

/// Extends the log by one step towards `wanted`, or marks it truncated. Either wakes the watches.
async fn backfill(server: &Server, range: &KeyRange, log: &watch::Sender<Log>, wanted: Revision) {
    let end = log.borrow().start;
    let start = wanted.max(Revision(end.0.saturating_sub(BACKFILL_STEP)));

    #[cfg(test)]
    drop(server.event_cache.projections.backfill_gate.lock().await);

    let mut cursor = start;
    let mut events = Vec::new();
    while cursor < end && size(&events) <= MAX_BYTES {
        let Ok(batch) = server.store().events(range, cursor, end).await else { break };
        events.extend(server.event_cache.projections.project_events(server, batch.events));
        cursor = batch.next;
        tokio::task::yield_now().await;
    }

    // If live events have truncated the log meanwhile, it no longer begins at `end`.
    log.send_modify(|log| match cursor < end || log.is_truncated {
        true => log.is_truncated = true,
        false => log.prepend(events, start),
    });
}

/// The changes of Nodes' projections, in order.
pub(crate) struct ProjectedWatch {
    dispatcher: Arc<Dispatcher>,
    log: watch::Receiver<Log>,
    range: KeyRange,
    /// False with a selector, which needs every version to detect when a Node stops matching.
    skips_superseded: bool,
    /// All changes up to this revision have been returned or skipped.
    cursor: Revision,
    /// Reads the store while the cursor is behind the log.
    backlog: Option<Watch>,
}

impl ProjectedWatch {
    /// Starts a watch. `None` if it has no projection, or starts at a compacted revision, which the
    /// store then refuses.
    pub(crate) fn start(server: &Arc<Server>, spec: &WatchSpec, after: Revision) -> Option<Self> {
        let compacted = || server.store().read(|keyspace, _| keyspace.compacted());
        if !spec.is_projected || after.next() < compacted() {
            return None;
        }
        let dispatcher = server.event_cache.projections.dispatcher(server, spec.kind().prefix());
        let log = dispatcher.log.clone();
        let range = spec.range.clone();
        let skips_superseded = !spec.has_selectors();
        Some(Self { dispatcher, log, range, skips_superseded, cursor: after, backlog: None })
    }

    /// Waits for the next changes, which may be none. Cancel safe.
    pub(crate) async fn next(&mut self, server: &Server) -> Result<Vec<Event>, WatchError> {
        loop {
            match self.read_log() {
                // The key of a version that the log has encrypted may have arrived since.
                Some(events) if events.iter().any(has_raw_version) => {
                    return Ok(server.event_cache.projections.project_events(server, events));
                }
                Some(events) if !events.is_empty() => return Ok(events),
                Some(_) => {}
                None if self.log.borrow().can_reach(self.cursor) => {
                    // Ask the dispatcher to backfill the log down to the cursor.
                    self.dispatcher.wanted.send_if_modified(|wanted| {
                        let is_lower = self.cursor < *wanted;
                        if is_lower {
                            *wanted = self.cursor;
                        }
                        is_lower
                    });
                }
                None => break,
            }
            self.log.changed().await.map_err(|_| WatchError::Closed)?;
        }

        // The log cannot reach back to the cursor, so read from the store.
        let open = || server.store().watch(self.range.clone(), self.cursor);
        let backlog = self.backlog.get_or_insert_with(open);
        let events = backlog.try_next().await?.map(|batch| batch.events).unwrap_or_default();
        self.cursor = backlog.progress();
        Ok(server.event_cache.projections.project_events(server, events))
    }

    /// The next events from the log; `None` if the cursor is behind the log's start.
    fn read_log(&mut self) -> Option<Vec<Event>> {
        let log = self.log.borrow_and_update();
        let wanted = log.after(self.cursor)?.filter(|event| {
            self.range.contains(&event.key) && !(self.skips_superseded && log.is_superseded(event))
        });

        let mut events = Vec::<Event>::new();
        let mut end = log.position;
        for event in wanted {
            // A revision is never split.
            if events.len() >= PAGE && events.last().is_some_and(|it| it.revision < event.revision)
            {
                end = event.revision.previous();
                break;
            }
            events.push(event.clone());
        }

        self.cursor = self.cursor.max(end);
        drop(log);
        self.backlog = None;
        Some(events)
    }

    /// Every change up to this revision has been returned or skipped.
    pub(crate) fn progress(&self) -> Revision {
        let log = self.log.borrow();
        let is_current = log.after(self.cursor).is_some_and(|mut events| events.next().is_none());
        if is_current { self.cursor.max(log.position) } else { self.cursor }
    }
}

#[cfg(test)]
mod tests;
