//! Auto-compaction, as in etcd: periodic or by revision count.

use alloc::collections::VecDeque;

use crate::model::Revision;

/// The retention policy of auto-compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AutoCompaction {
    /// No auto-compaction; the memory budgets still apply.
    #[default]
    Off,
    /// Keeps the history of this many milliseconds.
    Periodic(u64),
    /// Keeps this many revisions.
    Revisions(u64),
}

const HOUR: u64 = 3_600_000;
/// The interval between checks in revision mode, in milliseconds.
const REVISION_INTERVAL: u64 = 300_000;
/// Samples per retention period, or per hour if the period is longer.
const SAMPLES: u64 = 10;

/// Schedules auto-compaction, driven by a clock in milliseconds.
#[derive(Clone, Debug)]
pub struct Compactor {
    mode: AutoCompaction,
    /// The sampled revisions of one retention period, oldest first.
    samples: VecDeque<Revision>,
    next: u64,
    /// The earliest time for the next compaction.
    due: u64,
    last: Revision,
}

impl Compactor {
    /// Starts the first period at `now`.
    pub fn new(mode: AutoCompaction, now: u64, revision: Revision) -> Self {
        let due = if let AutoCompaction::Periodic(period) = mode {
            now.saturating_add(period)
        } else {
            0
        };
        let samples = VecDeque::from([revision]);
        let mut new = Self { mode, samples, next: 0, due, last: Revision(0) };
        new.next = now.saturating_add(new.interval());
        new
    }

    fn interval(&self) -> u64 {
        match self.mode {
            AutoCompaction::Off => u64::MAX,
            AutoCompaction::Periodic(period) => (period.min(HOUR) / SAMPLES).max(1),
            AutoCompaction::Revisions(_) => REVISION_INTERVAL,
        }
    }

    /// When to call `tick` next.
    pub fn deadline(&self) -> Option<u64> {
        (self.mode != AutoCompaction::Off).then_some(self.next)
    }

    /// The revision to compact at, if any. It is returned again until [`Compactor::done`] is
    /// called.
    pub fn tick(&mut self, now: u64, revision: Revision) -> Option<Revision> {
        if self.mode == AutoCompaction::Off || now < self.next {
            return None;
        }
        self.next = now.saturating_add(self.interval());
        let wanted = match self.mode {
            AutoCompaction::Off => return None,
            AutoCompaction::Revisions(keep) => Revision(revision.0.saturating_sub(keep)),
            AutoCompaction::Periodic(period) => self.sample(period, now, revision)?,
        };
        (wanted > Revision(0) && wanted != self.last).then_some(wanted)
    }

    /// Records a sample. Returns the revision of one period ago, if a compaction is due.
    fn sample(&mut self, period: u64, now: u64, revision: Revision) -> Option<Revision> {
        let oldest = self.samples.front().copied();
        self.samples.push_back(revision);
        if self.samples.len() as u64 > period / self.interval() + 1 {
            self.samples.pop_front();
        }
        oldest.filter(|_| now >= self.due)
    }

    /// Records that the compaction is done, by this or another caller.
    pub fn done(&mut self, now: u64, at: Revision) {
        self.last = at;
        if let AutoCompaction::Periodic(period) = self.mode {
            self.due = now.saturating_add(period.min(HOUR));
        }
    }
}
