//! A whole group in one process, from a seed: members, disks, clocks and the network.
#![allow(clippy::print_stdout, reason = "a replay is read by a person")]

mod chaos;
mod check;
mod disk;
mod member;
mod random;
mod script;
mod world;

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind, set_hook, take_hook};

use knarr_raft_core::{Body, Message};

use self::world::Trace;

/// A message in one line.
fn show(message: &Message) -> String {
    let Message { term, body, .. } = message;
    match body {
        Body::Append { prev, entries, commit } => {
            let end = prev.index + entries.len() as u64;
            format!("term {term}: append after {prev} to {end}, commit {commit}")
        }
        body => format!("term {term}: {body:?}"),
    }
}

/// So many failures are enough to look at.
const ENOUGH: usize = 10;

/// Runs many seeds, and names those that fail.
fn seeds(from: u64, to: u64) {
    let mut sum = (0, 0, 0, 0);
    let mut millis = 0;
    let mut failed = Vec::new();
    set_hook(Box::new(|_| {}));
    for seed in from..to {
        match catch_unwind(|| chaos::run(seed, None)) {
            Ok(run) => {
                let (writes, reads) = (sum.0 + run.writes, sum.1 + run.reads);
                sum = (writes, reads, sum.2 + run.lost, sum.3 + run.epochs - 1);
                millis += run.millis;
            }
            Err(why) => failed.push(format!("seed {seed}: {}", text(&*why))),
        }
        if failed.len() == ENOUGH {
            break;
        }
    }
    drop(take_hook());
    println!("writes, reads, members lost for good, promotions: {sum:?}");
    println!("simulated time: {} s ({:.2} h)", millis / 1000, millis as f64 / 3_600_000.0);
    let failed = failed.join("\n");
    assert!(failed.is_empty(), "\n{failed}\nreplay one with `cargo xtask sim --seed N`");
    assert!(sum.0 > 20 * (to - from), "clients get something done");
}

/// What a panic said.
fn text(why: &dyn Any) -> &str {
    let text = why.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| why.downcast_ref::<&str>().copied()).unwrap_or_default()
}

#[test]
fn seeds_from_0() {
    seeds(0, 500);
}

#[test]
fn seeds_from_500() {
    seeds(500, 1000);
}

#[test]
fn seeds_from_1000() {
    seeds(1000, 1500);
}

#[test]
fn seeds_from_1500() {
    seeds(1500, 2000);
}

/// Longer runs failed with these.
#[test]
fn seeds_that_failed() {
    for seed in [14_258, 61_169] {
        chaos::run(seed, None);
    }
}

#[test]
fn the_same_seed_twice_is_the_same_to_the_byte() {
    for seed in 0..10 {
        let [first, second] = [(); 2].map(|()| {
            let trace = Trace::default();
            chaos::run(seed, Some(trace.clone()));
            trace.take()
        });
        assert!(first.len() > 10_000 && first == second, "seed {seed}");
    }
}

/// Known faults of consensus, one file each in `tests/scenarios`.
mod scenario {
    macro_rules! scenarios {
        ($($name:ident)*) => {
            $(
                #[test]
                fn $name() {
                    super::script::check(stringify!($name));
                }
            )*
        };
    }

    scenarios! {
        change_before_the_first_entry
        commit_without_its_entries
        disk_that_lied
        entry_of_an_earlier_term
        group_of_one
        joint_change_outlives_its_leader
        late_timeout_now
        leader_that_hears_nothing
        leader_that_leaves
        learner_promotion_in_a_joint_change
        lease_after_transfer
        lease_of_who_does_not_hear
        lost_city
        lost_with_the_only_copy
        one_disk
        preferred_site
        questions_are_no_answers
        removed_leader
        return_of_a_lonely_member
        slow_disk
        snapshot_that_was_torn
        snapshot_and_appends
        two_members_and_a_witness
        vote_that_was_not_synced
        witness_is_never_ahead
    }
}

/// `cargo xtask sim` runs it.
#[test]
#[ignore = "replays what it is told"]
fn replay() {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let from = number("KNARR_SIM_FROM").expect("`cargo xtask sim` says which seeds");
    if let Some(to) = number("KNARR_SIM_TO") {
        return seeds(from, to);
    }
    let trace = Trace::default();
    let run = catch_unwind(AssertUnwindSafe(|| chaos::run(from, Some(trace.clone()))));
    println!("{}", trace.borrow());
    println!("{:?}", run.unwrap_or_else(|why| resume_unwind(why)));
}
