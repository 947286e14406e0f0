//! Deterministic simulation of a Raft group in one process, with seeded disk, clock and network
//! faults. The `linearizable` checker verifies the responses to the clients of all members.
//!
//! `chaos` has the faults and the checker; `operator` and `rotations` have operator actions, on a
//! `fleet` of machines that start as the binary does. A seed names one run of each.
//!
//! `cargo xtask sim --stores --seed N` replays one seed, `--seeds FROM..TO` runs many.

mod chaos;
mod clients;
mod failover;
mod fleet;
mod operator;
mod recovery;
mod rotations;
mod scenarios;
mod world;

use std::ops::Range;
use std::panic::catch_unwind;

use crate::linearizable::{check, naive, traffic};
use chaos::{Coverage, run};

/// The number of event kinds that [`Coverage`] counts.
const KINDS: usize = 26;
const OPERATOR_KINDS: usize = 16;
const ROTATION_KINDS: usize = 10;

fn from_env(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().expect("a number"))
}

/// Whether a single seed is being replayed.
fn is_replay() -> bool {
    from_env("KNARR_SIM_FROM").is_some() && from_env("KNARR_SIM_TO").is_none()
}

/// Runs many seeds, and names those that fail.
fn seeds(seeds: Range<u64>, run: fn(u64) -> Coverage) -> Coverage {
    let mut total = Coverage::default();
    let mut failed = Vec::new();
    for seed in seeds {
        match catch_unwind(|| run(seed)) {
            Ok(seen) => {
                seen.0.into_iter().for_each(|(what, n)| *total.0.entry(what).or_default() += n);
            }
            Err(_) => {
                eprintln!("replay with: cargo xtask sim --stores --seed {seed}");
                failed.push(seed);
            }
        }
    }

    eprintln!("{total:?}");
    assert!(failed.is_empty(), "seeds {failed:?} failed");
    total
}

fn members_are_one_store(range: Range<u64>) {
    let often =
        seeds(range, |seed| run(seed).1).0.into_values().filter(|count| *count > 20).count();
    assert_eq!(often, KINDS, "the runs are too tame");
}

#[test]
fn group_is_linearizable_for_seeds_0_to_249() {
    members_are_one_store(0..250);
}

#[test]
fn group_is_linearizable_for_seeds_250_to_499() {
    members_are_one_store(250..500);
}

/// Seeds that failed in longer runs.
#[test]
fn group_is_correct_for_regression_seeds() {
    operator::run(2051);
    for seed in [2208, 2603, 2640, 2698] {
        run(seed);
    }
}

#[test]
fn operators_cannot_split_a_group() {
    let often = seeds(0..30, operator::run).0.into_values().filter(|count| *count > 2).count();
    assert_eq!(often, OPERATOR_KINDS, "the runs are too tame");
}

#[test]
fn rotations_lose_no_secret_and_revive_no_ca() {
    let often = seeds(0..20, rotations::run).0.into_values().filter(|count| *count > 2).count();
    assert_eq!(often, ROTATION_KINDS, "the runs are too tame");
}

#[test]
fn simulation_is_deterministic_per_seed() {
    for seed in 0..10 {
        assert_eq!(run(seed).0, run(seed).0, "seed {seed}");
    }
    assert_ne!(run(0).0, run(1).0);
}

/// `cargo xtask sim --stores` runs it.
#[test]
#[ignore = "run by `cargo xtask sim`"]
fn replay() {
    let from = from_env("KNARR_SIM_FROM").expect("`cargo xtask sim` says which seeds");
    let range = from..from_env("KNARR_SIM_TO").unwrap_or(from + 1);
    seeds(range.clone(), operator::run);
    seeds(range.clone(), rotations::run);
    seeds(range, |seed| run(seed).1);
}
