//! Retries a request while the API server restarts or its store elects a leader.

use std::fmt::Display;
use std::time::Duration;

use knarr_api_core::{ClientError, Reason};
use tokio::time::Instant;
use tracing::warn;

use crate::Backoff;

/// How long a starting component waits for an API server that has gone away.
pub const START_TIMEOUT: Duration = Duration::from_mins(2);
const FIRST_DELAY: Duration = Duration::from_millis(100);
const MAX_DELAY: Duration = Duration::from_secs(7);

/// Whether the server did not answer, or answered that it is unavailable.
#[must_use]
pub fn is_transient(error: &ClientError) -> bool {
    matches!(error, ClientError::Unknown(_)) || error.is(Reason::ServiceUnavailable)
}

/// Repeats an idempotent request with exponential back-off while it fails transiently.
///
/// # Errors
/// The first error that is not transient, or the last one once `timeout` has passed.
pub async fn retry<T, E: Display, F: Future<Output = Result<T, E>>>(
    timeout: Duration,
    request: impl Fn() -> F,
    is_transient: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let start = Instant::now();
    let mut backoff = Backoff::new(FIRST_DELAY, MAX_DELAY);

    loop {
        match request().await {
            Err(error) if is_transient(&error) && start.elapsed() < timeout => {
                warn!(%error, "failed to reach the API server; will retry");
            }
            result => return result,
        }
        backoff.sleep().await;
    }
}

#[cfg(test)]
mod tests {
    use knarr_api_core::Status;

    use super::*;

    #[tokio::test]
    async fn retries_back_off_and_end_at_a_refusal_or_the_timeout() {
        let refused = |reason| ClientError::Refused(Status::new(reason, ""));
        for (timeout, expected) in [(60, Reason::Forbidden), (0, Reason::ServiceUnavailable)] {
            let start = Instant::now();
            let attempts = &std::cell::Cell::new(0);
            let request = || async move {
                Err::<(), _>(match attempts.replace(attempts.get() + 1) {
                    0 => refused(Reason::ServiceUnavailable),
                    1 => ClientError::Unknown("connection refused".to_owned()),
                    _ => refused(Reason::Forbidden),
                })
            };

            let result = retry(Duration::from_secs(timeout), request, is_transient).await;
            assert!(result.unwrap_err().is(expected));
            assert!(timeout == 0 || start.elapsed() >= FIRST_DELAY * 3, "no back-off");
        }
    }
}
