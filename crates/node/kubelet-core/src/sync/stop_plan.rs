//! The record of how to stop a container, for a node whose kubelet is not running.
//!
//! It is a CRI annotation, so that every runtime keeps it for as long as the container exists.

use alloc::collections::BTreeMap;
use alloc::string::String;

use knarr_typed_core::Pod;
use serde::{Deserialize, Serialize};

use crate::container::handlers::{Check, find};
use crate::node::node_shutdown::{period_of, reboot_periods};
use crate::pod::is_sidecar;
use crate::sync::grace;

const ANNOTATION: &str = "io.knarr.stop";

/// The hook, the grace period and the turn of a container. Its fields are a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StopPlan {
    /// A stage begins when the containers of all lower ones have exited.
    pub stage: usize,
    /// The time for the hook and the exit together.
    pub grace_seconds: u64,
    /// The `preStop` hook.
    pub pre_stop: Option<Check>,
}

/// The plan of a container that has none recorded, with the API's default grace period.
impl Default for StopPlan {
    fn default() -> Self {
        Self { stage: 0, grace_seconds: 30, pre_stop: None }
    }
}

impl StopPlan {
    /// Critical Pods stop after the others, and sidecars after the main containers.
    pub fn new(pod: &Pod, container: &str, pre_stop: Option<Check>) -> Self {
        let periods = reboot_periods();
        let period = period_of(pod, &periods);
        let is_main = pod.spec.iter().flat_map(|it| &it.containers).any(|it| it.name == container);
        let stops_late = !is_main && find(pod, container).is_some_and(is_sidecar);

        Self {
            stage: 2 * period + usize::from(stops_late),
            grace_seconds: grace(pod).min(periods[period].seconds),
            pre_stop,
        }
    }

    /// Adds the plan to a container's annotations.
    pub fn record(&self, annotations: &mut BTreeMap<String, String>) {
        let text = serde_json::to_string(self).expect("it has a JSON form");
        annotations.insert(ANNOTATION.into(), text);
    }

    /// The plan in a container's annotations, or the default one if a release up to 0.5.0 has
    /// started the container.
    ///
    /// # Errors
    /// The annotation is not a plan.
    pub fn recorded(annotations: &BTreeMap<String, String>) -> Result<Self, serde_json::Error> {
        let recorded = annotations.get(ANNOTATION);
        recorded.map_or_else(|| Ok(Self::default()), |text| serde_json::from_str(text))
    }

    /// The plan of a container that must stop although its own is unreadable: the most time that
    /// any Pod gets.
    pub fn longest() -> Self {
        let seconds = reboot_periods().iter().map(|period| period.seconds).max();
        Self { grace_seconds: seconds.expect("there are periods"), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;
    use alloc::vec;

    use super::*;

    fn pod(fields: &str) -> Pod {
        let containers = r#""containers": [{"name": "main", "restartPolicy": "Always"}],
            "initContainers": [{"name": "proxy", "restartPolicy": "Always"}]"#;
        serde_json::from_str(&format!(r#"{{"spec": {{{containers} {fields}}}}}"#)).unwrap()
    }

    #[test]
    fn sidecars_and_critical_pods_stop_later() {
        let stages = |pod: Pod| ["main", "proxy"].map(|it| StopPlan::new(&pod, it, None).stage);

        assert_eq!(stages(pod("")), [0, 1]);
        assert_eq!(stages(pod(r#", "priority": 2000000000"#)), [2, 3]);
    }

    #[test]
    fn grace_period_is_the_pods_own_up_to_the_limit_of_a_shutdown() {
        for (own, expected) in [(5, 5), (600, 600), (86_400, 900)] {
            let pod = pod(&format!(r#", "terminationGracePeriodSeconds": {own}"#));
            assert_eq!(StopPlan::new(&pod, "main", None).grace_seconds, expected);
        }
    }

    #[test]
    fn stored_plan_is_read() {
        let stored = r#"{"stage":1,"graceSeconds":60,"preStop":{"exec":["sync"]}}"#;
        let annotations = BTreeMap::from([("io.knarr.stop".into(), stored.into())]);

        let pre_stop = Some(Check::Exec(vec!["sync".into()]));
        let expected = StopPlan { stage: 1, grace_seconds: 60, pre_stop };
        assert_eq!(StopPlan::recorded(&annotations).unwrap(), expected);
    }

    #[test]
    fn only_an_absent_plan_becomes_the_default() {
        assert_eq!(StopPlan::recorded(&BTreeMap::new()).unwrap(), StopPlan::default());

        let annotations = BTreeMap::from([("io.knarr.stop".into(), "{}".into())]);
        assert!(StopPlan::recorded(&annotations).is_err());
        assert_eq!(StopPlan::longest().grace_seconds, 900);
    }
}
