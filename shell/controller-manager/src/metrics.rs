//! Controller and scheduler metrics, collected for the metrics endpoint.

use std::sync::{Mutex, PoisonError};

use knarr_scheduler_core::{Attempts, PendingPods};

/// Figures of one component.
#[derive(Clone, Debug, PartialEq)]
pub enum Figures {
    /// Keys waiting, by controller.
    Controllers(Vec<(&'static str, usize)>),
    /// Pods waiting, and what came of attempts to schedule some.
    Scheduler(PendingPods, Attempts),
}

/// The latest figures of one component, shared between it and those who read them.
#[derive(Debug, Default)]
pub struct Gauges(Mutex<Option<Figures>>);

impl Gauges {
    /// The figures; `None` while the component does not run, since its lease is somebody else's.
    pub fn get(&self) -> Option<Figures> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces what [`Gauges::get`] says.
    pub fn set(&self, figures: Option<Figures>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = figures;
    }
}
