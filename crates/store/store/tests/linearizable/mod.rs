//! Linearizability tests: concurrent clients write, read and watch on a single-threaded store, with
//! disk and clock faults by seed. Seeds also vary where history is kept (memory, disk or neither),
//! the memory budget, and automatic compaction.
//!
//! `run` executes one seed, `traffic` generates requests, and `check` is the checker. `bad` has
//! histories that it must reject, `naive` is its reference model, and `room` computes sizes.
//!
//! `KNARR_SEED=n` replays a seed and shows its history. `KNARR_SEEDS=n` sets the number of seeds.

mod bad;
pub(crate) mod check;
#[path = "../../../mvcc-core/tests/naive/mod.rs"]
pub(crate) mod naive;
mod room;
mod run;
pub(crate) mod traffic;

use std::panic::{AssertUnwindSafe, catch_unwind};

use knarr_store::sim::Fault;
use knarr_test_runner::seeds;
use run::{Coverage, Run};

const SEEDS: u64 = 4000;

fn seed(seed: u64) -> (u64, Coverage) {
    Run::new(seed, Fault::None).play()
}

/// The seeds that run by default.
#[test]
fn simulated_histories_are_linearizable() {
    seeds::for_each(SEEDS / 10, |number| _ = seed(number));
}

#[test]
fn simulated_histories_are_linearizable_for_all_seeds() {
    if let Some(only) = seeds::selected() {
        eprintln!("{:?}", seed(only));
        return;
    }
    let mut total = Coverage::default();
    seeds::for_each(SEEDS, |number| {
        let (_, mut seen) = seed(number);
        total.all().into_iter().zip(seen.all()).for_each(|(total, seen)| *total += *seen);
    });
    eprintln!("{total:?}");
    assert!(total.all().iter().all(|count| **count > 20), "the runs are too tame: {total:?}");
}

#[test]
fn simulation_is_deterministic_per_seed() {
    for number in 0..50 {
        assert_eq!(seed(number).0, seed(number).0, "seed {number}");
    }
    assert_ne!(seed(0).0, seed(1).0);
}

/// A test of the checker: with a disk that ignores syncs, runs must fail.
#[test]
fn checker_detects_a_disk_that_ignores_fsync() {
    let found = (0..20).filter(|&number| {
        catch_unwind(AssertUnwindSafe(|| Run::new(number, Fault::SyncLies).play())).is_err()
    });
    let found = found.count();
    assert!(found >= 12, "only {found} of 20 runs noticed");
}
