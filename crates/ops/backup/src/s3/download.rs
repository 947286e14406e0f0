//! Streams an object from S3, and resumes after a connection breaks or stalls.

use std::io::{self, Read};

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::{Method, StatusCode};

use super::{ATTEMPTS, Call, Object, header};

/// A download in progress.
pub struct Download {
    object: Object,
    body: Incoming,
    piece: Bytes,
    /// The ETag, which keeps a resumed download from mixing two versions of the object.
    tag: Option<String>,
    received: u64,
    /// The connections that have failed since the last byte arrived.
    failures: u32,
}

impl Download {
    pub(super) fn start(object: Object) -> io::Result<Self> {
        let response = object.send(&Call::new(Method::GET, &[]))?;
        let tag = header(&response, "etag").map(str::to_owned);
        let body = response.into_body();
        Ok(Self { object, body, piece: Bytes::new(), tag, received: 0, failures: 0 })
    }

    /// The number of bytes that are yet to arrive, if the server has stated it.
    pub fn size(&self) -> Option<u64> {
        hyper::body::Body::size_hint(&self.body).exact()
    }

    /// Requests the rest of the same version of the object.
    fn resume(&mut self, cause: &io::Error) -> io::Result<()> {
        let received = self.received;
        let failed = |reason: &str| {
            io::Error::other(format!(
                "the download broke off after {received} bytes ({cause}), and failed to resume: \
                 {reason}"
            ))
        };

        self.failures += 1;
        if self.failures > ATTEMPTS {
            return Err(failed("the server sends no more data"));
        }
        let tag = self.tag.as_deref().ok_or_else(|| failed("the object has no ETag"))?;

        let range = format!("bytes={received}-");
        let headers = [("range", &*range), ("if-match", tag)];
        let response = self.object.send(&Call { headers: &headers, ..Call::new(Method::GET, &[]) });
        let response = response.map_err(|error| failed(&error.to_string()))?;

        // A server may ignore either header.
        let start = format!("bytes {received}-");
        let is_rest = response.status() == StatusCode::PARTIAL_CONTENT
            && header(&response, "etag").is_none_or(|it| it == tag)
            && header(&response, "content-range").is_none_or(|it| it.starts_with(&start));
        if !is_rest {
            return Err(failed("the server sent another range or version of the object"));
        }

        self.body = response.into_body();
        Ok(())
    }
}

impl Read for Download {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.object.runtime.block_on(self.object.next_piece(&mut self.body)) {
                Ok(Some(piece)) => {
                    self.received += piece.len() as u64;
                    self.failures = 0;
                    self.piece = piece;
                }
                Ok(None) => return Ok(0),
                Err(error) => self.resume(&error)?,
            }
        }

        let count = buf.len().min(self.piece.len());
        buf[..count].copy_from_slice(&self.piece.split_to(count));
        Ok(count)
    }
}
