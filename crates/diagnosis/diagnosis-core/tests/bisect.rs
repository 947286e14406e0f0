//! The search for the revision at which a connection began to fail.

use knarr_diagnosis_core::{Bisection, Outcome};

const DENIED: Outcome = Outcome::Fails("ingress");

/// The result, and the number of traces.
fn search(newest: u64, floor: u64, at: impl Fn(u64) -> Outcome) -> ((u64, Option<Outcome>), u32) {
    let mut search = Bisection::new(newest, at(newest), floor);
    let mut traces = 0;
    while let Some(revision) = search.next_revision() {
        assert!((floor..newest).contains(&revision));
        search.record(revision, at(revision));
        traces += 1;
    }
    (search.finish(), traces)
}

#[test]
fn bisect_finds_any_revision_in_logarithmic_steps() {
    for first in (2..=300).chain([999_999, 1_000_000]) {
        for newest in [first, 1_000_000] {
            let (found, traces) =
                search(newest, 1, |at| if at < first { Outcome::Works } else { DENIED });
            assert_eq!(found, (first, Some(Outcome::Works)));
            assert!(traces <= 40, "{traces}");
        }
    }
}

#[test]
fn bisect_stops_at_its_floor_and_at_compacted_history() {
    assert_eq!(search(100, 40, |_| DENIED).0, (40, None));
    assert_eq!(search(100, 100, |_| DENIED), ((100, None), 0));
    let expired = |at| if at < 30 { Outcome::Gone } else { DENIED };
    assert_eq!(search(100, 1, expired).0, (30, Some(Outcome::Gone)));
}

#[test]
fn bisect_skips_an_earlier_unrelated_failure() {
    let at = |at| match at {
        ..500 => Outcome::Fails("pod"),
        500..510 => Outcome::Works,
        _ => DENIED,
    };
    assert_eq!(search(1000, 1, at).0, (510, Some(Outcome::Works)));
}
