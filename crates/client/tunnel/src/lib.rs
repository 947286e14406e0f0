//! Reverse tunnels, through which API servers connect to a kubelet behind NAT or a firewall.
//!
//! A node sends each server `GET /node-tunnel` with its client certificate. The server answers 204
//! if it can connect to the kubelet itself, so a reachable node costs no connection. Otherwise it
//! answers 101, and the roles reverse: the server is an HTTP/2 client, and each of its `CONNECT`
//! streams is a connection to the kubelet. HTTP/2 provides flow control and keepalive.
//!
//! Invariants:
//! - Only the server can open a stream, because an HTTP/2 server cannot.
//! - The node hands every stream to its own kubelet. It dials nothing, and reads no address.
//! - A stream carries the same mutual TLS as a direct connection.

mod node;
mod server;

use std::time::Duration;

use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

pub use node::Kubelet;
pub use server::Tunnels;

/// The value of the `Upgrade` header.
pub const PROTOCOL: &str = "knarr-tunnel/1";

/// The maximum number of concurrent connections in a tunnel.
const MAX_STREAMS: u32 = 512;
/// The most bytes that are buffered for a connection whose reader stalls.
const STREAM_WINDOW: u32 = 256 << 10;
/// Large enough that stalled connections never block the others.
const CONNECTION_WINDOW: u32 = MAX_STREAMS * STREAM_WINDOW;

/// The idle time before a ping, and the limit for its answer.
#[derive(Clone, Copy)]
struct Keepalive {
    interval: Duration,
    timeout: Duration,
}

/// Frequent enough to keep a NAT mapping.
const KEEPALIVE: Keepalive =
    Keepalive { interval: Duration::from_secs(15), timeout: Duration::from_secs(15) };

/// A byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Io for S {}

/// A connection, over TCP or through a tunnel.
pub type Stream = Box<dyn Io>;

/// The byte stream of an upgraded HTTP connection.
pub fn stream(upgraded: Upgraded) -> Stream {
    Box::new(TokioIo::new(upgraded))
}

#[cfg(test)]
mod tests;
