//! A global allocator that measures a thread's peak heap usage, and counts its allocations.
#![allow(unsafe_code, reason = "an allocator hands out raw memory")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::{ptr, thread};

/// Past this usage a measured allocation fails, before the machine runs out of memory.
const ABORT_BYTES: usize = 1 << 30;

thread_local! {
    /// The current and the peak usage in bytes, during a measurement.
    static USAGE: Cell<Option<(usize, usize)>> = const { Cell::new(None) };
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

/// Calls `parse`. Calls must not be nested.
///
/// # Panics
/// If it held more than `limit` bytes of heap at any time.
pub fn with_memory_limit<T>(limit: usize, parse: impl FnOnce() -> T) -> T {
    USAGE.set(Some((0, 0)));
    let result = parse();
    let (_, peak) = USAGE.take().expect("the measurement is running");
    assert!(peak <= limit, "{peak} bytes were allocated; the limit is {limit}");
    result
}

/// The result of `work`, and the number of blocks that it allocated or resized.
pub fn count_allocations<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = ALLOCATIONS.get();
    (work(), ALLOCATIONS.get() - before)
}

struct Measuring;

#[global_allocator]
static ALLOCATOR: Measuring = Measuring;

// SAFETY: every block comes from the system's allocator and is returned to it.
unsafe impl GlobalAlloc for Measuring {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        if let Some((current, peak)) = USAGE.take() {
            let current = current + layout.size();
            if current > ABORT_BYTES {
                eprintln!("{} is out of memory", thread::current().name().unwrap_or("a thread"));
                return ptr::null_mut();
            }
            USAGE.set(Some((current, peak.max(current))));
        }
        // SAFETY: the caller's promises are passed on.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if let Some((current, peak)) = USAGE.get() {
            USAGE.set(Some((current.saturating_sub(layout.size()), peak)));
        }
        // SAFETY: the caller's promises are passed on.
        unsafe { System.dealloc(block, layout) }
    }
}
