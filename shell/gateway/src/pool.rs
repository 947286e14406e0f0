//! The per-thread pool of connections to endpoints.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use knarr_http::LingeringBody;
use knarr_http_client::{Filtered, UncleanClose};
use knarr_sync::lock;
use tokio::io::{AsyncRead, AsyncWrite, join};

use crate::backend_tls::{Trust, Trusts};
use crate::body::{Error, RequestBody, TimedBody};
use crate::client_certificates::Verifiers;
use crate::dial::Target;
use crate::limits::Permit;
use crate::resolver::Resolver;
use crate::small_writes::SmallWrites;

/// Shorter than the usual idle timeouts of endpoints, so that none closes a connection as it is
/// reused.
const IDLE: Duration = Duration::from_secs(20);
/// The maximum number of idle connections per endpoint.
const MAX_IDLE: usize = 256;
/// The most headers of an HTTP/1 message.
pub(crate) const MAX_HEADER_COUNT: usize = 256;

/// An endpoint and its protocol.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Endpoint {
    pub(crate) target: Target,
    pub(crate) is_http2: bool,
    pub(crate) trust: Option<Trust>,
}

/// A connection that a request can be sent on.
pub(crate) enum Sender {
    Http1(http1::SendRequest<RequestBody>),
    /// An HTTP/2 connection, shared by many requests.
    Http2(http2::SendRequest<RequestBody>),
}

type Sent = Result<Response<Incoming>, TrySendError<Request<RequestBody>>>;

impl Sender {
    /// Sends a request. The error returns it if it was not sent.
    pub(crate) async fn send(&mut self, request: Request<RequestBody>) -> Sent {
        match self {
            Self::Http1(sender) => sender.try_send_request(request).await,
            Self::Http2(sender) => sender.try_send_request(request).await,
        }
    }

    fn is_usable(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_ready(),
            Self::Http2(sender) => sender.is_ready(),
        }
    }

    fn is_closed(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_closed(),
            Self::Http2(sender) => sender.is_closed(),
        }
    }
}

struct Idle {
    sender: Sender,
    since: Instant,
}

/// The state of a worker thread: idle connections by endpoint, and caches.
#[derive(Default)]
pub(crate) struct Pool {
    idle: Mutex<HashMap<Endpoint, Vec<Idle>>>,
    trusts: Trusts,
    samples: AtomicU32,
    pub(crate) verifiers: Verifiers,
    pub(crate) resolver: Resolver,
}

impl Pool {
    /// The next pair of a low-discrepancy sequence.
    pub(crate) fn next_sample(&self) -> (u32, u32) {
        let index = self.samples.fetch_add(1, Ordering::Relaxed);
        // Martin Roberts's R2 sequence, scaled to 2^32.
        (index.wrapping_mul(0xc13f_a9a9), index.wrapping_mul(0x91e1_0da5))
    }

    fn idle(&self) -> MutexGuard<'_, HashMap<Endpoint, Vec<Idle>>> {
        lock(&self.idle)
    }

    /// Takes an existing connection to an endpoint.
    pub(crate) fn take(&self, endpoint: &Endpoint) -> Option<Sender> {
        let mut idle = self.idle();
        let all = idle.get_mut(endpoint)?;
        let usable = |one: &Idle| one.since.elapsed() < IDLE && one.sender.is_usable();
        let at = all.iter().rposition(usable)?;
        if let Sender::Http2(sender) = &all[at].sender {
            let sender = sender.clone();
            all[at].since = Instant::now();
            return Some(Sender::Http2(sender));
        }
        Some(all.swap_remove(at).sender)
    }

    /// Returns a usable connection to the pool.
    pub(crate) fn put(self: &Arc<Self>, endpoint: Endpoint, sender: Sender) {
        if sender.is_closed() {
            return;
        }
        let mut idle = self.idle();
        if idle.is_empty() {
            tokio::spawn(sweep(self.clone()));
        }
        let all = idle.entry(endpoint).or_default();
        if all.len() < MAX_IDLE {
            all.push(Idle { sender, since: Instant::now() });
        }
    }

    /// Opens a connection to an endpoint.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        endpoint: Endpoint,
        timeout: Duration,
    ) -> std::io::Result<Sender> {
        let stream = endpoint.target.tcp(timeout).await?;
        match &endpoint.trust {
            None => {
                let (reader, writer) = stream.into_split();
                self.handshake(endpoint, join(reader, SmallWrites(writer))).await
            }
            Some(trust) => {
                let begun = self.trusts.connect(trust, endpoint.is_http2, stream);
                let stream = tokio::time::timeout(timeout, begun).await??;
                self.handshake(endpoint, Filtered(stream, UncleanClose)).await
            }
        }
    }

    async fn handshake<S>(
        self: &Arc<Self>,
        endpoint: Endpoint,
        stream: S,
    ) -> std::io::Result<Sender>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let failed = std::io::Error::other;
        if endpoint.is_http2 {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder.timer(TokioTimer::new()).keep_alive_interval(IDLE);
            let handshake = builder.handshake(TokioIo::new(stream)).await;
            let (sender, connection) = handshake.map_err(failed)?;
            tokio::spawn(connection);
            self.put(endpoint, Sender::Http2(sender.clone()));
            return Ok(Sender::Http2(sender));
        }
        let mut builder = http1::Builder::new();
        let handshake = builder.max_headers(MAX_HEADER_COUNT).handshake(TokioIo::new(stream)).await;
        let (sender, connection) = handshake.map_err(failed)?;
        tokio::spawn(connection.with_upgrades());
        Ok(Sender::Http1(sender))
    }
}

/// Closes idle connections periodically, until the pool is empty.
async fn sweep(pool: Arc<Pool>) {
    loop {
        tokio::time::sleep(IDLE).await;
        let mut idle = pool.idle();
        idle.retain(|_, all| {
            all.retain(|one| one.since.elapsed() < IDLE && !one.sender.is_closed());
            !all.is_empty()
        });
        if idle.is_empty() {
            return;
        }
    }
}

/// An endpoint's response body. At its end, the connection returns to the pool.
pub(crate) struct Answer {
    pub(crate) timed: TimedBody,
    lease: Option<(Arc<Pool>, Endpoint, Sender)>,
    /// The connection limits that the request counts against.
    pub(crate) permits: Vec<Permit>,
}

impl Answer {
    pub(crate) fn new(body: Incoming, pool: Arc<Pool>, endpoint: Endpoint, sender: Sender) -> Self {
        // An HTTP/2 connection stays in the pool while it is in use.
        let lease = matches!(sender, Sender::Http1(_)).then_some((pool, endpoint, sender));
        let timed = LingeringBody::disabled(body).into();
        let mut answer = Self { timed, lease, permits: Vec::new() };
        if answer.is_end_stream() {
            answer.release();
        }
        answer
    }

    fn release(&mut self) {
        if let Some((pool, endpoint, sender)) = self.lease.take() {
            pool.put(endpoint, sender);
        }
    }
}

impl Body for Answer {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let polled = self.timed.poll(cx);
        match &polled {
            Poll::Ready(Some(Err(_))) => self.lease = None,
            Poll::Ready(Some(Ok(_))) if !self.is_end_stream() => {}
            Poll::Ready(_) => self.release(),
            Poll::Pending => {}
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.timed.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.timed.body.size_hint()
    }
}
