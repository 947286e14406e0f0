//! Streams an object to S3 as a multipart upload. One part at a time is held in memory.

use std::io::{self, Write};

use bytes::Bytes;
use hyper::body::Body as _;
use hyper::{Method, StatusCode};
use knarr_backup_core::parts::{MAX_PARTS, part_size};
use knarr_backup_core::xml::{element, is_complete, unescape};

use super::{Call, Failure, Object, header, with_retries};

/// The bytes of a part that earn it another stall timeout: about 70 kB/s are enough. The HTTP
/// client does not report how much of a request it has sent.
const BYTES_PER_TIMEOUT: usize = 4 << 20;
/// A small part gets as long as one of 16 MiB, so that a small backup works on a slower link too.
const MIN_PART_PATIENCE: u32 = 5;
/// The stall timeouts for a completion. Some servers are silent while they join the parts.
const COMPLETION_PATIENCE: u32 = 5;
/// How many bytes at its end identify a backup. They hold gzip's checksum or age's last tag.
const TAIL: usize = 64;

/// A multipart upload in progress.
pub struct Upload {
    object: Object,
    id: String,
    part_size: usize,
    part: Vec<u8>,
    /// The ETag of each uploaded part.
    tags: Vec<String>,
    /// The number of bytes written, and the last of them.
    size: u64,
    tail: Vec<u8>,
}

impl Upload {
    pub(super) fn start(object: Object, expected: u64) -> io::Result<Self> {
        let part_size = part_size(expected).map_err(io::Error::other)?;
        let part_size = usize::try_from(part_size).map_err(io::Error::other)?;

        let response = object.fetch_text(&Call::new(Method::POST, &[("uploads", "")]))?;
        let id = element(&response, "UploadId").map(unescape);
        let id = id.ok_or_else(|| io::Error::other("the server's response has no UploadId"))?;

        let (part, tags, size, tail) = Default::default();
        Ok(Self { object, id, part_size, part, tags, size, tail })
    }

    /// The server's ID of the upload.
    pub fn id(&self) -> &str {
        &self.id
    }

    fn send_part(&mut self) -> io::Result<()> {
        if self.tags.len() == MAX_PARTS {
            return Err(io::Error::other(format!(
                "the backup outgrew {MAX_PARTS} parts of {} MiB, because its volumes grew \
                 meanwhile: run it again",
                self.part_size >> 20
            )));
        }

        let number = (self.tags.len() + 1).to_string();
        let query = [("partNumber", &*number), ("uploadId", &self.id)];
        let body = Bytes::from(std::mem::take(&mut self.part));
        let patience = MIN_PART_PATIENCE.max(1 + (body.len() / BYTES_PER_TIMEOUT) as u32);
        let response =
            self.object.send(&Call { body, patience, ..Call::new(Method::PUT, &query) })?;

        let tag =
            header(&response, "etag").ok_or_else(|| io::Error::other("a part has no ETag"))?;
        self.tags.push(tag.to_owned());
        Ok(())
    }

    /// Uploads the last part and completes the object.
    pub fn finish(&mut self) -> io::Result<()> {
        self.send_part()?;
        // If the response to a completion is lost, the next attempt finds no such upload.
        self.complete().or_else(|error| match self.is_stored() {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(error),
        })
    }

    fn complete(&self) -> io::Result<()> {
        let part = |(index, tag): (usize, &String)| {
            let tag = tag.replace('&', "&amp;").replace('<', "&lt;");
            format!("<Part><PartNumber>{}</PartNumber><ETag>{tag}</ETag></Part>", index + 1)
        };
        let parts: String = self.tags.iter().enumerate().map(part).collect();
        let body = format!(
            "<CompleteMultipartUpload xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{parts}\
             </CompleteMultipartUpload>"
        );

        let query = [("uploadId", &*self.id)];
        let call = Call::new(Method::POST, &query);
        let call = Call { body: body.into(), patience: COMPLETION_PATIENCE, ..call };
        let response = self.object.fetch_text(&call)?;

        // Servers differ in how the element's name ends: `Result` or `Response`.
        if !response.contains("<CompleteMultipartUpload") || !is_complete(&response) {
            return Err(io::Error::other("the server did not confirm that the upload is complete"));
        }
        Ok(())
    }

    /// Whether the object has this upload's size and last bytes. That it exists is not enough,
    /// since another client may have written it, and servers differ in how they compute ETags.
    fn is_stored(&self) -> io::Result<bool> {
        let range = format!("bytes={}-", self.size - self.tail.len() as u64);
        let call = Call { headers: &[("range", &range)], ..Call::new(Method::GET, &[]) };

        self.object.runtime.block_on(with_retries(async || {
            let response = self.object.attempt(&call).await?;
            // A longer object is not worth downloading.
            let has_other_size =
                response.body().size_hint().exact().is_some_and(|it| it != self.tail.len() as u64);
            if response.status() != StatusCode::PARTIAL_CONTENT || has_other_size {
                return Ok(false);
            }
            Ok(self.object.bytes(response).await.map_err(Failure::Transient)? == self.tail)
        }))
    }

    /// Aborts the upload, so that the server deletes its parts.
    pub fn abort(self) {
        self.object.abort(&self.id);
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.len() == self.part_size {
            self.send_part()?;
        }

        // Growing by doubling could take twice the part's size.
        let room = self.part_size - self.part.len();
        self.part.try_reserve_exact(room).map_err(|_| {
            io::Error::other(format!("failed to allocate a part of {} MiB", self.part_size >> 20))
        })?;
        let taken = &bytes[..bytes.len().min(room)];
        self.part.extend_from_slice(taken);

        self.size += taken.len() as u64;
        self.tail.extend_from_slice(&taken[taken.len().saturating_sub(TAIL)..]);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL));
        Ok(taken.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::s3::test_server::TestServer;

    #[test]
    fn upload_ends_at_the_last_part_that_s3_allows() {
        let server = TestServer::start("");
        let mut upload = server.object("k").write(0).unwrap();
        upload.tags.resize(9999, String::new());

        upload.send_part().unwrap();
        let error = upload.send_part().unwrap_err().to_string();
        assert!(error.contains("outgrew 10000 parts of 16 MiB"), "{error}");
    }
}
