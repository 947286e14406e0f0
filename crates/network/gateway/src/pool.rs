//! The per-thread pool of connections to endpoints.

use std::collections::HashMap;
use std::error::Error as _;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use hyper_util::rt::TokioIo;
use knarr_gateway_core::{OpenRequest, SendFailure};
use knarr_http::LingeringBody;
use knarr_http_client::{Filtered, ReadFilter, UncleanClose};
use knarr_os::sync::lock;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Join, ReadBuf, join};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;

use crate::admission::{RequestPermit, ResponseState};
use crate::backend_tls::{Trust, Trusts};
use crate::body::{Error, RequestBody, TimedBody, http2_cause};
use crate::buffers::{MAX_READ, ReadLimit};
use crate::client_certificates::Verifiers;
use crate::dial::Target;
use crate::driver::Driver;
use crate::dropped_headers::DroppedHeaders;
use crate::http_server::MAX_HEADERS;
use crate::limits::Permit;
use crate::multiplexed::{Multiplexed, Stream};
use crate::quotas::{Holder, Quotas, Slot};
use crate::reachability::{Reachability, is_unreachable};
use crate::resets::{ResetOnDrop, ResettingWriter};
use crate::resolver::Resolver;
use crate::retransmissions::{Acknowledged, EndpointSocket};
use crate::small_writes::SmallWrites;
use crate::stalls::{LONG_STALL, WriteTimeout};
use crate::traffic::Traffic;

/// Shorter than the usual idle timeouts of endpoints, so that none closes a connection as it is
/// reused.
pub(crate) const IDLE: Duration = Duration::from_secs(20);
/// The maximum number of idle connections per endpoint.
const MAX_IDLE: usize = 256;
/// The most headers of an HTTP/1 message.
pub(crate) const MAX_HEADER_COUNT: usize = 256;
/// The maximum size of a response's headers.
pub(crate) const MAX_RESPONSE_HEADERS: usize = 256 << 10;
/// The most unsent bytes of an HTTP/2 stream or a client's TLS connection.
pub(crate) const SEND_BUFFER: usize = 16 << 10;
/// An HTTP/2 endpoint always reads, so it has vanished if it acknowledges nothing for this long.
const HTTP2_USER_TIMEOUT: Duration = Duration::from_secs(60);

/// A TCP connection to an endpoint.
pub(crate) type EndpointStream = Join<OwnedReadHalf, ResettingWriter>;

/// An endpoint and its protocol.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Endpoint {
    pub(crate) target: Target,
    pub(crate) is_http2: bool,
    pub(crate) trust: Option<Trust>,
}

/// A connection that a request can be sent on.
pub(crate) enum Sender {
    Http1(Http1),
    Http2(Stream),
}

pub(crate) struct Http1 {
    sender: http1::SendRequest<RequestBody>,
    driver: Driver,
    /// Whether a response is awaited or unfinished.
    is_busy: bool,
    /// Whether the endpoint has sent anything since the last request.
    has_received: Arc<AtomicBool>,
    reset: ResetOnDrop,
}

impl Drop for Http1 {
    fn drop(&mut self) {
        // hyper would first flush, and wait for an endpoint that does not read.
        if self.is_busy {
            self.driver.task.abort();
        }
    }
}

type SendResult = Result<Response<Incoming>, TrySendError<Request<RequestBody>>>;

impl Sender {
    /// Sends a request. The error returns it if it was not sent.
    #[expect(clippy::result_large_err, reason = "a box would cost an allocation, and save no copy")]
    pub(crate) async fn send(&mut self, mut request: Request<RequestBody>) -> SendResult {
        match self {
            Self::Http1(connection) => {
                connection.is_busy = true;
                connection.has_received.store(false, Ordering::Relaxed);
                if let Some(body) = request.body_mut().streamed()
                    && let Some(exchange) = &body.exchange
                {
                    exchange.set_connection(connection.driver.task.clone());
                }

                let response = connection.sender.try_send_request(request).await?;
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    connection.reset.arm();
                }
                Ok(response)
            }
            Self::Http2(stream) => {
                if let Some(body) = request.body_mut().streamed() {
                    body.stream = Some(stream.guard.clone());
                }
                stream.sender.try_send_request(request).await
            }
        }
    }

    /// Classifies an error of [`Self::send`] that has not returned the request.
    pub(crate) fn failure(&self, error: &hyper::Error) -> SendFailure {
        // A machine that has vanished may still be processing the request.
        if error.is_user() || has_vanished(error) {
            return SendFailure::Other;
        }

        match (self, http2_cause(error)) {
            (Self::Http1(connection), _) if connection.has_received.load(Ordering::Relaxed) => {
                SendFailure::Other
            }
            (_, None) => SendFailure::Closed,
            // The gateway has reset the stream, for example because the response is malformed.
            (_, Some(cause)) if !cause.is_remote() => SendFailure::Other,
            // `h2` reports a GOAWAY only to the streams above its last stream ID.
            (_, Some(cause))
                if cause.is_go_away() || cause.reason() == Some(h2::Reason::REFUSED_STREAM) =>
            {
                SendFailure::Refused
            }
            (_, Some(_)) => SendFailure::Closed,
        }
    }
}

/// Whether a request has failed because the endpoint's machine does not answer.
pub(crate) fn has_vanished(error: &hyper::Error) -> bool {
    error.source().and_then(|cause| cause.downcast_ref()).is_some_and(is_unreachable)
}

struct Idle {
    connection: Http1,
    since: Instant,
    _slot: Slot,
}

/// Holds a connection's slot for as long as its socket is open, and limits its reads.
struct Counted {
    reads: ReadLimit,
    has_received: Arc<AtomicBool>,
    _slot: Slot,
}

impl<S: AsyncRead> ReadFilter<S> for Counted {
    fn poll_read(
        &mut self,
        stream: Pin<&mut S>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let before = buffer.filled().len();
        ready!(self.reads.poll_read(stream, cx, buffer))?;

        if buffer.filled().len() > before {
            self.has_received.store(true, Ordering::Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

/// The state of a worker thread: idle connections by endpoint, and caches.
pub(crate) struct Pool {
    idle: Mutex<HashMap<Endpoint, Vec<Idle>>>,
    multiplexed: Multiplexed,
    is_sweeping: AtomicBool,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) reachability: Arc<Reachability>,
    trusts: Trusts,
    samples: AtomicU32,
    pub(crate) verifiers: Verifiers,
    pub(crate) resolver: Resolver,
}

impl Pool {
    pub(crate) fn new(
        quotas: Arc<Quotas>,
        traffic: Arc<Traffic>,
        reachability: Arc<Reachability>,
    ) -> Arc<Self> {
        Arc::new(Self {
            idle: Mutex::default(),
            multiplexed: Multiplexed::default(),
            is_sweeping: AtomicBool::new(false),
            resolver: Resolver::new(quotas.external_names.clone()),
            quotas,
            traffic,
            reachability,
            trusts: Trusts::default(),
            samples: AtomicU32::new(0),
            verifiers: Verifiers::default(),
        })
    }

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
        if endpoint.is_http2 {
            return self.multiplexed.take(endpoint).map(Sender::Http2);
        }

        let mut idle = self.idle();
        let connections = idle.get_mut(endpoint)?;
        let usable = |it: &Idle| it.since.elapsed() < IDLE && it.connection.sender.is_ready();
        let index = connections.iter().rposition(usable)?;
        Some(Sender::Http1(connections.swap_remove(index).connection))
    }

    /// Keeps a connection for reuse, if there is room.
    fn put(self: &Arc<Self>, endpoint: Endpoint, mut connection: Http1) {
        connection.is_busy = false;
        if connection.sender.is_closed() {
            return;
        }

        let holder = Holder::Endpoint(endpoint.target.address);
        let Some(slot) = self.quotas.idle_connections.acquire_optional(holder) else {
            return;
        };

        self.start_sweeping();
        let mut idle = self.idle();
        let connections = idle.entry(endpoint).or_default();
        if connections.len() < MAX_IDLE {
            connections.push(Idle { connection, since: Instant::now(), _slot: slot });
        }
    }

    fn start_sweeping(self: &Arc<Self>) {
        if !self.is_sweeping.swap(true, Ordering::Relaxed) {
            tokio::spawn(sweep(self.clone()));
        }
    }

    /// Opens a TCP connection to an endpoint, and records a failure.
    async fn dial(
        &self,
        target: Target,
        timeout: Duration,
    ) -> std::io::Result<(TcpStream, EndpointSocket)> {
        let connected = target.connect_tcp(timeout).await;
        let stream =
            connected.inspect_err(|it| self.reachability.record_error(target.address, it))?;
        let socket = EndpointSocket::of(&stream, target.address, &self.reachability);
        Ok((stream, socket))
    }

    /// Opens a connection for a TCP or TLS route. It is reset if it is dropped before its shutdown.
    pub(crate) async fn connect_stream(
        &self,
        target: Target,
        timeout: Duration,
    ) -> std::io::Result<Acknowledged<EndpointStream>> {
        let (stream, socket) = self.dial(target, timeout).await?;
        let reset = ResetOnDrop::default();
        reset.arm();

        let (reader, writer) = stream.into_split();
        Ok(socket.watch(join(reader, ResettingWriter::new(writer, reset))))
    }

    /// Opens an HTTP connection to an endpoint.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        endpoint: Endpoint,
        accept_timeout: Duration,
        tls_timeout: Duration,
        slot: Slot,
    ) -> std::io::Result<Sender> {
        let (stream, socket) = self.dial(endpoint.target, accept_timeout).await?;
        if endpoint.is_http2 {
            SockRef::from(&stream).set_tcp_user_timeout(Some(HTTP2_USER_TIMEOUT))?;
        }

        let reset = ResetOnDrop::default();
        let (reader, writer) = stream.into_split();
        let writer = ResettingWriter::new(writer, reset.clone());
        match &endpoint.trust {
            None => {
                let stream = socket.watch(join(reader, SmallWrites(writer)));
                self.handshake(endpoint, stream, reset, slot).await
            }
            Some(trust) => {
                let address = endpoint.target.address.ip();
                let begun =
                    self.trusts.connect(trust, endpoint.is_http2, address, join(reader, writer));
                let stream = tokio::time::timeout(tls_timeout, begun).await??;
                let stream = socket.watch(Filtered(Box::new(stream), UncleanClose));
                self.handshake(endpoint, stream, reset, slot).await
            }
        }
    }

    async fn handshake<S>(
        self: &Arc<Self>,
        endpoint: Endpoint,
        stream: S,
        reset: ResetOnDrop,
        slot: Slot,
    ) -> std::io::Result<Sender>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let failed = std::io::Error::other;
        let reads = match endpoint.is_http2 {
            true => ReadLimit::HTTP2,
            false => ReadLimit::http1(&self.quotas, MAX_HEADERS),
        };
        let has_received = Arc::new(AtomicBool::new(false));
        let counted = Counted { reads, has_received: has_received.clone(), _slot: slot };
        let stream = WriteTimeout::new(Filtered(stream, counted), LONG_STALL);
        if endpoint.is_http2 {
            let stream = self.multiplexed.add(endpoint, stream).await.map_err(failed)?;
            self.start_sweeping();
            return Ok(Sender::Http2(stream));
        }

        let stream =
            Filtered(stream.delaying_errors(), DroppedHeaders::new(endpoint.target.address));
        let (sender, connection) = http1::Builder::new()
            .max_headers(MAX_HEADER_COUNT)
            .max_buf_size(MAX_RESPONSE_HEADERS)
            .preserve_header_case(true)
            .ignore_invalid_headers_in_responses(true)
            // These two are repaired (RFC 9112, 5), since ignoring them could change the framing.
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(failed)?;
        // An error reaches the request or the body that it ends.
        let driver = Driver::spawn(async { drop(connection.with_upgrades().await) });
        Ok(Sender::Http1(Http1 { sender, driver, is_busy: false, has_received, reset }))
    }
}

/// Closes idle connections periodically, until the pool is empty.
async fn sweep(pool: Arc<Pool>) {
    loop {
        tokio::time::sleep(IDLE).await;
        let mut idle = pool.idle();
        idle.retain(|_, connections| {
            connections.retain(|it| it.since.elapsed() < IDLE && !it.connection.sender.is_closed());
            !connections.is_empty()
        });

        if !pool.multiplexed.sweep() && idle.is_empty() {
            pool.is_sweeping.store(false, Ordering::Relaxed);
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
    pub(crate) request_permit: Option<RequestPermit>,
    pub(crate) backend_request: Option<(Slot, Option<OpenRequest>)>,
    /// The longest timeout of the route.
    pub(crate) route_timeout: Duration,
}

impl Answer {
    pub(crate) fn new(body: Incoming, pool: Arc<Pool>, endpoint: Endpoint, sender: Sender) -> Self {
        let lease = Some((pool, endpoint, sender));
        let timed = LingeringBody::disabled(body).into();
        let mut answer = Self {
            timed,
            lease,
            permits: Vec::new(),
            request_permit: None,
            backend_request: None,
            route_timeout: Duration::ZERO,
        };

        if answer.is_end_stream() {
            answer.release();
        }
        answer
    }

    /// Reads the next chunk of a long body in the client's task. Only a connection with large reads
    /// does so, because its charge covers a full queue of chunks.
    fn read_ahead(&self, last_chunk: usize) {
        if last_chunk > MAX_READ
            && let Some((_, _, Sender::Http1(connection))) = &self.lease
        {
            connection.driver.advance();
        }
    }

    fn release(&mut self) {
        if let Some(request_permit) = &self.request_permit {
            request_permit.set_state(ResponseState::Complete);
        }

        // An HTTP/2 connection stays in the pool while it is in use.
        if let Some((pool, endpoint, Sender::Http1(connection))) = self.lease.take() {
            pool.put(endpoint, connection);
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
            Poll::Ready(Some(Ok(frame))) if frame.is_data() && !self.is_end_stream() => {
                self.read_ahead(frame.data_ref().map_or(0, Bytes::len));
            }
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
