//! The byte stream between an HTTP client and hyper: repairs requests that hyper would refuse,
//! charges large heads, adds trailers, and closes without a TCP reset.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use knarr_gateway_core::{Claim, RequestScanner, Scanned, escape_target, is_dropped_name};
use knarr_http2_rewrite_core::{Repairs, RequestRewriter, Untranslatable};
use knarr_os::sync::lock;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::buffers::Account;
use crate::http_server::MAX_HEADERS;
use crate::quotas::Slot;
use crate::trailers::LastChunk;

/// nginx's `lingering_timeout` and `lingering_time`.
const LINGER_PAUSE: Duration = Duration::from_secs(5);
const LINGER_TOTAL: Duration = Duration::from_secs(30);
/// A head of this size fits into the buffers that every connection has.
const FREE_HEAD_BYTES: usize = 8 << 10;
const REPAIRS: Repairs = Repairs { escape_path: escape_target, is_dropped: is_dropped_name };

/// The state that a connection's stream, requests and timers share.
#[derive(Default)]
pub(crate) struct Activity {
    /// Unused in HTTP/2.
    pub(crate) scanner: RequestScanner,
    /// Bytes that the scanner has not consumed yet.
    unscanned: Vec<u8>,
    pub(crate) is_http2: bool,
    pub(crate) is_upgraded: bool,
    pub(crate) in_flight: usize,
    pub(crate) last_response: Option<Instant>,
    /// The trailers of the current response, until the next flush takes them.
    pub(crate) last_chunk: Option<LastChunk>,
}

impl Activity {
    /// Whether part of an HTTP/1 request has arrived.
    pub(crate) fn is_receiving(&self) -> bool {
        self.scanner.is_receiving() || !self.unscanned.is_empty()
    }

    /// Scans up to the end of a head. Returns the number of bytes that pass unchanged, and a
    /// replacement that follows them. The rest is kept.
    fn scan(&mut self, input: &[u8]) -> (usize, Vec<u8>) {
        let mut unchanged = 0;
        let mut consumed = 0;
        let mut changed = Vec::new();

        loop {
            match self.scanner.scan(&input[consumed..]) {
                Scanned::Pass(count) if unchanged == consumed => {
                    // Nothing is replaced yet, so these bytes need no copy.
                    unchanged += count;
                    consumed += count;
                }
                Scanned::Pass(count) => {
                    changed.extend(&input[consumed..][..count]);
                    consumed += count;
                }
                Scanned::Replace(count, new) => {
                    changed.extend(new);
                    consumed += count;
                }
                Scanned::Incomplete => break,
            }
            if self.scanner.is_awaiting_framing() {
                break;
            }
        }

        self.unscanned = input[consumed..].to_vec();
        (unchanged, changed)
    }

    /// The output for the bytes that were kept.
    fn scan_kept(&mut self) -> Bytes {
        let mut bytes = std::mem::take(&mut self.unscanned);
        let (unchanged, changed) = self.scan(&bytes);
        bytes.truncate(unchanged);
        bytes.extend(changed);
        bytes.into()
    }
}

pub(crate) struct ClientStream<S> {
    stream: S,
    activity: Arc<Mutex<Activity>>,
    /// Present in HTTP/2.
    rewriter: Option<RequestRewriter>,
    /// Bytes that are ready for hyper.
    output: Bytes,
    account: Account,
    /// The head size that is paid for. Buffers keep the size of the largest head.
    head_allowance: usize,
    head_slots: Vec<Slot>,
    /// Replaces the beginning of the next write.
    last_chunk: Option<LastChunk>,
    /// The end of the lingering close, and the timer for a pause.
    linger: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl<S> ClientStream<S> {
    /// `first` has already been read from the stream.
    pub(crate) fn new(
        stream: S,
        first: Vec<u8>,
        activity: Arc<Mutex<Activity>>,
        account: Account,
    ) -> io::Result<Self> {
        let mut rewriter = lock(&activity).is_http2.then(|| RequestRewriter::new(REPAIRS));
        let mut output = Bytes::new();
        match &mut rewriter {
            Some(rewriter) => output = rewrite(rewriter, &first)?,
            None => lock(&activity).unscanned = first,
        }

        Ok(Self {
            stream,
            activity,
            rewriter,
            output,
            account,
            head_allowance: FREE_HEAD_BYTES,
            head_slots: Vec::new(),
            last_chunk: None,
            linger: None,
        })
    }

    /// Takes newly read bytes, and returns how many of them hyper gets in place.
    fn filter(&mut self, read: &[u8]) -> io::Result<usize> {
        if let Some(rewriter) = &mut self.rewriter {
            self.output = rewrite(rewriter, read)?;
            return Ok(0);
        }

        let mut activity = lock(&self.activity);
        if !activity.unscanned.is_empty() {
            activity.unscanned.extend(read);
            return Ok(0);
        }

        let (unchanged, changed) = activity.scan(read);
        self.output = changed.into();
        Ok(unchanged)
    }

    fn charge_head(&mut self) -> io::Result<()> {
        let size = match &self.rewriter {
            Some(rewriter) => rewriter.buffer_size(),
            None => lock(&self.activity).scanner.head_bytes(),
        };

        while size > self.head_allowance {
            let slot = self.account.charge(Claim::Client, 2 * self.head_allowance);
            self.head_slots.push(slot.map_err(|_| io::ErrorKind::OutOfMemory)?);
            self.head_allowance *= 2;
        }
        Ok(())
    }
}

fn rewrite(rewriter: &mut RequestRewriter, read: &[u8]) -> io::Result<Bytes> {
    match rewriter.push(read) {
        Ok(output) => Ok(output.into()),
        Err(Untranslatable) => Err(io::Error::other("a header block is malformed or too large")),
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let start = buffer.filled().len();

        loop {
            if this.output.is_empty() {
                this.output = lock(&this.activity).scan_kept();
            }
            this.charge_head()?;
            if !this.output.is_empty() {
                let count = this.output.len().min(buffer.remaining());
                buffer.put_slice(&this.output.split_to(count));
                return Poll::Ready(Ok(()));
            }

            // hyper's own limit does not count the lines that were dropped.
            if lock(&this.activity).scanner.head_bytes() > MAX_HEADERS {
                return Poll::Ready(Err(io::Error::other("the request's headers are too large")));
            }

            ready!(Pin::new(&mut this.stream).poll_read(cx, buffer))?;
            let is_end_of_stream = buffer.filled().len() == start;
            if is_end_of_stream {
                return Poll::Ready(Ok(()));
            }

            let unchanged = this.filter(&buffer.filled()[start..])?;
            buffer.set_filled(start + unchanged);
            if unchanged > 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, last_chunk, .. } = &mut *self;
        let Some(replacement) = last_chunk else { return Pin::new(stream).poll_write(cx, buffer) };

        let written = ready!(replacement.poll_replace(Pin::new(stream), cx, buffer));
        *last_chunk = None;
        Poll::Ready(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.last_chunk.is_some()
            && let Some(first) = buffers.iter().find(|buffer| !buffer.is_empty())
        {
            return self.poll_write(cx, first);
        }
        Pin::new(&mut self.stream).poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let last_chunk = lock(&self.activity).last_chunk.take();
        if last_chunk.is_some() {
            self.last_chunk = last_chunk;
            // The response's body, which this task polls too, can end now.
            cx.waker().wake_by_ref();
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Discards what the client still sends. Closing a socket with unread data resets the
    /// connection, and the client would lose the response (RFC 9112, 9.6).
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, activity, linger, .. } = &mut *self;
        if linger.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
            let activity = lock(activity);
            let may_still_send = activity.is_http2 || activity.is_receiving();
            if activity.is_upgraded || !may_still_send {
                return Poll::Ready(Ok(()));
            }
        }

        let begin = || (Instant::now() + LINGER_TOTAL, Box::pin(sleep(LINGER_PAUSE)));
        let (deadline, pause) = linger.get_or_insert_with(begin);
        let mut space = [MaybeUninit::uninit(); 8 << 10];
        while Instant::now() < *deadline {
            let mut discarded = ReadBuf::uninit(&mut space);
            match Pin::new(&mut *stream).poll_read(cx, &mut discarded) {
                Poll::Pending => return pause.as_mut().poll(cx).map(Ok),
                Poll::Ready(_) if discarded.filled().is_empty() => break,
                Poll::Ready(_) => pause.as_mut().reset(Instant::now() + LINGER_PAUSE),
            }
        }
        Poll::Ready(Ok(()))
    }
}
