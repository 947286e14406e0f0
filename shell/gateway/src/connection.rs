//! A client connection: TLS termination if the port uses it, then HTTP/1.1 or HTTP/2; or
//! passthrough of the whole stream to an endpoint.

use std::convert::Infallible;
use std::net::{SocketAddr, TcpStream as StdStream};
use std::sync::Arc;
use std::time::Duration;

use http::header::UPGRADE;
use http::{Request, StatusCode};
use http_body::Body;
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use knarr_gateway_core::{LocalPort, Protocol};
use knarr_http::LingeringBody;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, watch};
use tokio_rustls::TlsAcceptor;
use tracing::debug;

use crate::dial::{CONNECT, Target};
use crate::headers::Forwarded;
use crate::keys::Tls;
use crate::pool::{MAX_HEADER_COUNT, Pool};
use crate::preread::{Opening, Replayed};
use crate::proxy::{Handshake, Proxy};
use crate::query_escaping::{Escaping, Position};
use crate::{Current, drained};

/// The timeout for the TLS handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// The timeout for a request's headers.
const HEADERS: Duration = Duration::from_secs(60);
/// The maximum size of a request's headers.
const MAX_HEADERS: usize = 64 << 10;
/// The maximum number of concurrent HTTP/2 streams.
const MAX_STREAMS: u32 = 250;

pub(crate) struct AcceptedConnection {
    pub(crate) port: LocalPort,
    pub(crate) client: SocketAddr,
    /// Whether the connection starts with a PROXY protocol header.
    pub(crate) is_balanced: bool,
    pub(crate) current: Current,
    pub(crate) pool: Arc<Pool>,
    pub(crate) open: Open,
}

/// A guard that counts a connection as open.
#[derive(Clone)]
pub(crate) struct Open {
    pub(crate) drain: watch::Receiver<bool>,
    /// Notified whenever the router is replaced.
    pub(crate) routed: watch::Receiver<()>,
    pub(crate) _permit: Arc<OwnedSemaphorePermit>,
}

impl Open {
    /// Proxies between two streams until both end, one fails, or the gateway stops.
    pub(crate) async fn join<A, B>(mut self, mut client: A, mut endpoint: B)
    where
        A: AsyncRead + AsyncWrite + Unpin,
        B: AsyncRead + AsyncWrite + Unpin,
    {
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut client, &mut endpoint) => {}
            () = drained(&mut self.drain) => {}
        }
    }
}

impl AcceptedConnection {
    /// Serves a connection to its end.
    pub(crate) async fn serve(mut self, stream: StdStream, tls: Option<Arc<Tls>>) {
        let Ok(stream) = TcpStream::from_std(stream) else { return };
        let mut opening = Opening::new(stream);
        if self.is_balanced {
            let named = tokio::time::timeout(HANDSHAKE, opening.balanced_client()).await;
            let Ok(Some(named)) = named else {
                return debug!(balancer = %self.client, "connection has no PROXY protocol header");
            };
            self.client = named.unwrap_or(self.client);
        }
        let client = self.client;
        match (self.port.1.1, tls) {
            (Protocol::Tls, Some(tls)) => {
                match tokio::time::timeout(HANDSHAKE, self.begin_tls(opening, &tls)).await {
                    Ok(Some(begun)) => self.serve_tls(begun).await,
                    Ok(None) => debug!(%client, "TLS handshake failed"),
                    Err(_) => debug!(%client, "TLS handshake timed out"),
                }
            }
            (Protocol::Http, _) => self.http(opening.replay(), "http", None).await,
            _ => self.join("", opening.replay()).await,
        }
    }

    async fn begin_tls(&self, mut opening: Opening, tls: &Tls) -> Option<TlsRoute> {
        let name = opening.server_name().await?;
        let router = self.current.load_full();
        if !router.has_host(self.port, &name) {
            return None;
        }
        if router.stream(self.port, &name).is_some_and(|(_, is_passthrough)| is_passthrough) {
            return Some(TlsRoute::Closed(name, opening.replay()));
        }
        let clients = router.clients(self.port, &name).cloned();
        let config = tls.with(router.certificate(self.port, &name), clients.as_ref());
        let config = config
            .inspect_err(|why| {
                debug!(name, why, "failed to configure client certificate validation")
            })
            .ok()?;
        let stream = TlsAcceptor::from(config).accept(opening.replay()).await.ok()?;
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default().into();
        Some(TlsRoute::Open(Handshake { name, clients, certificates }, Box::new(stream)))
    }

    async fn serve_tls(self, begun: TlsRoute) {
        match begun {
            TlsRoute::Closed(name, stream) => self.join(&name, stream).await,
            TlsRoute::Open(handshake, stream) => {
                let is_stream = self.current.load().stream(self.port, &handshake.name).is_some();
                match is_stream {
                    true => self.join(&handshake.name, *stream).await,
                    false => self.http(*stream, "https", Some(handshake)).await,
                }
            }
        }
    }

    /// Proxies the whole connection to an endpoint, chosen by the port and the SNI server name.
    async fn join<S: AsyncRead + AsyncWrite + Unpin>(self, name: &str, stream: S) {
        let Some(endpoints) = self.endpoints(name) else { return };
        for target in endpoints {
            let Ok(endpoint) = target.tcp(CONNECT).await else { continue };
            return self.open.join(stream, endpoint).await;
        }
    }

    /// The endpoints for a whole connection, starting with the next in rotation.
    fn endpoints(&self, name: &str) -> Option<Vec<Target>> {
        let router = self.current.load();
        let (rule, _) = router.stream(self.port, name)?;
        rule.access.check(self.client.ip()).ok()?;
        let (share, turn) = self.pool.next_sample();
        let backend = router.backend(&rule.backends[rule.backend(share)?].name)?;
        let mut endpoints: Vec<_> =
            backend.endpoints.iter().map(|at| Target::new(backend, *at)).collect();
        let first = (u64::from(turn) * endpoints.len() as u64) >> 32;
        endpoints.rotate_left(first as usize);
        Some(endpoints)
    }

    async fn http<S>(self, stream: S, scheme: &'static str, handshake: Option<Handshake>)
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let Self { port, client, current, pool, open, .. } = self;
        let mut drain = open.drain.clone();
        let forwarded = Forwarded::new(client.ip(), port.1.0, scheme);
        let outdated = Arc::new(Notify::new());
        let is_outdated = outdated.clone();
        let client = client.ip();
        let proxy = Proxy { current, port, client, handshake, outdated, forwarded, pool, open };
        let proxy = Arc::new(proxy);
        let position = Position::default();
        let stream = Escaping::wrap(stream, position.clone());
        let service = service_fn(move |request: Request<Incoming>| {
            if request.body().is_end_stream() && !request.headers().contains_key(UPGRADE) {
                position.request_ended();
            }
            let proxy = proxy.clone();
            let (request, unread) = LingeringBody::wrap(request);
            async move {
                let response = proxy.answer(request).await;
                // A backend's response has its own deadline, and a timeout must be punctual.
                let is_own = matches!(response.body(), Either::Right(_));
                if is_own && response.status() != StatusCode::GATEWAY_TIMEOUT {
                    unread.discard().await;
                }
                Ok::<_, Infallible>(response)
            }
        });
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADERS);
        builder.http1().max_buf_size(MAX_HEADERS).max_headers(MAX_HEADER_COUNT);
        builder.http2().timer(TokioTimer::new()).max_concurrent_streams(MAX_STREAMS);
        builder.http2().max_header_list_size(MAX_HEADERS as u32).keep_alive_interval(HEADERS);
        let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
        tokio::pin!(connection);
        let ends = async {
            tokio::select! {
                () = drained(&mut drain) => {}
                () = is_outdated.notified() => {}
            }
        };
        let result = tokio::select! {
            result = connection.as_mut() => result,
            () = ends => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = result {
            debug!(%client, %error, "connection ended");
        }
    }
}

/// A connection to a TLS port, after its SNI was read.
enum TlsRoute {
    /// TLS passthrough.
    Closed(String, Replayed),
    Open(Handshake, Box<tokio_rustls::server::TlsStream<Replayed>>),
}
