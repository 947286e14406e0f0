//! Shares the CPU among priority levels and watches.
//!
//! API Priority and Fairness admits hundreds of requests at once, far more than there are cores.
//! In the runtime's FIFO queue, a Lease renewal would wait behind all of them, and behind every
//! watcher that an event wakes. So each class waits in its own queue, and only a few of each are
//! runnable: a request's delay depends on the number of busy classes, not on their backlog.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};

use futures_util::future::poll_immediate;
use knarr_sync::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Slots per thread for the remote requests of a priority level; in-process requests have one.
/// A Pod takes several times more requests from its node than from controllers, so with equal
/// shares the controllers would create Pods faster than nodes can report them.
const REMOTE_SLOTS: usize = 8;
/// Slots per thread for watch writes, which are short.
const WATCH_SLOTS: usize = 32;

/// Permission to compute. Do not hold it while waiting for I/O.
pub(crate) type Slot = Option<OwnedSemaphorePermit>;

pub(crate) struct RunQueues {
    threads: usize,
    /// The in-process and the remote queue of each priority level.
    levels: Mutex<HashMap<String, [RunQueue; 2]>>,
    pub(crate) watches: RunQueue,
    /// For the initial objects and the backlog of remote watches.
    pub(crate) lists: RunQueue,
}

#[derive(Clone)]
pub(crate) struct RunQueue(Arc<Semaphore>);

impl RunQueue {
    fn new(slots: usize) -> Self {
        Self(Arc::new(Semaphore::new(slots)))
    }

    /// Waits for a slot, then lets I/O and the other classes go first.
    pub(crate) async fn enter(&self) -> Slot {
        let slot = self.0.clone().acquire_owned().await.ok();
        tokio::task::yield_now().await;
        slot
    }
}

/// Awaits a future. If that has to wait, the slot is released meanwhile.
pub(crate) async fn await_without_slot<T>(
    queue: Option<&RunQueue>,
    slot: &mut Slot,
    future: impl Future<Output = T>,
) -> T {
    let mut future = pin!(future);
    if let Some(output) = poll_immediate(&mut future).await {
        return output;
    }
    *slot = None;
    let output = future.await;
    if let Some(queue) = queue {
        *slot = queue.enter().await;
    }
    output
}

impl RunQueues {
    /// Queues for the current runtime.
    pub(crate) fn new() -> Self {
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        let [watches, lists] = [threads * WATCH_SLOTS, threads].map(RunQueue::new);
        Self { threads, levels: Mutex::default(), watches, lists }
    }

    /// The queue of a priority level.
    pub(crate) fn level(&self, name: &str, is_remote: bool) -> RunQueue {
        let mut levels = lock(&self.levels);
        if !levels.contains_key(name) {
            levels.retain(|_, queues| queues.iter().any(|queue| Arc::strong_count(&queue.0) > 1));
            let queues = [self.threads, self.threads * REMOTE_SLOTS].map(RunQueue::new);
            levels.insert(name.to_owned(), queues);
        }
        levels[name][usize::from(is_remote)].clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use knarr_apiserver_core::{Credential, Method, Request, User};
    use serde_json::json;
    use tokio::task::JoinSet;

    use super::*;
    use crate::test_server;

    #[tokio::test]
    async fn a_leader_lease_does_not_wait_for_the_controllers_backlog() {
        const BACKLOG: usize = 60;
        let server = test_server::start(&[]).await;
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": "kube-controller-manager", "namespace": "kube-system"}});
        assert_eq!(server.create(&lease).await.code, 201);
        let (mut requests, done) = (JoinSet::new(), Arc::new(AtomicUsize::new(0)));
        let mut get = |path: String| {
            let user = User::new("system:kube-controller-manager", &["system:authenticated"]);
            let request = Request::new(Method::Get, path, Credential::Component(user));
            let (server, done) = (server.clone(), done.clone());
            requests.spawn(async move {
                let is_lease = request.path.contains("leases");
                assert_eq!(server.call(request).await.code, 200);
                (is_lease, done.fetch_add(1, Ordering::Relaxed))
            });
        };
        // In the middle, so that neither FIFO nor LIFO order favours it.
        for at in 0..=BACKLOG {
            let is_lease = at == BACKLOG / 2;
            get(if is_lease { server.object_path(&lease) } else { test_server::NAMESPACES.into() });
        }
        let finished = requests.join_all().await;
        let (_, before) = finished.into_iter().find(|(is_lease, _)| *is_lease).unwrap();
        assert!(before <= 3, "{before} of {BACKLOG} other requests ran first");
    }
}
