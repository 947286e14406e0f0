//! Trees as members of a tar archive, which GNU tar and bsdtar can extract.
//!
//! A member without holes and extended attributes is a plain GNU entry. Holes use GNU's sparse
//! format 1.0, and extended attributes libarchive's Base64 records: the `tar` crate cannot read a
//! record with a line break.

mod read;
mod tree;
mod write;

use std::ops::Range;
use std::path::PathBuf;

pub use self::read::{Unpacker, pax_records, read_members};
pub use self::tree::{Finding, Sink, write_live_tree, write_tree};
pub use self::write::{Encoded, append, append_file};
use crate::Attributes;

/// The most extents of a file. Beyond that, its smallest holes are stored as zeros.
const MAX_EXTENTS: usize = 1 << 16;
const BLOCK: usize = 512;
const SPARSE_MAJOR: &str = "GNU.sparse.major";
const SPARSE_SIZE: &str = "GNU.sparse.realsize";
const XATTR: &str = "LIBARCHIVE.xattr.";

/// An entry of an archive, without its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its path in the archive.
    pub path: PathBuf,
    /// Its type.
    pub kind: Kind,
    /// An archive has no access times, and whole seconds.
    pub attributes: Attributes,
}

/// The type of a [`Member`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A directory.
    Dir,
    /// A regular file.
    File {
        /// With its holes.
        size: u64,
        /// Where its data goes, in ascending order.
        extents: Vec<Range<u64>>,
    },
    /// A symbolic link with this target.
    Symlink(PathBuf),
    /// Another name of the member at this path of the archive.
    HardLink(PathBuf),
    /// A named pipe.
    Fifo,
}

impl Kind {
    /// A file without holes.
    pub fn file(size: u64) -> Self {
        Self::File { size, extents: Vec::from_iter((size > 0).then_some(0..size)) }
    }

    /// Empty unless it is a file.
    pub fn extents(&self) -> &[Range<u64>] {
        if let Self::File { extents, .. } = self { extents } else { &[] }
    }

    /// The bytes of data that follow the member.
    pub fn data_size(&self) -> u64 {
        self.extents().iter().map(|extent| extent.end - extent.start).sum()
    }
}
