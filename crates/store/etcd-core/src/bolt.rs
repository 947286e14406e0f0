//! The bbolt file format: a file of pages in which each bucket is a B+tree of sorted pairs.
//!
//! Pages 0 and 1 are meta pages that point to the root bucket; the one with the higher transaction
//! id is current. A page has a 16-byte header (id, flags, element count, overflow page count), a
//! table of 16-byte elements, and the data that they point to. All numbers are little-endian.

mod read;
mod write;

pub use read::{Bucket, Database, Element, Elements};
pub use write::{Source, Writer};

/// Size of the pages that are written.
const PAGE: usize = 4096;
const HEADER: usize = 16;
/// Size of an entry in a page's table.
const ELEMENT: usize = 16;
const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
/// The size of the checksummed part of a meta page. The checksum follows it.
const META: usize = 56;

/// The page type flags.
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const METAS: u16 = 4;
const FREE: u16 = 16;
/// Marks a leaf's element whose value is a bucket.
const NESTED: u32 = 1;

/// Why a file is not a valid bbolt database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("page {page} {what}")]
pub struct Fault {
    /// On which page.
    pub page: u64,
    /// The problem with that page.
    pub what: &'static str,
}
