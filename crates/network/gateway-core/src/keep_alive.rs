//! Decides when the proxy closes a client's HTTP connection.

use core::time::Duration;

/// How long a client may take to send a request's headers, or to read more of a response: nginx's
/// `client_header_timeout` and `send_timeout`.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The idle timeout while connections are scarce.
const SCARCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle timeout during a drain.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a client connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeepAlive {
    /// Whether it uses HTTP/2.
    pub is_http2: bool,
    /// Whether it has had a request.
    pub was_used: bool,
    /// Whether part of an HTTP/1 request has arrived.
    pub is_receiving: bool,
    /// The time without a request in flight. It restarts when a drain begins.
    pub idle: Duration,
    /// Whether the proxy is draining.
    pub is_draining: bool,
    /// Whether the pool of client connections is scarce.
    pub is_scarce: bool,
}

impl KeepAlive {
    /// Whether to begin a graceful shutdown.
    pub fn should_close(self) -> bool {
        let timeout = match self {
            // GOAWAY loses no request, but some clients fail if it precedes their first one.
            Self { is_draining: true, is_http2: true, was_used: true, .. } => Duration::ZERO,
            Self { is_draining: true, is_http2: true, .. } => DRAIN_TIMEOUT,
            // HTTP/1 clients retry only on a connection that they have used before.
            Self { is_draining: true, was_used: true, is_receiving: false, .. } => DRAIN_TIMEOUT,
            Self { is_scarce: true, .. } => SCARCE_TIMEOUT,
            _ => CLIENT_TIMEOUT,
        };
        self.idle >= timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_timeout_depends_on_the_drain_and_on_scarcity() {
        let new = KeepAlive::default();
        let draining = KeepAlive { is_draining: true, ..new };

        for (state, expected) in [
            (new, 60),
            (KeepAlive { is_scarce: true, ..new }, 10),
            (draining, 60),
            (KeepAlive { was_used: true, ..draining }, 3),
            (KeepAlive { was_used: true, is_receiving: true, ..draining }, 60),
            (KeepAlive { is_http2: true, ..draining }, 3),
            (KeepAlive { is_http2: true, was_used: true, ..draining }, 0),
        ] {
            let after = |seconds| KeepAlive { idle: Duration::from_secs(seconds), ..state };
            let timeout = (0..100).find(|seconds| after(*seconds).should_close());
            assert_eq!(timeout, Some(expected), "{state:?}");
        }
    }
}
