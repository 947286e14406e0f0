//! Finds the container terminations that a Pod status reports for the first time.

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::Value;

/// Each list of container statuses, with its `container_type`.
const LISTS: [(&str, &str); 3] = [
    ("initContainerStatuses", "init_container"),
    ("containerStatuses", "container"),
    ("ephemeralContainerStatuses", "ephemeral_container"),
];

/// The labels of `kubelet_terminated_containers_total` for each termination that `old` lacks.
#[must_use]
pub fn new_terminations(old: &Value, new: &Value) -> Vec<[String; 3]> {
    let of_list = |(list, kind): (&'static str, &'static str)| {
        let is_new = move |run: &&Value| {
            terminations(&old[list]).all(|known| known["containerID"] != run["containerID"])
        };
        terminations(&new[list]).filter(is_new).map(move |run| {
            let reason = run["reason"].as_str().unwrap_or_default();
            [kind.into(), run["exitCode"].to_string(), reason.into()]
        })
    };
    LISTS.into_iter().flat_map(of_list).collect()
}

/// A container's terminations. One that restarts at once shows only in `lastState`.
fn terminations(statuses: &Value) -> impl Iterator<Item = &Value> {
    let statuses = statuses.as_array().into_iter().flatten();
    let states = statuses.flat_map(|status| [&status["lastState"], &status["state"]]);
    states.filter_map(|state| state.get("terminated"))
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn each_termination_is_counted_once() {
        let ended = |id, code| {
            json!({"terminated":
                {"containerID": id, "exitCode": code, "reason": "Error"}})
        };
        let status = |state: Value, last: Value| {
            json!({"containerStatuses":
                [{"state": state, "lastState": last}]})
        };
        let running = || json!({"running": {}});

        let first = status(running(), json!({}));
        let crashed = status(ended("a", 139), json!({}));
        let restarted = status(running(), ended("a", 139));
        let restarted_again = status(running(), ended("b", 1));

        assert!(new_terminations(&Value::Null, &first).is_empty());
        assert_eq!(new_terminations(&first, &crashed), [["container", "139", "Error"]]);
        assert!(new_terminations(&crashed, &crashed).is_empty());
        assert!(new_terminations(&crashed, &restarted).is_empty());
        assert_eq!(new_terminations(&restarted, &restarted_again), [["container", "1", "Error"]]);
    }
}
