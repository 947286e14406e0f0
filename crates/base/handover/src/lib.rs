//! What a server needs to be replaced without a gap: sockets that its successor inherits, the
//! phases of its life, and a channel that passes descriptors between processes.

mod channel;
mod sockets;
pub mod texts;

use std::io;
use std::time::Duration;

use tokio::sync::watch;

pub use channel::{Channel, Frame};
pub use sockets::{
    Listener, close_unclaimed, conflicts_with_inherited, inherit, is_inherited, open, open_sockets,
};

/// The life of a server. It only moves forward, and may skip phases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// A predecessor may still serve.
    Starting,
    /// It has no predecessor, or one that accepts nothing more.
    Serving,
    /// A successor has its sockets. It finishes what it has accepted.
    Draining,
    /// It has no successor.
    Stopping,
}

impl Phase {
    /// Waits for this phase or a later one, and returns that.
    pub async fn reached(self, phase: &watch::Receiver<Self>) -> Self {
        phase.clone().wait_for(|it| *it >= self).await.map_or(Self::Stopping, |it| *it)
    }

    /// The phases of a server that has neither predecessor nor successor.
    pub fn until_shutdown(mut shutdown: watch::Receiver<bool>) -> watch::Receiver<Self> {
        let (sender, phase) = watch::channel(Self::Serving);
        tokio::spawn(async move {
            shutdown.wait_for(|shutdown| *shutdown).await.ok();
            sender.send_replace(Self::Stopping);
        });
        phase
    }
}

/// The time after which a silent process counts as hung, in seconds.
pub const HANG_SECONDS: u32 = 15;

/// Waits for another process. It counts seconds in which this process runs, so that a pause of this
/// one does not make the other seem hung.
pub async fn within<T>(seconds: u32, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let mut work = std::pin::pin!(work);
    for _ in 0..seconds {
        if let Ok(result) = tokio::time::timeout(Duration::from_secs(1), &mut work).await {
            return result;
        }
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, format!("no response in {seconds} s")))
}

/// Whether an error of a [`Channel`] means that its other end was closed.
pub fn is_peer_gone(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}
