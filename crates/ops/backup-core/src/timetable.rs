//! Decides when a server makes its next scheduled backup, and with what content.
//!
//! Every time in the schedule gets an attempt, and a failed one is retried in between. A backup
//! with volumes can fail after hours, so its retries back off. Meanwhile the control plane is
//! backed up alone.

use jiff::{SignedDuration, Timestamp};

/// The pause after a first failure, and after every failure of a backup without volumes.
const RETRY: SignedDuration = SignedDuration::from_mins(10);
const MAX_RETRY: SignedDuration = SignedDuration::from_hours(24);

/// What a backup holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The control plane alone.
    ControlPlane,
    /// The control plane and the machine's local volumes.
    WithVolumes,
}

/// The backups that are pending.
#[derive(Debug)]
pub struct Timetable {
    configured: Scope,
    /// The time of the next backup as configured; `None` if the schedule has ended.
    due: Option<Timestamp>,
    /// The time of a backup of the control plane that stands in for a failed one with volumes.
    fallback_due: Option<Timestamp>,
    /// The pause after the next failure of a backup as configured.
    backoff: SignedDuration,
}

impl Timetable {
    /// `first` is the time of the first backup, if there is one.
    pub fn new(configured: Scope, first: Option<Timestamp>) -> Self {
        Self { configured, due: first, fallback_due: None, backoff: RETRY }
    }

    /// Whether no backup will ever be due.
    pub fn has_ended(&self) -> bool {
        self.due.is_none() && self.fallback_due.is_none()
    }

    /// The backup to make now, if any. `next` is the schedule's first time after `now`.
    pub fn poll(&mut self, now: Timestamp, next: Option<Timestamp>) -> Option<Scope> {
        let has_come = |time: Option<Timestamp>| time.is_some_and(|time| time <= now);
        if has_come(self.fallback_due) {
            return Some(Scope::ControlPlane);
        }
        if has_come(self.due) {
            return Some(self.configured);
        }

        // The clock may have been set back.
        self.due = self.due.min(next);
        None
    }

    /// Records a backup that has just succeeded. `next` is the schedule's next time.
    pub fn handle_success(&mut self, scope: Scope, next: Option<Timestamp>) {
        self.fallback_due = None;
        if scope == self.configured {
            self.due = next;
            self.backoff = RETRY;
        }
    }

    /// Records an incomplete backup at `now` that is worth repeating. It needs no fallback.
    pub fn repeat_soon(&mut self, now: Timestamp, next: Option<Timestamp>) {
        self.fallback_due = None;
        self.due = next.map(|next| next.min(now + RETRY));
    }

    /// Records a backup that has failed at `now`. `next` is the schedule's next time.
    pub fn handle_failure(&mut self, scope: Scope, now: Timestamp, next: Option<Timestamp>) {
        if scope != self.configured {
            self.fallback_due = Some(now + RETRY);
            return;
        }

        self.due = next.map(|next| next.min(now + self.backoff));
        if scope == Scope::WithVolumes {
            self.fallback_due = Some(now);
            self.backoff = MAX_RETRY.min(self.backoff * 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::Scope::{ControlPlane, WithVolumes};
    use super::*;

    fn at(minute: i64) -> Timestamp {
        Timestamp::from_second(minute * 60).unwrap()
    }

    /// Runs a schedule with a period until the minute `end`. Returns the minutes of the attempts
    /// with volumes, and of those without.
    fn attempts(
        configured: Scope,
        period: i64,
        end: i64,
        succeeds: impl Fn(Scope, i64) -> bool,
    ) -> [Vec<i64>; 2] {
        let mut timetable = Timetable::new(configured, Some(at(0)));
        let mut attempts = [Vec::new(), Vec::new()];
        for minute in 0..end {
            let next = Some(at((minute / period + 1) * period));
            while let Some(scope) = timetable.poll(at(minute), next) {
                attempts[usize::from(scope == ControlPlane)].push(minute);
                match succeeds(scope, minute) {
                    true => timetable.handle_success(scope, next),
                    false => timetable.handle_failure(scope, at(minute), next),
                }
            }
        }
        attempts
    }

    #[test]
    fn failing_volumes_back_off_to_the_schedule_and_the_control_plane_is_backed_up() {
        let [with_volumes, alone] = attempts(WithVolumes, 360, 1441, |it, _| it == ControlPlane);
        assert_eq!(with_volumes, [0, 10, 30, 70, 150, 310, 360, 720, 1080, 1440]);
        assert_eq!(alone, with_volumes);
    }

    #[test]
    fn incomplete_backup_is_repeated_without_a_fallback() {
        let mut timetable = Timetable::new(WithVolumes, Some(at(0)));
        timetable.repeat_soon(at(0), Some(at(360)));
        assert_eq!(timetable.poll(at(9), Some(at(360))), None);
        assert_eq!(timetable.poll(at(10), Some(at(360))), Some(WithVolumes));
    }

    #[test]
    fn success_resets_the_backoff() {
        let [with_volumes, _] = attempts(WithVolumes, 100, 115, |_, minute| minute == 30);
        assert_eq!(with_volumes, [0, 10, 30, 100, 110]);
    }

    #[test]
    fn backoff_is_at_most_a_day() {
        let [with_volumes, _] = attempts(WithVolumes, 10_000, 6000, |it, _| it == ControlPlane);
        assert!(with_volumes.ends_with(&[1270, 2550, 3990, 5430]), "{with_volumes:?}");
    }

    #[test]
    fn control_plane_is_retried_every_ten_minutes_until_it_succeeds() {
        let recovers = |scope, minute| scope == ControlPlane && minute >= 45;
        assert_eq!(attempts(ControlPlane, 360, 69, recovers)[1], [0, 10, 20, 30, 40, 50]);

        let [with_volumes, mut alone] = attempts(WithVolumes, 360, 69, recovers);
        alone.dedup();
        assert_eq!(with_volumes, [0, 10, 30]);
        assert_eq!(alone, [0, 10, 20, 30, 40, 50]);
    }

    #[test]
    fn clock_that_is_set_back_does_not_delay_the_schedule() {
        let mut timetable = Timetable::new(ControlPlane, Some(at(1000)));
        assert_eq!(timetable.poll(at(0), Some(at(60))), None);
        assert_eq!(timetable.poll(at(60), Some(at(120))), Some(ControlPlane));
    }
}
