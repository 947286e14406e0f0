//! Exponential back-off with jitter, as in client-go's reflector.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// Delays that double. Each is stretched at random by up to 100 %, so that clients which failed
/// together, as when the API server restarts, do not retry together.
#[derive(Clone, Debug)]
pub struct Backoff {
    delay: Duration,
    max: Duration,
}

impl Backoff {
    /// A back-off from `first` up to `max`, which must be at least twice `first`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { delay: first, max }
    }

    /// Waits for the next delay.
    pub async fn sleep(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    pub(crate) fn next_delay(&mut self) -> Duration {
        let permille = (RandomState::new().hash_one(()) % 1000) as u32;
        let delay = self.delay + self.delay * permille / 1000;
        self.delay = (self.delay * 2).min(self.max / 2);
        delay
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn delays_double_up_to_the_limit_with_jitter() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
        for least in [1, 2, 4, 4] {
            assert!((least..least * 2).contains(&backoff.next_delay().as_secs()));
        }
        assert!((0..100).map(|_| backoff.next_delay()).collect::<BTreeSet<_>>().len() > 1);
    }
}
