//! Accepts a TLS server that closes its connection without `close_notify`, as Go and nginx do.
//!
//! Python's `http.server` ends each response this way unless it sets `Content-Length`. HTTP's own
//! framing still detects a truncated body that has a length or chunks.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Response;
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

type Failure = Box<dyn Error + Send + Sync>;

/// Reads the body of an HTTP/1 response, for clients whose connection is not ours to wrap.
///
/// # Errors
/// The body is truncated or longer than `limit`, or the connection fails.
pub async fn read_body(response: Response<Incoming>, limit: usize) -> Result<Bytes, Failure> {
    let headers = response.headers();
    let ends_at_close = response.version() < http::Version::HTTP_2
        && !headers.contains_key(CONTENT_LENGTH)
        && !headers.contains_key(TRANSFER_ENCODING);
    let (mut body, mut bytes) = (Limited::new(response.into_body(), limit), Vec::new());
    while let Some(frame) = body.frame().await {
        match frame {
            Ok(frame) => bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Err(error) if ends_at_close && is_unexpected_eof(&error) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(bytes.into())
}

fn is_unexpected_eof(error: &Failure) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::UnexpectedEof)
}

/// A TLS stream whose end without `close_notify` reads as a normal end.
pub struct UncleanClose<S>(pub S);

impl<S: AsyncRead + Unpin> AsyncRead for UncleanClose<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf).map(|result| match result {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            other => other,
        })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for UncleanClose<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
