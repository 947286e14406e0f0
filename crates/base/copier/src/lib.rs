//! Copies directory trees that containers may modify meanwhile.
//!
//! A [`Scan`] walks a source, compares it with the manifest of its previous pass, and gives the
//! differences to a [`Target`]: a [`Mirror`] directory, or an [`archive`]. [`snapshot`] repeats
//! that until little is left, and makes the last pass while the writers are paused.
//! [`transfer`] makes a tree on another machine equal, and sends only the blocks that differ.
//!
//! Owners, modes, times, extended attributes (which hold ACLs), links, special files and holes are
//! kept.
//!
//! Invariant: sources and mirrors are reached through descriptors, without following a link or
//! entering a mount. A source's file is opened only once it is known to be a regular one.

pub mod archive;
mod attributes;
mod extents;
mod limits;
mod manifest;
mod mirror;
mod scan;
mod snapshot;
pub mod transfer;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::path::Path;

use rustix::fs::{FileType, OFlags, ResolveFlags};

pub use attributes::Attributes;
pub use limits::Limits;
pub use mirror::Mirror;
pub use scan::{Scan, Trust};
pub use snapshot::{NoWriters, Pause, Snapshot, Stage, copy_tree, snapshot, update_stages};

const WITHIN: ResolveFlags =
    ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_XDEV);
/// Opens an entry of any type, without any effect on it.
const HANDLE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// An entry that differs from the previous pass.
pub struct Entry<'a> {
    /// Relative to the root, for which it is empty.
    pub path: &'a Path,
    /// Its owner, mode, times and extended attributes.
    pub attributes: &'a Attributes,
    /// Whether the previous pass had nothing at this path.
    pub is_new: bool,
}

/// What an entry other than a directory holds.
pub enum Content<'a> {
    /// A regular file, which may change while it is read.
    File {
        /// Open for reading.
        file: &'a File,
        /// Its size when it was opened.
        size: u64,
    },
    /// A symbolic link with this target.
    Symlink(&'a Path),
    /// Another name of the entry at this earlier path.
    HardLink(&'a Path),
    /// A FIFO, a socket, or a device with this number.
    Special(FileType, u64),
}

/// Why a scan leaves an entry out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skipped {
    /// It was removed after its directory was listed.
    Vanished,
    /// It is a mount point.
    Mount,
    /// Its path is longer than [`MAX_PATH`].
    LongPath,
    /// There is no memory left to recognize its other hard links, which become separate files.
    Links,
}

/// The longest path of an entry. It also bounds a scan's depth, and so its descriptors.
pub const MAX_PATH: usize = 4095;

/// Receives the differences that a scan finds, depth first and sorted by name.
///
/// Each method's error ends the scan.
#[allow(clippy::missing_errors_doc, reason = "they are the implementation's")]
pub trait Target {
    /// A directory is new or has changed. Its entries follow.
    fn begin_dir(&mut self, entry: &Entry<'_>) -> io::Result<()>;

    /// The entries of a directory are complete, and it or one of them has changed.
    fn end_dir(&mut self, entry: &Entry<'_>) -> io::Result<()>;

    /// Creates or replaces an entry other than a directory.
    fn put(&mut self, entry: &Entry<'_>, content: Content<'_>) -> io::Result<()>;

    /// Removes an entry, with all that is below it.
    fn remove(&mut self, path: &Path) -> io::Result<()>;

    /// Accepts that an entry is left out. By default, only one that has vanished may be.
    fn skip(&mut self, path: &Path, why: Skipped) -> io::Result<()> {
        match why {
            Skipped::Vanished => Ok(()),
            Skipped::Mount => Err(io::Error::other("it is a mount point")),
            Skipped::Links => Err(io::Error::other("the source has too many hard links")),
            Skipped::LongPath => {
                let name = path.file_name().unwrap_or_default();
                Err(io::Error::other(format!("the path of {name:?} is over {MAX_PATH} bytes")))
            }
        }
    }
}

/// The path that opens a descriptor's own file.
fn by_descriptor(handle: impl AsFd) -> String {
    format!("/proc/self/fd/{}", handle.as_fd().as_raw_fd())
}

/// Adds a path to an error. Containers choose the path, so it is escaped.
fn named(path: &Path, error: &io::Error) -> io::Error {
    let shown = path.as_os_str().len() <= 256;
    let path = if shown { path } else { path.file_name().map_or(path, Path::new) };
    io::Error::new(error.kind(), format!("{path:?}: {error}"))
}
