//! The back-off before a Job replaces a failed Pod.
//!
//! As upstream, the failures are remembered in memory. They cannot be derived from the existing
//! Pods: a failed Pod may be gone, and one that the Job itself deleted is no failure.

use alloc::collections::BTreeSet;
use core::time::Duration;

use jiff::{SignedDuration, Timestamp};
use knarr_json_core::{Value, json};

use super::pod::JobPod;
use crate::fields::{items, text, time, timestamp};

/// The delay after a failure, doubled for each further one.
const FIRST_DELAY: SignedDuration = SignedDuration::from_secs(10);
const MAX_DELAY: SignedDuration = SignedDuration::from_secs(600);

/// A Job's failures since its last success.
#[derive(Default)]
pub(super) struct Backoff<'a> {
    failures: i64,
    last_failure: Option<Timestamp>,
    /// The UIDs of the recorded Pods that still have the tracking finalizer.
    recorded: BTreeSet<&'a str>,
}

impl<'a> Backoff<'a> {
    /// Reads the result of [`Self::to_state`], unless it is of an earlier Job of the same name.
    pub(super) fn from_state(state: Option<&'a Value>, job_uid: &str) -> Self {
        let Some(state) = state.filter(|state| state["uid"] == job_uid) else {
            return Self::default();
        };
        Self {
            failures: state["failures"].as_i64().unwrap_or(0),
            last_failure: time(text(state, "/lastFailure")),
            recorded: items(state, "/recorded").filter_map(Value::as_str).collect(),
        }
    }

    pub(super) fn to_state(&self, job_uid: &str) -> Value {
        json!({"uid": job_uid, "failures": self.failures,
            "lastFailure": self.last_failure.map(timestamp), "recorded": self.recorded})
    }

    /// Records each Pod once. `ended` has all succeeded and failed Pods that are still tracked.
    pub(super) fn record(&mut self, ended: &[JobPod<'a>]) {
        let new = ended.iter().filter(|pod| !self.recorded.contains(&*pod.object.meta.uid));
        let succeeded = new.clone().filter(|pod| pod.has_succeeded());
        let last_success = succeeded.filter_map(JobPod::finished_at).max();
        if last_success.is_some() {
            self.failures = 0;
            self.last_failure = None;
        }

        // Only the failures after the last success count.
        let failure_times = new.filter(|pod| !pod.has_succeeded()).filter_map(JobPod::finished_at);
        for failed_at in failure_times.filter(|at| Some(*at) > last_success) {
            self.failures += 1;
            self.last_failure = self.last_failure.max(Some(failed_at));
        }

        self.recorded = ended.iter().map(|pod| &*pod.object.meta.uid).collect();
    }

    /// The time until the next Pod may be created; `None` if it may be now.
    pub(super) fn remaining(&self, now: Timestamp) -> Option<Duration> {
        remaining_delay(self.failures, self.last_failure?, now)
    }
}

/// What is left of the delay after `failures` consecutive failures.
pub(super) fn remaining_delay(
    failures: i64,
    last_failure: Timestamp,
    now: Timestamp,
) -> Option<Duration> {
    let factor = 1_i32 << u32::try_from(failures - 1).unwrap_or(0).min(10);
    let delay = (FIRST_DELAY * factor).min(MAX_DELAY);
    Duration::try_from(delay - now.duration_since(last_failure)).ok().filter(|left| !left.is_zero())
}
