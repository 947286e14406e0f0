//! Limits concurrent calls to each backend behind the API server, so that a hung backend does not
//! block the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use knarr_os::sync::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Concurrent calls per driver, as the CSI sidecars' worker count.
const MAX_CALLS: usize = 10;

/// A semaphore per callee, keyed by the path without the method.
#[derive(Clone, Default)]
pub(crate) struct Callees(Arc<Mutex<BTreeMap<String, Arc<Semaphore>>>>);

impl Callees {
    /// Waits for a permit to call the method at `path`.
    pub(crate) async fn acquire_permit(&self, path: &str) -> Option<OwnedSemaphorePermit> {
        let callee = path.rsplit_once('/').map_or(path, |(callee, _)| callee);
        let semaphore = {
            let mut by_callee = lock(&self.0);
            by_callee.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
            let new = || Arc::new(Semaphore::new(MAX_CALLS));
            by_callee.entry(callee.to_owned()).or_insert_with(new).clone()
        };
        semaphore.acquire_owned().await.ok()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn concurrent_calls_are_limited_per_node_and_driver() {
        let callees = Callees::default();
        let mut calls = Vec::new();
        while let Some(turn) = callees.acquire_permit("/nodes/a/csi/d/CreateVolume").now_or_never()
        {
            calls.push(turn);
        }
        assert_eq!(calls.len(), MAX_CALLS);
        assert!(callees.acquire_permit("/nodes/a/csi/d/DeleteVolume").now_or_never().is_none());
        assert!(callees.acquire_permit("/nodes/b/csi/d/CreateVolume").now_or_never().is_some());
        calls.pop();
        assert!(callees.acquire_permit("/nodes/a/csi/d/DeleteVolume").now_or_never().is_some());
    }
}
