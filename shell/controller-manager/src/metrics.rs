//! Controller and scheduler metrics, collected for the metrics endpoint.

use std::sync::{Mutex, PoisonError};

use knarr_scheduler_core::{Attempts, PendingPods};

/// The metrics of one component.
#[derive(Clone, Debug, PartialEq)]
pub enum Figures {
    /// Work queue depth, by controller.
    Controllers(Vec<(&'static str, usize)>),
    /// Pending Pods, and the results of scheduling attempts.
    Scheduler(PendingPods, Attempts),
}

/// The latest metrics of one component, shared with their readers.
#[derive(Debug, Default)]
pub struct Gauges(Mutex<Option<Figures>>);

impl Gauges {
    /// The metrics; `None` while the component is not the leader.
    pub fn get(&self) -> Option<Figures> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the value that [`Gauges::get`] returns.
    pub fn set(&self, figures: Option<Figures>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = figures;
    }
}
