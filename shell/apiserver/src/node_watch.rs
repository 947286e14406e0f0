//! Watches with a `spec.nodeName` selector. One dispatcher per resource follows the store and
//! queues each event for the watches of its node only, so the cost of an event does not grow with
//! the cluster.
//!
//! A watch that starts behind the dispatcher first reads the gap from the store, unless the
//! dispatcher knows that its node had no change there. A watch whose queue overflows ends after the
//! queued events, and the client resumes it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use knarr_apiserver_core::{WatchSpec, node_name};
use knarr_mvcc_core::{Event, KeyRange, Revision};
use knarr_store::{Watch, WatchError};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use crate::server::Server;

/// The most object bytes that are queued for one watch.
const QUEUE_BYTES: usize = 4 << 20;
/// The most nodes whose last change is remembered.
const MAX_NODES: usize = 100_000;
/// The interval at which an idle dispatcher advances its revision, for bookmarks.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The running dispatchers, by key prefix. Each stops with its last watch.
#[derive(Default)]
pub(crate) struct Dispatchers(Mutex<HashMap<String, Weak<Dispatcher>>>);

struct Dispatcher {
    state: Arc<Mutex<State>>,
    task: AbortHandle,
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
    /// The revision of each node's last event after `tracked_after`.
    last_change: HashMap<String, Revision>,
    tracked_after: Revision,
    queues: HashMap<String, Vec<Queue>>,
    has_ended: bool,
}

struct Queue {
    events: Vec<Event>,
    bytes: usize,
    has_overflowed: bool,
    /// Also identifies the watch.
    notify: Arc<Notify>,
}

impl Dispatchers {
    fn get(&self, server: &Arc<Server>, prefix: String) -> Arc<Dispatcher> {
        let mut all = lock(&self.0);
        let running = all.get(&prefix).and_then(Weak::upgrade);
        if let Some(dispatcher) = running.filter(|dispatcher| !lock(&dispatcher.state).has_ended) {
            return dispatcher;
        }
        let position = server.store().durable();
        let watch = server.store().watch(KeyRange::prefix(prefix.clone().into_bytes()), position);
        let state =
            Arc::new(Mutex::new(State { position, tracked_after: position, ..State::default() }));
        let task = tokio::spawn(dispatch(server.clone(), watch, Ending(state.clone())));
        let dispatcher = Arc::new(Dispatcher { state, task: task.abort_handle() });
        all.insert(prefix, Arc::downgrade(&dispatcher));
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

/// The distinct nodes of an object before and after a change.
fn nodes_of(event: &Event) -> [Option<String>; 2] {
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
                self.queues
                    .get_mut(&node)
                    .into_iter()
                    .flatten()
                    .for_each(|queue| queue.push(event));
                self.last_change.insert(node, event.revision);
            }
        }
        self.position = position;
        if self.last_change.len() > MAX_NODES {
            (self.last_change, self.tracked_after) = (HashMap::new(), position);
        }
    }

    /// Whether a node may have had an event after `revision`.
    fn may_have_changed(&self, node: &str, revision: Revision) -> bool {
        self.last_change.get(node).copied().unwrap_or(self.tracked_after) > revision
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
    /// Reads the changes up to the revision at which the queue began.
    backlog: Option<(Watch, Revision)>,
}

impl NodeWatch {
    /// `None` if the watch does not select a node, or starts at a revision that the store must
    /// judge: one in the future, or a compacted one.
    pub(crate) fn start(server: &Arc<Server>, spec: &WatchSpec, after: Revision) -> Option<Self> {
        let (node, store) = (spec.node()?.to_owned(), server.store());
        if after > store.durable() || after.next() < store.read(|keyspace, _| keyspace.compacted())
        {
            return None;
        }
        let dispatcher = server.dispatchers.get(server, spec.kind().prefix());
        let (notify, range) = (Arc::<Notify>::default(), spec.range.clone());
        let mut state = lock(&dispatcher.state);
        let queue =
            Queue { events: Vec::new(), bytes: 0, has_overflowed: false, notify: notify.clone() };
        state.queues.entry(node.clone()).or_default().push(queue);
        let gap_end = state.may_have_changed(&node, after).then_some(state.position);
        drop(state);
        let backlog = gap_end.map(|end| (store.watch(range.clone(), after), end));
        Some(Self { dispatcher, node, range, notify, cursor: after, backlog })
    }

    /// Waits for the next changes, decrypted. Cancel safe.
    pub(crate) async fn next(&mut self, server: &Server) -> Result<Vec<Event>, WatchError> {
        if let Some((watch, end)) = &mut self.backlog {
            let batch = watch.try_next().await?;
            self.cursor = watch.progress();
            if batch.is_none() || self.cursor >= *end {
                self.backlog = None;
            }
            let mut events = batch.map(|batch| batch.events).unwrap_or_default();
            server.decrypt(&mut events);
            return Ok(events);
        }
        loop {
            if let Some(events) = self.take()? {
                return Ok(events);
            }
            self.notify.notified().await;
        }
    }

    fn take(&mut self) -> Result<Option<Vec<Event>>, WatchError> {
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
