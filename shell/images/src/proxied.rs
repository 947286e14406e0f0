//! HTTP proxy support (`HTTPS_PROXY`, `HTTP_PROXY`, `NO_PROXY`): HTTPS is tunnelled, and plain HTTP
//! requests are sent to the proxy. The variables are interpreted as in Go, so `ALL_PROXY` has no
//! effect.

use std::error::Error;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Once};
use std::task::{Context, Poll};

use http::{HeaderValue, Uri};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use knarr_oci_core::no_proxy::NoProxy;
use tokio::net::TcpStream;
use tower_service::Service;
use tracing::warn;

type BoxError = Box<dyn Error + Send + Sync>;

/// Connects directly or through a proxy.
#[derive(Clone, Debug)]
pub struct Connector {
    tcp: HttpConnector,
    proxies: Arc<Matcher>,
    no_proxy: Arc<NoProxy>,
}

impl Connector {
    /// Takes the proxies from this process's environment.
    pub fn new(tcp: HttpConnector) -> Self {
        Self::with(tcp, |name| std::env::var(name).ok())
    }

    fn with(tcp: HttpConnector, environment: impl Fn(&str) -> Option<String>) -> Self {
        let variable = |name: &str| {
            let mut values = [name, &name.to_lowercase()].map(&environment).into_iter().flatten();
            values.find(|value| !value.is_empty()).unwrap_or_default()
        };
        let (http, https) = (variable("HTTP_PROXY"), variable("HTTPS_PROXY"));
        if https.is_empty() && !variable("ALL_PROXY").is_empty() {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| warn!("ALL_PROXY is ignored; set HTTPS_PROXY to use a proxy"));
        }
        let proxies = Arc::new(Matcher::builder().http(http).https(https).build());
        Self { tcp, proxies, no_proxy: Arc::new(NoProxy::parse(&variable("NO_PROXY"))) }
    }

    fn proxy(&self, to: &Uri) -> Option<Intercept> {
        let port = to.port_u16().unwrap_or(if to.scheme_str() == Some("https") { 443 } else { 80 });
        let is_direct = self.no_proxy.matches(to.host().unwrap_or_default(), port);
        self.proxies.intercept(to).filter(|_| !is_direct)
    }

    /// The `Proxy-Authorization` header for a plain HTTP request through a proxy.
    pub(crate) fn proxy_authorization(&self, to: &Uri) -> Option<HeaderValue> {
        self.proxy(to).filter(|_| to.scheme_str() == Some("http"))?.basic_auth().cloned()
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Stream, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let mut tcp = self.tcp.clone();
        let proxy = self.proxy(&to);
        Box::pin(async move {
            let Some(proxy) = proxy else {
                return Ok(Stream { tcp: tcp.call(to).await?, asks_proxy: false });
            };
            let by = |error: BoxError| -> BoxError {
                format!("via proxy {}: {}", proxy.uri(), crate::transport::causes(&*error)).into()
            };
            if proxy.uri().scheme_str() != Some("http") {
                return Err(by("only http:// proxies can be used".into()));
            }
            match to.scheme_str() {
                Some("https") => {
                    let tcp = tunnel(&proxy, tcp).call(to).await.map_err(|e| by(e.into()))?;
                    Ok(Stream { tcp, asks_proxy: false })
                }
                _ => {
                    let tcp = tcp.call(proxy.uri().clone()).await.map_err(|e| by(e.into()))?;
                    Ok(Stream { tcp, asks_proxy: true })
                }
            }
        })
    }
}

fn tunnel(proxy: &Intercept, tcp: HttpConnector) -> Tunnel<HttpConnector> {
    let tunnel = Tunnel::new(proxy.uri().clone(), tcp);
    match proxy.basic_auth() {
        Some(credentials) => tunnel.with_auth(credentials.clone()),
        None => tunnel,
    }
}

/// A connection, and whether its requests are addressed to a proxy.
#[derive(Debug)]
pub struct Stream {
    tcp: TokioIo<TcpStream>,
    asks_proxy: bool,
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        self.tcp.connected().proxy(self.asks_proxy)
    }
}

impl Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_read(context, buffer)
    }
}

impl Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use http_body_util::Empty;
    use hyper_util::client::legacy::Client;
    use hyper_util::rt::TokioExecutor;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    fn connector(variables: &[(&str, &str)]) -> Connector {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        let find = |name: &str| variables.iter().find(|(own, _)| *own == name);
        Connector::with(tcp, |name| find(name).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn proxy_env_vars_are_read_like_go() {
        let uri = |url: &str| url.parse::<Uri>().expect("a URL");
        let no_proxy = ("no_proxy", "*.corp.example,host:5003,secure:443");
        let proxied = connector(&[("HTTPS_PROXY", "proxy:3128"), no_proxy]);
        for direct in ["https://a.corp.example", "https://host:5003", "https://secure", "http://a"]
        {
            assert!(proxied.proxy(&uri(direct)).is_none(), "{direct}");
        }
        assert!(proxied.proxy(&uri("https://host:5004")).is_some());
        let socks = connector(&[("ALL_PROXY", "socks5://proxy:1080")]);
        assert!(socks.proxy(&uri("https://host")).is_none());
    }

    #[test]
    fn proxy_password_is_never_sent_into_a_tunnel() {
        let proxy = "http://user:secret@proxy:3128";
        let proxied = connector(&[("HTTP_PROXY", proxy), ("HTTPS_PROXY", proxy)]);
        let header = |url: &str| proxied.proxy_authorization(&url.parse().expect("a URL"));
        assert_eq!(header("http://host").expect("a header"), "Basic dXNlcjpzZWNyZXQ=");
        assert_eq!((header("https://host"), header("http://localhost")), (None, None));
    }

    /// The request line that a proxy receives for this URL; `None` if it is bypassed.
    async fn heard(url: &str) -> Option<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let proxy = format!("http://{}", listener.local_addr().expect("its address"));
        let connector = connector(&[("HTTP_PROXY", &proxy), ("https_proxy", &proxy)]);
        let client: Client<_, Empty<Bytes>> =
            Client::builder(TokioExecutor::new()).build(connector);
        let asked = client.get(url.parse().expect("a URL"));
        let answered = async {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let mut text = [0; 1024];
            let length = stream.read(&mut text).await.expect("a request");
            stream.write_all(b"HTTP/1.1 403 No\r\ncontent-length: 0\r\n\r\n").await.expect("sent");
            String::from_utf8_lossy(&text[..length]).lines().next().map(str::to_owned)
        };
        tokio::select! {
            biased;
            line = answered => line,
            _ = asked => None,
        }
    }

    #[tokio::test]
    async fn proxy_gets_http_as_absolute_urls_and_https_as_connect() {
        let plain = heard("http://registry.example.org/v2/").await;
        assert_eq!(plain.as_deref(), Some("GET http://registry.example.org/v2/ HTTP/1.1"));
        let secure = heard("https://registry.example.org/v2/").await;
        assert_eq!(secure.as_deref(), Some("CONNECT registry.example.org:443 HTTP/1.1"));
        // Loopback URLs bypass the proxy.
        assert_eq!(heard("http://127.0.0.1:1/v2/").await, None);
        assert_eq!(heard("http://localhost:1/v2/").await, None);
    }
}
