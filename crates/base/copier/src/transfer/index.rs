//! The index of a tree: its entries depth first and sorted by name, each file followed by the
//! hashes of its blocks.
//!
//! It leaves out what differs between equal trees: access times, and blocks of zeros, which may or
//! may not be holes.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use rustix::fs::{Timespec, UTIME_OMIT};
use serde::{Deserialize, Serialize};

use super::{Digest, frames, invalid};
use crate::Attributes;

#[derive(Deserialize, Serialize)]
pub(super) enum Record {
    Item(Item),
    Block(Block),
}

/// An entry of the tree.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Item {
    pub(super) path: Vec<u8>,
    pub(super) kind: Kind,
    pub(super) metadata: Metadata,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) enum Kind {
    Directory,
    File { size: u64 },
    Symlink(Vec<u8>),
    HardLink(Vec<u8>),
    Special { mode: u32, device: u64 },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Metadata {
    mode: u32,
    uid: u32,
    gid: u32,
    /// Seconds and nanoseconds.
    pub(super) modified: (i64, i64),
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Block {
    pub(super) offset: u64,
    pub(super) hash: Digest,
}

pub(super) fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

impl Item {
    pub(super) fn path(&self) -> &Path {
        as_path(&self.path)
    }
}

impl Metadata {
    pub(super) fn of(attributes: &Attributes) -> io::Result<Self> {
        if attributes.lacks_xattrs {
            return Err(io::Error::other("its extended attributes are larger than 1 MiB"));
        }

        let Attributes { mode, uid, gid, modified, .. } = *attributes;
        let mut xattrs = attributes.xattrs.clone();
        xattrs.sort();
        Ok(Self { mode, uid, gid, modified: (modified.tv_sec, modified.tv_nsec), xattrs })
    }

    pub(super) fn into_attributes(self) -> Attributes {
        let Self { mode, uid, gid, modified: (tv_sec, tv_nsec), xattrs } = self;
        Attributes {
            mode: mode & 0o7777,
            uid,
            gid,
            accessed: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
            modified: Timespec { tv_sec, tv_nsec },
            xattrs,
            lacks_xattrs: false,
        }
    }
}

/// Reads an index, which may be untrusted.
pub(super) struct Reader {
    from: Option<BufReader<File>>,
    next: Option<Record>,
}

impl Reader {
    pub(super) fn empty() -> Self {
        Self { from: None, next: None }
    }

    pub(super) fn open(index: &Path) -> io::Result<Self> {
        let mut reader = Self { from: Some(BufReader::new(File::open(index)?)), next: None };
        reader.advance()?;
        match reader.next {
            Some(Record::Block(_)) => Err(invalid("an index begins with a block")),
            _ => Ok(reader),
        }
    }

    /// Returns the current record.
    fn advance(&mut self) -> io::Result<Option<Record>> {
        let Some(from) = &mut self.from else { return Ok(None) };
        let next = if from.fill_buf()?.is_empty() { None } else { Some(frames::read(from)?) };
        Ok(std::mem::replace(&mut self.next, next))
    }

    /// Takes the next item if it is as wanted, and skips any blocks before it.
    pub(super) fn item_if(&mut self, wanted: impl Fn(&Path) -> bool) -> io::Result<Option<Item>> {
        while self.block_if(|_| true)?.is_some() {}
        if !matches!(&self.next, Some(Record::Item(item)) if wanted(item.path())) {
            return Ok(None);
        }
        Ok(match self.advance()? {
            Some(Record::Item(item)) => Some(item),
            _ => None,
        })
    }

    /// Takes the next block of the last item if its offset is as wanted.
    pub(super) fn block_if(&mut self, wanted: impl Fn(u64) -> bool) -> io::Result<Option<Block>> {
        match self.next {
            Some(Record::Block(block)) if wanted(block.offset) => {
                self.advance().map(|_| Some(block))
            }
            _ => Ok(None),
        }
    }

    /// Skips the items at and below a path.
    pub(super) fn skip_tree(&mut self, root: &Path) -> io::Result<()> {
        while self.item_if(|path| path.starts_with(root))?.is_some() {}
        Ok(())
    }
}

pub(super) fn digest(index: &Path) -> io::Result<Digest> {
    Ok(blake3::Hasher::new().update_reader(File::open(index)?)?.finalize().into())
}
