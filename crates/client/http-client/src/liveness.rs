//! Keepalive and handshake timeouts, so that a silent peer does not hang a client. The durations
//! are those of Go's default transport.

use std::io;
use std::time::Duration;

use rustls::AlertDescription::{HandshakeFailure, InsufficientSecurity};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// The idle time before the first TCP keepalive probe.
pub(crate) const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The limit of a TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Gives a socket the keepalive that the connections of a [`crate::Connector`] have.
///
/// # Errors
/// The kernel refuses the options.
pub fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    let times = TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL);
    SockRef::from(stream).set_tcp_keepalive(&times)
}

/// Runs a client's TLS handshake within a time limit.
///
/// # Errors
/// The handshake fails or times out.
pub async fn tls_handshake<T>(
    timeout: Duration,
    handshake: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timeout");
    tokio::time::timeout(timeout, handshake).await.map_err(timed_out)?.map_err(explain_alert)
}

/// A server's alert does not say which of its requirements the client missed.
fn explain_alert(error: io::Error) -> io::Error {
    let Some(rustls::Error::AlertReceived(HandshakeFailure | InsufficientSecurity)) =
        error.get_ref().and_then(|cause| cause.downcast_ref())
    else {
        return error;
    };
    let causes = "the server may require a client certificate, or offer only CBC cipher suites or \
                  P-521 key exchange, which are not supported";
    io::Error::new(error.kind(), format!("{error} ({causes})"))
}
