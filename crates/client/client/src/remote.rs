//! The TLS transport.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use http_body_util::{BodyExt, Either, Full};
use hyper::body::Incoming;
use knarr_api_core::Method;
use knarr_kubeconfig::{Kubeconfig, TransportOptions};
use knarr_os::sync::lock;
use knarr_pki::PkiError;

use crate::connection::{Connection, Payload, SendError, Timeouts, Upload};
use crate::frames::{self, MEDIA_TYPE};
use crate::multiplex::Multiplexer;
use crate::servers::{Current, Servers};
use crate::session::Session;
use crate::stream::WatchStream;
use crate::watch_pacer::WatchPacer;
use crate::{AGENT, ClientError, JSON, compression};

/// How long a request waits for a credential plugin, which may ask the user to log in.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeouts with a single server: upstream's `HTTP2_READ_IDLE_TIMEOUT_SECONDS` and
/// `HTTP2_PING_TIMEOUT_SECONDS`.
const SINGLE_SERVER: Timeouts = Timeouts {
    connect: Duration::from_secs(10),
    read_idle: Duration::from_secs(30),
    ping: Duration::from_secs(15),
};
/// The timeouts with several servers: short enough to fail over well before node and controller
/// leases expire.
const MULTIPLE_SERVERS: Timeouts = Timeouts {
    connect: Duration::from_secs(2),
    read_idle: Duration::from_secs(2),
    ping: Duration::from_secs(3),
};
/// The response timeout: the server's request timeout plus a margin for the network.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(65);

#[derive(Clone, Copy)]
struct Headers<'a> {
    accept: &'a str,
    content_type: &'a str,
    agent: &'a str,
}

impl Headers<'_> {
    const DEFAULT: Self = Self { accept: JSON, content_type: JSON, agent: AGENT };
}

/// A set of API servers of one cluster. Requests go to one until it is unreachable.
pub(crate) struct Remote {
    pub(crate) servers: Servers,
    session: Mutex<Arc<Session<Connections>>>,
    pacer: WatchPacer,
    multiplexer: Multiplexer,
}

/// The connections of one TLS identity.
pub(crate) struct Connections {
    only: Connection,
    several: Connection,
    /// The timeout for the response headers.
    timeout: Duration,
}

impl Connections {
    pub(crate) fn of(config: &Kubeconfig) -> Result<Self, PkiError> {
        let tls = knarr_pki::client_config(config.trust(), config.client.as_ref())?;
        Self::new(&tls, &config.transport)
    }

    pub(crate) fn new(
        tls: &rustls::ClientConfig,
        options: &TransportOptions,
    ) -> Result<Self, PkiError> {
        Ok(Self {
            only: Connection::new(tls, options, &SINGLE_SERVER)?,
            several: Connection::new(tls, options, &MULTIPLE_SERVERS)?,
            timeout: options.timeout.unwrap_or(RESPONSE_TIMEOUT),
        })
    }
}

impl Remote {
    pub(crate) fn new(servers: Servers, session: Session<Connections>) -> Self {
        let session = Mutex::new(Arc::new(session));
        Self { servers, session, pacer: WatchPacer::new(), multiplexer: Multiplexer::default() }
    }

    /// Switches new requests to other credentials. Those in flight continue.
    pub(crate) fn set_session(&self, session: Session<Connections>) {
        *lock(&self.session) = Arc::new(session);
        self.multiplexer.reset();
    }

    /// Sends a request, failing over between servers. Returns the response and its server.
    async fn request(
        &self,
        method: Method,
        target: &str,
        headers: Headers<'_>,
        body: Payload,
    ) -> Result<(http::Response<Incoming>, Current), ClientError> {
        let mut attempts = 1;
        loop {
            let server = self.servers.current();
            let began = std::time::Instant::now();
            let answer = self.send_to(&server, method, target, headers, body.clone()).await;
            let code = answer.as_ref().ok().map(|answer| answer.status().as_u16());
            crate::metrics::record(&server.url, method, code, began);

            let is_unavailable = code == Some(StatusCode::SERVICE_UNAVAILABLE.as_u16());
            // A server that lacks an encryption key fails the reads that need it.
            let is_failed_read =
                method == Method::Get && code == Some(StatusCode::INTERNAL_SERVER_ERROR.as_u16());
            let should_fail_over = if (is_unavailable || is_failed_read) && server.server_count > 1
            {
                // A read may fail because of an aggregated API, where a failover does not help.
                method != Method::Get || !self.is_ready(&server).await
            } else {
                answer.is_err()
            };
            if should_fail_over {
                server.fail_over();
            }

            match answer {
                Ok(answer) => return Ok((answer, server)),
                Err(error) if error.allows_failover(method) && attempts < server.server_count => {
                    attempts += 1
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn is_ready(&self, server: &Current) -> bool {
        let answer = self
            .send_to(server, Method::Get, "/readyz", Headers::DEFAULT, whole(Bytes::new()))
            .await;
        answer.is_ok_and(|answer| answer.status().is_success())
    }

    /// Sends a request to one server.
    async fn send_to(
        &self,
        server: &Current,
        method: Method,
        target: &str,
        Headers { accept, content_type, agent }: Headers<'_>,
        body: Payload,
    ) -> Result<http::Response<Incoming>, SendError> {
        let aborted = |error: &dyn std::fmt::Display| SendError::Aborted(error.to_string());
        let session = lock(&self.session).clone();
        let mut request = http::Request::builder()
            .method(http_method(method))
            .uri(format!("{}{target}", server.url))
            .header(ACCEPT, accept)
            .header(USER_AGENT, agent.as_bytes())
            .header(CONTENT_TYPE, content_type)
            .body(body)
            .map_err(|error| aborted(&error))?;

        let authorized =
            tokio::time::timeout(PLUGIN_TIMEOUT, session.authorize(request.headers_mut()));
        let authorized =
            authorized.await.map_err(|_| aborted(&"the credential plugin timed out"))?;
        let (connections, credentials) = authorized.map_err(|error| aborted(&error))?;

        let connection =
            if server.server_count > 1 { &connections.several } else { &connections.only };
        let sent = tokio::time::timeout(connections.timeout, connection.send(&server.url, request));
        let answer = sent.await.map_err(|_| aborted(&"request timed out"))?;

        if answer.as_ref().is_ok_and(|answer| answer.status() == StatusCode::UNAUTHORIZED) {
            credentials.reject();
        }
        answer
    }

    /// Sends a request with its `Content-Type` and `User-Agent`. Returns the status code and the
    /// whole body.
    pub(crate) async fn send(
        &self,
        method: Method,
        target: &str,
        (content_type, agent): (&str, &str),
        body: Bytes,
    ) -> Result<(u16, Bytes), ClientError> {
        let headers = Headers { content_type, agent, ..Headers::DEFAULT };
        let (response, _) = self.request(method, target, headers, whole(body)).await?;
        let code = response.status().as_u16();

        let unknown = |message: String| ClientError::Unknown(message);
        let body = tokio::time::timeout(RESPONSE_TIMEOUT, response.into_body().collect()).await;
        let body = body.map_err(|_| unknown("incomplete response".to_owned()))?;
        Ok((code, body.map_err(|error| unknown(error.to_string()))?.to_bytes()))
    }

    /// Sends a GET, and leaves the body of the response unread.
    pub(crate) async fn open(
        &self,
        target: &str,
        accept: &str,
    ) -> Result<http::Response<Incoming>, ClientError> {
        let headers = Headers { accept, ..Headers::DEFAULT };
        Ok(self.request(Method::Get, target, headers, whole(Bytes::new())).await?.0)
    }

    /// Sends the request of a multiplexed watch stream.
    pub(crate) async fn open_watch_stream(
        &self,
        body: Upload,
    ) -> Result<(http::Response<Incoming>, Current), ClientError> {
        let headers =
            Headers { content_type: MEDIA_TYPE, accept: compression::ACCEPT, ..Headers::DEFAULT };
        self.request(Method::Post, frames::PATH, headers, Either::Right(body)).await
    }

    /// Opens a watch in the multiplexed stream, or else a standard one.
    pub(crate) async fn watch_multiplexed(
        self: &Arc<Self>,
        target: &str,
    ) -> Result<WatchStream, ClientError> {
        if let Some(subscription) = self.multiplexer.watch(self, target).await? {
            return Ok(WatchStream::multiplexed(subscription));
        }
        let opened = self.watch(target).await;
        if matches!(opened, Err(ClientError::Unknown(_))) {
            self.multiplexer.forget_refusal();
        }
        opened
    }

    pub(crate) async fn watch(&self, target: &str) -> Result<WatchStream, ClientError> {
        self.pacer.open(Box::pin(self.try_watch(target))).await
    }

    async fn try_watch(&self, target: &str) -> Result<WatchStream, ClientError> {
        let (response, server) =
            self.request(Method::Get, target, Headers::DEFAULT, whole(Bytes::new())).await?;
        let code = response.status().as_u16();
        if code == 200 {
            return Ok(WatchStream::remote(response.into_body(), server));
        }
        let body = response.into_body().collect().await;
        Err(ClientError::of_answer(code, &body.map(|b| b.to_bytes()).unwrap_or_default()))
    }
}

fn whole(body: Bytes) -> Payload {
    Either::Left(Full::new(body))
}

/// Converts a method to the type of the `http` crate.
#[must_use]
pub fn http_method(method: Method) -> http::Method {
    match method {
        Method::Get => http::Method::GET,
        Method::Head => http::Method::HEAD,
        Method::Post => http::Method::POST,
        Method::Put => http::Method::PUT,
        Method::Patch => http::Method::PATCH,
        Method::Delete => http::Method::DELETE,
        Method::Options => http::Method::OPTIONS,
    }
}
