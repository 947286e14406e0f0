//! A whole group in one process, from a seed: members, disks, clocks and the network.
#![allow(clippy::print_stdout, reason = "a replay is read by a person")]

mod chaos;
mod check;
mod disk;
mod member;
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

/// A run stops after this many failed seeds.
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
                let writes = sum.0 + run.writes;
                let reads = sum.1 + run.reads;
                sum = (writes, reads, sum.2 + run.lost, sum.3 + run.epochs - 1);
                millis += run.millis;
            }
            Err(panic) => failed.push(format!("seed {seed}: {}", text(&*panic))),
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

/// A panic's message.
fn text(why: &dyn Any) -> &str {
    let text = why.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| why.downcast_ref::<&str>().copied()).unwrap_or_default()
}

#[test]
fn raft_invariants_hold_for_seeds_0_to_499() {
    seeds(0, 500);
}

#[test]
fn raft_invariants_hold_for_seeds_500_to_999() {
    seeds(500, 1000);
}

#[test]
fn raft_invariants_hold_for_seeds_1000_to_1499() {
    seeds(1000, 1500);
}

#[test]
fn raft_invariants_hold_for_seeds_1500_to_1999() {
    seeds(1500, 2000);
}

/// Regression seeds, which failed in longer runs.
#[test]
fn raft_invariants_hold_for_regression_seeds() {
    for seed in [14_258, 61_169] {
        chaos::run(seed, None);
    }
}

#[test]
fn simulation_is_deterministic_per_seed() {
    for seed in 0..10 {
        let [first, second] = [(); 2].map(|()| {
            let trace = Trace::default();
            chaos::run(seed, Some(trace.clone()));
            trace.take()
        });
        assert!(first.len() > 10_000 && first == second, "seed {seed}");
    }
}

/// Known consensus failure modes, one file each in `tests/scenarios`.
mod scenario {
    /// One test per script: `file`, or `file => test_name`.
    macro_rules! scenarios {
        (@test $file:ident) => {
            scenarios!(@test $file $file);
        };
        (@test $file:ident $name:ident) => {
            #[test]
            fn $name() {
                super::script::check(stringify!($file));
            }
        };
        ($($file:ident $(=> $name:ident)?)*) => {
            $(scenarios!(@test $file $($name)?);)*
        };
    }

    scenarios! {
        change_before_the_first_entry => new_leader_refuses_membership_changes_until_it_commits
        commit_without_its_entries => torn_append_does_not_commit_an_overwritten_entry
        disk_that_lied => member_that_lost_synced_entries_stops
        entry_of_an_earlier_term => earlier_term_entry_is_not_committed_by_replica_count
        group_of_one => single_member_acknowledges_only_synced_entries
        joint_change_outlives_its_leader => next_leader_completes_a_joint_change
        late_timeout_now => stale_timeout_now_is_ignored
        leader_that_hears_nothing => leader_that_receives_no_responses_steps_down
        leader_that_leaves => removed_leader_leads_until_a_successor_takes_over
        learner_promotion_in_a_joint_change => leader_is_elected_during_a_joint_learner_promotion
        lease_after_transfer => leadership_transfer_ends_the_read_lease
        lease_of_who_does_not_hear => follower_refuses_votes_during_the_leader_lease
        lost_city => promoted_remote_member_supersedes_the_old_epoch
        lost_with_the_only_copy => witness_allows_election_after_an_uncommitted_entry_is_lost
        one_disk => witness_refuses_a_candidate_missing_acknowledged_entries
        preferred_site => leadership_returns_to_the_preferred_member
        questions_are_no_answers => read_index_requests_do_not_count_as_append_responses
        removed_leader => removed_leader_leads_until_its_removal_is_replicated
        return_of_a_lonely_member => returning_or_removed_member_does_not_disrupt_the_leader
        slow_disk => leader_with_a_stalled_disk_gives_up_leadership
        snapshot_that_was_torn => torn_snapshot_install_does_not_apply_an_overwritten_entry
        snapshot_and_appends => snapshot_transfer_completes_during_concurrent_appends
        two_members_and_a_witness => two_members_and_a_witness_survive_the_loss_of_either
        vote_that_was_not_synced => vote_is_not_sent_before_it_is_synced
        witness_is_never_ahead => witness_is_never_ahead_of_the_surviving_member
    }
}

/// The entry point of `cargo xtask sim`.
#[test]
#[ignore = "run by `cargo xtask sim`"]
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
