//! The API server's end: the open tunnels of all nodes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Empty;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use knarr_http_client::BoxError;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::debug;

use crate::{CONNECTION_WINDOW, KEEPALIVE, Keepalive, STREAM_WINDOW, Stream};

/// A node may know one server under several names, and opens a tunnel for each.
pub(crate) const MAX_PER_NODE: usize = 4;
/// The maximum age of a tunnel for new connections. Its node replaces it earlier, and so
/// authenticates again with its current certificate.
const LIFETIME: Duration = Duration::from_mins(30);
/// The limit for opening a connection in a tunnel.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

type Sender = SendRequest<Empty<Bytes>>;

struct Tunnel {
    id: u64,
    /// The `Host` by which the node reached this server.
    host: String,
    sender: Sender,
}

/// The open tunnels. Removing one does not interrupt the connections in it.
#[derive(Default)]
pub struct Tunnels {
    /// By node, the newest last.
    open: watch::Sender<BTreeMap<String, Vec<Tunnel>>>,
    next_id: AtomicU64,
}

impl Tunnels {
    /// Uses a connection as the tunnel of an authenticated node, until it ends or is replaced.
    pub async fn serve(&self, node: &str, host: String, stream: Stream) {
        self.serve_with(node, host, stream, KEEPALIVE).await;
    }

    pub(crate) async fn serve_with(&self, node: &str, host: String, io: Stream, ping: Keepalive) {
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(ping.interval)
            .keep_alive_timeout(ping.timeout)
            .keep_alive_while_idle(true);
        let Ok((sender, connection)) = builder.handshake(TokioIo::new(io)).await else { return };

        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.change(node, |tunnels| {
            tunnels.retain(|old| old.host != host);
            tunnels.push(Tunnel { id, host, sender });
            tunnels.drain(..tunnels.len().saturating_sub(MAX_PER_NODE));
        });

        let result = timeout(LIFETIME, connection).await;
        debug!(node, ?result, "node tunnel ended");
        self.change(node, |tunnels| tunnels.retain(|tunnel| tunnel.id != id));
    }

    /// Removes a node's tunnels.
    pub fn remove(&self, node: &str) {
        self.change(node, Vec::clear);
    }

    fn change(&self, node: &str, change: impl FnOnce(&mut Vec<Tunnel>)) {
        self.open.send_if_modified(|open| {
            let mut tunnels = open.remove(node).unwrap_or_default();
            change(&mut tunnels);
            !tunnels.is_empty() && open.insert(node.to_owned(), tunnels).is_none()
        });
    }

    /// Connects to a node's kubelet through its tunnel. Without one, `direct` runs until it ends or
    /// a tunnel opens.
    ///
    /// # Errors
    /// That of `direct`, or the tunnel is broken or full.
    pub async fn connect(
        &self,
        node: &str,
        direct: impl Future<Output = std::io::Result<Stream>>,
    ) -> Result<Stream, BoxError> {
        let sender = tokio::select! {
            biased;
            Some(sender) = self.newest(node) => sender,
            stream = direct => return Ok(stream?),
        };
        let opened = timeout(OPEN_TIMEOUT, open(sender)).await;
        let opened = opened.unwrap_or_else(|elapsed| Err(elapsed.into()));
        opened.map_err(|why| format!("failed to connect through the node's tunnel: {why}").into())
    }

    /// Waits until a node has a tunnel.
    async fn newest(&self, node: &str) -> Option<Sender> {
        let mut open = self.open.subscribe();
        let open = open.wait_for(|open| open.contains_key(node)).await.ok()?;
        open[node].last().map(|tunnel| tunnel.sender.clone())
    }
}

async fn open(mut sender: Sender) -> Result<Stream, BoxError> {
    let response = sender.send_request(Request::connect("kubelet").body(Empty::new())?).await?;
    if !response.status().is_success() {
        return Err(format!("status {}", response.status()).into());
    }
    Ok(crate::stream(hyper::upgrade::on(response).await?))
}
