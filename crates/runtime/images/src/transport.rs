//! The HTTP transport to one host: HTTP/1.1 over TCP or TLS, following redirects.
//!
//! A redirect to another host never carries credentials, because registries redirect blobs to
//! third-party object stores. A redirect from HTTPS to plain HTTP is refused.

use std::time::Duration;

use bytes::Bytes;
use http::header::{
    AUTHORIZATION, HeaderMap, HeaderName, HeaderValue, LOCATION, PROXY_AUTHORIZATION, USER_AGENT,
};
use http::{Method, Request, Response, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use knarr_http_client::{Connector, HostLoopback, Options, Pool, Proxy, read_body, with_causes};
use knarr_oci_core::no_proxy::is_loopback;

use crate::hosts::Host;
use crate::registry::RegistryError;
use crate::tls::{Verification, client_config, is_tls_failure};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for response headers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a port may take for a TLS handshake before it counts as plain HTTP, as in containerd.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_REDIRECTS: u32 = 10;

/// A client for one host, with its trust and its headers.
pub(crate) struct Transport {
    remote: Route,
    /// Replaces `remote` for loopback hosts, whose certificates are not verified.
    loopback: Option<Route>,
    proxy: Proxy,
    headers: HeaderMap,
}

/// A connection pool with one TLS configuration.
struct Route {
    connector: Connector,
    client: Pool,
}

impl Route {
    fn new(
        host: &Host,
        verification: Verification,
        options: Options,
    ) -> Result<Self, RegistryError> {
        let connector = Connector::new(client_config(host, verification)?, options);
        Ok(Self { client: connector.clone().into_pool(), connector })
    }
}

/// A response, and its URL after redirects.
pub(crate) struct Answer {
    pub(crate) response: Response<Incoming>,
    pub(crate) url: String,
}

impl Transport {
    /// A transport for a host.
    ///
    /// # Errors
    /// Its certificates or headers are invalid.
    pub(crate) fn new(host: &Host, loopback: &HostLoopback) -> Result<Transport, RegistryError> {
        let proxy = Proxy::from_environment();
        let options = Options {
            connect_timeout: Some(CONNECT_TIMEOUT),
            proxy: proxy.clone(),
            loopback: loopback.clone(),
            ..Options::default()
        };

        let route = |verification| Route::new(host, verification, options.clone());
        let remote = route(if host.skip_verify { Verification::Off } else { Verification::On })?;
        let loopback = host.trusts_loopback.then(|| route(Verification::Off)).transpose()?;

        let mut headers = HeaderMap::new();
        for (name, value) in &host.headers {
            let bad = || RegistryError::Config(format!("invalid header {name}"));
            let name = HeaderName::try_from(name).map_err(|_| bad())?;
            headers.insert(name, HeaderValue::try_from(value).map_err(|_| bad())?);
        }
        Ok(Transport { remote, loopback, proxy, headers })
    }

    fn route(&self, uri: &Uri) -> &Route {
        let loopback = self.loopback.as_ref().filter(|_| uri.host().is_some_and(is_loopback));
        loopback.unwrap_or(&self.remote)
    }

    /// Whether the server of an `https` URL speaks TLS, regardless of its certificate.
    pub(crate) async fn speaks_tls(&self, url: &str) -> bool {
        let Ok(uri) = url.parse::<Uri>() else { return false };
        let handshake = self.route(&uri).connector.clone().connect(uri);
        let outcome = tokio::time::timeout(PROBE_TIMEOUT, handshake).await;
        outcome.is_ok_and(|outcome| outcome.err().is_none_or(|error| is_tls_failure(&*error)))
    }

    /// Sends a request with the host's configured headers, and follows redirects. `headers` take
    /// precedence: a token replaces the configured `Authorization` that it was obtained with.
    ///
    /// # Errors
    /// [`RegistryError::Unreachable`] when there is no answer.
    pub(crate) async fn send(
        &self,
        method: &Method,
        url: &str,
        headers: &HeaderMap,
    ) -> Result<Answer, RegistryError> {
        let mut merged = self.headers.clone();
        merged.extend(headers.clone());
        self.send_without_host_headers(method, url, &merged).await
    }

    /// As [`Transport::send`], without the configured headers: they may hold secrets.
    pub(crate) async fn send_without_host_headers(
        &self,
        method: &Method,
        url: &str,
        headers: &HeaderMap,
    ) -> Result<Answer, RegistryError> {
        let mut url = url.to_owned();
        let mut headers = headers.clone();
        for _ in 0..MAX_REDIRECTS {
            let response = self.send_once(method, &url, &headers).await?;
            if !response.status().is_redirection() {
                return Ok(Answer { response, url });
            }
            let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
            let Some(location) = location else { return Ok(Answer { response, url }) };

            let next = join(&url, location)?;
            if origin(&next) != origin(&url) {
                headers.remove(AUTHORIZATION);
                self.headers.keys().for_each(|name| drop(headers.remove(name)));
            }
            if url.starts_with("https:") && !next.starts_with("https:") {
                let from = without_query(&url);
                let to = without_query(&next);
                return Err(RegistryError::Broken(format!("{from} redirects to plain HTTP: {to}")));
            }
            url = next;
        }

        let url = without_query(&url);
        Err(RegistryError::Broken(format!("{url}: more than {MAX_REDIRECTS} redirects")))
    }

    async fn send_once(
        &self,
        method: &Method,
        url: &str,
        headers: &HeaderMap,
    ) -> Result<Response<Incoming>, RegistryError> {
        let failed = |cause: String| {
            RegistryError::Unreachable(format!("{method} {}: {cause}", without_query(url)))
        };

        let mut request = Request::builder().method(method).uri(url).body(Full::default());
        let request = request.as_mut().map_err(|error| RegistryError::Broken(error.to_string()))?;
        *request.headers_mut() = headers.clone();
        let agent = HeaderValue::from_static(concat!("knarr/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().entry(USER_AGENT).or_insert(agent);
        if let Some(credentials) = self.proxy.authorization(request.uri()) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, credentials);
        }

        let answer = self.route(request.uri()).client.request(std::mem::take(request));
        match tokio::time::timeout(ANSWER_TIMEOUT, answer).await {
            Ok(answer) => answer.map_err(|error| failed(with_causes(&error))),
            Err(_) => Err(failed("request timed out".to_owned())),
        }
    }
}

/// A whole body, if it is short enough.
///
/// # Errors
/// It is longer than `limit` bytes, or the connection broke.
pub(crate) async fn body(
    response: Response<Incoming>,
    limit: usize,
    what: &str,
) -> Result<Bytes, RegistryError> {
    match tokio::time::timeout(ANSWER_TIMEOUT, read_body(response, limit)).await {
        Ok(Ok(whole)) => Ok(whole),
        Ok(Err(error)) if error.is::<http_body_util::LengthLimitError>() => {
            Err(RegistryError::Broken(format!("{what} is longer than {limit} bytes")))
        }
        Ok(Err(error)) => {
            Err(RegistryError::Unreachable(format!("{what}: {}", with_causes(&*error))))
        }
        Err(_) => Err(RegistryError::Unreachable(format!("{what}: timed out"))),
    }
}

/// A URL for messages, without its query, which may hold a signature.
pub(crate) fn without_query(url: &str) -> &str {
    url.split(['?', '#']).next().unwrap_or_default()
}

/// Scheme and authority of a URL.
pub(crate) fn origin(url: &str) -> Option<(String, String)> {
    let uri: Uri = url.parse().ok()?;
    Some((uri.scheme_str()?.to_owned(), uri.authority()?.as_str().to_ascii_lowercase()))
}

/// Resolves a redirect's location against a URL.
fn join(url: &str, location: &str) -> Result<String, RegistryError> {
    let bad = || {
        let from = without_query(url);
        let to = without_query(location);
        RegistryError::Broken(format!("{from} leads nowhere: {to:?}"))
    };
    let next = knarr_gostd_core::url::resolve(url, location);
    origin(&next).ok_or_else(bad).map(|_| next)
}
