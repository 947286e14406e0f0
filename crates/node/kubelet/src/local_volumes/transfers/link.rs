//! The connection between a volume's sender and its receiver.
//!
//! It leads through an API server, which checks that the volume is assigned to both. Each node can
//! reach one, and is reached by it through a tunnel if need be. Both hops use mutual TLS.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::header::{CONNECTION, HOST, UPGRADE};
use http::{HeaderValue, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty, Limited};
use knarr_api_core::encoded;
use knarr_copier::transfer::receive;
use knarr_http::LingeringBody;
use knarr_http_client::{BoxError, Connector, Options, send_once, with_causes};
use knarr_json_core::Value;
use knarr_pki::Trust;
use knarr_pod_api_core::volume_transfers::requests::{Mode, PROTOCOL, RELAY_PATH, Sending};
use knarr_tunnel::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::warn;

use super::received::CopyStore;
use super::{Copier, Worker, check_cancelled, is_group};
use crate::Certificates;
use crate::agent::Node;
use crate::query::Query;
use crate::serve::{Answer, answer};

/// The limit for each step of connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the other node may be silent.
const STALL: Duration = Duration::from_secs(60);
/// The interval at which a blocked call checks for a cancellation.
const TICK: Duration = Duration::from_millis(100);
/// The most bytes read of an error response.
const MAX_REFUSAL: usize = 4096;

/// Connects to API servers as this node.
pub(super) struct Dialer {
    /// Comma-separated URLs.
    servers: String,
    ca: watch::Receiver<String>,
    certificates: watch::Receiver<Certificates>,
    runtime: Handle,
}

impl Dialer {
    pub(super) fn of(node: &Node) -> Self {
        let config = &node.config;
        Self {
            servers: config
                .tunnel_servers
                .as_ref()
                .map(|it| it.borrow().clone())
                .unwrap_or_default(),
            ca: config.ca.clone(),
            certificates: config.certificates.clone(),
            runtime: Handle::current(),
        }
    }

    /// Blocks until the receiver has accepted a connection.
    pub(super) fn connect(&self, request: &Sending, cancel: Arc<AtomicBool>) -> io::Result<Link> {
        let volumes: Vec<&str> = request.volumes.iter().map(|it| &*it.name).collect();
        let target =
            format!("{RELAY_PATH}?to={}&volumes={}", encoded(&request.to), volumes.join(","));
        let stream = self.runtime.block_on(self.relay(&target)).map_err(|error| {
            io::Error::other(format!(
                "failed to connect to node {}: {}",
                request.to,
                with_causes(&*error)
            ))
        })?;

        let bytes_per_second = match request.mode {
            Mode::Standby { bytes_per_second, .. } => bytes_per_second,
            Mode::Ahead(_) | Mode::Final(_) => None,
        };
        Ok(Link { bytes_per_second, ..Link::new(stream, self.runtime.clone(), cancel) })
    }

    /// Tries the servers in the order in which they answer, so that the data takes no detour.
    async fn relay(&self, target: &str) -> Result<Stream, BoxError> {
        let identity = self.certificates.borrow().client.clone();
        let tls = knarr_pki::client_config(Trust::Authority(&self.ca.borrow()), Some(&identity))?;
        let connector = Connector::new(tls, Options { requires_tls: true, ..Options::default() });
        let dial = async |url: &str| {
            let uri: Uri = url.parse()?;
            let stream = timeout(CONNECT_TIMEOUT, connector.clone().connect(uri.clone())).await??;
            Ok::<_, BoxError>((uri, Box::new(stream.into_inner()) as Stream))
        };
        let urls = self.servers.split(',').filter(|url| !url.is_empty());
        let mut connections: FuturesUnordered<_> = urls.map(dial).collect();

        let mut dial_error = BoxError::from("this kubelet knows no API server's address");
        let mut refusal = None;
        while let Some(connection) = connections.next().await {
            match connection {
                Ok((uri, stream)) => {
                    match timeout(CONNECT_TIMEOUT, upgrade(stream, &uri, target)).await {
                        Ok(Ok(stream)) => return Ok(stream),
                        Ok(Err(error)) => refusal = Some(error),
                        Err(elapsed) => refusal = Some(elapsed.into()),
                    }
                }
                Err(error) => dial_error = error,
            }
        }
        Err(refusal.unwrap_or(dial_error))
    }
}

async fn upgrade(stream: Stream, server: &Uri, target: &str) -> Result<Stream, BoxError> {
    let request = http::Request::post(target)
        .header(HOST, server.authority().map_or("", |authority| authority.as_str()))
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, PROTOCOL)
        .body(Empty::<Bytes>::new())?;
    let response = send_once(stream, request).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(knarr_tunnel::stream(hyper::upgrade::on(response).await?));
    }

    let code = response.status();
    let body = Limited::new(response.into_body(), MAX_REFUSAL).collect().await?.to_bytes();
    let status: Value = serde_json::from_slice(&body).unwrap_or_default();
    Err(status["message"].as_str().map_or_else(|| format!("status {code}"), str::to_owned).into())
}

/// Answers the connection that an API server relays, and receives its volumes.
pub(in crate::local_volumes) fn accept(
    node: &Node,
    mut request: http::Request<LingeringBody>,
) -> Answer {
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let parse = |pair: &str| {
        pair.split_once(':').and_then(|(name, epoch)| Some((name.to_owned(), epoch.parse().ok()?)))
    };
    let volumes: Option<Vec<(String, u64)>> =
        query.get("volumes").unwrap_or_default().split(',').map(parse).collect();
    let volumes = volumes.unwrap_or_default();
    let names: Vec<String> = volumes.iter().map(|(name, _)| name.clone()).collect();
    if !is_group(&names) || request.headers().get(UPGRADE).is_none_or(|it| it != PROTOCOL) {
        return answer(400, format!("expected volumes, and an upgrade to {PROTOCOL}"));
    }

    let worker = Worker { copier: Copier::of(node), cancel: Arc::default() };
    let ticket = node.volume_transfers.locks.enqueue(names.clone(), worker.cancel.clone());
    let (upgraded, runtime) = (hyper::upgrade::on(&mut request), Handle::current());
    std::thread::spawn(move || {
        let received = ticket.wait().and_then(|()| {
            let upgraded = runtime.block_on(async { timeout(CONNECT_TIMEOUT, upgraded).await })?;
            let stream = knarr_tunnel::stream(upgraded.map_err(io::Error::other)?);
            receive(
                Link::new(stream, runtime, worker.cancel.clone()),
                &CopyStore::new(&worker, &volumes),
            )
        });
        if let Err(error) = received {
            warn!(volumes = ?names, %error, "failed to receive volumes");
        }
    });

    let mut response = answer(101, "");
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(PROTOCOL));
    response
}

/// A connection for a blocking thread.
pub(super) struct Link {
    stream: Stream,
    runtime: Handle,
    cancel: Arc<AtomicBool>,
    bytes_per_second: Option<u64>,
    /// The time at which the bandwidth limit allows the next write.
    next_write: Instant,
}

impl Link {
    fn new(stream: Stream, runtime: Handle, cancel: Arc<AtomicBool>) -> Self {
        Self { stream, runtime, cancel, bytes_per_second: None, next_write: Instant::now() }
    }

    fn block_on<T>(
        &mut self,
        call: impl AsyncFnOnce(&mut Stream) -> io::Result<T>,
    ) -> io::Result<T> {
        let Self { stream, runtime, cancel, .. } = self;
        let deadline = Instant::now() + STALL;
        runtime.block_on(async {
            let mut call = std::pin::pin!(call(stream));
            while Instant::now() < deadline {
                check_cancelled(cancel)?;
                if let Ok(result) = timeout(TICK, &mut call).await {
                    return result;
                }
            }
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("the other node was silent for {STALL:?}"),
            ))
        })
    }
}

impl Read for Link {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.block_on(async |stream| stream.read(buffer).await)
    }
}

impl Write for Link {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(rate) = self.bytes_per_second.map(|rate| rate.max(10)) else {
            return self.block_on(async |stream| stream.write(bytes).await);
        };

        // Writes of a tenth of a second keep the rate even.
        std::thread::sleep(self.next_write.saturating_duration_since(Instant::now()));
        let began = Instant::now();
        let length = bytes.len().min(usize::try_from(rate / 10).unwrap_or(usize::MAX));
        let written = self.block_on(async |stream| stream.write(&bytes[..length]).await)?;
        self.next_write = began + Duration::from_nanos(written as u64 * 1_000_000_000 / rate);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.block_on(async |stream| stream.flush().await)
    }
}
