//! Watches with a `spec.nodeName` selector. One dispatcher per resource follows the store and
//! queues each event for the watches of its node only, so the cost of an event does not grow with
//! the cluster.
//!
//! The dispatcher also indexes recent revisions by node. A watch that starts behind it reads only
//! its node's revisions from the store. If the index begins later, as after a restart, it is first
//! extended backwards, once for all watches. A watch whose queue overflows ends after the queued
//! events, and the client resumes it.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use knarr_apiserver_core::{WatchSpec, node_name};
use knarr_mvcc_core::{Event, KeyRange, Revision};
use knarr_store::{Watch, WatchError};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinHandle};

use crate::server::Server;
use crate::watcher::has_raw_version;

/// The most object bytes that are queued for one watch.
const QUEUE_BYTES: usize = 4 << 20;
/// The number of revisions that the index covers; it is trimmed at twice that.
const INDEX_SPAN: u64 = 500_000;
/// The interval at which an idle dispatcher advances its revision, for bookmarks.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// In place of the node of an unreadable object, whose changes go to every watch.
const ANY_NODE: &str = "";

/// The running dispatchers, by key prefix. Each stops with its last watch.
#[derive(Default)]
pub(crate) struct Dispatchers(Mutex<HashMap<String, Weak<Dispatcher>>>);

struct Dispatcher {
    state: Arc<Mutex<State>>,
    task: AbortHandle,
    /// The keys of the resource.
    range: KeyRange,
    /// Held while the index is extended backwards.
    backfilling: tokio::sync::Mutex<()>,
}

impl Drop for Dispatcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Default)]
struct State {
    /// All events up to this revision have been queued.
    position: Revision,
    /// The revisions of each node's events after `indexed_after`, in ascending order.
    index: HashMap<String, VecDeque<Revision>>,
    indexed_after: Revision,
    queues: HashMap<String, Vec<Queue>>,
    has_ended: bool,
}

struct Queue {
    events: Vec<Event>,
    bytes: usize,
    has_overflowed: bool,
    /// Wakes the watch, and also identifies it.
    notify: Arc<Notify>,
}

impl Dispatchers {
    fn get(&self, server: &Arc<Server>, prefix: String) -> Arc<Dispatcher> {
        let mut dispatchers = lock(&self.0);
        let running = dispatchers.get(&prefix).and_then(Weak::upgrade);
        if let Some(dispatcher) = running.filter(|dispatcher| !lock(&dispatcher.state).has_ended) {
            return dispatcher;
        }

        let position = server.store().durable();
        let range = KeyRange::prefix(prefix.clone().into_bytes());
        let watch = server.store().watch(range.clone(), position);
        let state =
            Arc::new(Mutex::new(State { position, indexed_after: position, ..State::default() }));
        let task = tokio::spawn(dispatch(server.clone(), watch, Ending(state.clone())));
        let task = task.abort_handle();

        let dispatcher =
            Arc::new(Dispatcher { state, task, range, backfilling: tokio::sync::Mutex::default() });
        dispatchers.insert(prefix, Arc::downgrade(&dispatcher));
        dispatcher
    }
}

/// Ends the watches when the dispatcher's task ends, even by a panic.
struct Ending(Arc<Mutex<State>>);

impl Drop for Ending {
    fn drop(&mut self) {
        let mut state = lock(&self.0);
        state.has_ended = true;
        state.queues.values().flatten().for_each(|queue| queue.notify.notify_one());
    }
}

async fn dispatch(server: Arc<Server>, mut watch: Watch, state: Ending) {
    loop {
        let mut events = match tokio::time::timeout(PROGRESS_INTERVAL, watch.next()).await {
            Ok(Ok(batch)) => batch.events,
            // Clients resume their watches, and then get the error that applies to each.
            Ok(Err(_)) => return,
            Err(_idle) => Vec::new(),
        };
        server.decrypt(&mut events);
        let nodes: Vec<_> = events.iter().map(nodes_of).collect();
        lock(&state.0).add(events.iter().zip(nodes), watch.progress());
        tokio::task::coop::consume_budget().await;
    }
}

/// Extends the index back to `after`. Runs in its own task, so that a watch whose client stalls
/// does not delay the others.
async fn backfill(
    server: Arc<Server>,
    dispatcher: Arc<Dispatcher>,
    after: Revision,
) -> Result<(), WatchError> {
    let _turn = dispatcher.backfilling.lock().await;
    let end = lock(&dispatcher.state).indexed_after;

    let mut cursor = after;
    let mut entries = Vec::new();
    while cursor < end {
        let mut batch = server.store().events(&dispatcher.range, cursor, end).await?;
        server.decrypt(&mut batch.events);
        for event in &batch.events {
            entries
                .extend(nodes_of(event).into_iter().flatten().map(|node| (node, event.revision)));
        }
        cursor = batch.next;
        tokio::task::yield_now().await;
    }

    let mut state = lock(&dispatcher.state);
    // The index may have been trimmed meanwhile.
    if state.indexed_after == end {
        state.indexed_after = after.min(end);
        for (node, revision) in entries.into_iter().rev() {
            state.index.entry(node).or_default().push_front(revision);
        }
    }
    Ok(())
}

/// The distinct nodes of an object before and after a change.
fn nodes_of(event: &Event) -> [Option<String>; 2] {
    if has_raw_version(event) {
        return [None, Some(ANY_NODE.to_owned())];
    }

    let [old, new] = [&event.old, &event.new].map(|kv| node_name(&kv.as_ref()?.value));
    [old.filter(|old| Some(old) != new.as_ref()), new]
}

impl State {
    fn add<'a>(
        &mut self,
        events: impl Iterator<Item = (&'a Event, [Option<String>; 2])>,
        position: Revision,
    ) {
        for (event, nodes) in events {
            for node in nodes.into_iter().flatten() {
                let push = |queue: &mut Queue| queue.push(event);
                match node.as_str() {
                    ANY_NODE => self.queues.values_mut().flatten().for_each(push),
                    node => self.queues.get_mut(node).into_iter().flatten().for_each(push),
                }
                self.index.entry(node).or_default().push_back(event.revision);
            }
        }
        self.position = position;

        // Trim the index to its span once it covers twice as much.
        if position.0.saturating_sub(self.indexed_after.0) > 2 * INDEX_SPAN {
            let after = Revision(position.0 - INDEX_SPAN);
            self.indexed_after = after;
            self.index.retain(|_, revisions| {
                revisions.drain(..revisions.partition_point(|revision| *revision <= after));
                !revisions.is_empty()
            });
        }
    }

    /// The revisions of a node's events with `after < revision <= upto`; `None` if the index
    /// begins later.
    fn revisions(&self, node: &str, after: Revision, upto: Revision) -> Option<VecDeque<Revision>> {
        if after < self.indexed_after {
            return None;
        }

        let mut in_range = Vec::<Revision>::new();
        for node in [node, ANY_NODE] {
            let newest_first = self.index.get(node).into_iter().flatten().rev().copied();
            in_range.extend(newest_first.skip_while(|it| *it > upto).take_while(|it| *it > after));
        }

        in_range.sort_unstable();
        in_range.dedup();
        Some(in_range.into())
    }

    fn queue(&mut self, node: &str, notify: &Arc<Notify>) -> &mut Queue {
        let mut queues = self.queues.get_mut(node).into_iter().flatten();
        queues.find(|queue| Arc::ptr_eq(&queue.notify, notify)).expect("a watch keeps its queue")
    }
}

impl Queue {
    fn push(&mut self, event: &Event) {
        // A revision is never split.
        let is_next = self.events.last().is_some_and(|last| last.revision < event.revision);
        self.has_overflowed |= is_next && self.bytes > QUEUE_BYTES;
        if !self.has_overflowed {
            self.bytes +=
                event.old.iter().chain(&event.new).map(|kv| kv.value.len()).sum::<usize>();
            self.events.push(event.clone());
        }
        self.notify.notify_one();
    }
}

/// The changes of one node's objects, in order and without gaps. It may also return changes of
/// other nodes' objects.
pub(crate) struct NodeWatch {
    dispatcher: Arc<Dispatcher>,
    node: String,
    range: KeyRange,
    notify: Arc<Notify>,
    /// All changes up to this revision have been returned.
    cursor: Revision,
    /// The changes up to the revision at which the queue began.
    backlog: Option<(Backlog, Revision)>,
}

/// How a watch reads the changes before its queue.
enum Backlog {
    /// It waits for the index to reach its cursor.
    Backfill(JoinHandle<Result<(), WatchError>>),
    /// It reads these revisions.
    Revisions(VecDeque<Revision>),
    /// It reads the changes of all nodes, because the index does not cover its cursor.
    Scan(Watch),
}

impl NodeWatch {
    /// Starts a watch. `None` if it does not select a node, or starts at a future or compacted
    /// revision, which the store must handle.
    pub(crate) fn start(server: &Arc<Server>, spec: &WatchSpec, after: Revision) -> Option<Self> {
        let node = spec.node()?.to_owned();
        let store = server.store();
        if after > store.durable() || after.next() < store.read(|keyspace, _| keyspace.compacted())
        {
            return None;
        }

        let dispatcher = server.dispatchers.get(server, spec.kind().prefix());
        let notify = Arc::<Notify>::default();
        let range = spec.range.clone();

        let mut state = lock(&dispatcher.state);
        let queue =
            Queue { events: Vec::new(), bytes: 0, has_overflowed: false, notify: notify.clone() };
        state.queues.entry(node.clone()).or_default().push(queue);
        let end = state.position;
        let revisions = state.revisions(&node, after, end);
        drop(state);

        // If the index does not reach back to `after`, extend it, unless the gap is too long.
        let backlog = match revisions {
            Some(revisions) if revisions.is_empty() => None,
            Some(revisions) => Some(Backlog::Revisions(revisions)),
            None if end.0 - after.0 > INDEX_SPAN => {
                Some(Backlog::Scan(store.watch(range.clone(), after)))
            }
            None => {
                let task = backfill(server.clone(), dispatcher.clone(), after);
                Some(Backlog::Backfill(tokio::spawn(task)))
            }
        };
        let backlog = backlog.map(|backlog| (backlog, end));
        Some(Self { dispatcher, node, range, notify, cursor: after, backlog })
    }

    /// Reads the next part of the backlog. After a failure it falls back to a scan, which reports
    /// the error that applies to this watch. Cancel safe.
    async fn read_backlog(&mut self, server: &Server) -> Result<Vec<Event>, WatchError> {
        let Some((backlog, end)) = &mut self.backlog else { return Ok(Vec::new()) };
        let scan = |cursor| Backlog::Scan(server.store().watch(self.range.clone(), cursor));

        match backlog {
            Backlog::Backfill(task) => {
                // After a failed backfill, the index still lacks the revisions.
                let _ = task.await;
                let indexed = lock(&self.dispatcher.state).revisions(&self.node, self.cursor, *end);
                *backlog = indexed.map_or_else(|| scan(self.cursor), Backlog::Revisions);
            }
            Backlog::Revisions(revisions) => {
                let Some(next) = revisions.front().copied() else {
                    self.backlog = None;
                    return Ok(Vec::new());
                };

                match server.store().events(&self.range, next.previous(), next).await {
                    Ok(batch) if batch.next == next => {
                        revisions.pop_front();
                        self.cursor = next;
                        return Ok(batch.events);
                    }
                    _ => *backlog = scan(self.cursor),
                }
            }
            Backlog::Scan(watch) => {
                let batch = watch.try_next().await?;
                self.cursor = watch.progress();
                if batch.is_none() || self.cursor >= *end {
                    self.backlog = None;
                }
                return Ok(batch.map(|batch| batch.events).unwrap_or_default());
            }
        }
        Ok(Vec::new())
    }

    /// Waits for the next changes, decrypted. Cancel safe.
    pub(crate) async fn next(&mut self, server: &Server) -> Result<Vec<Event>, WatchError> {
        if self.backlog.is_some() {
            let mut events = self.read_backlog(server).await?;
            server.decrypt(&mut events);
            return Ok(events);
        }
        loop {
            if let Some(events) = self.pop_events()? {
                return Ok(events);
            }
            self.notify.notified().await;
        }
    }

    fn pop_events(&mut self) -> Result<Option<Vec<Event>>, WatchError> {
        let mut state = lock(&self.dispatcher.state);
        let has_ended = state.has_ended;
        let queue = state.queue(&self.node, &self.notify);
        let Some(last) = queue.events.last().map(|event| event.revision) else {
            return if has_ended || queue.has_overflowed {
                Err(WatchError::Closed)
            } else {
                Ok(None)
            };
        };

        queue.bytes = 0;
        let mut events = std::mem::take(&mut queue.events);
        drop(state);

        events.retain(|event| event.revision > self.cursor && self.range.contains(&event.key));
        self.cursor = self.cursor.max(last);
        Ok(Some(events))
    }

    /// Every change up to this revision has been returned.
    pub(crate) fn progress(&self) -> Revision {
        let mut state = lock(&self.dispatcher.state);
        let position = state.position;
        let queue = state.queue(&self.node, &self.notify);
        let is_current = self.backlog.is_none() && queue.events.is_empty() && !queue.has_overflowed;
        if is_current { self.cursor.max(position) } else { self.cursor }
    }
}

impl Drop for NodeWatch {
    fn drop(&mut self) {
        let mut state = lock(&self.dispatcher.state);
        let Some(queues) = state.queues.get_mut(&self.node) else { return };
        queues.retain(|queue| !Arc::ptr_eq(&queue.notify, &self.notify));
        if queues.is_empty() {
            state.queues.remove(&self.node);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
