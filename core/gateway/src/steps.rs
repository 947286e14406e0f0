//! The work budget for matching one request.
//!
//! Matching runs user-defined conditions on a thread shared with other requests. A condition cannot
//! be interrupted, so its steps are counted before it runs.

use core::cell::Cell;

/// As many take some milliseconds: one takes about ten nanoseconds.
const MAX_STEPS: usize = 1 << 19;

/// The steps that are left for a request.
#[derive(Debug)]
pub(crate) struct Steps(Cell<Option<usize>>);

impl Default for Steps {
    fn default() -> Self {
        Self(Cell::new(Some(MAX_STEPS)))
    }
}

impl Steps {
    /// Takes some, unless there are too few: then there are none from now on.
    pub(crate) fn take(&self, steps: usize) -> bool {
        self.0.set(self.0.get().and_then(|left| left.checked_sub(steps)));
        self.are_left()
    }

    /// Whether there were enough so far.
    pub(crate) fn are_left(&self) -> bool {
        self.0.get().is_some()
    }
}
