//! Limits how fast a client opens watches while the server is unreachable or overloaded.
//!
//! A node has dozens of watches. If each retried on its own after a server restart, thousands of
//! nodes would keep the server busy with rejecting them, and it would never catch up.

use std::sync::Mutex;
use std::time::Duration;

use knarr_sync::lock;
use tokio::time::{Instant, timeout};

use crate::{Backoff, ClientError};

/// How long after a failure watches are opened one at a time.
const PACED_FOR: Duration = Duration::from_secs(60);
/// The pause of all watches after a 429.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// The longest that one attempt holds up the others. Flow control queues a request for 15 seconds.
const MAX_TURN: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(crate) struct WatchPacer {
    last_failure: Mutex<Option<Instant>>,
    /// Held during an attempt. `Some` if the previous one got a 429.
    turn: tokio::sync::Mutex<Option<Backoff>>,
}

impl WatchPacer {
    /// Makes one attempt to open a watch, after waiting for its turn if one has failed recently.
    pub(crate) async fn open<T>(
        &self,
        attempt: impl Future<Output = Result<T, ClientError>> + Unpin,
    ) -> Result<T, ClientError> {
        let is_paced = lock(&self.last_failure).is_some_and(|at| at.elapsed() < PACED_FOR);
        let result = if is_paced { self.in_turn(attempt).await } else { attempt.await };
        if is_throttled(&result) || matches!(result, Err(ClientError::Unknown(_))) {
            *lock(&self.last_failure) = Some(Instant::now());
        }
        result
    }

    async fn in_turn<T>(
        &self,
        mut attempt: impl Future<Output = Result<T, ClientError>> + Unpin,
    ) -> Result<T, ClientError> {
        let mut backoff = self.turn.lock().await;
        if let Some(backoff) = backoff.as_mut() {
            backoff.sleep().await;
        }
        let Ok(result) = timeout(MAX_TURN, &mut attempt).await else {
            drop(backoff);
            return attempt.await;
        };
        *backoff = is_throttled(&result).then(|| backoff.take().unwrap_or(BACKOFF));
        result
    }
}

fn is_throttled<T>(result: &Result<T, ClientError>) -> bool {
    matches!(result, Err(ClientError::Refused(status)) if status.code == 429)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::task::JoinSet;
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn refused(code: u16) -> Result<(), ClientError> {
        Err(ClientError::of_answer(code, b""))
    }

    /// The seconds that ten concurrent attempts take, if each takes `each` and gets this result.
    async fn seconds(pacer: &Arc<WatchPacer>, each: u32, result: Result<(), ClientError>) -> u64 {
        let (started, mut attempts) = (Instant::now(), JoinSet::new());
        for _ in 0..10 {
            let (pacer, result) = (pacer.clone(), result.clone());
            attempts.spawn(async move {
                let attempt = async {
                    sleep(SECOND * each).await;
                    result
                };
                pacer.open(Box::pin(attempt)).await
            });
        }
        attempts.join_all().await;
        started.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn watches_open_one_at_a_time_for_a_minute_after_a_failure() {
        let unreachable = Err(ClientError::Unknown("connection refused".into()));
        for (result, then) in [(unreachable, 10), (refused(429), 10), (refused(403), 1)] {
            let pacer = Arc::default();
            assert_eq!(seconds(&pacer, 1, result).await, 1);
            assert_eq!(seconds(&pacer, 1, Ok(())).await, then);
            sleep(PACED_FOR).await;
            assert_eq!(seconds(&pacer, 1, Ok(())).await, 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn all_watches_share_one_back_off_after_a_429() {
        let pacer = Arc::default();
        seconds(&pacer, 0, refused(429)).await;
        assert!(seconds(&pacer, 0, refused(429)).await >= 9 * 15);
        assert!(seconds(&pacer, 0, Ok(())).await < 30, "only the first waits");
    }

    #[tokio::test(start_paused = true)]
    async fn a_hanging_attempt_holds_up_the_others_for_a_limited_time() {
        let pacer = Arc::default();
        seconds(&pacer, 1, refused(429)).await;
        assert_eq!(seconds(&pacer, 1000, Ok(())).await, 9 * 20 + 1000);
    }
}
