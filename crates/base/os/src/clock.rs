//! Wall-clock time and sleeps, for certificate and token renewal.
//!
//! Credentials expire by the wall clock, which keeps running while a machine is suspended and may
//! be stepped. Monotonic timers see neither, so these sleeps poll.

use std::time::{Duration, SystemTime};

use jiff::{SignedDuration, Timestamp};

/// How often the wall clock and credential files are polled.
pub const POLL: Duration = Duration::from_secs(5);
/// The smallest backward clock step that matters. Backdated certificates cover smaller ones.
const CLOCK_STEP: SignedDuration = SignedDuration::from_secs(60);

/// Sleeps until a wall-clock time, and for [`POLL`] at least. Returns early when the clock is set
/// back, after which credentials may not be valid yet.
pub async fn sleep_until(time: Timestamp) {
    let mut latest = now();
    loop {
        tokio::time::sleep(POLL).await;
        let now = now();
        if now >= time || latest.duration_since(now) > CLOCK_STEP {
            return;
        }
        latest = latest.max(now);
    }
}

/// Sleeps for the interval between two checks of certificates, or until the wall clock steps.
pub async fn until_next_check(interval: Duration) {
    match now().checked_add(interval) {
        Ok(time) if interval > POLL => sleep_until(time).await,
        _ => tokio::time::sleep(interval).await,
    }
}

/// The current time, truncated to seconds.
pub fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_second(since.as_secs().cast_signed()).unwrap_or_default()
}
