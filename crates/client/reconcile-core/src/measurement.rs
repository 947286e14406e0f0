//! The effects of a plan that upstream's stable controller metrics count.

use alloc::string::String;

use jiff::Timestamp;

use crate::engine::Outcome;

/// An effect of a plan. Its text fields are upstream's label values.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the fields are named after the labels")]
pub enum Measurement {
    /// A reconcile of a Job.
    JobSync { completion_mode: &'static str, action: &'static str },
    /// Pods that the plan's first write adds to a Job's counters.
    JobPodsFinished { completion_mode: &'static str, result: &'static str, pods: u64 },
    /// A Job gets its terminal condition.
    JobFinished { completion_mode: &'static str, result: &'static str, reason: String },
    /// A CronJob creates the Job that was due at this time.
    CronJobRun(Timestamp),
    /// A node that is not ready gets its first `NoExecute` taint.
    NodeEviction { zone: String },
}

impl Measurement {
    /// Whether it has taken place. If not, the retry's plan has it again.
    pub fn has_happened(&self, outcome: &Outcome) -> bool {
        match (self, outcome) {
            (Self::JobSync { .. }, _) | (_, Outcome::Done(_)) => true,
            (
                Self::JobPodsFinished { .. },
                Outcome::Failed(written, _) | Outcome::Unknown(written, _),
            ) => !written.is_empty(),
            _ => false,
        }
    }
}
