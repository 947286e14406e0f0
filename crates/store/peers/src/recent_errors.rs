//! Limits how often an error of incoming connections is logged. A refused member redials ten times
//! a second.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The minimum time between two log lines for the same host and error.
const INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of remembered errors. Further errors are always logged.
const CAPACITY: usize = 64;

/// The errors that were logged within the interval.
#[derive(Debug, Default)]
pub(crate) struct RecentErrors(BTreeMap<(IpAddr, String), Instant>);

impl RecentErrors {
    /// Whether to log this error. If so, it counts as logged.
    pub(crate) fn is_due(&mut self, host: IpAddr, error: String, now: Instant) -> bool {
        self.0.retain(|_, logged| now.duration_since(*logged) < INTERVAL);

        let key = (host, error);
        if self.0.contains_key(&key) {
            return false;
        }

        if self.0.len() < CAPACITY {
            self.0.insert(key, now);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: u8) -> IpAddr {
        IpAddr::from([198, 51, 100, number])
    }

    #[test]
    fn repeated_error_is_logged_once_per_interval_and_host() {
        let mut errors = RecentErrors::default();
        let start = Instant::now();

        assert!(errors.is_due(host(1), "refused".into(), start));
        assert!(!errors.is_due(host(1), "refused".into(), start + INTERVAL / 2));
        assert!(errors.is_due(host(2), "refused".into(), start + INTERVAL / 2));
        assert!(errors.is_due(host(1), "timed out".into(), start + INTERVAL / 2));
        assert!(errors.is_due(host(1), "refused".into(), start + INTERVAL));
    }

    #[test]
    fn errors_beyond_the_capacity_are_logged_but_not_remembered() {
        let mut errors = RecentErrors::default();
        let now = Instant::now();

        for number in 0..=u8::MAX {
            assert!(errors.is_due(host(number), "refused".into(), now));
        }
        assert_eq!(errors.0.len(), CAPACITY);
    }
}
