//! Decides when to refresh a service account token.

use alloc::string::String;

use jiff::{SignedDuration, Timestamp};

/// A token is refreshed at this age, however long it is valid.
const MAX_AGE: SignedDuration = SignedDuration::from_hours(24);
/// No token is refreshed before this age, even if clock skew makes it look expired.
const MIN_AGE: SignedDuration = SignedDuration::from_mins(1);
/// The maximum jitter, which spreads out the token refreshes of Pods started together.
const MAX_JITTER_SECONDS: u64 = 10;

/// A token that was granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The token itself.
    pub text: String,
    /// When it was issued, by the node's clock.
    pub granted: Timestamp,
    /// The expiry time.
    pub expires: Timestamp,
    /// How long it was granted for.
    pub seconds: i64,
}

impl Token {
    /// When to refresh the token: at 80 % of its lifetime, or after a day at the latest. `seed`
    /// adds up to ten seconds of early jitter.
    pub fn renew_at(&self, seed: u64) -> Timestamp {
        let jitter = SignedDuration::from_secs((seed % MAX_JITTER_SECONDS).cast_signed());
        let life = SignedDuration::from_secs(self.seconds);
        let fifth = SignedDuration::from_secs(self.seconds * 20 / 100);
        let old = self.expires - life + MAX_AGE;
        let soonest = self.granted + MIN_AGE;
        ((self.expires - fifth).min(old) - jitter).max(soonest)
    }

    /// Whether the token has not expired.
    pub fn is_good(&self, now: Timestamp) -> bool {
        now <= self.expires
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn renewed_after(seconds: i64, seed: u64) -> i64 {
        let issued = Timestamp::UNIX_EPOCH;
        let expires = issued + SignedDuration::from_secs(seconds);
        let token = Token { text: String::new(), granted: issued, expires, seconds };
        assert!(token.is_good(expires) && !token.is_good(expires + SignedDuration::from_secs(1)));
        token.renew_at(seed).as_second()
    }

    #[test]
    fn token_is_renewed_at_80_percent_of_its_ttl_or_after_a_day() {
        for (seconds, seed, after) in [
            (600, 0, 480),
            (3607, 0, 2886),
            (3600, 13, 2877),
            (107_999, 0, 86_400),
            (10 * 86_400, 9, 86_391),
            (10, 0, 60),
        ] {
            assert_eq!(renewed_after(seconds, seed), after, "{seconds} {seed}");
        }
    }
}
