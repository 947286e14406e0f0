//! Health and metrics endpoints of the controller manager, the scheduler and a separate gateway.
//!
//! As upstream, the first two use HTTPS with a self-signed certificate, and the API server decides
//! who may read metrics. Without `--authentication-kubeconfig`, a standalone component also serves
//! plain HTTP without authentication on the same port, which existing scrapers rely on.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::HeaderValue;
use hyper::{Request, Response};
use knarr_client::Client;
use knarr_config::monitoring::{InUse, ListenAddress, MetricsAccess};
use knarr_controller_manager::Gauges;
use knarr_http::{Authorizer, LingeringBody, Refusal, gzip, serve_connection};
use knarr_json_core::json;
use knarr_kube_proxy::Listener;
use knarr_metrics::zpages::Component;
use knarr_metrics::{CONTENT_TYPE, component_page, gateway, health_checked, slis_page, zpage};
use knarr_pki::{Clients, Identity};
use knarr_process::fatal::Fatal;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tracing::{debug, info, warn};

use crate::connection::connect;

/// Connections served at the same time; more wait.
const MAX_CONNECTIONS: usize = 64;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const REBIND: Duration = Duration::from_secs(1);
/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 22;
const NOT_FOUND: &str = "404 page not found\n";

/// Binds a health or metrics port.
pub async fn listen(
    ListenAddress { address, if_in_use }: ListenAddress,
) -> Result<Option<Listener>, Fatal> {
    if address.port() == 0 {
        return Ok(None);
    }
    let error = match knarr_os::listener::bind(address).await {
        Ok(listener) => return Ok(Some(Box::pin(std::future::ready(listener)))),
        Err(error) => error,
    };

    match if_in_use {
        InUse::Fail(flag) => Err(Fatal(format!(
            "failed to serve health checks and metrics on {address}: {error}; choose another {flag}"
        ))),
        InUse::Skip => {
            info!(%address, %error, "not serving health checks and metrics");
            Ok(None)
        }
        InUse::Wait => {
            warn!(%address, %error, "failed to serve health checks and metrics; will retry");
            Ok(Some(Box::pin(bind_when_free(address))))
        }
    }
}

async fn bind_when_free(address: SocketAddr) -> TcpListener {
    loop {
        tokio::time::sleep(REBIND).await;
        if let Ok(listener) = knarr_os::listener::bind(address).await {
            return listener;
        }
    }
}

/// The component that the endpoints report on.
pub struct Subject {
    /// The name of its leader election Lease.
    pub lease: &'static str,
    pub gauges: Arc<Gauges>,
    /// Reviews tokens and permissions.
    pub client: Client,
    pub access: MetricsAccess,
}

struct Server {
    subject: Subject,
    authorizer: Authorizer,
    tls: TlsAcceptor,
}

/// The subject of a verified client certificate: name and groups.
type Peer = Option<(String, Vec<String>)>;

/// Binds the address, and returns the future that serves until it is dropped.
pub async fn bind(
    address: ListenAddress,
    mut subject: Subject,
) -> Result<impl Future<Output = ()> + use<>, Fatal> {
    let listener = listen(address).await?;
    let dns = vec!["localhost".to_owned()];
    let identity = Identity { name: subject.lease.to_owned(), dns, ..Identity::default() };

    let MetricsAccess { ca, serving, reviewer, .. } = &subject.access;
    if let Some(file) = reviewer {
        subject.client = connect(Some(file))?;
    }

    let clients = if ca.is_empty() { Clients::Anyone } else { Clients::MayShow(ca) };
    let serving = match serving {
        Some(configured) => configured.clone(),
        None => knarr_pki::self_signed(&identity)?,
    };
    let tls = knarr_pki::server_config(&serving, clients)?.into();
    let server = Arc::new(Server { subject, authorizer: Authorizer::default(), tls });
    Ok(serve(listener, move |stream| handle_connection(stream, server.clone())))
}

/// Serves the metrics of a gateway in this process, until it is dropped. Like kube-proxy's, they
/// use plain HTTP without authentication.
pub async fn serve_gateway_metrics(listener: Option<Listener>) {
    let handle = |request: Request<LingeringBody>| {
        let page = match request.uri().path() {
            "/metrics" => (200, component_page(String::new(), gateway::ALL)),
            _ => (404, NOT_FOUND.to_owned()),
        };
        encoded(response(page), gzip::is_wanted_for_metrics(&request))
    };

    serve(listener, move |stream| async move {
        serve_connection(stream, handle, std::future::pending()).await.ok()
    })
    .await;
}

async fn serve<F>(listener: Option<Listener>, handle: impl Fn(TcpStream) -> F)
where
    F: Future<Output = Option<()>> + Send + 'static,
{
    let Some(listener) = listener else { return std::future::pending().await };
    let listener = listener.await;

    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(handle(stream));
                }
                Err(error) => {
                    debug!(%error, "failed to accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn handle_connection(stream: TcpStream, server: Arc<Server>) -> Option<()> {
    let mut first_byte = [0];
    timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first_byte)).await.ok()?.ok()?;

    if server.subject.access.allows_plain_http && first_byte != [TLS_HANDSHAKE] {
        let handle = |request: Request<LingeringBody>| {
            let page = response(server.page(request.uri().path()));
            encoded(page, gzip::is_wanted_for_metrics(&request))
        };
        return serve_connection(stream, handle, std::future::pending()).await.ok();
    }

    let stream = timeout(HANDSHAKE_TIMEOUT, server.tls.accept(stream)).await.ok()?.ok()?;
    let peer = knarr_pki::peer_identity(stream.get_ref().1.peer_certificates());
    let handle = |request| server.clone().authorized_page(peer.clone(), request);
    serve_connection(stream, handle, std::future::pending()).await.ok()
}

impl Server {
    async fn authorized_page(
        self: Arc<Self>,
        peer: Peer,
        request: Request<LingeringBody>,
    ) -> Response<Full<Bytes>> {
        let wants_gzip = gzip::is_wanted_for_metrics(&request);
        let (head, _) = request.into_parts();
        let authorization = self.check(peer, &head).await;
        if authorization.is_ok()
            && let Some(page) = self.zpage(&head)
        {
            return page;
        }

        let page = response(match authorization {
            Ok(()) => self.page(head.uri.path()),
            Err(Refusal::Unauthorized) => (401, "Unauthorized".to_owned()),
            Err(Refusal::Forbidden(message)) => (403, message),
            Err(Refusal::Unknown(message)) => (500, message),
        });
        encoded(page, wants_gzip).await
    }

    async fn check(&self, peer: Peer, head: &hyper::http::request::Parts) -> Result<(), Refusal> {
        let client = &self.subject.client;
        let path = head.uri.path();
        if is_health_check(path) {
            return Ok(());
        }
        let user = self.authorizer.authenticate(client, peer.as_ref(), &head.headers).await?;
        let spec = json!({"nonResourceAttributes": {"verb": "get", "path": path}});
        if self.authorizer.allows(client, &user, spec).await? {
            return Ok(());
        }
        let name = &user["username"];
        Err(Refusal::Forbidden(format!("forbidden: User {name} cannot get path {path:?}")))
    }

    /// Only for authorized clients, so not part of [`Self::page`], which plain HTTP serves too.
    fn zpage(&self, head: &hyper::http::request::Parts) -> Option<Response<Full<Bytes>>> {
        let accept = head.headers.get("accept").and_then(|value| value.to_str().ok());
        let component = Component::elected(self.subject.lease);
        let page = zpage(component, head.uri.path(), accept.unwrap_or_default())?;
        let mut response = response((page.code, page.body));
        response.headers_mut().insert("content-type", HeaderValue::from_static(page.content_type));
        Some(response)
    }

    /// The status code and body for a path. A standby without the Lease is healthy and ready too.
    fn page(&self, path: &str) -> (u16, String) {
        match path {
            "/metrics" => (200, self.subject.gauges.page(self.subject.lease)),
            "/metrics/slis" => (200, slis_page()),
            _ if is_health_check(path) => {
                health_checked(path, true);
                (200, "ok".to_owned())
            }
            _ => (404, NOT_FOUND.to_owned()),
        }
    }
}

fn is_health_check(path: &str) -> bool {
    matches!(path, "/healthz" | "/livez" | "/readyz")
}

async fn encoded(page: Response<Full<Bytes>>, wants_gzip: bool) -> Response<Full<Bytes>> {
    if wants_gzip { gzip::compress_page(page, |body| body).await } else { page }
}

fn response((code, text): (u16, String)) -> Response<Full<Bytes>> {
    let response = Response::builder().status(code).header("content-type", CONTENT_TYPE);
    response.body(Full::new(text.into())).expect("code and header are valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn health_port_in_use_fails_is_skipped_or_is_awaited() {
        let taken = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = taken.local_addr().expect("it is bound");
        let listen = |if_in_use| listen(ListenAddress { address, if_in_use });
        assert!(matches!(listen(InUse::Skip).await, Ok(None)));
        let failed = listen(InUse::Fail("--health-port")).await;
        assert!(failed.err().expect("the port is taken").0.contains("--health-port"));
        let Ok(Some(later)) = listen(InUse::Wait).await else { panic!("it does not wait") };
        drop(taken);
        assert_eq!(later.await.local_addr().ok(), Some(address));
    }
}
