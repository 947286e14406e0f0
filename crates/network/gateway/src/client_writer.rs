//! The write side of a client's socket, which can end with a TCP reset.
//!
//! HTTP/1.0 has no chunks, so the close of the connection ends a body without a length. Only a
//! reset tells the client that such a body is incomplete.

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

pub(crate) struct ClientWriter {
    /// `None` only while it is dropped.
    half: Option<OwnedWriteHalf>,
    reset: ResetOnDrop,
}

impl ClientWriter {
    pub(crate) fn new(half: OwnedWriteHalf, reset: ResetOnDrop) -> Self {
        Self { half: Some(half), reset }
    }

    fn half(&mut self) -> Pin<&mut OwnedWriteHalf> {
        Pin::new(self.half.as_mut().expect("only the drop takes it"))
    }
}

impl AsyncWrite for ClientWriter {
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

impl Drop for ClientWriter {
    fn drop(&mut self) {
        let Some(half) = self.half.take_if(|_| self.reset.0.load(Ordering::Relaxed)) else {
            return;
        };

        let stream: &TcpStream = half.as_ref();
        if let Err(error) = SockRef::from(stream).set_linger(Some(Duration::ZERO)) {
            debug!(%error, "failed to reset a client's connection");
        }
        // Its own drop would send a FIN first.
        half.forget();
    }
}
