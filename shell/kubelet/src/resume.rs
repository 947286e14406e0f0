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
pub(crate) async fn follow(look: mpsc::Sender<Resync>) {
    let mut last = (now(), Instant::now());
    loop {
        tokio::time::sleep(PERIOD).await;
        let (wall, monotonic) = std::mem::replace(&mut last, (now(), Instant::now()));
        let seconds =
            last.0.duration_since(wall).as_secs_f64() - (last.1 - monotonic).as_secs_f64();
        if seconds.abs() > PERIOD.as_secs_f64() {
            info!(seconds = seconds.round(), "the wall clock jumped; syncing all Pods");
            if look.send(Resync::All).await.is_err() {
                return;
            }
        }
    }
}
