//! One side of a proxied session, which may disconnect while its last data is still on the way.
//!
//! A write to a peer that has closed its socket fails, although what it sent before can still be
//! read. A proxy that stops at that error drops the data. So writes to such a peer are discarded,
//! and it is read to its end.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, copy_bidirectional_with_sizes};
use tokio::time::{Sleep, sleep};

use crate::{DISCARD_CHUNK, DISCARD_PAUSE, STALL_LIMIT};

/// The buffer size per direction of [`splice`].
const BUFFER: usize = 64 << 10;

/// Copies bytes both ways until both sides have ended. What one side sent before it disconnected
/// still reaches the other.
///
/// # Errors
/// One side has disconnected, and the other has neither read nor closed for [`STALL_LIMIT`].
pub async fn splice(
    client: impl AsyncRead + AsyncWrite + Unpin,
    server: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    let client_state = PeerState::default();
    let server_state = PeerState::default();
    let mut client = Peer::new(client, &client_state);
    let mut server = Peer::new(server, &server_state);

    tokio::select! {
        copied = copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER, BUFFER) => {
            copied.map(drop)
        }
        error = client_state.abandoned(STALL_LIMIT) => Err(error),
        error = server_state.abandoned(STALL_LIMIT) => Err(error),
    }
}

/// What has been observed on a [`Peer`].
#[derive(Default)]
pub(crate) struct PeerState {
    has_disconnected: AtomicBool,
    /// Whether data was read since the last check.
    has_progressed: AtomicBool,
}

impl PeerState {
    /// Returns when the peer has disconnected, and none of its data was read for `limit`.
    pub(crate) async fn abandoned(&self, limit: Duration) -> io::Error {
        loop {
            sleep(limit).await;

            let has_progressed = self.has_progressed.swap(false, Ordering::Relaxed);
            if !has_progressed && self.has_disconnected.load(Ordering::Relaxed) {
                let text = "one side has disconnected, and the other neither reads nor closes";
                return io::Error::new(io::ErrorKind::TimedOut, text);
            }
        }
    }
}

/// A connection that never fails: after an error, writes are discarded and a read returns EOF.
pub(crate) struct Peer<'a, C> {
    connection: C,
    state: &'a PeerState,
    /// The bytes discarded since the last pause.
    discarded: usize,
    pause: Option<Pin<Box<Sleep>>>,
}

impl<'a, C: Unpin> Peer<'a, C> {
    pub(crate) fn new(connection: C, state: &'a PeerState) -> Self {
        Self { connection, state, discarded: 0, pause: None }
    }

    /// Limits the rate of discarded writes, as [`crate::discard`] does.
    fn poll_pause(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.discarded >= DISCARD_CHUNK {
            let pause = self.pause.get_or_insert_with(|| Box::pin(sleep(DISCARD_PAUSE)));
            ready!(pause.as_mut().poll(cx));
            (self.discarded, self.pause) = (0, None);
        }
        Poll::Ready(())
    }

    /// Polls a writing operation. Its result is `discarded` if the peer has disconnected.
    fn poll_or_discard<T>(
        &mut self,
        discarded: T,
        poll: impl FnOnce(Pin<&mut C>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if !self.state.has_disconnected.load(Ordering::Relaxed)
            && let Ok(result) = ready!(poll(Pin::new(&mut self.connection)))
        {
            return Poll::Ready(Ok(result));
        }

        self.state.has_disconnected.store(true, Ordering::Relaxed);
        Poll::Ready(Ok(discarded))
    }
}

impl<C: AsyncRead + Unpin> AsyncRead for Peer<'_, C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let flag = match ready!(Pin::new(&mut self.connection).poll_read(cx, buf)) {
            Ok(()) => &self.state.has_progressed,
            Err(_) => &self.state.has_disconnected,
        };
        flag.store(true, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<C: AsyncWrite + Unpin> AsyncWrite for Peer<'_, C> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.state.has_disconnected.load(Ordering::Relaxed) {
            ready!(self.poll_pause(cx));
            self.discarded += bytes.len();
        }
        self.poll_or_discard(bytes.len(), |connection| connection.poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_or_discard((), |connection| connection.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_or_discard((), |connection| connection.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn last_data_of_either_side_arrives_while_the_other_still_writes() {
        let data = vec![7; 4 * BUFFER];
        for is_client_leaving in [true, false] {
            let (mut leaving, near_leaving) = duplex(data.len());
            let (near_staying, mut staying) = duplex(64);
            leaving.write_all(&data).await.unwrap();
            drop(leaving);

            let splicing = match is_client_leaving {
                true => splice(near_leaving, near_staying),
                false => splice(near_staying, near_leaving),
            };
            let splicing = tokio::spawn(splicing);

            staying.write_all(&data).await.unwrap();
            let mut received = Vec::new();
            staying.read_to_end(&mut received).await.unwrap();
            assert!(received == data, "{} bytes", received.len());

            drop(staying);
            splicing.await.unwrap().unwrap();
        }
    }

    #[tokio::test]
    async fn writes_to_a_disconnected_peer_are_paced() {
        let state = PeerState::default();
        let mut peer = Peer::new(duplex(64).0, &state);

        let began = tokio::time::Instant::now();
        for _ in 0..5 {
            peer.write_all(&vec![0; DISCARD_CHUNK]).await.unwrap();
        }
        assert!(began.elapsed() >= 3 * DISCARD_PAUSE);
    }

    #[tokio::test]
    async fn peer_is_abandoned_only_after_it_has_disconnected() {
        let limit = Duration::from_millis(1);
        let state = PeerState::default();
        let (connection, far) = duplex(64);
        let mut peer = Peer::new(connection, &state);

        peer.write_all(b"output").await.unwrap();
        tokio::time::timeout(limit * 20, state.abandoned(limit)).await.expect_err("it is idle");

        drop(far);
        peer.write_all(b"output").await.unwrap();
        assert_eq!(state.abandoned(limit).await.kind(), io::ErrorKind::TimedOut);
    }
}
