//! Runs a simulation once per seed. `KNARR_SEED=n` replays one seed, and `KNARR_SEEDS=n` sets the
//! number of seeds. `KNARR_SIM_SEED` and `KNARR_SIM_SEEDS` are aliases.

use std::env;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// The seed to replay, if one is selected.
pub fn selected() -> Option<u64> {
    variable("SEED")
}

/// Runs the selected seed, or else the seeds from 0, `default_count` of them unless configured.
/// A panic ends the run, and prints how to replay its seed.
pub fn for_each(default_count: u64, mut run: impl FnMut(u64)) {
    let range = 0..variable("SEEDS").unwrap_or(default_count);
    let seeds = selected().map_or_else(|| Vec::from_iter(range), |seed| vec![seed]);
    for seed in seeds {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(seed))) {
            eprintln!("to replay, run this test with KNARR_SEED={seed}");
            resume_unwind(panic);
        }
    }
}

fn variable(name: &str) -> Option<u64> {
    let text = env::var(format!("KNARR_{name}")).or_else(|_| env::var(format!("KNARR_SIM_{name}")));
    Some(text.ok()?.parse().expect("a seed or a count is a number"))
}
