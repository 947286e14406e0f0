//! Keeps the start time and conditions of a Pod's last status update until the watch delivers it.
//!
//! Each status copies its start and transition times from the previous one. With a watch that lags,
//! two updates could get different times, and each one's event would then undo the other.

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

    /// Sets the start time and the kubelet's conditions of a Pod that is older than the update.
    pub fn apply(&mut self, pod: &mut Arc<Pod>) {
        let watched = pod.metadata.resource_version.as_ref().and_then(|it| it.parse::<u64>().ok());
        self.0.take_if(|(version, _)| watched.is_none_or(|watched| watched >= *version));
        if let Some((_, written)) = &self.0 {
            let status = Arc::make_mut(pod).status.get_or_insert_default();
            status.start_time.clone_from(&written.start_time);
            let conditions = status.conditions.get_or_insert_default();
            let written = written.conditions.iter().flatten();
            for own in written.filter(|it| is_own_condition(&it.type_, it.reason.as_deref())) {
                conditions.retain(|it| it.type_ != own.type_);
                conditions.push(own.clone());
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
        json!({"metadata": {"resourceVersion": version}, "status": {"startTime": time,
            "conditions": [{"type": "example.com/gate", "status": version},
                {"type": "Ready", "status": "True", "lastTransitionTime": time}]}})
    }

    #[test]
    fn written_times_replace_only_those_of_an_older_version() {
        let decode = |version, second| Arc::new(from_value::<Pod>(pod(version, second)).unwrap());
        let mut written = WrittenStatus::new(&pod("10", 1));
        for (version, expected) in [("8", 1), ("9", 1), ("10", 0), ("11", 0)] {
            let mut watched = decode(version, 0);
            written.apply(&mut watched);
            assert_eq!(watched, decode(version, expected));
        }
    }
}
