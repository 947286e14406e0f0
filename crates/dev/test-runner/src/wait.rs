//! Waits for a condition by polling it.

use std::time::{Duration, Instant};

/// How long anything may take before a test gives up; generous, as the machine may be busy.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// The most polls within a time limit.
const POLLS: u32 = 600;

/// Polls until `poll` returns a value. Panics after `limit`.
#[track_caller]
pub fn eventually_some<T>(limit: Duration, what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(began.elapsed() < limit, "timed out waiting until {what}");
        std::thread::sleep(limit / POLLS);
    }
}

/// Polls until `is_true` holds. Panics after `limit`.
#[track_caller]
pub fn eventually(limit: Duration, what: &str, mut is_true: impl FnMut() -> bool) {
    eventually_some(limit, what, || is_true().then_some(()));
}

/// Awaits a condition, which may itself await. Panics after [`PATIENCE`]. It is a macro so that
/// only its callers depend on Tokio.
#[macro_export]
macro_rules! eventually {
    ($what:expr, $is_true:expr) => {{
        let waiting = async {
            while !$is_true {
                ::tokio::time::sleep(::std::time::Duration::from_millis(20)).await;
            }
        };
        let result = ::tokio::time::timeout($crate::wait::PATIENCE, waiting).await;
        assert!(result.is_ok(), "timed out waiting until {}", $what);
    }};
}
