//! Sends trailers over HTTP/1.1, where they need a chunked body.
//!
//! hyper sends only those that the header `Trailer` names, and only to a client with
//! `TE: trailers`. nginx needs neither, and gRPC servers declare none. So a response's trailers
//! bypass hyper: its body ends after a flush, which makes the last chunk hyper's next write, and
//! the client's stream adds them to that write.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http::header::{
    CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderValue, TE, TRAILER, TRANSFER_ENCODING,
};
use knarr_gateway_core::{LAST_CHUNK, last_chunk_with};
use tokio::io::AsyncWrite;

/// Whether a request's `TE` has `trailers`.
pub(crate) fn are_accepted(request: &HeaderMap) -> bool {
    let values = request.get_all(TE).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|it| it.trim().eq_ignore_ascii_case("trailers"))
}

/// Whether a response declares trailers, or is gRPC's.
pub(crate) fn are_expected(response: &HeaderMap) -> bool {
    let content_type = response.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    content_type.is_some_and(|it| it.starts_with(b"application/grpc"))
        || response.contains_key(TRAILER)
}

/// Makes the body of a message chunked.
pub(crate) fn use_chunks(headers: &mut HeaderMap) {
    headers.remove(CONTENT_LENGTH);
    headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
}

/// The unwritten part of a last chunk with trailers.
pub(crate) struct LastChunk(Bytes);

impl LastChunk {
    pub(crate) fn new(trailers: &HeaderMap) -> Self {
        let fields = trailers.iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
        Self(last_chunk_with(fields).into())
    }

    /// Writes it in place of the last chunk that begins `buffer`, and returns the number of bytes
    /// that this consumes. If the body has turned out not to be chunked, it writes `buffer`.
    pub(crate) fn poll_replace(
        &mut self,
        mut stream: Pin<&mut impl AsyncWrite>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !buffer.starts_with(LAST_CHUNK) {
            return stream.poll_write(cx, buffer);
        }

        while !self.0.is_empty() {
            match ready!(stream.as_mut().poll_write(cx, &self.0))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.0.advance(written),
            }
        }
        Poll::Ready(Ok(LAST_CHUNK.len()))
    }
}
