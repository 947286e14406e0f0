//! Chooses the revision at which a recovered store continues.
//!
//! Clients may have seen revisions that the recovered state lacks, also from an earlier recovery of
//! the same state. If one is reused, a watch resumes without a relist and misses changes. No state
//! records those revisions, so the clock is the bound: a recovery continues at the time in
//! microseconds, and no store makes a million revisions a second. Rejected alternative: a constant
//! bump, as etcd's `--bump-revision`, gives two recoveries of one backup the same revisions.

use crate::model::Revision;

/// 2026-01-01 in milliseconds. A clock before it was never set.
const EARLIEST_MS: u64 = 1_767_225_600_000;
/// The minimum revision bump if the clock is unusable: the value in etcd's documentation.
pub const BUMP: u64 = 1_000_000_000;
/// The most that an unusable clock adds to [`BUMP`]: 11 days in microseconds.
const MAX_SPREAD: u64 = 1_000_000_000_000;

impl Revision {
    /// The revision at which a store at this revision continues if it is recovered at `wall_ms`.
    #[must_use]
    pub fn after_recovery(self, wall_ms: u64) -> Self {
        let micros = wall_ms.saturating_mul(1000);
        if wall_ms >= EARLIEST_MS && micros > self.0 {
            return Self(micros);
        }
        // The clock is wrong, or was wrong at an earlier recovery. It still varies between
        // recoveries, so it keeps their revisions apart.
        Self(self.0.saturating_add(BUMP + micros % MAX_SPREAD))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;
    /// An upper bound of a store's writes per second.
    const WRITES: u64 = 500_000;

    #[test]
    fn later_recovery_of_any_backup_passes_all_earlier_revisions() {
        let mut backups = alloc::vec![Revision(5), Revision(3 * BUMP)];
        let mut newest = 3 * BUMP;
        for (second, backup) in (0..).zip([0, 0, 2, 2, 1, 4, 0]) {
            let start = backups[backup].after_recovery(NOW + second * 1000);
            assert!(start.0 > newest, "recovery {second}");
            newest = start.0 + WRITES;
            backups.push(Revision(start.0 + 1));
        }
    }

    #[test]
    fn recoveries_with_a_wrong_clock_advance_and_differ() {
        for (state, wall_ms) in [(Revision(5), 30_000), (Revision(NOW * 2000), NOW)] {
            let first = state.after_recovery(wall_ms);
            assert!(first.0 >= state.0 + BUMP);
            assert!(state.after_recovery(wall_ms + 1000).0 > first.0 + WRITES);
        }
    }
}
