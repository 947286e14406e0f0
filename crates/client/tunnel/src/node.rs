//! The node's end: offers a tunnel to each server, and hands its streams to the kubelet.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, HOST, UPGRADE};
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use knarr_client::Backoff;
use knarr_http_client::{BoxError, Connector, Options, send_once, with_causes};
use rustls::ClientConfig;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use crate::{
    CONNECTION_WINDOW, KEEPALIVE, Keepalive, MAX_STREAMS, PROTOCOL, STREAM_WINDOW, Stream,
};

const PATH: &str = "/node-tunnel";
/// The limit for connecting to a server and getting its answer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// The time until an answered offer is repeated. It is shorter than a tunnel's lifetime.
const RENEWAL: Backoff = Backoff::new(Duration::from_mins(10), Duration::from_mins(20));
/// Fewer consecutive failures are normal while a server restarts.
const FAILURES_TO_WARN: u32 = 4;

/// The kubelet at the end of a node's tunnels.
pub struct Kubelet {
    /// The TLS configuration with the node's current client certificate.
    pub client_tls: Box<dyn Fn() -> Result<Arc<ClientConfig>, BoxError> + Send + Sync>,
    /// Serves a connection from an API server, without blocking.
    pub accept: Box<dyn Fn(Stream) + Send + Sync>,
}

impl Kubelet {
    /// Keeps a tunnel to each server that needs one. `servers` has comma-separated URLs.
    pub async fn run(self, mut servers: watch::Receiver<String>) {
        let kubelet = Arc::new(self);
        let mut tasks = BTreeMap::<String, JoinSet<()>>::new();
        loop {
            let urls = servers.borrow_and_update().clone();
            tasks.retain(|known, _| urls.split(',').any(|url| url == known));
            for url in urls.split(',') {
                let start = || JoinSet::from_iter([kubelet.clone().maintain(url.to_owned())]);
                tasks.entry(url.to_owned()).or_insert_with(start);
            }

            if servers.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    async fn maintain(self: Arc<Self>, server: String) {
        // A replaced tunnel stays here until its last connection ends.
        let mut tunnels = JoinSet::new();
        loop {
            let offered = self.offer_until_answered(&server).await;
            // Reap the tunnels that have ended.
            while tunnels.try_join_next().is_some() {}

            let mut renewal = RENEWAL;
            let Some(stream) = offered else {
                renewal.sleep().await;
                continue;
            };

            if tunnels.is_empty() {
                info!(server, "opened a tunnel, as the server cannot connect to the kubelet");
            }
            let (result_sender, tunnel_result) = tokio::sync::oneshot::channel();
            let serving = self.clone().serve(stream, KEEPALIVE);
            tunnels.spawn(async move { result_sender.send(serving.await).ok() });

            tokio::select! {
                () = renewal.sleep() => {}
                result = tunnel_result => {
                    info!(server, ?result, "the tunnel ended; will reconnect");
                    let mut retry = RETRY;
                    retry.sleep().await;
                }
            }
        }
    }

    async fn offer_until_answered(&self, server: &str) -> Option<Stream> {
        let mut retry = RETRY;
        let mut failures = 0;
        loop {
            let answer = timeout(OFFER_TIMEOUT, self.offer(server)).await;
            let error = match answer.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(stream) => return stream,
                Err(error) => with_causes(&*error),
            };

            failures += 1;
            if failures == FAILURES_TO_WARN {
                warn!(server, error, "failed to offer a tunnel to an API server; will retry");
            }
            retry.sleep().await;
        }
    }

    /// The tunnel's connection; `None` if the server needs none or does not support tunnels.
    async fn offer(&self, server: &str) -> Result<Option<Stream>, BoxError> {
        let uri: Uri = server.parse()?;
        let request = Request::get(PATH)
            .header(HOST, uri.authority().map_or("", |authority| authority.as_str()))
            .header(CONNECTION, "Upgrade")
            .header(UPGRADE, PROTOCOL)
            .body(Empty::<Bytes>::new())?;

        let options = Options { requires_tls: true, ..Options::default() };
        let stream = Connector::new((self.client_tls)()?, options).connect(uri).await?;
        let response = send_once(stream.into_inner(), request).await?;

        match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => {
                Ok(Some(crate::stream(hyper::upgrade::on(response).await?)))
            }
            // An older server does not know the path, so no node is authorized for it.
            status @ (StatusCode::NO_CONTENT | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) => {
                debug!(server, %status, "the server does not take a tunnel");
                Ok(None)
            }
            status => Err(format!("status {status}").into()),
        }
    }

    /// Serves one tunnel until it ends.
    pub(crate) async fn serve(
        self: Arc<Self>,
        io: Stream,
        ping: Keepalive,
    ) -> Result<(), BoxError> {
        // hyper pings only after the client's preface.
        let mut io = BufReader::new(io);
        timeout(ping.interval + ping.timeout, io.fill_buf()).await??;

        let service = service_fn(move |request| {
            std::future::ready(Ok::<_, Infallible>(self.answer(request)))
        });
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(MAX_STREAMS)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(ping.interval)
            .keep_alive_timeout(ping.timeout);
        Ok(builder.serve_connection(TokioIo::new(io), service).await?)
    }

    fn answer(self: &Arc<Self>, request: Request<Incoming>) -> Response<Empty<Bytes>> {
        let mut response = Response::default();
        if request.method() != Method::CONNECT {
            *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
            return response;
        }
        let kubelet = self.clone();
        tokio::spawn(async move {
            if let Ok(upgraded) = hyper::upgrade::on(request).await {
                (kubelet.accept)(crate::stream(upgraded));
            }
        });
        response
    }
}
