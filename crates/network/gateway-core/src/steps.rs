//! The work budget for matching one request.
//!
//! Matching runs user-defined conditions on a thread shared with other requests. A condition cannot
//! be interrupted, so its steps are counted before it runs.

use core::cell::Cell;

/// The matching budget of one request: a few milliseconds at about ten nanoseconds per step.
const MAX_STEPS: usize = 1 << 19;

/// The remaining matching budget of a request.
#[derive(Debug)]
pub(crate) struct Steps(Cell<Option<usize>>);

impl Default for Steps {
    fn default() -> Self {
        Self(Cell::new(Some(MAX_STEPS)))
    }
}

impl Steps {
    /// Spends steps. If too few remain, the budget is exhausted for good.
    pub(crate) fn spend(&self, steps: usize) -> bool {
        self.0.set(self.0.get().and_then(|left| left.checked_sub(steps)));
        self.are_left()
    }

    /// Whether the budget is not exhausted.
    pub(crate) fn are_left(&self) -> bool {
        self.0.get().is_some()
    }
}
