//! The write side of a socket, which can end with a TCP reset.
//!
//! The close of the connection ends an HTTP/1.0 body without a length, the stream of a TCP or TLS
//! route, and an upgraded connection. Only a reset tells the peer that these are incomplete.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::AsyncWrite;
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tracing::debug;

/// Whether a connection is reset if it is dropped before its shutdown. Clones share the value.
#[derive(Clone, Default)]
pub(crate) struct ResetOnDrop(Arc<AtomicBool>);

impl ResetOnDrop {
    pub(crate) fn arm(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

pub(crate) struct ResettingWriter {
    /// `None` only while it is dropped.
    half: Option<OwnedWriteHalf>,
    reset: ResetOnDrop,
}

impl ResettingWriter {
    pub(crate) fn new(half: OwnedWriteHalf, reset: ResetOnDrop) -> Self {
        Self { half: Some(half), reset }
    }

    fn half(&mut self) -> Pin<&mut OwnedWriteHalf> {
        Pin::new(self.half.as_mut().expect("only the drop takes it"))
    }
}

impl AsyncWrite for ResettingWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.half().poll_write(cx, buffer)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.half().poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.half().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.reset.0.store(false, Ordering::Relaxed);
        self.half().poll_shutdown(cx)
    }
}

impl Drop for ResettingWriter {
    fn drop(&mut self) {
        let Some(half) = self.half.take_if(|_| self.reset.0.load(Ordering::Relaxed)) else {
            return;
        };

        let stream: &TcpStream = half.as_ref();
        if let Err(error) = SockRef::from(stream).set_linger(Some(Duration::ZERO)) {
            debug!(%error, "failed to reset a connection");
        }
        // Its own drop would send a FIN first.
        half.forget();
    }
}
