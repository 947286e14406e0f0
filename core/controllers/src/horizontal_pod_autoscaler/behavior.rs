//! HPA scaling behavior: stabilization windows and rate limits (KEP-853).

use alloc::string::String;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_json_core::Value;
use knarr_reconcile_core::CachedObject;
use serde::{Deserialize, Serialize};

use super::PERIOD;
use super::replicas::ceil;
use crate::fields::{items, text};

/// The annotation that stores the history, so that it survives a change of leader.
const ANNOTATION: &str = "autoscaling.knarr.io/history";
/// The default scale-down stabilization window, in seconds.
const DOWNSCALE_STABILIZATION: i64 = 300;

/// A reason of a condition, and its message.
type Reason = (&'static str, &'static str);

/// An autoscaler's state between syncs. Times are Unix seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct History {
    /// The time of the last sync that wrote something.
    pub(super) looked: i64,
    /// The target's Pod selector.
    pub(super) selector: String,
    /// Each recommendation, with the time at which it began.
    recommendations: Vec<(i64, i64)>,
    /// Each scale event, with its time and change in replicas.
    changes: Vec<(i64, i64)>,
}

/// An attempted rescale, kept as soft state. If the status update after it fails, the scaling
/// policies and the stabilization window must still count it.
#[derive(Serialize, Deserialize)]
pub(super) struct Rescale {
    pub(super) autoscaler_uid: String,
    pub(super) replicas: i64,
    /// The history if the rescale was applied.
    pub(super) history: History,
}

impl Rescale {
    pub(super) fn decode(soft_state: &Value) -> Option<Self> {
        serde_json::from_str(soft_state.as_str()?).ok()
    }

    pub(super) fn encode(&self) -> Value {
        serde_json::to_string(self).expect("it has a JSON form").into()
    }

    pub(super) fn is_missing_from(&self, autoscaler: &CachedObject, stored: &History) -> bool {
        *self.autoscaler_uid == *autoscaler.meta.uid && self.history.looked > stored.looked
    }
}

/// `minReplicas` and `maxReplicas`.
#[derive(Clone, Copy)]
pub(super) struct Bounds {
    pub(super) least: i64,
    pub(super) most: i64,
}

fn window(behavior: &Value, direction: &str, default: i64) -> i64 {
    behavior[direction]["stabilizationWindowSeconds"].as_i64().unwrap_or(default)
}

impl History {
    pub(super) fn of(row: &CachedObject) -> Self {
        let tree = row.tree();
        let written = tree["metadata"]["annotations"][ANNOTATION].as_str();
        written.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    pub(super) fn write(&self, tree: &mut Value) {
        let written = serde_json::to_string(self).expect("it has a JSON form");
        tree["metadata"]["annotations"][ANNOTATION] = written.into();
    }

    /// Records the initial size as a recommendation.
    pub(super) fn begin(&mut self, now: Timestamp, replicas: i64) {
        if self.recommendations.is_empty() {
            self.recommendations.push((now.as_second(), replicas));
        }
    }

    /// Records a recommendation, and drops those outside the stabilization windows.
    pub(super) fn recommend(&mut self, now: Timestamp, behavior: &Value, replicas: i64) {
        let now = now.as_second();
        if self.recommendations.last().is_none_or(|(_, last)| *last != replicas) {
            self.recommendations.push((now, replicas));
        }
        let keep = window(behavior, "scaleDown", DOWNSCALE_STABILIZATION);
        let keep = keep.max(window(behavior, "scaleUp", 0));
        while self.recommendations.get(1).is_some_and(|(since, _)| *since < now - keep) {
            self.recommendations.remove(0);
        }
    }

    /// Records a scale event. They are needed only for the policies in `spec.behavior`.
    pub(super) fn scaled(&mut self, now: Timestamp, behavior: &Value, change: i64) {
        let now = now.as_second();
        let policies = ["/scaleUp/policies", "/scaleDown/policies"];
        let policies = policies.iter().flat_map(|pointer| items(behavior, pointer));
        let longest = policies.filter_map(|policy| policy["periodSeconds"].as_i64()).max();
        self.changes.retain(|(at, _)| longest.is_some_and(|longest| *at >= now - longest));
        if longest.is_some() {
            self.changes.push((now, change));
        }
    }

    /// The recommendations of the last `window` seconds.
    fn recommended(&self, now: i64, window: i64) -> impl Iterator<Item = i64> {
        let ends = self.recommendations.iter().skip(1).map(|(since, _)| *since).chain([now]);
        let runs = self.recommendations.iter().zip(ends);
        let recent =
            runs.filter(move |((since, _), end)| (end - PERIOD).max(*since) > now - window);
        recent.map(|((_, replicas), _)| *replicas)
    }

    /// Limits the proposal by the recommendations in the stabilization windows.
    pub(super) fn stabilize(
        &self,
        now: Timestamp,
        behavior: &Value,
        current: i64,
        wanted: i64,
    ) -> (i64, Reason) {
        let recent = |direction, default| {
            self.recommended(now.as_second(), window(behavior, direction, default))
        };
        let highest = recent("scaleDown", DOWNSCALE_STABILIZATION).fold(wanted, i64::max);
        let lowest = recent("scaleUp", 0).fold(wanted, i64::min);
        let stable = if behavior.is_null() { highest } else { current.clamp(lowest, highest) };
        let reason = if stable == wanted {
            ("ReadyForNewScale", "recommended size matches current size")
        } else if wanted >= current && !behavior.is_null() {
            (
                "ScaleUpStabilized",
                "recent recommendations were lower than current one, applying the lowest recent \
                 recommendation",
            )
        } else {
            (
                "ScaleDownStabilized",
                "recent recommendations were higher than current one, applying the highest recent \
                 recommendation",
            )
        };
        (stable, reason)
    }

    /// Limits the change by the scaling policies and the bounds.
    pub(super) fn limit(
        &self,
        now: Timestamp,
        behavior: &Value,
        Bounds { least, most }: Bounds,
        current: i64,
        wanted: i64,
    ) -> (i64, Reason) {
        let now = now.as_second();
        let too_few =
            ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
        if wanted < least && behavior.is_null() {
            return (least, too_few);
        }
        if wanted > current {
            let fastest = match &behavior["scaleUp"] {
                Value::Null => (2 * current).max(4),
                rules => self.reach(now, rules, current, true).max(current),
            };
            let (bound, reason) = if most > fastest {
                let why =
                    "the desired replica count is increasing faster than the maximum scale rate";
                (fastest, ("ScaleUpLimit", why))
            } else {
                let why = "the desired replica count is more than the maximum replica count";
                (most, ("TooManyReplicas", why))
            };
            if wanted > bound {
                return (bound, reason);
            }
        } else if wanted < current {
            let fastest = match &behavior["scaleDown"] {
                Value::Null => 0,
                rules => self.reach(now, rules, current, false).min(current),
            };
            let (bound, reason) = if least < fastest {
                let why =
                    "the desired replica count is decreasing faster than the maximum scale rate";
                (fastest, ("ScaleDownLimit", why))
            } else {
                (least, too_few)
            };
            if wanted < bound {
                return (bound, reason);
            }
        }
        (wanted, ("DesiredWithinRange", "the desired count is within the acceptable range"))
    }

    /// The furthest replica count that the scale-up or scale-down policies allow.
    fn reach(&self, now: i64, rules: &Value, current: i64, up: bool) -> i64 {
        let sizes = items(rules, "/policies").map(|policy| {
            let [value, period] =
                ["value", "periodSeconds"].map(|field| policy[field].as_i64().unwrap_or(0));
            let recent = self.changes.iter().filter(|(at, _)| *at > now - period);
            let start = current - recent.map(|(_, change)| change).sum::<i64>();
            let share = value as f64 / 100.0;
            match (text(policy, "/type"), up) {
                ("Pods", true) => start + value,
                ("Pods", false) => start - value,
                (_, true) => ceil(start as f64 * (1.0 + share)),
                (_, false) => (start as f64 * (1.0 - share)) as i64,
            }
        });
        let size = match (text(rules, "/selectPolicy"), up) {
            ("Disabled", _) => None,
            ("Min", true) | ("Max" | "", false) => sizes.min(),
            _ => sizes.max(),
        };
        size.unwrap_or(current)
    }
}
