//! Limits how fast a client opens watches while the server is unreachable or overloaded.
//!
//! A node has dozens of watches. If each retried on its own after a server restart, thousands of
//! nodes would keep the server busy with rejecting them, and it would never catch up.

use std::sync::Mutex;
use std::time::Duration;

use knarr_os::sync::lock;
use tokio::time::{Instant, timeout};

use crate::{Backoff, ClientError};

/// The pacing period after a failure.
const PACED_FOR: Duration = Duration::from_secs(60);
/// The pause of all watches after a 429.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// The longest that one attempt may block the others. Flow control queues a request for 15 seconds.
const MAX_TURN: Duration = Duration::from_secs(20);

pub(crate) struct WatchPacer {
    last_failure: Mutex<Option<Instant>>,
    /// Held during an attempt. `Some` if the previous one got a 429.
    turn: tokio::sync::Mutex<Option<Backoff>>,
    max_turn: Duration,
}

impl WatchPacer {
    pub(crate) fn new() -> Self {
        Self { last_failure: Mutex::default(), turn: Default::default(), max_turn: MAX_TURN }
    }

    /// Makes one attempt to open a watch, after waiting for its turn if one has failed recently.
    pub(crate) async fn open<T>(
        &self,
        attempt: impl Future<Output = Result<T, ClientError>> + Unpin,
    ) -> Result<T, ClientError> {
        let is_paced = lock(&self.last_failure).is_some_and(|at| at.elapsed() < PACED_FOR);
        let result = if is_paced { self.attempt_paced(attempt).await } else { attempt.await };
        if is_throttled(&result) || matches!(result, Err(ClientError::Unknown(_))) {
            *lock(&self.last_failure) = Some(Instant::now());
        }
        result
    }

    async fn attempt_paced<T>(
        &self,
        mut attempt: impl Future<Output = Result<T, ClientError>> + Unpin,
    ) -> Result<T, ClientError> {
        let mut backoff = self.turn.lock().await;
        if let Some(backoff) = backoff.as_mut() {
            backoff.sleep().await;
        }

        let Ok(result) = timeout(self.max_turn, &mut attempt).await else {
            // A slow attempt gives up its turn, so that it does not block the others.
            drop(backoff);
            return attempt.await;
        };
        if is_throttled(&result) {
            backoff.get_or_insert(BACKOFF);
        } else {
            *backoff = None;
        }
        result
    }
}

fn is_throttled<T>(result: &Result<T, ClientError>) -> bool {
    matches!(result, Err(ClientError::Refused(status)) if status.code == 429)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, ready};

    use super::*;

    fn refused(code: u16) -> Result<(), ClientError> {
        Err(ClientError::of_answer(code, b""))
    }

    /// Whether two attempts that start together overlap.
    async fn attempts_overlap(pacer: &WatchPacer) -> bool {
        let running = Cell::new(false);
        let overlap = Cell::new(false);
        let attempt = || {
            pacer.open(Box::pin(async {
                overlap.set(running.replace(true));
                tokio::task::yield_now().await;
                running.set(false);
                Ok(())
            }))
        };
        let _ = tokio::join!(attempt(), attempt());
        overlap.get()
    }

    #[tokio::test]
    async fn watches_open_one_at_a_time_after_a_failure_of_the_server() {
        let unreachable = Err(ClientError::Unknown("connection refused".into()));
        for (result, is_paced) in [(unreachable, true), (refused(429), true), (refused(403), false)]
        {
            let pacer = WatchPacer::new();
            assert!(attempts_overlap(&pacer).await);
            pacer.open(ready(result)).await.unwrap_err();
            assert_eq!(attempts_overlap(&pacer).await, !is_paced);
        }
    }

    #[tokio::test]
    async fn status_429_delays_the_next_watch() {
        let pacer = WatchPacer::new();
        for _ in 0..2 {
            pacer.open(ready(refused(429))).await.unwrap_err();
        }
        let started = Instant::now();
        pacer.open(ready(Ok(()))).await.unwrap();
        assert!(started.elapsed() >= Duration::from_millis(500));
        assert!(pacer.turn.lock().await.is_none());
    }

    #[tokio::test]
    async fn hanging_watch_attempt_gives_up_its_turn() {
        let pacer = WatchPacer { max_turn: Duration::ZERO, ..WatchPacer::new() };
        pacer.open(ready(refused(429))).await.unwrap_err();
        tokio::select! {
            biased;
            _ = pacer.open::<()>(pending()) => unreachable!(),
            result = pacer.open(ready(Ok(()))) => result.unwrap(),
        }
    }
}
