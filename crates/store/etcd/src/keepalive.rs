//! Keepalive: detects peers that vanished without closing, as in a power cut, and would otherwise
//! keep their connection and watches forever.
//!
//! HTTP/2 follows gRPC: a ping after an idle period, and the connection is closed if nothing at all
//! arrives after it. HTTP/1 has no pings, so it uses TCP keepalive, as etcd does.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use h2::{Ping, PingPong};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::serve::Broken;

/// The TCP keep-alive idle time and interval.
const TCP_SILENCE: Duration = Duration::from_secs(30);

/// Keepalive ping settings. The defaults are gRPC's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// Idle time before a ping is sent.
    pub interval: Duration,
    /// Time to wait for any data after a ping.
    pub timeout: Duration,
}

impl Default for Keepalive {
    fn default() -> Self {
        Self { interval: Duration::from_hours(2), timeout: Duration::from_secs(20) }
    }
}

/// The next keep-alive action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Due {
    Ping,
    Close,
}

impl Keepalive {
    /// The next action and its time, given the times of the last received data and the last ping.
    fn due(self, last: Duration, asked: Option<Duration>) -> (Duration, Due) {
        match asked.filter(|asked| *asked > last) {
            None => (last + self.interval, Due::Ping),
            Some(asked) => (asked + self.timeout, Due::Close),
        }
    }

    /// Completes when the peer has missed a keep-alive ping.
    pub(crate) async fn wait_for_timeout(
        self,
        activity: &ConnectionActivity,
        mut pings: PingPong,
    ) -> Broken {
        let mut pinged_at = None;
        loop {
            let (deadline, due) = self.due(activity.last(), pinged_at);
            let is_early = activity.now() < deadline;

            match due {
                Due::Ping if is_early => sleep_until(activity.began + deadline).await,
                Due::Ping => {
                    pinged_at = Some(activity.now());
                    // This fails if a ping is still in flight, whose pong serves the same purpose.
                    let _ = pings.send_ping(Ping::opaque());
                }
                Due::Close if is_early => {
                    let pong = poll_fn(|cx| pings.poll_pong(cx));
                    // A pong counts as received data.
                    let _ = timeout_at(activity.began + deadline, pong).await;
                }
                Due::Close => return "keepalive ping timed out".into(),
            }
        }
    }
}

/// A connection's start time, and the time of its last received data.
#[derive(Debug)]
pub(crate) struct ConnectionActivity {
    began: Instant,
    /// The time of the last received data, in nanoseconds since `began`.
    last: AtomicU64,
}

impl Default for ConnectionActivity {
    fn default() -> Self {
        Self { began: Instant::now(), last: AtomicU64::new(0) }
    }
}

impl ConnectionActivity {
    fn last(&self) -> Duration {
        Duration::from_nanos(self.last.load(Ordering::Relaxed))
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    fn beat(&self) {
        let nanos = u64::try_from(self.now().as_nanos()).unwrap_or(u64::MAX);
        self.last.store(nanos, Ordering::Relaxed);
    }
}

/// A reader that records its activity in a [`ConnectionActivity`].
pub(crate) struct PulseReader<R>(pub(crate) R, pub(crate) Arc<ConnectionActivity>);

impl<R: AsyncRead + Unpin> AsyncRead for PulseReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.0).poll_read(cx, buf))?;
        self.1.beat();
        Poll::Ready(Ok(()))
    }
}

pub(crate) fn enable_tcp_keepalive(stream: &TcpStream) -> io::Result<()> {
    let times = TcpKeepalive::new().with_time(TCP_SILENCE).with_interval(TCP_SILENCE);
    SockRef::from(stream).set_tcp_keepalive(&times)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_connection_is_pinged_and_then_closed() {
        let second = Duration::from_secs;
        let keepalive = Keepalive { interval: second(60), timeout: second(20) };

        for (last, pinged_at, deadline, due) in [
            (0, None, 60, Due::Ping),
            (50, None, 110, Due::Ping), // Received data delays the ping.
            (50, Some(110), 130, Due::Close),
            (111, Some(110), 171, Due::Ping), // Any data counts as a pong.
        ] {
            let last = second(last);
            let pinged_at = pinged_at.map(second);
            let deadline = second(deadline);
            assert_eq!(keepalive.due(last, pinged_at), (deadline, due), "{last:?} {pinged_at:?}");
        }
    }
}
