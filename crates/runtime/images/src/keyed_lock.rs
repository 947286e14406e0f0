//! One lock per key, created on demand and dropped when free, so that a layer needed by two pulls
//! is downloaded once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use knarr_os::sync::lock;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

type Lock = AsyncMutex<()>;

/// Locks by name.
#[derive(Default)]
pub(crate) struct Keyed(Mutex<BTreeMap<String, Weak<Lock>>>);

impl Keyed {
    fn get(&self, name: &str) -> Arc<Lock> {
        let mut locks = lock(&self.0);
        if let Some(existing) = locks.get(name).and_then(Weak::upgrade) {
            return existing;
        }

        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::new(Lock::default());
        locks.insert(name.to_owned(), Arc::downgrade(&lock));
        lock
    }

    /// Locks `name`.
    pub(crate) async fn lock(&self, name: &str) -> OwnedMutexGuard<()> {
        self.get(name).lock_owned().await
    }

    /// Locks `name` if it is free.
    pub(crate) fn try_lock(&self, name: &str) -> Option<OwnedMutexGuard<()>> {
        self.get(name).try_lock_owned().ok()
    }
}
