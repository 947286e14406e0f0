//! One first-in, first-out queue per namespace for writes that charge its ResourceQuotas.
//!
//! The queue only avoids conflicts within this server. Correctness rests on the compare-and-swap in
//! each write's transaction.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::OwnedMutexGuard;

type Queue = tokio::sync::Mutex<()>;

#[derive(Default)]
pub(crate) struct QuotaQueues(Mutex<HashMap<String, Weak<Queue>>>);

impl QuotaQueues {
    /// Waits for the namespace's turn, which ends when the guard is dropped.
    pub(crate) async fn acquire(&self, namespace: String) -> OwnedMutexGuard<()> {
        self.queue(namespace).lock_owned().await
    }

    fn queue(&self, namespace: String) -> Arc<Queue> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queue) = queues.get(&namespace).and_then(Weak::upgrade) {
            return queue;
        }
        // Unused queues are removed before the map would grow.
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| queue.strong_count() > 0);
        }
        let queue = Arc::default();
        queues.insert(namespace, Arc::downgrade(&queue));
        queue
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use knarr_apiserver_core::Method;
    use knarr_json_core::json;

    use crate::test_server::{self, NAMESPACES, pod};

    /// There are more writers than a write has retries.
    #[tokio::test]
    async fn concurrent_creates_fill_a_quota_exactly_and_none_conflicts() {
        let server = test_server::start(&["default"]).await;
        let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota",
            "metadata": {"name": "q", "namespace": "default"}, "spec": {"hard": {"pods": "150"}},
            "status": {"hard": {"pods": "150"}, "used": {"pods": "0"}}});
        assert_eq!(server.create(&quota).await.code, 201);
        let status = format!("{NAMESPACES}/default/resourcequotas/q/status");
        assert_eq!(server.send(Method::Put, status, &quota).await.code, 200);

        let before = server.store().metrics().txns.get();
        let pods: Vec<_> = (0..160).map(|index| pod("default", &format!("p{index}"), "")).collect();
        let responses = join_all(pods.iter().map(|pod| server.create(pod))).await;

        let count = |code| responses.iter().filter(|response| response.code == code).count();
        assert_eq!((count(201), count(403)), (150, 10));
        assert_eq!(server.store().metrics().txns.get() - before, 150);
    }
}
