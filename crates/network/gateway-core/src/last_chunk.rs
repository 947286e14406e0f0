//! The end of a chunked HTTP/1.1 body (RFC 9112, 7.1).

use alloc::vec::Vec;

/// The chunk that ends a body. The trailers and an empty line follow it.
pub const LAST_CHUNK: &[u8] = b"0\r\n";

/// A recipient needs these fields before the body (RFC 9110, 6.5.1), and may merge trailers into
/// the headers.
const HEADERS_ONLY: [&str; 15] = [
    "authorization",
    "cache-control",
    "connection",
    "content-encoding",
    "content-length",
    "content-range",
    "content-type",
    "host",
    "keep-alive",
    "max-forwards",
    "set-cookie",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// [`LAST_CHUNK`] and the lines of those fields that may be trailers, without the empty line. The
/// fields must be valid, and their names in lower case.
pub fn last_chunk_with<'a>(trailers: impl Iterator<Item = (&'a str, &'a [u8])>) -> Vec<u8> {
    let mut bytes = LAST_CHUNK.to_vec();
    for (name, value) in trailers.filter(|(name, _)| !HEADERS_ONLY.contains(name)) {
        bytes.extend([name.as_bytes(), b": ", value, b"\r\n"].into_iter().flatten());
    }
    bytes
}
