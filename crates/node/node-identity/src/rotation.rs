//! The loop that renews and reloads certificates.

use std::time::Duration;

use knarr_os::clock::until_next_check;

use crate::Error;

/// The longest pause after a failure.
pub(crate) const RETRY: Duration = Duration::from_secs(10);

/// Runs `check` every `interval`, and sooner after a failure or a step of the wall clock. Never
/// returns. A success is always followed by the whole interval: a new certificate may be due at
/// once, if this clock is behind the signer's.
pub(crate) async fn repeat<F: Future<Output = Result<(), Error>>>(
    interval: Duration,
    check: impl Fn() -> F,
    report: impl Fn(Error),
) {
    loop {
        match check().await.map_err(&report) {
            Ok(()) => until_next_check(interval).await,
            Err(()) => tokio::time::sleep(interval.min(RETRY)).await,
        }
    }
}
