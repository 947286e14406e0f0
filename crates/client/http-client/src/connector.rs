//! Opens a connection to the server of a URL: TCP, then the proxy, then TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Uri;
use http_body_util::Full;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tower_service::Service;

use crate::liveness::{HANDSHAKE_TIMEOUT, KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, tls_handshake};
use crate::loopback::Dialer;
use crate::{BoxError, Filtered, HostLoopback, Proxy, ReadFilter, UncleanClose};

/// client-go's idle time before an HTTP/2 ping, and its limit for the answer.
const PING_IDLE: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(15);

/// A client that keeps its connections alive. Clones share them.
pub type Pool = Client<Connector, Full<Bytes>>;

/// A connection from a [`Connector`].
pub type Stream = TokioIo<Filtered<Box<dyn Io>, Protocol>>;

/// The settings of a [`Connector`].
#[derive(Clone, Default)]
pub struct Options {
    /// Limits the TCP handshake. Those of a proxy and of TLS have limits of their own.
    pub connect_timeout: Option<Duration>,
    /// No proxy by default.
    pub proxy: Proxy,
    /// Connects to loopback addresses, except for a proxy from [`Proxy::from_url`].
    pub loopback: HostLoopback,
    /// Replaces the URL's host in SNI and in the check of the server's certificate.
    pub server_name: Option<ServerName<'static>>,
    /// The protocols to offer with ALPN. Without any, HTTP/1.1 is used.
    pub alpn: &'static [&'static str],
    /// Refuses `http://` URLs.
    pub requires_tls: bool,
}

/// Connects to `http://` and `https://` URLs.
#[derive(Clone)]
pub struct Connector {
    tls: Arc<ClientConfig>,
    options: Options,
    handshake_timeout: Duration,
}

impl Connector {
    /// A connector with a TLS configuration from `knarr_pki`.
    pub fn new(mut tls: Arc<ClientConfig>, options: Options) -> Self {
        let alpn = options.alpn.iter().map(|name| name.as_bytes().to_vec());
        Arc::make_mut(&mut tls).alpn_protocols = alpn.collect();
        Self { tls, options, handshake_timeout: HANDSHAKE_TIMEOUT }
    }

    /// A pool that reuses a connection for up to 90 seconds after its last request.
    pub fn into_pool(self) -> Pool {
        Client::builder(TokioExecutor::new()).build(self)
    }

    /// A pool that reuses a connection for up to `timeout` after its last request. An HTTP/2
    /// connection is pinged while a response is silent.
    pub fn into_pool_with_idle_timeout(self, timeout: Duration) -> Pool {
        Client::builder(TokioExecutor::new())
            .pool_idle_timeout(timeout)
            .timer(TokioTimer::new())
            .http2_keep_alive_interval(PING_IDLE)
            .http2_keep_alive_timeout(PING_TIMEOUT)
            .build(self)
    }

    /// Opens a connection outside a pool.
    ///
    /// # Errors
    /// The scheme is not allowed, or the TCP, proxy or TLS handshake fails.
    pub async fn connect(self, to: Uri) -> Result<Stream, BoxError> {
        let Options { connect_timeout, proxy, server_name, requires_tls, .. } = self.options;
        let host = to.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let tls_name = match to.scheme_str() {
            Some("https") => Some(server_name.map_or_else(|| host.try_into(), Ok)?),
            Some("http") if !requires_tls => None,
            Some(scheme) => return Err(format!("unsupported scheme {scheme}").into()),
            None => return Err("missing scheme".into()),
        };

        let dialer = Dialer(self.options.loopback, connect_timeout);
        let (stream, mut protocol) = proxy.connect(to, dialer, self.handshake_timeout).await?;
        let Some(tls_name) = tls_name else { return Ok(TokioIo::new(Filtered(stream, protocol))) };

        let handshake = TlsConnector::from(self.tls).connect(tls_name, stream);
        let stream = tls_handshake(self.handshake_timeout, handshake).await?;
        if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
            protocol = Protocol::Http2;
        }
        Ok(TokioIo::new(Filtered(Box::new(stream), protocol)))
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Stream, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        Box::pin(self.clone().connect(to))
    }
}

pub(crate) fn tcp_connector(timeout: Option<Duration>) -> HttpConnector {
    let mut tcp = HttpConnector::new();
    // Requests are small, so Nagle's algorithm would only add latency.
    tcp.set_nodelay(true);
    tcp.set_keepalive(Some(KEEPALIVE_IDLE));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.enforce_http(false);
    tcp.set_connect_timeout(timeout);
    tcp
}

/// A TCP connection below any layers of TLS.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Io for S {}

/// The protocol of a [`Stream`].
pub enum Protocol {
    Http1,
    /// HTTP/1 to a proxy, with absolute URLs.
    Http1Proxy,
    Http2,
}

impl<S: AsyncRead> ReadFilter<S> for Protocol {
    fn poll_read(
        &mut self,
        stream: Pin<&mut S>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self {
            // HTTP/2 never delimits a response by closing the connection, so no filter is needed.
            Self::Http2 => stream.poll_read(cx, buf),
            Self::Http1 | Self::Http1Proxy => UncleanClose.poll_read(stream, cx, buf),
        }
    }
}

impl<S> Connection for Filtered<S, Protocol> {
    fn connected(&self) -> Connected {
        match self.1 {
            Protocol::Http1 => Connected::new(),
            Protocol::Http1Proxy => Connected::new().proxy(true),
            Protocol::Http2 => Connected::new().negotiated_h2(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use knarr_pki::{Clients, Identity, Trust};

    use super::*;

    /// Gets `response` from a TLS server for the name `test`, which then closes its socket without
    /// `close_notify`.
    async fn get(response: &'static str, name: Option<&'static str>) -> Result<Bytes, BoxError> {
        let identity =
            Identity { name: "t".into(), dns: vec!["test".into()], ..Default::default() };
        let signed = knarr_pki::self_signed(&identity).unwrap();
        let server = knarr_pki::server_config(&signed, Clients::Anyone).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://{}/", listener.local_addr().unwrap());

        std::thread::spawn(move || {
            let tls = rustls::ServerConnection::new(server);
            let socket = listener.accept();
            let mut stream = rustls::StreamOwned::new(tls.unwrap(), socket.unwrap().0);
            if BufReader::new(&mut stream).lines().map_while(Result::ok).any(|it| it.is_empty()) {
                stream.write_all(response.as_bytes()).and_then(|()| stream.flush()).unwrap();
            }
        });

        let tls = knarr_pki::client_config(Trust::Authority(&signed.certificate), None).unwrap();
        let server_name = name.map(|name| name.try_into().unwrap());
        let pool = Connector::new(tls, Options { server_name, ..Options::default() }).into_pool();
        crate::read_body(pool.get(url.parse()?).await?, 100).await
    }

    #[tokio::test]
    async fn response_without_close_notify_is_accepted_unless_it_is_truncated() {
        for (response, is_complete) in [
            ("HTTP/1.0 200 OK\r\n\r\nbody", true),
            ("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nbody", true),
            ("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nbody", false),
            ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4\r\nbody\r\n", false),
        ] {
            let body = get(response, Some("test")).await;
            assert_eq!(body.ok(), is_complete.then(|| "body".into()), "{response}");
        }
    }

    #[tokio::test]
    async fn certificate_must_match_the_server_name_or_else_the_host() {
        for name in [Some("other"), None] {
            let error = get("HTTP/1.0 200 OK\r\n\r\n", name).await.unwrap_err();
            assert!(crate::with_causes(&*error).contains("not valid for name"), "{error:?}");
        }
    }

    #[tokio::test]
    async fn connections_have_tcp_keepalive() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let stream = tcp_connector(None).call(url.parse().unwrap()).await.unwrap();
        assert!(socket2::SockRef::from(stream.inner()).keepalive().unwrap());
    }

    #[tokio::test]
    async fn handshake_with_a_silent_server_or_proxy_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let proxy = |scheme| Proxy::from_url(&format!("{scheme}://{address}")).unwrap();

        for (proxy, expected) in [
            (Proxy::default(), "TLS handshake timeout"),
            (proxy("http"), "proxyconnect: proxy handshake timeout"),
            (proxy("socks5"), "proxyconnect: proxy handshake timeout"),
        ] {
            let tls = knarr_pki::client_config(Trust::Anyone, None).unwrap();
            let mut connector = Connector::new(tls, Options { proxy, ..Options::default() });
            connector.handshake_timeout = Duration::from_millis(10);
            let error =
                connector.connect(format!("https://{address}").parse().unwrap()).await.err();
            assert_eq!(error.unwrap().to_string(), expected);
        }
    }

    #[tokio::test]
    async fn plain_http_is_refused_if_tls_is_required() {
        let tls = knarr_pki::client_config(Trust::Anyone, None).unwrap();
        let connector = Connector::new(tls, Options { requires_tls: true, ..Options::default() });
        let error = connector.connect(Uri::from_static("http://127.0.0.1:1")).await.err();
        assert_eq!(error.unwrap().to_string(), "unsupported scheme http");
    }
}
