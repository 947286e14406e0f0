//! HTTP/2 connections to endpoints, which the requests of many clients share.
//!
//! Invariant: no request waits for another. A connection gets no more streams than the endpoint
//! allows, and stalled streams cannot use up its window.
//!
//! No PING is sent: by default, gRPC servers close a connection that sends more than one in five
//! minutes. TCP detects a vanished endpoint.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Instant;

use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use knarr_os::sync::lock;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::admission::{ExchangeState, ResponseState};
use crate::body::RequestBody;
use crate::pool::{Endpoint, IDLE, MAX_RESPONSE_HEADERS, SEND_BUFFER};

/// The window for a response body.
pub(crate) const DOWNLOAD_WINDOW: u32 = 256 << 10;
/// The most streams on a connection, if the endpoint allows more.
const MAX_STREAMS: usize = 100;
/// Far more than the streams' windows: `h2` also closes a connection whose small unread frames
/// outweigh half of this.
const CONNECTION_WINDOW: u32 = 1 << 30;

struct Connection {
    sender: SendRequest<RequestBody>,
    /// The endpoint's current `SETTINGS_MAX_CONCURRENT_STREAMS`.
    stream_limit: Box<dyn Fn() -> usize + Send>,
    /// Each stream has a clone.
    token: Arc<()>,
    used_at: Instant,
}

impl Connection {
    fn streams(&self) -> usize {
        Arc::strong_count(&self.token) - 1
    }

    fn is_usable(&self) -> bool {
        !self.sender.is_closed() && (self.streams() > 0 || self.used_at.elapsed() < IDLE)
    }

    fn has_room(&self) -> bool {
        self.is_usable() && self.streams() < MAX_STREAMS.min((self.stream_limit)())
    }
}

/// The connections to one endpoint.
type Group = Arc<Mutex<Vec<Connection>>>;

/// Counts a stream until both of its bodies have ended.
pub(crate) struct StreamGuard {
    token: Option<Arc<()>>,
    group: Group,
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        let was_last = self.token.take().is_some_and(|token| Arc::strong_count(&token) == 2);
        if !was_last {
            return;
        }

        // A burst opens many connections, of which one spare is enough.
        let mut has_spare = false;
        lock(&self.group).retain(|connection| {
            connection.streams() > 0
                || connection.is_usable() && !std::mem::replace(&mut has_spare, true)
        });
    }
}

/// The right to send one request.
pub(crate) struct Stream {
    pub(crate) sender: SendRequest<RequestBody>,
    pub(crate) guard: Arc<StreamGuard>,
}

impl Stream {
    fn open(connection: &mut Connection, group: &Group) -> Self {
        connection.used_at = Instant::now();
        let guard = StreamGuard { token: Some(connection.token.clone()), group: group.clone() };
        Self { sender: connection.sender.clone(), guard: Arc::new(guard) }
    }
}

/// The HTTP/2 connections of a worker thread.
#[derive(Default)]
pub(crate) struct Multiplexed(Mutex<HashMap<Endpoint, Group>>);

impl Multiplexed {
    /// A stream on an existing connection.
    pub(crate) fn take(&self, endpoint: &Endpoint) -> Option<Stream> {
        let groups = lock(&self.0);
        let group = groups.get(endpoint)?;
        let mut connections = lock(group);
        let connection = connections.iter_mut().find(|connection| connection.has_room())?;
        Some(Stream::open(connection, group))
    }

    /// Adds a connection, and returns its first stream.
    pub(crate) async fn add<S>(&self, endpoint: Endpoint, stream: S) -> hyper::Result<Stream>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (sender, driver) = Builder::new(UploadExecutor)
            // Until the endpoint's SETTINGS arrive, a second stream might be refused.
            .initial_max_send_streams(1)
            .initial_stream_window_size(DOWNLOAD_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_send_buf_size(SEND_BUFFER)
            .max_header_list_size(MAX_RESPONSE_HEADERS as u32)
            .handshake(TokioIo::new(stream))
            .await?;

        // Only the driver knows the limit, and SETTINGS do not wake it.
        let driver = Arc::new(Mutex::new(driver));
        let weak = Arc::downgrade(&driver);
        let limit = move || weak.upgrade().map_or(0, |it| lock(&it).current_max_send_streams());
        tokio::spawn(poll_fn(move |cx| Pin::new(&mut *lock(&driver)).poll(cx)));

        let mut connection = Connection {
            sender,
            stream_limit: Box::new(limit),
            token: Arc::default(),
            used_at: Instant::now(),
        };
        let group = lock(&self.0).entry(endpoint).or_default().clone();
        let stream = Stream::open(&mut connection, &group);
        lock(&group).push(connection);
        Ok(stream)
    }

    /// Closes idle connections, and returns whether any connection is left.
    pub(crate) fn sweep(&self) -> bool {
        let mut groups = lock(&self.0);
        groups.retain(|_, group| {
            let mut connections = lock(group);
            connections.retain(Connection::is_usable);
            !connections.is_empty()
        });
        !groups.is_empty()
    }
}

tokio::task_local! {
    /// The request whose body this task sends.
    static UPLOAD: OnceCell<Arc<ExchangeState>>;
}

/// Ends the current task when the request's response is aborted.
///
/// hyper first polls a body in the connection's task. There this is pending, which makes hyper
/// move the body to a task of its own.
pub(crate) fn bind_upload(exchange: &Arc<ExchangeState>) -> Poll<()> {
    let bound = UPLOAD.try_with(|upload| {
        upload.get_or_init(|| exchange.clone());
    });
    bound.map_or(Poll::Pending, Poll::Ready)
}

/// Runs hyper's tasks. One that waits for the endpoint's window does not poll its body, and would
/// otherwise outlive its client.
#[derive(Clone)]
struct UploadExecutor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for UploadExecutor {
    fn execute(&self, task: F) {
        let mut task = Box::pin(task);
        let until_aborted = poll_fn(move |cx| {
            let polled = task.as_mut().poll(cx);
            let response = UPLOAD.with(|upload| Some(upload.get()?.response_state(cx.waker())));
            if response == Some(ResponseState::Aborted) { Poll::Ready(()) } else { polled }
        });
        tokio::spawn(UPLOAD.scope(OnceCell::new(), until_aborted));
    }
}
