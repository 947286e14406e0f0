//! Remembers unavailable mirrors, so that not every pull waits for their connect timeout.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use knarr_os::sync::lock;

/// The back-off period of a failed mirror.
const SKIP_PERIOD: Duration = Duration::from_secs(120);

/// The expiry of each failure, by the mirror's endpoint.
#[derive(Default)]
pub(crate) struct FailedMirrors(Mutex<BTreeMap<String, Instant>>);

impl FailedMirrors {
    pub(crate) fn insert(&self, endpoint: String, now: Instant) {
        let mut expiries = lock(&self.0);
        expiries.retain(|_, expiry| now < *expiry);
        expiries.insert(endpoint, now + SKIP_PERIOD);
    }

    pub(crate) fn remove(&self, endpoint: &str) {
        lock(&self.0).remove(endpoint);
    }

    pub(crate) fn contains(&self, endpoint: &str, now: Instant) -> bool {
        lock(&self.0).get(endpoint).is_some_and(|expiry| now < *expiry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_expires_after_two_minutes() {
        let mirrors = FailedMirrors::default();
        let now = Instant::now();
        mirrors.insert("a".to_owned(), now);

        assert!(!mirrors.contains("b", now));
        assert!(mirrors.contains("a", now + Duration::from_secs(119)));
        assert!(!mirrors.contains("a", now + Duration::from_secs(120)));
    }
}
