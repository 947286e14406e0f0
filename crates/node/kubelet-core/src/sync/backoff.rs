//! Back-off for container restarts (CrashLoopBackOff): 0, 10 s, 20 s, … 5 min. Also image pull
//! back-off (ImagePullBackOff).
//!
//! As in upstream's `doBackOff`, the delay counts from the container's last exit. For a container
//! killed after a failed probe, that is the exit of its previous instance, so the first two or
//! three restarts after failed probes are immediate.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::string::String;

use jiff::{SignedDuration, Timestamp};
use knarr_oci_core::cri::ContainerStatus;

const FIRST_SECONDS: i64 = 10;
const MAX_SECONDS: i64 = 300;
/// The back-off resets if a container exits more than this long after it was allowed to restart.
const FORGIVEN_AFTER_SECONDS: i64 = 600;
const NANOS: i64 = 1_000_000_000;

/// The CrashLoopBackOff state of a Pod's containers. Soft state: if lost, it is estimated from the
/// restart count.
#[derive(Clone, Debug, Default)]
pub struct Backoffs {
    records: BTreeMap<String, Record>,
    reported: BTreeMap<String, u32>,
    waits: BTreeMap<String, String>,
}

/// The back-off decision after a container's exit.
#[derive(Clone, Copy, Debug)]
struct Record {
    attempt: u32,
    wait: i64,
    /// The back-off window for the container's next instance.
    next: Option<Window>,
}

/// The restart delay, counted from the container's last exit.
#[derive(Clone, Copy, Debug)]
struct Window {
    seconds: i64,
    /// When the window got this length, in nanoseconds.
    since: i64,
}

/// Why a container instance ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ending<'a> {
    Exited,
    /// Killed for a failed probe. Holds the previous instance.
    Killed(Option<&'a ContainerStatus>),
}

impl Window {
    /// The longer back-off window after another restart.
    fn longer(before: Option<Window>, since: i64) -> Option<Window> {
        let seconds = before.map_or(FIRST_SECONDS, |old| (old.seconds * 2).min(MAX_SECONDS));
        Some(Window { seconds, since })
    }

    /// The window for an exit at this time; `None` if it has expired.
    fn at(self, end: i64) -> Option<Window> {
        (end - self.since <= FORGIVEN_AFTER_SECONDS * NANOS).then_some(self)
    }
}

impl Backoffs {
    /// Records the back-off after this container's exit; true if it has not been reported yet.
    pub(crate) fn first_wait(&mut self, name: &str, ended: &ContainerStatus) -> bool {
        let attempt = ended.metadata.attempt;
        self.reported.insert(name.to_owned(), attempt) != Some(attempt)
    }

    /// Records a container's waiting message; true if it differs from the last one.
    pub(crate) fn is_new_message(&mut self, name: &str, event_key: &str) -> bool {
        self.waits.insert(name.to_owned(), event_key.to_owned()).as_deref() != Some(event_key)
    }

    /// When an ended container may restart, and its delay in seconds.
    pub(crate) fn next_start(
        &mut self,
        name: &str,
        ended: &ContainerStatus,
        ending: Ending<'_>,
        now: Timestamp,
    ) -> (Timestamp, i64) {
        let attempt = ended.metadata.attempt;
        let record = match self.records.get(name) {
            Some(record) if record.attempt == attempt => *record,
            Some(record) => next_record(record.next, ended, ending),
            None => next_record(guessed(ended), ended, ending),
        };
        self.records.insert(name.to_owned(), record);

        let finished_at =
            Timestamp::from_nanosecond(i128::from(ended.finished_at)).unwrap_or_default();
        (delay_end(finished_at, SignedDuration::from_secs(record.wait), now), record.wait)
    }
}

/// The end of a delay that began at `since`. If that is in the future, the clock was set back by
/// an unknown amount, and the delay is over.
pub(crate) fn delay_end(since: Timestamp, delay: SignedDuration, now: Timestamp) -> Timestamp {
    if since > now { now } else { since.saturating_add(delay).unwrap_or(since) }
}

fn next_record(window: Option<Window>, ended: &ContainerStatus, ending: Ending<'_>) -> Record {
    let attempt = ended.metadata.attempt;
    let finished_at = ended.finished_at;
    let last_exit_at = match ending {
        Ending::Exited => finished_at,
        Ending::Killed(Some(before)) => before.finished_at,
        // The container has no earlier exit, so it restarts at once and the window is unchanged.
        Ending::Killed(None) => return Record { attempt, wait: 0, next: window },
    };

    let window_at_last_exit = window.and_then(|window| window.at(last_exit_at));
    let in_backoff = window_at_last_exit
        .is_some_and(|window| finished_at - last_exit_at < window.seconds * NANOS);
    if !in_backoff {
        return Record { attempt, wait: 0, next: Window::longer(window_at_last_exit, finished_at) };
    }

    // Once the container has exited, for any reason, the delay counts from that exit.
    let window_at_exit = window.and_then(|window| window.at(finished_at));
    let wait = window_at_exit.map_or(0, |window| window.seconds);
    Record { attempt, wait, next: Window::longer(window_at_exit, finished_at + wait * NANOS) }
}

/// Estimates a container's window from its restart count.
fn guessed(ended: &ContainerStatus) -> Option<Window> {
    let doubled = ended.metadata.attempt.checked_sub(1)?;
    let seconds = (FIRST_SECONDS << doubled.min(10)).min(MAX_SECONDS);
    // A container that failed to start has no start time.
    let since = if ended.started_at == 0 { ended.finished_at } else { ended.started_at };
    Some(Window { seconds, since })
}

/// When to retry an image pull after `times` consecutive failures: 10, 20, … 300 seconds later.
pub(crate) fn pull_again_at(failed: Timestamp, times: u32, now: Timestamp) -> Timestamp {
    let wait = (FIRST_SECONDS << times.saturating_sub(1).min(10)).min(MAX_SECONDS);
    delay_end(failed, SignedDuration::from_secs(wait), now)
}

/// When to retry a step after `times` consecutive failures: 1, 2, 4, … 300 seconds later.
pub(crate) fn retry_at(failed: Timestamp, times: u32, now: Timestamp) -> Timestamp {
    let wait = (1_i64 << times.saturating_sub(1).min(10)).min(MAX_SECONDS);
    delay_end(failed, SignedDuration::from_secs(wait), now)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a container that restarts as soon as the back-off allows.
    struct Runs {
        backoffs: Backoffs,
        last: Option<ContainerStatus>,
        start: i64,
    }

    impl Runs {
        fn new() -> Self {
            Runs { backoffs: Backoffs::default(), last: None, start: 0 }
        }

        fn wait(&mut self, seconds: i64, killed: bool) -> i64 {
            let attempt = self.last.as_ref().map_or(0, |last| last.metadata.attempt + 1);
            let started_at = self.start * NANOS;
            let finished_at = started_at + seconds * NANOS;
            let mut run = ContainerStatus { started_at, finished_at, ..Default::default() };
            run.metadata.attempt = attempt;
            let ending = if killed { Ending::Killed(self.last.as_ref()) } else { Ending::Exited };
            let (at, wait) = self.backoffs.next_start("a", &run, ending, Timestamp::MAX);
            let again = self.backoffs.next_start("a", &run, ending, Timestamp::MAX);
            assert_eq!(again, (at, wait), "asking twice changes nothing");
            (self.start, self.last) = (at.as_second(), Some(run));
            wait
        }
    }

    #[test]
    fn restart_backoff_doubles_and_resets_after_a_long_run() {
        let mut runs = Runs::new();
        assert_eq!([1; 8].map(|ran| runs.wait(ran, false)), [0, 10, 20, 40, 80, 160, 300, 300]);
        assert_eq!(runs.wait(600, false), 300, "ten minutes are not enough");
        assert_eq!(runs.wait(601, false), 0, "a longer run clears the record");
        assert_eq!(runs.wait(1, false), 10);
    }

    /// Worked out by hand from upstream's `doBackOff` and `flowcontrol.Backoff`.
    #[test]
    fn backoff_after_a_probe_kill_counts_from_the_previous_exit() {
        let mut runs = Runs::new();
        assert_eq!([3; 5].map(|ran| runs.wait(ran, true)), [0, 0, 10, 20, 40]);
        let mut runs = Runs::new();
        assert_eq!([15; 6].map(|ran| runs.wait(ran, true)), [0, 0, 0, 20, 40, 80]);
        let mut runs = Runs::new();
        assert_eq!(
            [(3, false), (3, true), (3, false)].map(|(ran, is_killed)| runs.wait(ran, is_killed)),
            [0, 10, 20]
        );
    }

    #[test]
    fn lost_backoff_is_estimated_from_the_restart_count() {
        let mut run = ContainerStatus { finished_at: NANOS, ..Default::default() };
        run.metadata.attempt = 2;
        assert_eq!(Backoffs::default().next_start("a", &run, Ending::Exited, Timestamp::MAX).1, 20);
    }
}
