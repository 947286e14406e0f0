//! Keeps a Pod's last status update until the watch delivers it.
//!
//! Each status takes its times, a terminal phase and the states of removed containers from the
//! previous one. With a watch that lags, two updates could differ in these, and each one's event
//! would then undo the other.

use alloc::boxed::Box;
use alloc::sync::Arc;

use knarr_json_core::{Value, from_value};
use knarr_typed_core::{Pod, PodStatus};

use super::status::is_own_condition;

/// The resourceVersion and status of the last update.
#[derive(Debug, Default)]
pub struct WrittenStatus(Option<(u64, Box<PodStatus>)>);

impl WrittenStatus {
    /// From the API server's response to an update.
    #[must_use]
    pub fn new(pod: &Value) -> Self {
        let version = pod["metadata"]["resourceVersion"].as_str().and_then(|it| it.parse().ok());
        Self(version.zip(from_value(pod["status"].clone()).ok()))
    }

    /// Copies these fields and the kubelet's conditions to a Pod that is older than the update.
    pub fn apply(&mut self, pod: &mut Arc<Pod>) {
        let watched_version =
            pod.metadata.resource_version.as_ref().and_then(|it| it.parse::<u64>().ok());
        // Forget the update once the watch has caught up with it.
        self.0.take_if(|(version, _)| {
            watched_version.is_none_or(|watched_version| watched_version >= *version)
        });

        if let Some((_, written)) = &self.0 {
            let status = Arc::make_mut(pod).status.get_or_insert_default();
            status.start_time.clone_from(&written.start_time);
            status.phase.clone_from(&written.phase);
            status.reason.clone_from(&written.reason);
            status.message.clone_from(&written.message);
            status.container_statuses.clone_from(&written.container_statuses);
            status.init_container_statuses.clone_from(&written.init_container_statuses);
            status.ephemeral_container_statuses.clone_from(&written.ephemeral_container_statuses);

            let conditions = status.conditions.get_or_insert_default();
            let written_conditions = written.conditions.iter().flatten();
            for condition in
                written_conditions.filter(|it| is_own_condition(&it.type_, it.reason.as_deref()))
            {
                conditions.retain(|it| it.type_ != condition.type_);
                conditions.push(condition.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    fn pod(version: &str, second: u8) -> Value {
        let time = alloc::format!("2026-01-01T00:00:0{second}Z");
        let containers = json!([{"name": "a", "restartCount": second}]);
        json!({"metadata": {"resourceVersion": version}, "status": {"startTime": time,
            "phase": time, "reason": time, "message": time, "containerStatuses": containers,
            "initContainerStatuses": containers, "ephemeralContainerStatuses": containers,
            "conditions": [{"type": "example.com/gate", "status": version},
                {"type": "Ready", "status": "True", "lastTransitionTime": time}]}})
    }

    #[test]
    fn written_status_replaces_only_that_of_an_older_version() {
        let decode = |version, second| Arc::new(from_value::<Pod>(pod(version, second)).unwrap());
        let mut written = WrittenStatus::new(&pod("10", 1));
        for (version, expected) in [("8", 1), ("9", 1), ("10", 0), ("11", 0)] {
            let mut watched = decode(version, 0);
            written.apply(&mut watched);
            assert_eq!(watched, decode(version, expected));
        }
    }
}
