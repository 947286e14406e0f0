//! The HTTP/2 server: one task per connection polls its calls and reads and writes its frames.
//!
//! Spawning a task per call would cost more than the rest of the call. Long-running work inside a
//! call therefore needs its own task (a watch) or thread (password hashing).

use std::future::poll_fn;
use std::io;
use std::mem;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;
use h2::server::{Builder, SendResponse};
use h2::{RecvStream, SendStream};
use http::{Request, Response};
use http_body::{Body as _, Frame};
use knarr_os::sync::lock;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::task::unconstrained;
use tonic::Status;
use tonic::body::Body;

use crate::keepalive::{ConnectionActivity, PulseReader};
use crate::metrics::{Calls, Meter};
use crate::serve::{Broken, Services};
use crate::server::PeerName;
use crate::unary;

/// The receive windows: per stream and per connection.
const WINDOWS: (u32, u32) = (1 << 20, 4 << 20);
/// The maximum header size of a call, in bytes.
const HEADERS: u32 = 16 << 10;
/// The output buffer size at which a connection is backpressured, in bytes.
const OUTBOX: usize = 64 << 10;
/// The number of polling rounds before a connection's task yields.
const ROUNDS: usize = 32;

/// Serves one connection until it ends; once `drained`, calls in flight are finished.
pub(crate) async fn serve(
    services: &Arc<Services>,
    read: impl AsyncRead + Unpin,
    mut write: impl AsyncWrite + Unpin,
    peer: Option<PeerName>,
    drained: impl Future<Output = ()>,
) -> Result<(), Broken> {
    let outbox = Outbox::default();
    let activity = Arc::<ConnectionActivity>::default();
    let mut connection = Builder::new()
        .initial_window_size(WINDOWS.0)
        .initial_connection_window_size(WINDOWS.1)
        .max_header_list_size(HEADERS)
        .max_concurrent_streams(services.server.config.max_streams)
        .handshake(tokio::io::join(PulseReader(read, activity.clone()), outbox.clone()))
        .await?;
    let pings = connection.ping_pong().expect("nobody else takes it");

    let mut calls = FuturesUnordered::new();
    let mut drained = pin!(drained);
    let mut is_draining = false;
    let task_waker = Arc::<TaskWaker>::default();

    let serving = unconstrained(poll_fn(|cx| {
        task_waker.task.register(cx.waker());
        let waker = Waker::from(task_waker.clone());
        let round_cx = &mut Context::from_waker(&waker);

        for _ in 0..ROUNDS {
            task_waker.mark_busy();
            let cx = &mut *round_cx;
            if !is_draining && drained.as_mut().poll(cx).is_ready() {
                is_draining = true;
                connection.graceful_shutdown();
            }

            while let Poll::Ready(next) = connection.poll_accept(cx) {
                let Some(next) = next else { return Poll::Ready(Ok(())) };
                let (mut request, respond) = next?;
                if let Some(peer) = &peer {
                    request.extensions_mut().insert(peer.clone());
                }
                calls.push(call(services.clone(), request, respond));
            }

            // Poll all calls before writing, so that their responses share one write.
            let store = &services.server.store;
            let (has_finished, has_committed) = store.together(|| poll_calls(&mut calls, cx));
            let has_sent = outbox.poll_send(&mut write, cx)?;

            let has_progress = has_finished || has_committed || has_sent;
            if !has_progress && task_waker.mark_idle() {
                return Poll::Pending;
            }
        }

        // Yield to other tasks.
        cx.waker().wake_by_ref();
        Poll::Pending
    }));

    let result = tokio::select! {
        biased;
        serving = serving => serving,
        // The peer is dead, so skip the final flush.
        error = services.server.config.keepalive.wait_for_timeout(&activity, pings) => {
            return Err(error);
        }
    };

    // Flush the remaining output; the client may be gone.
    let rest = mem::take(&mut *outbox.held());
    let _ = write.write_all(&rest).await;
    let _ = write.shutdown().await;
    result
}

/// Polls the calls that were woken, and returns whether any has finished.
fn poll_calls<F: Future>(calls: &mut FuturesUnordered<F>, cx: &mut Context<'_>) -> bool {
    let mut has_finished = false;
    while let Poll::Ready(Some(_)) = calls.poll_next_unpin(cx) {
        has_finished = true;
    }
    has_finished
}

/// The waker of a connection's task. While the task runs it only sets a flag, because most wake-ups
/// come from the task itself.
#[derive(Default)]
struct TaskWaker {
    task: AtomicWaker,
    state: AtomicU8,
}

const RESTING: u8 = 0;
const AT_WORK: u8 = 1;
const CALLED: u8 = 2;

impl TaskWaker {
    /// Marks the task as running, and clears pending wake-ups.
    fn mark_busy(&self) {
        self.state.store(AT_WORK, Ordering::SeqCst);
    }

    /// Marks the task as idle. Returns false if it was woken meanwhile.
    fn mark_idle(&self) -> bool {
        let order = Ordering::SeqCst;
        let otherwise = Ordering::SeqCst;
        self.state.compare_exchange(AT_WORK, RESTING, order, otherwise).is_ok()
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(CALLED, Ordering::SeqCst) == RESTING {
            self.task.wake();
        }
    }
}

/// Buffers a connection's output until all calls were polled, so that it goes in one write. h2
/// alone would write each message separately.
#[derive(Clone, Default)]
struct Outbox(Arc<Mutex<BytesMut>>);

impl Outbox {
    fn held(&self) -> MutexGuard<'_, BytesMut> {
        lock(&self.0)
    }

    /// Writes as much as the socket takes. Returns whether a full buffer was drained.
    fn poll_send(
        &self,
        write: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> io::Result<bool> {
        let mut buffer = self.held();
        let was_full = buffer.len() >= OUTBOX;
        while !buffer.is_empty() {
            match Pin::new(&mut *write).poll_write(cx, &buffer) {
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(sent) => buffer.advance(sent?),
                Poll::Pending => return Ok(false),
            }
        }

        // A pending flush completes before the next write.
        if let Poll::Ready(flushed) = Pin::new(write).poll_flush(cx) {
            flushed?;
        }
        Ok(was_full)
    }
}

impl AsyncWrite for Outbox {
    /// Registers no waker: the task that drains the buffer polls again itself.
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut held = self.held();
        if held.len() >= OUTBOX {
            return Poll::Pending;
        }
        held.extend_from_slice(buf);
        Poll::Ready(Ok(buf.len()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Handles one call. An error means that the client has disconnected or cancelled it.
async fn call(
    services: Arc<Services>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    if let Some(method) = services.quick_method(&request) {
        let mut answer = pin!(services.call_fast_path(method, request));
        let answer =
            poll_fn(|cx| unless_reset(answer.as_mut().poll(cx), || respond.poll_reset(cx)));
        return match answer.await? {
            Ok(message) => {
                let mut out = respond.send_response(unary::head(), false)?;
                out.send_data(message, false)?;
                out.send_trailers(unary::trailers())
            }
            Err(status) => respond.send_response(status.into_http(), true).map(drop),
        };
    }

    // Boxed, so that this large future does not enlarge that of every call.
    Box::pin(call_slowly(services, request, respond)).await
}

/// Answers a call through the generated services.
async fn call_slowly(
    services: Arc<Services>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    let calls = services.server.metrics.calls(request.uri().path()).cloned();
    let counted = calls.clone().map(|calls| (calls, Meter::default()));
    let mut answer = pin!(services.answer(request.map(|body| Body::new(Received(body, counted)))));
    let answer = poll_fn(|cx| unless_reset(answer.as_mut().poll(cx), || respond.poll_reset(cx)));
    let (head, body) = answer.await?.into_parts();
    let ends = body.is_end_stream();
    let out = respond.send_response(Response::from_parts(head, ()), ends)?;
    if ends { Ok(()) } else { send(body, out, calls).await }
}

/// Sends a body, respecting flow control.
async fn send(
    mut body: Body,
    mut out: SendStream<Bytes>,
    calls: Option<Arc<Calls>>,
) -> Result<(), h2::Error> {
    let mut meter = Meter::default();
    loop {
        let frame =
            poll_fn(|cx| unless_reset(poll_next(&mut body, &mut out, cx), || out.poll_reset(cx)));
        let Some(frame) = frame.await?? else {
            let is_end_of_stream = true;
            return out.send_data(Bytes::new(), is_end_of_stream);
        };
        let data = match frame.into_data() {
            Ok(data) => data,
            Err(trailers) => {
                return out.send_trailers(trailers.into_trailers().unwrap_or_default());
            }
        };

        if let Some(calls) = &calls {
            meter.take(&data, |length| calls.sent(length));
        }
        out.send_data(data, body.is_end_stream())?;

        if body.is_end_stream() {
            return Ok(());
        }
    }
}

/// The next frame of a body, once the send window has capacity.
fn poll_next(
    body: &mut Body,
    out: &mut SendStream<Bytes>,
    cx: &mut Context<'_>,
) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
    out.reserve_capacity(1);
    while out.capacity() == 0 {
        match ready!(out.poll_capacity(cx)) {
            Some(room) => drop(room?),
            None => return Poll::Ready(Err(h2::Reason::CANCEL.into())),
        }
    }

    let frame = ready!(Pin::new(body).poll_frame(cx)).transpose();
    Poll::Ready(frame.map_err(|_| h2::Reason::INTERNAL_ERROR.into()))
}

/// Returns the awaited result, or an error if the client has reset the stream.
fn unless_reset<T>(
    waited: Poll<T>,
    left: impl FnOnce() -> Poll<Result<h2::Reason, h2::Error>>,
) -> Poll<Result<T, h2::Error>> {
    match waited {
        Poll::Ready(found) => Poll::Ready(Ok(found)),
        Poll::Pending => left().map(|reason| Err(reason.map_or_else(|error| error, Into::into))),
    }
}

/// A request body that counts its gRPC messages for the metrics.
struct Received(RecvStream, Option<(Arc<Calls>, Meter)>);

impl http_body::Body for Received {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self(stream, metering) = &mut *self;
        let broken = |error: h2::Error| Status::from_error(Box::new(error));

        if let Some(data) = ready!(stream.poll_data(cx)) {
            let data = data.map_err(broken)?;
            stream.flow_control().release_capacity(data.len()).map_err(broken)?;
            if let Some((calls, meter)) = metering {
                meter.take(&data, |length| calls.received(length));
            }
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }

        let trailers = ready!(stream.poll_trailers(cx)).map_err(broken)?;
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    #[test]
    fn waker_wakes_its_task_once_and_only_when_idle() {
        #[derive(Default)]
        struct Woken(AtomicU8);
        impl Wake for Woken {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::SeqCst);
            }
        }

        let waker = Arc::<TaskWaker>::default();
        let woken = Arc::<Woken>::default();
        let times = || woken.0.load(Ordering::SeqCst);
        waker.task.register(&woken.clone().into());

        waker.mark_busy();
        waker.wake_by_ref();
        assert!(!waker.mark_idle(), "there is more to do");

        waker.mark_busy();
        assert!(waker.mark_idle());
        assert_eq!(times(), 0, "who is at work need not be woken");

        waker.wake_by_ref();
        waker.wake_by_ref();
        assert_eq!(times(), 1);
    }

    #[test]
    fn full_outbox_blocks_writes_until_it_is_flushed() {
        let mut outbox = Outbox::default();
        let cx = &mut Context::from_waker(Waker::noop());
        let piece = [7; OUTBOX / 2];
        for held_up in [false, false, true] {
            assert_eq!(Pin::new(&mut outbox).poll_write(cx, &piece).is_pending(), held_up);
        }
        let mut sent = Vec::new();
        assert!(outbox.poll_send(&mut sent, cx).unwrap(), "there is room again");
        assert!(!outbox.poll_send(&mut sent, cx).unwrap(), "there was room");
        assert_eq!(sent.len(), OUTBOX);
    }
}
