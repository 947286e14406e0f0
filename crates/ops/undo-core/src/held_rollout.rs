//! Starts the Pods of a StatefulSet whose lower ordinals ran an earlier version.
//!
//! Only its status says which version that is, and the controller owns the status. So the rollout
//! is replayed, in an order in which no Pod starts on another version than its own:
//!
//! 1. The earlier template without replicas, until the controller has made it the current revision.
//! 2. The newest template, with a partition above the earlier Pods, until all Pods exist.
//! 3. The former spec. If that has the same partition, it replaces the second step.

use knarr_json_core::{Value, json};
use knarr_views_core::{Object, StatefulSet};

use crate::api::StepError;
use crate::workload::Workload;

/// An annotation with the step that a replay has reached, so that another undo can continue it.
const PHASE: &str = "undo.knarr.io/rollout";
const EARLIER_TEMPLATE: &str = "earlier-template";
const PARTITIONED: &str = "partitioned";

#[derive(Clone, Debug)]
pub(crate) struct HeldRollout {
    /// The earlier version; `None` if it is still the current revision.
    pub(crate) template: Option<Value>,
    /// The number of ordinals that ran it.
    pub(crate) partition: i64,
}

/// Whether a StatefulSet's replay has begun, and is not complete.
pub(crate) fn is_under_way(live: &Value) -> bool {
    Object(live).metadata().annotation(PHASE).is_some()
}

impl HeldRollout {
    /// Edits the first write, so that it starts no Pod. `live` is null for a creation.
    pub(crate) fn begin(&self, desired: &mut Value, live: &Value) {
        desired["metadata"]["annotations"][PHASE] = EARLIER_TEMPLATE.into();
        desired["spec"]["replicas"] = StatefulSet(live).spec().replicas().unwrap_or(0).into();

        if let Some(template) = &self.template {
            desired["spec"]["template"] = template.clone();
            // With a partition, the controller never completes a rollout.
            desired["spec"]["updateStrategy"] = partitioned(0);
        }
    }

    /// The next version of a StatefulSet whose replay [is under way](is_under_way).
    pub(crate) fn advance(&self, live: &Value, then: &Value) -> Result<Value, StepError> {
        let wait = |why: &str| Err(StepError::Transient(why.into()));
        let Some((current, former)) = Workload::of(live).zip(Workload::of(then)) else {
            return wait("it was deleted meanwhile");
        };
        if !current.is_observed() || StatefulSet(live).status().current_revision().is_empty() {
            return wait("its controller has not seen it yet");
        }

        let is_first = Object(live).metadata().annotation(PHASE) == Some(EARLIER_TEMPLATE);
        let status = StatefulSet(live).status();
        let is_current = status.current_revision() == status.update_revision();
        if is_first && self.template.is_some() && !is_current {
            return wait("its former Pods are still terminating");
        }

        let pods = former.pods();
        if !is_first && current.pods().existing < pods.existing.min(pods.desired) {
            return wait("it keeps a temporary partition until its Pods exist; see `knarr why`");
        }

        let mut next = live.clone();
        for field in ["replicas", "template", "updateStrategy"] {
            next["spec"][field] = then["spec"][field].clone();
        }
        if is_first && former.hold().partition() != self.partition {
            next["spec"]["updateStrategy"] = partitioned(self.partition);
            next["metadata"]["annotations"][PHASE] = PARTITIONED.into();
        } else if let Some(annotations) = next["metadata"]["annotations"].as_object_mut() {
            annotations.remove(PHASE);
        }
        Ok(next)
    }
}

fn partitioned(partition: i64) -> Value {
    json!({"type": "RollingUpdate", "rollingUpdate": {"partition": partition}})
}
