//! Ends connections and HTTP/2 streams whose peer has vanished or stopped reading.
//!
//! A body's own timeout cannot do that: hyper does not poll a body that it cannot send.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use knarr_os::sync::lock;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

/// The write timeout for backends, and for the clients of TCP and TLS routes.
pub(crate) const LONG_STALL: Duration = Duration::from_hours(1);
/// How long a backend's response can still be read after a write has failed.
const ERROR_DELAY: Duration = Duration::from_secs(1);
/// Detects a vanished client after 90 seconds.
pub(crate) const CLIENT_KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(15))
    .with_retries(4);
/// Detects a vanished endpoint after 13 seconds. A client may be waiting for its response.
pub(crate) const ENDPOINT_KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(5))
    .with_interval(Duration::from_secs(2))
    .with_retries(4);
/// Without this limit, the kernel queues megabytes for a peer that does not read.
const MAX_UNSENT: u32 = 64 << 10;

/// Sets the socket options of a client or backend connection.
pub(crate) fn configure(stream: &TcpStream, keepalive: &TcpKeepalive) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(keepalive)?;

    match socket.set_tcp_notsent_lowat(MAX_UNSENT) {
        // Emulators such as qemu-user lack this option, and traffic does not depend on it.
        Err(error) if error.raw_os_error() == Some(nix::libc::ENOPROTOOPT) => Ok(()),
        other => other,
    }
}

/// How long a connection's peer may read nothing. Clones share the value.
#[derive(Clone)]
pub(crate) struct StallLimit(Arc<Mutex<Duration>>);

impl From<Duration> for StallLimit {
    fn from(limit: Duration) -> Self {
        Self(Arc::new(Mutex::new(limit)))
    }
}

impl StallLimit {
    /// Stands in for "unlimited", and cannot overflow an instant.
    const MAX: Duration = Duration::from_hours(365 * 24);

    pub(crate) fn raise_to(&self, wanted: Duration) {
        let mut limit = lock(&self.0);
        *limit = wanted.min(Self::MAX).max(*limit);
    }

    fn get(&self) -> Duration {
        *lock(&self.0)
    }
}

/// A stream whose writes fail when they make no progress.
pub(crate) struct WriteTimeout<S> {
    stream: S,
    timeout: StallLimit,
    timer: Option<Pin<Box<Sleep>>>,
    delays_errors: bool,
    /// Whether a write has failed with a reset, which the kernel reports only once.
    was_reset: bool,
}

impl<S: Unpin> WriteTimeout<S> {
    pub(crate) fn new(stream: S, timeout: impl Into<StallLimit>) -> Self {
        Self {
            stream,
            timeout: timeout.into(),
            timer: None,
            delays_errors: false,
            was_reset: false,
        }
    }

    /// For an HTTP/1 backend, which may refuse an upload and close. hyper would report the failed
    /// write instead of reading that response.
    pub(crate) fn delaying_errors(self) -> Self {
        Self { delays_errors: true, ..self }
    }

    fn poll_progress<T>(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let (wait, error) = match write(Pin::new(&mut self.stream), cx) {
            Poll::Pending => (self.timeout.get(), io::ErrorKind::TimedOut.into()),
            Poll::Ready(Err(error)) if self.delays_errors => {
                self.was_reset |= error.kind() == io::ErrorKind::ConnectionReset;
                (ERROR_DELAY, error)
            }
            ready => {
                self.timer = None;
                return ready;
            }
        };

        // Report the error after the wait. A running timer is only ever brought forward.
        let deadline = Instant::now() + wait;
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if deadline < timer.deadline() {
            timer.as_mut().reset(deadline);
        }
        ready!(timer.as_mut().poll(cx));
        Poll::Ready(Err(error))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;

        let is_end_of_stream = room > 0 && buffer.remaining() == room;
        if is_end_of_stream && self.was_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_progress(cx, |stream, cx| stream.poll_write(cx, buffer))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_progress(cx, |stream, cx| stream.poll_write_vectored(cx, buffers))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_progress(cx, S::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_progress(cx, S::poll_shutdown)
    }
}

tokio::task_local! {
    /// Since when the response of this task's HTTP/2 stream has been waiting for the client.
    static BLOCKED_SINCE: Cell<Option<Instant>>;
}

/// Reports the result of polling a response body. After a frame, it is the client's turn.
pub(crate) fn note_body_poll<T>(polled: &Poll<T>) {
    // HTTP/1 has no such task, and needs none.
    BLOCKED_SINCE.try_with(|since| since.set(polled.is_ready().then(Instant::now))).ok();
}

/// Runs the task of an HTTP/2 stream, and resets the stream if its window stays closed.
pub(crate) async fn supervise_stream(
    mut task: impl Future<Output = ()> + Unpin,
    limit: StallLimit,
) {
    let mut timer = None;
    let supervised = poll_fn(|cx| {
        if Pin::new(&mut task).poll(cx).is_ready() {
            return Poll::Ready(());
        }

        let Some(since) = BLOCKED_SINCE.with(Cell::get) else { return Poll::Pending };
        let limit = limit.get();
        let timer = timer.get_or_insert_with(|| Box::pin(sleep(limit)));
        timer.as_mut().reset(since + limit);
        timer.as_mut().poll(cx)
    });
    BLOCKED_SINCE.scope(Cell::new(None), supervised).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(10);

    #[tokio::test]
    async fn raised_limit_allows_a_longer_pause() {
        let (stream, _peer) = tokio::io::duplex(1);
        let limit = StallLimit::from(LIMIT);
        let mut stream = WriteTimeout::new(stream, limit.clone());

        limit.raise_to(Duration::MAX);
        limit.raise_to(Duration::ZERO);
        assert!(tokio::time::timeout(LIMIT * 5, stream.write_all(b"ab")).await.is_err());
    }

    #[tokio::test]
    async fn write_to_a_peer_that_does_not_read_times_out() {
        let (stream, _peer) = tokio::io::duplex(1);
        let written = WriteTimeout::new(stream, LIMIT).write_all(b"ab").await;
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn reset_that_fails_a_write_also_fails_the_last_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut peer, _) = listener.accept().await.unwrap();
        peer.write_all(b"half").await.unwrap();
        SockRef::from(&peer).set_linger(Some(Duration::ZERO)).unwrap();
        drop(peer);

        let mut stream = WriteTimeout::new(stream, LONG_STALL).delaying_errors();
        while stream.write_all(b"upload").await.is_ok() {}

        let mut received = Vec::new();
        let error = stream.read_to_end(&mut received).await.unwrap_err();
        assert_eq!(received, b"half");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn stream_ends_only_while_it_waits_for_the_client() {
        let mut has_survived = false;
        let task = Box::pin(async {
            note_body_poll(&Poll::<()>::Pending);
            sleep(LIMIT * 5).await;
            has_survived = true;

            note_body_poll(&Poll::Ready(()));
            std::future::pending().await
        });

        supervise_stream(task, LIMIT.into()).await;
        assert!(has_survived);
    }
}
