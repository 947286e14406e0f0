//! Serves HTTP/1.1 or HTTP/2 on a client connection, until it is idle or drained.
//!
//! A drain fails no request. HTTP/1 announces the end with `Connection: close` in the next
//! response, and HTTP/2 with two GOAWAY frames that are a round trip apart.

use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderValue, Request, Response, StatusCode, Version};
use http_body::{Body, Frame, SizeHint};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use knarr_gateway_core::{CLIENT_TIMEOUT, KeepAlive};
use knarr_http::LingeringBody;
use knarr_http_client::Filtered;
use knarr_http2_rewrite_core::PREFACE;
use knarr_os::sync::lock;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::time::{Instant, sleep};

use crate::body::Error;
use crate::buffers::{Account, ReadLimit};
use crate::client_stream::{Activity, ClientStream};
use crate::drained;
use crate::pool::{MAX_HEADER_COUNT, MAX_RESPONSE_HEADERS, SEND_BUFFER};
use crate::proxy::{Proxy, ResponseBody};
use crate::resets::ResetOnDrop;
use crate::stalls::{self, StallLimit, WriteTimeout};
use crate::trailers::LastChunk;

/// The maximum size of a request's headers.
pub(crate) const MAX_HEADERS: usize = 64 << 10;
/// The maximum number of concurrent HTTP/2 streams.
const MAX_STREAMS: u32 = 250;
/// The HTTP/2 window for a request body.
pub(crate) const UPLOAD_WINDOW: u32 = 256 << 10;
/// Several stalled uploads leave room for the connection's other streams.
const CONNECTION_WINDOW: u32 = 16 * UPLOAD_WINDOW;
/// How often a connection is checked for idleness, normally and during a drain.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct HttpServer {
    proxy: Proxy,
    activity: Arc<Mutex<Activity>>,
    opened_at: Instant,
    stall_limit: StallLimit,
    reset: ResetOnDrop,
}

impl HttpServer {
    pub(crate) fn new(proxy: Proxy, reset: ResetOnDrop) -> Arc<Self> {
        Arc::new(Self {
            proxy,
            activity: Arc::default(),
            opened_at: Instant::now(),
            stall_limit: CLIENT_TIMEOUT.into(),
            reset,
        })
    }

    pub(crate) async fn serve<S>(self: Arc<Self>, mut stream: S) -> Result<(), Error>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let first = tokio::select! {
            first = read_preface(&mut stream) => first?,
            () = self.until_closing() => return Err("timed out waiting for a request".into()),
        };
        let is_http2 = first.starts_with(PREFACE);
        lock(&self.activity).is_http2 = is_http2;

        let account = Account::new(&self.proxy.pool.quotas, self.proxy.open.slot.holder.into());
        let stream = WriteTimeout::new(stream, self.stall_limit.clone());
        let stream = ClientStream::new(stream, first, self.activity.clone(), account)?;
        let reads = match is_http2 {
            true => ReadLimit::HTTP2,
            false => ReadLimit::http1(&self.proxy.pool.quotas, MAX_RESPONSE_HEADERS),
        };
        let stream = TokioIo::new(Filtered(stream, reads));
        let server = self.clone();
        let service = service_fn(move |request| InFlight::new(&server, &request).answer(request));

        if is_http2 {
            let connection = http2::Builder::new(StreamExecutor(self.clone()))
                .timer(TokioTimer::new())
                .keep_alive_interval(CLIENT_TIMEOUT)
                .keep_alive_timeout(CLIENT_TIMEOUT)
                .max_concurrent_streams(MAX_STREAMS)
                .max_header_list_size(MAX_HEADERS as u32)
                .initial_stream_window_size(UPLOAD_WINDOW)
                .initial_connection_window_size(CONNECTION_WINDOW)
                .max_send_buf_size(SEND_BUFFER)
                .serve_connection(stream, service);
            return self.drive(Box::pin(connection), |it| it.graceful_shutdown()).await;
        }

        let connection = http1::Builder::new()
            .header_read_timeout(None)
            .max_buf_size(MAX_HEADERS)
            .max_headers(MAX_HEADER_COUNT)
            .preserve_header_case(true)
            .serve_connection(stream, service)
            .with_upgrades();
        self.drive(Box::pin(connection), |it| it.graceful_shutdown()).await
    }

    async fn drive<C: Future<Output = hyper::Result<()>>>(
        &self,
        mut connection: Pin<Box<C>>,
        shut_down: impl FnOnce(Pin<&mut C>),
    ) -> Result<(), Error> {
        tokio::select! {
            // A request that has just arrived counts before the connection is found idle.
            biased;
            result = &mut connection => return Ok(result?),
            () = self.until_closing() => {}
        }

        let state = self.state(self.opened_at);
        let is_unused_http1 = !state.was_used && !state.is_http2;
        if is_unused_http1 {
            return Err("timed out waiting for a request".into());
        }
        shut_down(connection.as_mut());

        // The client may never acknowledge GOAWAY, or never read the end of its last response.
        let abandoned = async {
            sleep(CHECK_INTERVAL).await;
            while self.state(self.opened_at).idle < CLIENT_TIMEOUT {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            result = connection => Ok(result?),
            () = abandoned => Err("timed out closing the connection".into()),
        }
    }

    /// Waits until the connection should take no more requests.
    async fn until_closing(&self) {
        let mut drain = self.proxy.open.drain.clone();
        let mut outdated = pin!(self.proxy.outdated.notified());

        let idle = async {
            while !(KeepAlive { is_draining: false, ..self.state(self.opened_at) }).should_close() {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = idle => return,
            () = &mut outdated => return,
            () = drained(&mut drain) => {}
        }

        let drain_began_at = Instant::now();
        let idle_while_draining = async {
            while !(KeepAlive { is_draining: true, ..self.state(drain_began_at) }).should_close() {
                sleep(DRAIN_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = idle_while_draining => {}
            () = outdated => {}
        }
    }

    /// The state apart from the drain, with the idle time counted from `since` at the earliest.
    fn state(&self, since: Instant) -> KeepAlive {
        let activity = lock(&self.activity);
        let is_busy = activity.in_flight > 0;
        let idle_since = activity.last_response.map_or(since, |last| last.max(since));

        KeepAlive {
            is_http2: activity.is_http2,
            was_used: is_busy || activity.last_response.is_some(),
            is_receiving: activity.is_receiving(),
            idle: if is_busy { Duration::ZERO } else { idle_since.elapsed() },
            is_draining: false,
            is_scarce: self.proxy.pool.quotas.client_connections.is_scarce(),
        }
    }

    /// Adds `Connection: close` to an HTTP/1 connection's last response.
    fn announce_close(&self, response: &mut Response<ResponseBody>) {
        let mut activity = lock(&self.activity);
        activity.is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if activity.is_http2 || activity.is_upgraded {
            return;
        }
        activity.scanner.set_may_upgrade(false);

        // Unlike `borrow`, `has_changed` takes no lock. The signal is the only change.
        let open = &self.proxy.open;
        let is_draining = open.drain.has_changed().unwrap_or(true);
        if is_draining || open.slot.is_overflow || !activity.scanner.is_body_complete() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }
}

/// Reads until it is known whether the client has sent the HTTP/2 preface.
async fn read_preface(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut first = Vec::with_capacity(1 << 10);
    while first.len() < PREFACE.len() && PREFACE.starts_with(&first) {
        if stream.read_buf(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(first)
}

/// Keeps a connection from being idle.
struct InFlight(Arc<HttpServer>);

impl InFlight {
    /// Must be called before hyper reads on, because the scanner is waiting for the framing.
    fn new(server: &Arc<HttpServer>, request: &Request<Incoming>) -> Self {
        let mut activity = lock(&server.activity);
        activity.in_flight += 1;

        if !activity.is_http2 {
            activity.scanner.begin_body(request.body().size_hint().exact());
            activity.scanner.set_may_upgrade(request.headers().contains_key(UPGRADE));
        }
        Self(server.clone())
    }

    async fn answer(self, request: Request<Incoming>) -> Result<Response<Sending>, Infallible> {
        let version = request.version();
        let (request, unread) = LingeringBody::wrap(request);
        // Boxed, so that a long response does not keep the memory of this future.
        let mut response = Box::pin(self.0.proxy.answer(request)).await;

        // A backend's response has its own deadline, and a timeout must be punctual.
        let is_own = matches!(response.body(), Either::Right(_));
        if is_own && response.status() != StatusCode::GATEWAY_TIMEOUT {
            unread.discard().await;
        }

        if let Either::Left(answer) = response.body() {
            self.0.stall_limit.raise_to(answer.route_timeout);
        }

        let ends_with_connection =
            version == Version::HTTP_10 && response.body().size_hint().exact().is_none();
        if ends_with_connection || response.status() == StatusCode::SWITCHING_PROTOCOLS {
            self.0.reset.arm();
        }

        self.0.announce_close(&mut response);
        Ok(response.map(|body| Sending { body, version, has_trailers: false, request: self }))
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut activity = lock(&self.0.activity);
        activity.in_flight -= 1;
        activity.last_response = Some(Instant::now());
    }
}

/// A response body on its way to the client.
struct Sending {
    body: ResponseBody,
    version: Version,
    /// Whether the body has ended with trailers, which the client's stream sends.
    has_trailers: bool,
    request: InFlight,
}

impl Body for Sending {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        if self.has_trailers {
            let is_flushed = lock(&self.request.0.activity).last_chunk.is_none();
            return if is_flushed { Poll::Ready(None) } else { Poll::Pending };
        }

        let polled = Pin::new(&mut self.body).poll_frame(cx);
        stalls::note_body_poll(&polled);

        if self.version == Version::HTTP_11
            && let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(trailers) = frame.trailers_ref()
        {
            lock(&self.request.0.activity).last_chunk = Some(LastChunk::new(trailers));
            self.has_trailers = true;
            // hyper may not flush again before its next poll.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        !self.has_trailers && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Runs the tasks of HTTP/2 streams.
#[derive(Clone)]
struct StreamExecutor(Arc<HttpServer>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, task: F) {
        // Even an error needs memory until it is read. Dropping the task resets the stream.
        let Proxy { pool, open, .. } = &self.0.proxy;
        let Ok(slot) = pool.quotas.http2_streams.acquire(open.slot.holder) else { return };

        let task = Box::pin(task);
        let limit = self.0.stall_limit.clone();
        tokio::spawn(async move {
            stalls::supervise_stream(task, limit).await;
            drop(slot);
        });
    }
}
