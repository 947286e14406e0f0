//! Intervals of scheduling that have just ended. The shell has the clock that measures them.

use alloc::string::String;
use alloc::vec::Vec;

use jiff::Timestamp;

use crate::queue::QueuedPodInfo;
use crate::scheduler::Scheduler;

/// An interval that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Interval {
    /// The search for a node.
    Algorithm,
    /// An attempt, with the profile's name and upstream's result label.
    Attempt(String, &'static str),
    /// All attempts of a Pod that is now bound, with their number.
    Pod(u32),
    /// The search for Pods to preempt, with the number of victims.
    Preemption(usize),
}

impl Scheduler {
    /// The intervals that have ended since the last call, each with its start.
    pub fn take_intervals(&mut self) -> Vec<(Interval, Timestamp)> {
        core::mem::take(&mut self.intervals)
    }

    pub(crate) fn end_attempt(&mut self, pod: &QueuedPodInfo, result: &'static str) {
        let profile = self.cache.profiles.get(pod.info.meta.profile).name.clone();
        self.intervals.push((Interval::Attempt(profile, result), pod.began.1));
    }
}
