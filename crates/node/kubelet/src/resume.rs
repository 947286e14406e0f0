//! Detects a resume from suspend or a jump of the wall clock.
//!
//! Timers stand still during suspend, while tokens expire by the wall clock.

use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tracing::info;

use crate::now;
use crate::pod_workers::Resync;

/// How often the clocks are compared, and the smallest difference that counts.
const PERIOD: Duration = Duration::from_secs(5);

/// Syncs all Pods after each jump of the wall clock.
pub(crate) async fn follow(resyncs: mpsc::Sender<Resync>) {
    let mut last_wall = now();
    let mut last_monotonic = Instant::now();
    loop {
        tokio::time::sleep(PERIOD).await;
        let wall = now();
        let monotonic = Instant::now();
        let seconds = wall.duration_since(last_wall).as_secs_f64()
            - (monotonic - last_monotonic).as_secs_f64();
        last_wall = wall;
        last_monotonic = monotonic;

        if seconds.abs() > PERIOD.as_secs_f64() {
            info!(seconds = seconds.round(), "the wall clock jumped; syncing all Pods");
            if resyncs.send(Resync::All).await.is_err() {
                return;
            }
        }
    }
}
