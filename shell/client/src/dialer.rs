//! Opens connections as a kubeconfig asks: directly or through a proxy, with its TLS server name.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_rustls::{
    DefaultServerNameResolver, FixedServerNameResolver, HttpsConnector, MaybeHttpsStream,
    ResolveServerName,
};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use knarr_kubeconfig::TransportOptions;
use knarr_pki::{PkiError, Trust};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tower_service::Service;

type BoxError = Box<dyn Error + Send + Sync>;
/// A connection below the server's TLS. It has TLS of its own if the proxy does.
type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;

/// Connects to a server, directly or through an HTTP, HTTPS or SOCKS5 proxy.
#[derive(Clone)]
pub struct Dialer {
    tcp: HttpConnector,
    proxy: Option<Arc<Proxy>>,
}

struct Proxy {
    target: Intercept,
    /// For an HTTPS proxy, which is verified with the system's CAs.
    tls: Arc<ClientConfig>,
}

impl Dialer {
    /// A connector that offers the ALPN protocols of `tls`.
    ///
    /// # Errors
    /// The proxy's URL or the TLS server name is invalid.
    pub fn connector(
        tls: ClientConfig,
        options: &TransportOptions,
        connect_timeout: Option<Duration>,
    ) -> Result<HttpsConnector<Self>, PkiError> {
        let mut tcp = HttpConnector::new();
        // Requests are small, so Nagle's algorithm would only add latency.
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        tcp.set_connect_timeout(connect_timeout);
        let proxy = options.proxy_url.as_deref().map(Proxy::new).transpose()?.map(Arc::new);
        let names: Arc<dyn ResolveServerName + Send + Sync> = match &options.server_name {
            None => Arc::new(DefaultServerNameResolver::default()),
            Some(name) => {
                let invalid = |_| PkiError::Material(format!("invalid tls-server-name {name:?}"));
                let name = ServerName::try_from(name.clone()).map_err(invalid)?;
                Arc::new(FixedServerNameResolver::new(name))
            }
        };
        Ok(HttpsConnector::new(Self { tcp, proxy }, tls, !options.plaintext, names))
    }
}

impl Proxy {
    fn new(url: &str) -> Result<Self, PkiError> {
        let matcher = Matcher::builder().all(url.to_owned()).build();
        let target = matcher.intercept(&Uri::from_static("https://server"));
        let is_supported = |target: &Intercept| {
            matches!(target.uri().scheme_str(), Some("http" | "https" | "socks5" | "socks5h"))
        };
        // The URL may contain a password.
        let invalid = || PkiError::Material("invalid proxy URL: use http, https or socks5".into());
        let target = target.filter(is_supported).ok_or_else(invalid)?;
        Ok(Self { target, tls: knarr_pki::client_config(Trust::System, None)? })
    }

    async fn connect(&self, tcp: HttpConnector, to: Uri) -> Result<Stream, BoxError> {
        let (proxy, to) = (with_port(self.target.uri())?, with_port(&to)?);
        if matches!(proxy.scheme_str(), Some("http" | "https")) {
            let connector: HttpsConnector<HttpConnector> = (tcp, self.tls.clone()).into();
            let mut tunnel = Tunnel::new(proxy, connector);
            if let Some(credentials) = self.target.basic_auth() {
                tunnel = tunnel.with_auth(credentials.clone());
            }
            return Ok(tunnel.call(to).await?);
        }
        let mut socks = SocksV5::new(proxy, tcp);
        if let Some((user, password)) = self.target.raw_auth() {
            socks = socks.with_auth(user.to_owned(), password.to_owned());
        }
        Ok(MaybeHttpsStream::Http(socks.call(to).await?))
    }
}

/// Adds the scheme's default port, which hyper-util's proxies do not know.
fn with_port(uri: &Uri) -> Result<Uri, BoxError> {
    let (scheme, host) = (uri.scheme_str().unwrap_or_default(), uri.host().unwrap_or_default());
    let port = uri.port_u16().unwrap_or(match scheme {
        "http" => 80,
        "https" => 443,
        _ => 1080,
    });
    Ok(format!("{scheme}://{host}:{port}").parse::<Uri>()?)
}

impl Service<Uri> for Dialer {
    type Response = Stream;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Stream, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        Box::pin(self.clone().dial(to))
    }
}

impl Dialer {
    async fn dial(mut self, to: Uri) -> Result<Stream, BoxError> {
        let Some(proxy) = self.proxy else {
            return Ok(MaybeHttpsStream::Http(self.tcp.call(to).await?));
        };
        let connected = proxy.connect(self.tcp, to).await;
        connected.map_err(|error| format!("proxyconnect: {}", with_causes(&*error)).into())
    }
}

/// An error and its sources, on one line.
pub(crate) fn with_causes(error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |error| (*error).source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
