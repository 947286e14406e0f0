//! The retry policy for external services.
//!
//! An operation has one [`Retries`], in the loop that can sign or resume its request. Nothing below
//! that loop retries, because nested retries multiply.

use std::time::Duration;

use http::HeaderMap;
use http::header::RETRY_AFTER;
use jiff::fmt::rfc2822::DateTimeParser;
use knarr_os::clock::now;

const FIRST_DELAY: Duration = Duration::from_millis(250);
const MAX_TOTAL_DELAY: Duration = Duration::from_secs(30);

/// Exponential backoff, with limits on the attempts and on the sum of the delays.
pub struct Retries {
    retries_left: u32,
    delay_left: Duration,
    backoff: Duration,
}

impl Retries {
    /// `attempts` includes the first one.
    pub fn new(attempts: u32) -> Self {
        let retries_left = attempts.saturating_sub(1);
        Self { retries_left, delay_left: MAX_TOTAL_DELAY, backoff: FIRST_DELAY }
    }

    /// Waits for the next attempt. Returns false at once if none is left, or if the server asks for
    /// a longer delay than the limit allows.
    pub async fn wait(&mut self, retry_after: Option<Duration>) -> bool {
        let Some(delay) = self.next_delay(retry_after) else { return false };
        tokio::time::sleep(delay).await;
        true
    }

    fn next_delay(&mut self, retry_after: Option<Duration>) -> Option<Duration> {
        let delay = retry_after.unwrap_or(self.backoff);
        self.retries_left = self.retries_left.checked_sub(1)?;
        self.delay_left = self.delay_left.checked_sub(delay)?;
        self.backoff = self.backoff.saturating_mul(2);
        Some(delay)
    }
}

/// Whether a request that got this status may succeed later.
pub fn is_transient_status(status: u16) -> bool {
    matches!(status, 408 | 429 | 500..)
}

/// The delay in `Retry-After`, which has seconds or a date.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    parse_retry_after(headers.get(RETRY_AFTER)?.to_str().ok()?, now().as_second())
}

fn parse_retry_after(value: &str, now: i64) -> Option<Duration> {
    let seconds = match value.parse::<u32>() {
        Ok(seconds) => i64::from(seconds),
        Err(_) => DateTimeParser::new().parse_timestamp(value).ok()?.as_second() - now,
    };
    u64::try_from(seconds).ok().map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_and_total_delay_are_limited() {
        let delays = |retry_after: Option<u64>| {
            let mut retries = Retries::new(5);
            let next = || retries.next_delay(retry_after.map(Duration::from_secs));
            std::iter::from_fn(next).map(|delay| delay.as_millis()).collect::<Vec<_>>()
        };

        assert_eq!(delays(None), [250, 500, 1000, 2000]);
        assert_eq!(delays(Some(12)), [12_000, 12_000]);
        assert!(delays(Some(21_600)).is_empty());
    }

    /// The examples of RFC 9110, section 10.2.3.
    #[test]
    fn retry_after_has_seconds_or_a_date() {
        let seconds = |value| parse_retry_after(value, 946_684_790).map(|delay| delay.as_secs());
        assert_eq!(seconds("Fri, 31 Dec 1999 23:59:59 GMT"), Some(9));
        assert_eq!(seconds("120"), Some(120));
        assert_eq!(seconds("soon"), None);
    }
}
