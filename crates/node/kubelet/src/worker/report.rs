//! Writes a Pod's status to the API server.

use jiff::{SignedDuration, Timestamp};
use knarr_client::PatchType;
use knarr_json_core::{Value, json};
use knarr_kubelet_core::static_pods::is_static;
use knarr_kubelet_core::{Action, Decision, Observed, WrittenStatus, has_conditions, status_patch};
use knarr_typed_core::Pod;
use tracing::debug;

use crate::agent::Node;
use crate::pod_workers::is_transient;
use crate::{PODS, key, networks};

/// The retry delay of a failed status update.
const RETRY: SignedDuration = SignedDuration::from_secs(1);

fn is_terminal(status: &Value) -> bool {
    status["phase"] == "Succeeded" || status["phase"] == "Failed"
}

/// Whether the Pod is finished, so that its resources are released before its status is written.
pub(super) fn is_final(decision: &Decision) -> bool {
    decision.actions.contains(&Action::Forget) || is_terminal(&decision.status)
}

#[derive(Default)]
pub(super) struct StatusReporter {
    /// The last patch that the API server accepted.
    reported: Value,
    pub(super) written: WrittenStatus,
    /// The last status update failed.
    is_pending: bool,
}

impl StatusReporter {
    /// When to retry a failed update.
    pub(super) fn retry_at(&self) -> Option<Timestamp> {
        self.is_pending.then(|| crate::now() + RETRY)
    }

    /// Patches the status if it has changed. While the final status of a deleted Pod is not
    /// written, its clean-up is taken out of `decision`: a Job waits for that status, and the
    /// containers are its only source.
    pub(super) async fn report(
        &mut self,
        node: &Node,
        pod: &Pod,
        observed: &Observed,
        decision: &mut Decision,
    ) {
        self.is_pending = false;
        let is_removed = decision.actions.contains(&Action::Forget);
        let metadata = networks::metadata(pod, node.api_uid(pod), &observed.sandboxes);
        let patch = json!({"metadata": metadata, "status": status_patch(&decision.status)});

        if decision.holds_status {
            return;
        }
        let is_current = patch == self.reported && has_conditions(pod, &decision.status);
        if is_current || (is_removed && !self.needs_final_status(pod, observed)) {
            return;
        }

        let key = key(pod);
        let sent = node.client.patch(PODS, &key, "status", PatchType::Strategic, &patch).await;
        match sent {
            Ok(response) => {
                self.written = WrittenStatus::new(&response);
                crate::metrics::count_terminations(pod, &self.reported["status"], &decision.status);
                let is_first_report = self.reported.is_null();
                if is_first_report && let Some(rejection) = &observed.rejection {
                    crate::metrics::count_rejection(&rejection.reason);
                }
                self.reported = patch;
            }
            Err(error) => {
                debug!(pod = %key, %error, "failed to update the Pod status");
                self.is_pending = true;
                if is_removed && is_transient(&error) && !is_static(pod) {
                    decision.actions.retain(|action| matches!(action, Action::StopSandbox { .. }));
                }
            }
        }
    }

    /// Whether a deleted Pod's status is still to be written. A terminal one is not replaced once
    /// the containers are removed.
    fn needs_final_status(&self, pod: &Pod, observed: &Observed) -> bool {
        if self.reported.is_null() {
            return pod
                .metadata
                .finalizers
                .as_ref()
                .is_some_and(|finalizers| !finalizers.is_empty());
        }
        !is_terminal(&self.reported["status"]) || !observed.containers.is_empty()
    }
}
