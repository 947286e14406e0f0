//! The failed steps of a Pod, which `decide` retries with back-off.

use std::collections::BTreeMap;

use knarr_kubelet_core::{Failure, FailureReason, StepError};
use knarr_typed_core::Pod;
use tracing::warn;

use crate::agent::Node;
use crate::{key, node_status, now};

/// The key of steps that belong to the whole Pod.
pub(super) const POD_STEP: &str = "";

/// Keyed as [`Observed::failures`].
#[derive(Default)]
pub(super) struct Failures(BTreeMap<String, Failure>);

impl Failures {
    pub(super) fn snapshot(&self) -> BTreeMap<String, Failure> {
        self.0.clone()
    }

    /// Ends the back-off of all steps that failed for this reason.
    pub(super) fn clear(&mut self, reason: FailureReason) {
        self.0.retain(|_, failure| failure.reason != reason);
    }

    /// Records a step's result. A failure is also logged and reported as an Event.
    pub(super) fn record(
        &mut self,
        node: &Node,
        pod: &Pod,
        name: &str,
        result: Result<(), StepError>,
    ) {
        let Err(error) = result else { return drop(self.0.remove(name)) };

        let reason = error.reason.as_str();
        let detail = error.loggable();
        warn!(pod = %key(pod), container = name, reason, detail, "error syncing pod");
        error.event(name).iter().for_each(|event| node_status::pod_event(node, pod, event));

        let earlier = self.0.get(name).filter(|failure| failure.reason == error.reason);
        let times = earlier.map_or(0, |failure| failure.times) + 1;
        let StepError { reason, message } = error;
        self.0.insert(name.to_owned(), Failure { reason, message, at: now(), times });
    }
}
