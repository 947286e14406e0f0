//! Escapes the `:path` of requests, for characters that make the `h2` crate reset a stream.
//!
//! A path that the client adds to the HPACK dynamic table must keep its length, so it cannot be
//! escaped. It becomes `/%%…`, an invalid escape that the server can answer with status 400.

use alloc::vec::Vec;

use crate::frames::AuthorityRewriter;
use crate::hpack::Field;

/// Returns the escaped form of a path, if it needs one.
pub type Escape = fn(&[u8]) -> Option<Vec<u8>>;

/// Rewrites the client's byte stream on one connection.
#[derive(Debug)]
pub struct PathRewriter(AuthorityRewriter);

impl PathRewriter {
    /// Starts before the connection preface.
    pub fn new(escape: Escape) -> Self {
        Self(AuthorityRewriter::of(Field::Path(escape)))
    }

    /// Consumes the client's next bytes, and appends those ready for the server to `output`.
    pub fn push(&mut self, input: &[u8], output: &mut Vec<u8>) {
        self.0.push(input, output);
    }

    /// The memory for header blocks, in bytes. It grows with the largest one.
    pub fn buffer_size(&self) -> usize {
        self.0.buffer.capacity()
    }
}

pub(crate) fn invalid_path(length: usize) -> Vec<u8> {
    (0..length).map(|at| if at == 0 { b'/' } else { b'%' }).collect()
}
