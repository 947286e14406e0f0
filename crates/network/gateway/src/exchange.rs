//! One request and its response: fails over to the next endpoint if one does not accept the
//! request, repeats it where that is safe, and retries if the rule says so.

use std::error::Error as _;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::header::{CONTENT_LENGTH, HOST, TRAILER};
use http::uri::Scheme;
use http::{Request, Response, StatusCode, Uri, Version};
use http_body::Body;
use http_body_util::BodyExt;
use hyper::client::conn::TrySendError;
use knarr_gateway_core::{Backend, ConnectionUse, Repeat, Repeats, Rule, SendFailure};
use tokio::time::Instant;
use tracing::debug;

use crate::backend_tls::Trust;
use crate::body::{BuffersFull, RequestBody};
use crate::buffers::header_bytes;
use crate::dial::CONNECT;
use crate::hold::Hold;
use crate::http_server::UPLOAD_WINDOW;
use crate::pool::{Answer, Endpoint, Pool, Sender, has_vanished};
use crate::proxy::Refusal;
use crate::quotas::{Holder, OVERLOADED};
use crate::replay::BodyCopy;
use crate::{sessions, trailers};

/// The maximum number of endpoints tried for one request.
const MAX_ENDPOINTS: usize = 5;
/// Larger bodies are not kept for retries or repeats.
pub(crate) const MAX_KEPT: u64 = 64 << 10;

pub(crate) const TIMED_OUT: Refusal =
    (StatusCode::GATEWAY_TIMEOUT, "timed out waiting for the endpoint\n");
pub(crate) const UNREACHABLE: Refusal = (StatusCode::BAD_GATEWAY, "no endpoint is reachable\n");
const NO_RESPONSE: Refusal = (StatusCode::BAD_GATEWAY, "no response from the endpoint\n");

/// The endpoint that answered, and its answer.
type Outcome = Result<(SocketAddr, Response<Answer>), Refusal>;

/// An [`Outcome`] that can give the request back.
type Attempt = Result<(SocketAddr, Response<Answer>), Failure>;

/// Why an endpoint gave no response.
enum Failure {
    /// The request can be sent to another endpoint.
    Retriable(Request<RequestBody>),
    Final(Refusal),
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self::Final(refusal)
    }
}

/// The forwarding of one request to a backend.
pub(crate) struct Exchange<'a> {
    pub(crate) pool: &'a Arc<Pool>,
    /// The backend's name, for its share of requests.
    pub(crate) name: &'a str,
    pub(crate) backend: &'a Backend,
    pub(crate) rule: &'a Rule,
    pub(crate) client: IpAddr,
    /// A fraction of 2^32 that selects the first endpoint.
    pub(crate) turn: u32,
    /// The client's session persistence token.
    pub(crate) session_token: Option<String>,
}

impl Exchange<'_> {
    /// Sends a request within the rule's timeout.
    pub(crate) async fn forward(&self, request: Request<RequestBody>) -> Outcome {
        let slot = self.pool.quotas.backend_requests.acquire(Holder::Backend(self.name))?;
        let open = self.pool.traffic.count(self.backend);
        let mut hold = self.backend.wakes.then(|| Box::new(self.hold(&request)));

        let (endpoint, mut response) =
            with_timeout(self.rule.timeout, pin!(self.with_retries(request, &mut hold))).await?;
        response.body_mut().backend_request = Some((slot, open));
        Ok((endpoint, response))
    }

    fn hold(&self, request: &Request<RequestBody>) -> Hold<'_> {
        // The client can send this much of a body that is not being read.
        let window = u64::from(UPLOAD_WINDOW);
        let body = request.body().size_hint().upper().unwrap_or(window).min(window);
        let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());

        let bytes = body + (target + header_bytes(request.headers())) as u64;
        Hold::new(self.pool, self.name, self.rule, self.client, bytes)
    }

    /// Sends a request as often as the rule allows.
    async fn with_retries(
        &self,
        mut request: Request<RequestBody>,
        hold: &mut Option<Box<Hold<'_>>>,
    ) -> Outcome {
        let Some(retry) = &self.rule.retry else {
            return self.forward_attempts(request, hold).await;
        };

        // Buffer a small body, so that it can be sent again.
        let length = request.body().size_hint().upper();
        if length.is_some_and(|length| length <= MAX_KEPT) {
            let (head, body) = request.into_parts();
            let body = body.collect().await;
            let body = body.map_err(|error| match error.is::<BuffersFull>() {
                true => OVERLOADED,
                false => (StatusCode::BAD_REQUEST, "half a request\n"),
            })?;
            let trailers = body.trailers().cloned().map(Box::new);
            request = Request::from_parts(head, RequestBody::Whole(body.to_bytes(), trailers));
        }

        for _ in 0..retry.attempts {
            let Some(copy) = try_clone(&request) else { break };
            let result = self.forward_attempts(request, hold).await;
            let is_final = |code: StatusCode| !retry.codes.contains(&code.as_u16());
            match &result {
                Ok((_, response)) if is_final(response.status()) => return result,
                _ => tokio::time::sleep(retry.backoff).await,
            }
            request = copy;
        }
        self.forward_attempts(request, hold).await
    }

    /// Sends a request to the backend. A held request waits until an endpoint accepts it.
    async fn forward_attempts(
        &self,
        mut request: Request<RequestBody>,
        hold: &mut Option<Box<Hold<'_>>>,
    ) -> Outcome {
        let mut repeats = Repeats::new(request.method().is_idempotent());
        loop {
            let awake = match hold {
                Some(hold) => Some(hold.backend().await?),
                None => None,
            };
            let backend = awake.as_deref().unwrap_or(self.backend);

            let timeout = self.rule.backend_timeout;
            request = match with_timeout(timeout, pin!(self.send(backend, request, &mut repeats)))
                .await
            {
                Ok(answered) => return Ok(answered),
                Err(Failure::Final(refusal)) => return Err(refusal),
                Err(Failure::Retriable(unsent)) => unsent,
            };
            hold.as_ref().ok_or(UNREACHABLE)?.pause(backend).await?;
        }
    }

    /// Whether the client's session is already bound to this endpoint.
    pub(crate) fn is_session_endpoint(&self, endpoint: SocketAddr) -> bool {
        self.session_token.as_ref().is_some_and(|token| sessions::is_token_of(endpoint, token))
    }

    /// Sends a request to an endpoint, and tries the next if it does not accept it.
    #[expect(clippy::result_large_err, reason = "a box would cost an allocation, and save no copy")]
    async fn send(
        &self,
        backend: &Backend,
        mut request: Request<RequestBody>,
        repeats: &mut Repeats,
    ) -> Attempt {
        let mut endpoints = backend.endpoints.iter().copied();
        let sticky = endpoints.find(|endpoint| self.is_session_endpoint(*endpoint));
        let attempts = self.pool.reachability.attempts(backend, self.turn, sticky);
        let is_http2 = self.rule.is_grpc || backend.is_http2;

        for (target, accept_timeout) in attempts.take(MAX_ENDPOINTS) {
            let rule_tls = || self.rule.transport.as_ref()?.tls.clone();
            let trust = backend.tls.clone().or_else(rule_tls).map(Trust);
            let endpoint = Endpoint { target, is_http2, trust };

            request = match self.send_to(endpoint, accept_timeout, request, repeats).await {
                Ok(response) => return Ok((target.address, response)),
                Err(Failure::Retriable(unsent)) => unsent,
                Err(failure) => return Err(failure),
            };
        }
        Err(Failure::Retriable(request))
    }

    /// Sends a request to one endpoint, and repeats it there as `repeats` allows.
    #[expect(clippy::result_large_err, reason = "a box would cost an allocation, and save no copy")]
    async fn send_to(
        &self,
        endpoint: Endpoint,
        accept_timeout: Duration,
        mut request: Request<RequestBody>,
        repeats: &mut Repeats,
    ) -> Result<Response<Answer>, Failure> {
        let mut may_reuse = true;
        loop {
            let idle = if may_reuse { self.pool.take(&endpoint) } else { None };
            let connection =
                ConnectionUse { is_http2: endpoint.is_http2, is_reused: idle.is_some() };
            let mut sender = match idle {
                Some(sender) => sender,
                None => match Box::pin(self.connect(&endpoint, accept_timeout)).await? {
                    Some(sender) => sender,
                    None => return Err(Failure::Retriable(request)),
                },
            };

            let copy = repeats.needs_copy(connection).then(|| {
                let body = BodyCopy::of(request.body_mut());
                with_body(&request, body)
            });
            let error = match sender.send(adapt_to_endpoint(request, &endpoint)).await {
                Ok(response) => {
                    let lease = |body| Answer::new(body, self.pool.clone(), endpoint, sender);
                    return Ok(response.map(lease));
                }
                Err(error) => error,
            };

            debug!(?endpoint, error = %error.error(), "no response from an endpoint");
            if has_vanished(error.error()) {
                self.pool.reachability.record_silence(endpoint.target.address);
            }

            // Boxed, so that requests that succeed do not carry its state.
            let recovery = Box::pin(recover(error, copy, sender, connection, repeats));
            let (again, repeat) = recovery.await?;
            request = again;
            match repeat {
                Repeat::AnyConnection => {}
                Repeat::NewConnection => may_reuse = false,
                Repeat::NextEndpoint => return Err(Failure::Retriable(request)),
            }
        }
    }

    /// Opens a connection; `None` if that fails. The rule's timeout replaces `accept_timeout`.
    async fn connect(
        &self,
        endpoint: &Endpoint,
        accept_timeout: Duration,
    ) -> Result<Option<Sender>, Refusal> {
        let holder = Holder::Endpoint(endpoint.target.address);
        let slot = self.pool.quotas.backend_connections.acquire(holder)?;

        let timeout = self.rule.transport.as_ref().and_then(|transport| transport.connect_timeout);
        let accept = timeout.unwrap_or(accept_timeout);
        let handshake = timeout.unwrap_or(CONNECT);
        match self.pool.connect(endpoint.clone(), accept, handshake, slot).await {
            Ok(sender) => Ok(Some(sender)),
            Err(error) => {
                debug!(?endpoint, %error, "failed to connect to an endpoint");
                Ok(None)
            }
        }
    }
}

/// The request of a failed attempt, and where to send it again.
async fn recover(
    mut error: TrySendError<Request<RequestBody>>,
    copy: Option<Request<BodyCopy>>,
    sender: Sender,
    connection: ConnectionUse,
    repeats: &mut Repeats,
) -> Result<(Request<RequestBody>, Repeat), Refusal> {
    let unsent = error.take_message();
    let failure =
        if unsent.is_some() { SendFailure::Unsent } else { sender.failure(error.error()) };
    let is_full = error.error().source().is_some_and(|cause| cause.is::<BuffersFull>());
    let refusal = if is_full { OVERLOADED } else { NO_RESPONSE };

    let repeat = repeats.after(failure, connection).ok_or(refusal)?;
    if let Some(request) = unsent {
        return Ok((request, repeat));
    }

    // An HTTP/1 connection holds the body until it is closed.
    drop(sender);
    let (head, body) = copy.ok_or(refusal)?.into_parts();
    let body = body.into_body().await.ok_or(refusal)?;
    Ok((Request::from_parts(head, body), repeat))
}

/// Waits for a response. The timeout also covers its body.
async fn with_timeout<E: From<Refusal>>(
    timeout: Option<Duration>,
    answer: impl Future<Output = Result<(SocketAddr, Response<Answer>), E>>,
) -> Result<(SocketAddr, Response<Answer>), E> {
    let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    let Some(deadline) = deadline else { return answer.await };
    let (endpoint, mut response) =
        tokio::time::timeout_at(deadline, answer).await.map_err(|_| TIMED_OUT)??;
    response.body_mut().timed.set_deadline(deadline);
    Ok((endpoint, response))
}

/// A copy of a request, if its body is buffered.
fn try_clone(request: &Request<RequestBody>) -> Option<Request<RequestBody>> {
    Some(with_body(request, request.body().try_clone()?))
}

/// A copy of a request with another body.
pub(crate) fn with_body<B>(request: &Request<RequestBody>, body: B) -> Request<B> {
    let mut copy = Request::new(body);
    copy.method_mut().clone_from(request.method());
    copy.uri_mut().clone_from(request.uri());
    copy.headers_mut().clone_from(request.headers());
    // These have the case of the header names.
    copy.extensions_mut().clone_from(request.extensions());
    copy
}

/// Adapts a request to the endpoint's protocol: HTTP/2 has the host in the URI.
fn adapt_to_endpoint(
    mut request: Request<RequestBody>,
    endpoint: &Endpoint,
) -> Request<RequestBody> {
    if !endpoint.is_http2 {
        *request.version_mut() = Version::HTTP_11;

        if request.body().is_end_stream() {
            return request;
        }

        // Without chunks, hyper drops trailers, and the body of a GET or HEAD request.
        let has_length = request.body().size_hint().exact().is_some()
            || request.headers().contains_key(CONTENT_LENGTH);
        if !has_length || request.headers().contains_key(TRAILER) {
            trailers::use_chunks(request.headers_mut());
        }
        return request;
    }

    *request.version_mut() = Version::HTTP_2;
    let host = request.headers_mut().remove(HOST);
    if let Some(host) = host {
        let mut parts = request.uri().clone().into_parts();
        let is_secure = endpoint.trust.is_some();
        parts.scheme = Some(if is_secure { Scheme::HTTPS } else { Scheme::HTTP });
        parts.authority = host.as_bytes().try_into().ok();
        if let Ok(uri) = Uri::from_parts(parts) {
            *request.uri_mut() = uri;
        }
    }
    request
}
