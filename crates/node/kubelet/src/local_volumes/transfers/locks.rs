//! Lets one job at a time work on a volume. The latest job wins, and cancels the earlier ones.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use knarr_os::sync::lock;

use super::check_cancelled;

#[derive(Default)]
pub(super) struct Locks {
    /// The oldest first.
    queue: Mutex<Vec<Arc<Holder>>>,
    changed: Condvar,
}

struct Holder {
    volumes: Vec<String>,
    cancel: Arc<AtomicBool>,
}

/// A place in the queue, until it is dropped.
pub(super) struct Ticket {
    locks: Arc<Locks>,
    holder: Arc<Holder>,
}

impl Holder {
    fn overlaps(&self, other: &Self) -> bool {
        self.volumes.iter().any(|volume| other.volumes.contains(volume))
    }
}

impl Locks {
    pub(super) fn enqueue(
        self: &Arc<Self>,
        volumes: Vec<String>,
        cancel: Arc<AtomicBool>,
    ) -> Ticket {
        let holder = Arc::new(Holder { volumes, cancel });
        let mut queue = lock(&self.queue);
        for earlier in queue.iter().filter(|earlier| earlier.overlaps(&holder)) {
            earlier.cancel.store(true, Ordering::Relaxed);
        }
        queue.push(holder.clone());
        self.changed.notify_all();
        Ticket { locks: self.clone(), holder }
    }
}

impl Ticket {
    /// Blocks until the earlier jobs have ended, or this one is cancelled.
    pub(super) fn wait(&self) -> io::Result<()> {
        let is_blocked = |queue: &mut Vec<Arc<Holder>>| {
            let mut earlier = queue.iter().take_while(|it| !Arc::ptr_eq(it, &self.holder));
            !self.holder.cancel.load(Ordering::Relaxed)
                && earlier.any(|it| it.overlaps(&self.holder))
        };
        let queue = self.locks.changed.wait_while(lock(&self.locks.queue), is_blocked);
        drop(queue.unwrap_or_else(PoisonError::into_inner));
        check_cancelled(&self.holder.cancel)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        lock(&self.locks.queue).retain(|it| !Arc::ptr_eq(it, &self.holder));
        self.locks.changed.notify_all();
    }
}
