//! The decisions of the built-in registry (OCI distribution specification 1.1), without IO.
//!
//! For each request the caller checks [`access::check_site`], parses an [`Operation`], and checks
//! [`access::Writers`] if it is a write. The caller stores content and verifies its digest.
#![no_std]

extern crate alloc;

pub mod access;
mod error;
pub mod hosting;
pub mod manifest;
mod names;
mod operation;
pub mod range;

pub use error::{Code, Error};
pub use names::{Digest, Reference, Repository, Tag};
pub use operation::{Action, Operation, TagPage};

/// The largest blob, in bytes. It is the image store's limit for a whole image.
pub const MAX_BLOB: u64 = 64 << 30;
/// The largest manifest, in bytes: the size that the specification asks for.
pub const MAX_MANIFEST: u64 = 4 << 20;
