//! Throttles background disk I/O so that it does not delay the log.
//!
//! Syncing one file waits for all of the device's pending writes. Bulk writers therefore write in
//! small pieces, flush each before the next, and pause for as long as the piece took.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

/// The bytes written between two pauses when throttled.
const PIECE: usize = 32 << 10;
const LARGE_PIECE: usize = 256 << 10;
/// The bytes written between two syncs. Syncing a growing file costs three writes.
pub(crate) const SYNC_EVERY: u64 = 4 << 20;

/// The throttle of one store's background jobs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pace(Arc<AtomicBool>);

/// Whether background jobs are throttled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ThrottleSwitch {
    Calm,
    /// Unthrottled: something waits for the job, or memory is filling up.
    Hurried,
}

impl Pace {
    pub(crate) fn set(&self, tempo: ThrottleSwitch) {
        self.0.store(tempo == ThrottleSwitch::Hurried, Ordering::Relaxed);
    }

    fn is_hurried(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// The size of one write, in bytes.
    pub(crate) fn piece(&self) -> usize {
        if self.is_hurried() { LARGE_PIECE } else { PIECE }
    }

    /// Sleeps for as long as has passed since `start`, unless unthrottled.
    pub(crate) fn throttle(&self, start: Instant) {
        if !self.is_hurried() {
            thread::sleep(start.elapsed());
        }
    }
}
