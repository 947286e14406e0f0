//! One forwarded connection to a Pod's port, and how it ends.
//!
//! Whichever side closes first, the other gets all data that was sent, and then EOF.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use bytes::Bytes;
use knarr_sandbox::unacknowledged_bytes;
use knarr_wsstream::{STALL_LIMIT, discard};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{SetOnce, mpsc, watch};
use tokio::time::{Instant, sleep};
use tracing::warn;

/// Most bytes of one message.
pub(super) const CHUNK: usize = 32 << 10;
/// Chunks buffered for the Pod; after that the client blocks.
const WAITING: usize = 16;
/// How long a connection stays open after one side has closed it, and has no data to deliver. The
/// value is containerd's.
const GRACE: Duration = Duration::from_secs(1);

/// The two ends of a new connection.
pub(super) fn new() -> (ClientEnd, PodEnd) {
    let (to_pod, from_client) = mpsc::channel(WAITING);
    let (client, presence) = watch::channel(());
    (ClientEnd { to_pod: Some(to_pod), _presence: presence }, PodEnd { from_client, client })
}

/// The client's end. After it is dropped, the Pod's output is discarded.
pub(super) struct ClientEnd {
    to_pod: Option<mpsc::Sender<Bytes>>,
    _presence: watch::Receiver<()>,
}

impl ClientEnd {
    /// Queues a chunk for the Pod. Data for a closed connection is dropped.
    pub(super) async fn send(&self, chunk: Bytes) {
        if let Some(to_pod) = &self.to_pod {
            to_pod.send(chunk).await.ok();
        }
    }

    /// Sends the Pod EOF after the queued data.
    pub(super) fn half_close(&mut self) {
        self.to_pod = None;
    }
}

/// The end that copies to and from the Pod.
pub(super) struct PodEnd {
    from_client: mpsc::Receiver<Bytes>,
    /// Closed when the client has left.
    client: watch::Sender<()>,
}

impl PodEnd {
    /// Copies both ways until the connection ends. `send` returns `None` if the client is gone.
    pub(super) async fn copy<F: Future<Output = Option<()>>>(
        self,
        mut stream: TcpStream,
        send: impl Fn(Bytes) -> F,
    ) -> io::Result<()> {
        let Self { from_client, client } = self;
        let (mut reading, mut writing) = stream.split();
        let output_end = SetOnce::new();

        let output = async {
            let result = tokio::select! {
                result = copy_output(&mut reading, send) => result,
                () = client.closed() => Ok(()),
            };
            discard(&mut reading).await;
            output_end.set(result).ok();
            std::future::pending().await
        };

        let input = async {
            copy_input(from_client, &mut writing, &output_end, &client).await;
            writing.shutdown().await.ok();

            let delivered = async {
                client.closed().await;
                acknowledged(writing.as_ref()).await;
            };
            tokio::select! {
                _ = output_end.wait() => {}
                () = delivered => {}
            }
        };

        tokio::select! {
            () = input => {}
            () = output => {}
        }
        output_end.into_inner().unwrap_or(Ok(()))
    }
}

/// Forwards the Pod's output until EOF, or until the client is gone.
async fn copy_output<F: Future<Output = Option<()>>>(
    from_pod: &mut ReadHalf<'_>,
    send: impl Fn(Bytes) -> F,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK];
    loop {
        let count = from_pod.read(&mut buffer).await?;
        if count == 0 || send(Bytes::copy_from_slice(&buffer[..count])).await.is_none() {
            return Ok(());
        }
    }
}

/// Writes the client's data to the Pod, until either has closed.
async fn copy_input(
    mut from_client: mpsc::Receiver<Bytes>,
    to_pod: &mut WriteHalf<'_>,
    output_end: &SetOnce<io::Result<()>>,
    client: &watch::Sender<()>,
) -> Option<()> {
    loop {
        // A Pod that has ended its output may still read, so wait until the client pauses.
        let paused = async {
            output_end.wait().await;
            sleep(GRACE).await;
        };
        let chunk = tokio::select! {
            biased;
            chunk = from_client.recv() => chunk?,
            () = paused => return None,
        };

        let abandoned = async {
            client.closed().await;
            sleep(STALL_LIMIT).await;
            warn!("dropped the data of a closed forwarded connection: the Pod does not read it");
        };
        tokio::select! {
            written = to_pod.write_all(&chunk) => written.ok()?,
            () = abandoned => return None,
        }
    }
}

/// Waits until the Pod's socket has all data, or has taken none for [`STALL_LIMIT`]. Linux would
/// drop the rest if the Pod wrote to a closed socket. There is no event for this, so it is polled.
async fn acknowledged(stream: &TcpStream) {
    let mut remaining = i32::MAX;
    let mut progressed_at = Instant::now();
    while progressed_at.elapsed() < STALL_LIMIT {
        sleep(GRACE).await;

        let Ok(count @ 1..) = unacknowledged_bytes(stream.as_fd()) else { return };
        if count < remaining {
            remaining = count;
            progressed_at = Instant::now();
        }
    }
}
