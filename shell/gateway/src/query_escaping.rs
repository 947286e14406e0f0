//! Percent-encodes `"`, `<` and `>` in the query of an HTTP/1 request line. nginx accepts them and
//! some API clients send them, but hyper answers with status 400.
//!
//! Invariant: only bytes that are known to start a request are changed. That is known for the first
//! request of a connection, and for one that follows a request that had no body and arrived alone.
//! Later requests pass unchanged.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use knarr_http_client::{Filtered, ReadFilter};
use tokio::io::{AsyncRead, ReadBuf};

/// The next byte starts a request.
const AT_START: u8 = 0;
/// Exactly one request head has been read since [`AT_START`].
const AFTER_HEAD: u8 = 1;
const UNKNOWN: u8 = 2;

/// Tracks whether a connection is at the start of a request.
#[derive(Clone, Default)]
pub(crate) struct Position(Arc<AtomicU8>);

impl Position {
    /// Reports that the request that was just parsed has no body and no upgrade.
    pub(crate) fn request_ended(&self) {
        self.0.compare_exchange(AFTER_HEAD, AT_START, Relaxed, Relaxed).ok();
    }
}

/// The read side of a client connection.
pub(crate) struct Escaping {
    position: Position,
    /// Bytes that did not fit into the caller's buffer.
    rest: Bytes,
}

impl Escaping {
    pub(crate) fn wrap<S>(stream: S, position: Position) -> Filtered<S, Self> {
        Filtered(stream, Self { position, rest: Bytes::new() })
    }
}

impl<S: AsyncRead> ReadFilter<S> for Escaping {
    fn poll_read(
        &mut self,
        stream: Pin<&mut S>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.rest.is_empty() {
            let count = self.rest.len().min(buffer.remaining());
            buffer.put_slice(&self.rest.split_to(count));
            return Poll::Ready(Ok(()));
        }
        if self.position.0.load(Relaxed) != AT_START {
            ready!(stream.poll_read(cx, buffer))?;
            self.position.0.store(UNKNOWN, Relaxed);
            return Poll::Ready(Ok(()));
        }
        let mut space = [MaybeUninit::uninit(); 8 << 10];
        let mut read = ReadBuf::uninit(&mut space);
        ready!(stream.poll_read(cx, &mut read))?;
        self.position
            .0
            .store(if is_one_head(read.filled()) { AFTER_HEAD } else { UNKNOWN }, Relaxed);
        let escaped = escape(read.filled());
        let bytes = escaped.as_deref().unwrap_or(read.filled());
        let (now, later) = bytes.split_at(bytes.len().min(buffer.remaining()));
        buffer.put_slice(now);
        self.rest = Bytes::copy_from_slice(later);
        Poll::Ready(Ok(()))
    }
}

/// Whether the bytes are exactly one request head: their first empty line is at the end. A line may
/// end without a carriage return.
fn is_one_head(bytes: &[u8]) -> bool {
    let mut rests = memchr::memchr_iter(b'\n', bytes).map(|at| &bytes[at + 1..]);
    let rest = rests.find(|rest| rest.starts_with(b"\n") || rest.starts_with(b"\r\n"));
    rest == Some(b"\r\n")
}

/// The bytes with the query in their first line escaped, if that changes them.
fn escape(bytes: &[u8]) -> Option<Vec<u8>> {
    let line = &bytes[..memchr::memchr(b'\n', bytes).unwrap_or(bytes.len())];
    let (start, query) = line.split_at(memchr::memchr(b'?', line)?);
    memchr::memchr3(b'"', b'<', b'>', query)?;
    let mut escaped = start.to_vec();
    for byte in query {
        match byte {
            b'"' | b'<' | b'>' => escaped.extend(format!("%{byte:02X}").bytes()),
            _ => escaped.push(*byte),
        }
    }
    escaped.extend(&bytes[line.len()..]);
    Some(escaped)
}
