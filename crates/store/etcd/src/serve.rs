//! Accepts connections and routes calls to the services. One port serves gRPC, JSON and the HTTP
//! endpoints.

use std::convert::Infallible;
use std::error::Error;
use std::io::{self, Cursor};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use http::header::CONTENT_TYPE;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use knarr_etcdpb::etcdserverpb as pb;
use knarr_etcdpb::{v3electionpb, v3lockpb};
use knarr_http::gzip;
use pb::auth_server::AuthServer;
use pb::cluster_server::ClusterServer;
use pb::kv_server::KvServer;
use pb::lease_server::LeaseServer;
use pb::maintenance_server::MaintenanceServer;
use pb::watch_server::WatchServer;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tonic::body::Body;
use tonic::{Code, Status};
use tracing::{debug, warn};
use v3electionpb::election_server::ElectionServer;
use v3lockpb::lock_server::LockServer;

use crate::election::Elections;
use crate::gateway;
use crate::http2;
use crate::keepalive;
use crate::lease::Leases;
use crate::lock::Locks;
use crate::maintenance::MaintenanceService;
use crate::metrics::Calls;
use crate::server::{EtcdServer, PeerName};
use crate::tls::ReloadingTls;
use crate::unary::{KvMethod, PREFIX};
use crate::watch::Watches;

/// The timeout for the TLS handshake and for request headers.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// The pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The HTTP/2 connection preface (RFC 9113, 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The allowed size of a gRPC message beyond the request limit.
const OVERHEAD: usize = 512 << 10;

/// The error that ended a connection.
pub(crate) type Broken = Box<dyn Error + Send + Sync>;

/// A client listener.
#[derive(Debug)]
pub enum Listener {
    /// TCP, with TLS where there are certificates.
    Tcp(TcpListener, Option<Arc<ReloadingTls>>),
    /// A Unix socket.
    Unix(UnixListener),
}

/// Serves connections until `drain` is signalled; calls in flight are finished.
pub async fn serve(server: Arc<EtcdServer>, listener: Listener, drain: watch::Receiver<bool>) {
    accept_all(Services::new(server, false), listener, drain).await;
}

/// Serves only metrics and health until `drain` is signalled, for scrapers without a certificate.
pub async fn serve_pages(
    server: Arc<EtcdServer>,
    listener: Listener,
    drain: watch::Receiver<bool>,
) {
    accept_all(Services::new(server, true), listener, drain).await;
}

async fn accept_all(services: Services, listener: Listener, mut drain: watch::Receiver<bool>) {
    let services = Arc::new(services);
    loop {
        let accepted = tokio::select! {
            accepted = accept(&listener) => accepted,
            () = drained(&mut drain) => return,
        };

        match accepted {
            Ok(Accepted::Plain(stream)) => {
                tokio::spawn(serve_connection(services.clone(), stream, None, drain.clone()));
            }
            Ok(Accepted::Tls(stream, tls)) => {
                tokio::spawn(serve_tls(services.clone(), stream, tls, drain.clone()));
            }
            Ok(Accepted::Unix(stream)) => {
                tokio::spawn(serve_connection(services.clone(), stream, None, drain.clone()));
            }
            Err(error) => {
                // Most likely out of file descriptors, so wait for connections to close.
                warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

enum Accepted {
    Plain(tokio::net::TcpStream),
    Tls(tokio::net::TcpStream, Arc<ReloadingTls>),
    Unix(tokio::net::UnixStream),
}

async fn accept(listener: &Listener) -> std::io::Result<Accepted> {
    match listener {
        Listener::Unix(listener) => listener.accept().await.map(|(s, _)| Accepted::Unix(s)),
        Listener::Tcp(listener, tls) => {
            let (stream, _) = listener.accept().await?;
            stream.set_nodelay(true)?;
            keepalive::enable_tcp_keepalive(&stream)?;
            Ok(match tls {
                Some(tls) => Accepted::Tls(stream, tls.clone()),
                None => Accepted::Plain(stream),
            })
        }
    }
}

async fn drained(drain: &mut watch::Receiver<bool>) {
    drain.wait_for(|drain| *drain).await.ok();
}

async fn serve_tls(
    services: Arc<Services>,
    stream: tokio::net::TcpStream,
    tls: Arc<ReloadingTls>,
    drain: watch::Receiver<bool>,
) {
    let acceptor = TlsAcceptor::from(tls.config());
    match timeout(HANDSHAKE, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => {
            let peer = knarr_pki::peer_identity(stream.get_ref().1.peer_certificates());
            let peer = peer.map(|(name, _)| PeerName(name.into()));
            serve_connection(services, stream, peer, drain).await;
        }
        Ok(Err(error)) => debug!(%error, "TLS handshake failed"),
        Err(_) => debug!("TLS handshake timed out"),
    }
}

/// Serves one connection, detecting the HTTP version from its first bytes.
async fn serve_connection<S>(
    services: Arc<Services>,
    mut stream: S,
    peer: Option<PeerName>,
    mut drain: watch::Receiver<bool>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let first_bytes = match timeout(HANDSHAKE, read_first_bytes(&mut stream)).await {
        Ok(Ok(first_bytes)) => first_bytes,
        Ok(Err(error)) => return debug!(%error, "connection ended"),
        Err(_) => return debug!("timed out waiting for a connection's first bytes"),
    };

    let is_http2 = first_bytes == PREFACE;
    let (read, write) = tokio::io::split(stream);
    let first_bytes = Cursor::new(first_bytes);
    let drained = drained(&mut drain);

    let result = if is_http2 {
        let read = knarr_grpc::AnyAuthority::new(first_bytes.chain(read));
        http2::serve(&services, read, write, peer, drained).await
    } else {
        let stream = TokioIo::new(tokio::io::join(first_bytes.chain(read), write));
        http1(services, stream, peer, drained).await.map_err(Broken::from)
    };

    if let Err(error) = result {
        debug!(%error, "connection ended");
    }
}

/// Reads just enough of a connection to tell whether it starts with [`PREFACE`].
async fn read_first_bytes(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut begun = Vec::with_capacity(PREFACE.len());
    while begun.len() < PREFACE.len() && PREFACE.starts_with(&begun) {
        let room = PREFACE.len() - begun.len();
        if stream.take(room as u64).read_buf(&mut begun).await? == 0 {
            break;
        }
    }
    Ok(begun)
}

async fn http1(
    services: Arc<Services>,
    stream: impl hyper::rt::Read + hyper::rt::Write + Unpin,
    peer: Option<PeerName>,
    drained: impl Future<Output = ()>,
) -> hyper::Result<()> {
    let service = service_fn(move |mut request: Request<Incoming>| {
        if let Some(peer) = &peer {
            request.extensions_mut().insert(peer.clone());
        }
        let services = services.clone();
        async move { Ok::<_, Infallible>(services.answer(request.map(Body::new)).await) }
    });

    let mut builder = hyper::server::conn::http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HANDSHAKE);
    let mut connection = pin!(builder.serve_connection(stream, service));

    tokio::select! {
        result = connection.as_mut() => result,
        () = drained => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    }
}

/// The maximum message size, in bytes.
fn largest(server: &EtcdServer) -> usize {
    server.config.max_request_bytes + OVERHEAD
}

pub(crate) struct Services {
    pub(crate) server: Arc<EtcdServer>,
    kv: KvServer<EtcdServer>,
    watch: WatchServer<Watches>,
    lease: LeaseServer<Leases>,
    cluster: ClusterServer<EtcdServer>,
    maintenance: MaintenanceServer<MaintenanceService>,
    auth: AuthServer<EtcdServer>,
    lock: LockServer<Locks>,
    election: ElectionServer<Elections>,
    /// Whether this listener serves only the health and metrics endpoints.
    pages_only: bool,
}

impl Services {
    fn new(server: Arc<EtcdServer>, pages_only: bool) -> Self {
        let max_message_bytes = largest(&server);
        Self {
            kv: KvServer::from_arc(server.clone()).max_decoding_message_size(max_message_bytes),
            watch: WatchServer::new(Watches(server.clone())),
            lease: LeaseServer::new(Leases(server.clone())),
            cluster: ClusterServer::from_arc(server.clone()),
            maintenance: MaintenanceServer::new(MaintenanceService(server.clone())),
            auth: AuthServer::from_arc(server.clone()),
            lock: LockServer::new(Locks(server.clone())),
            election: ElectionServer::new(Elections(server.clone())),
            pages_only,
            server,
        }
    }

    pub(crate) async fn answer(&self, request: Request<Body>) -> Response<Body> {
        let content = request.headers().get(CONTENT_TYPE);
        let is_grpc =
            content.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
        if is_grpc && !self.pages_only {
            return self.call(request).await;
        }

        let path = request.uri().path();
        let query = request.uri().query().unwrap_or_default();
        if let Some(page) = self.server.page(path, query) {
            if gzip::is_wanted_for_metrics(&request) {
                return gzip::compress_page(gateway::page(page), Body::new).await;
            }
            let is_hidden = self.pages_only && path == "/version";
            return if is_hidden { gateway::not_found() } else { gateway::page(page) };
        }

        if self.pages_only || !self.server.config.gateway {
            return gateway::not_found();
        }
        // Boxed, so that this large future does not enlarge that of every call.
        Box::pin(gateway::answer(self, request)).await
    }

    /// The method of a request, if it has a fast path.
    pub(crate) fn quick_method<T>(&self, request: &Request<T>) -> Option<KvMethod> {
        KvMethod::of(request).filter(|_| !self.pages_only)
    }

    /// Handles a call on the fast path.
    pub(crate) async fn call_fast_path(
        &self,
        method: KvMethod,
        request: Request<RecvStream>,
    ) -> Result<Bytes, Status> {
        let calls = self.server.metrics.calls(request.uri().path());
        if let Some(calls) = calls {
            calls.begun();
        }
        let _timed = calls.and_then(Calls::timed);

        let answer = method.answer(&self.server, request, largest(&self.server)).await;
        if let Some(calls) = calls {
            calls.ended(answer.as_ref().map_or_else(Status::code, |_| Code::Ok));
            if let Ok(message) = &answer {
                calls.sent(message.len() - PREFIX);
            }
        }
        answer
    }

    /// Calls a method by its path, `/package.Service/Method`.
    pub(crate) async fn call(&self, request: Request<Body>) -> Response<Body> {
        use tower_service::Service as _;
        let path = request.uri().path();
        let calls = self.server.metrics.calls(path);
        if let Some(calls) = calls {
            calls.begun();
        }
        let timed = calls.and_then(Calls::timed);

        let service = path.trim_start_matches('/').split('/').next().unwrap_or_default();
        let response = match service {
            "etcdserverpb.KV" => self.kv.clone().call(request).await,
            "etcdserverpb.Watch" => self.watch.clone().call(request).await,
            "etcdserverpb.Lease" => self.lease.clone().call(request).await,
            "etcdserverpb.Cluster" => self.cluster.clone().call(request).await,
            "etcdserverpb.Maintenance" => self.maintenance.clone().call(request).await,
            "etcdserverpb.Auth" => self.auth.clone().call(request).await,
            "v3lockpb.Lock" => self.lock.clone().call(request).await,
            "v3electionpb.Election" => self.election.clone().call(request).await,
            other => {
                let status = Status::unimplemented(format!("unknown service {other}"));
                Ok(status.into_http())
            }
        };
        let Ok(response) = response;

        // A failed call has its status in the headers. Without one, it has succeeded so far.
        let code = response.headers().get("grpc-status");
        let code = code.map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()));
        if let Some(calls) = calls {
            calls.ended(code);
        }

        match timed {
            None => response,
            // The call ends when its response body does.
            Some(timed) => response.map(|body| {
                Body::new(body.map_frame(move |frame| {
                    let _until_dropped = &timed;
                    frame
                }))
            }),
        }
    }
}
