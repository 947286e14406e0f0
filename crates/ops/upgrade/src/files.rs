//! File operations that leave the old or the new content after a crash, never a mixture.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use knarr_os::files::{Durability, replace_file_with};

/// Creates the second path with the content of the first.
pub(crate) type Duplicate = fn(&Path, &Path) -> io::Result<()>;

/// A new file gets the SELinux label of its directory, unlike a link.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to).map(drop)
}

/// Needs no space on one file system, so that a rollback works on a full disk.
pub(crate) fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to).or_else(|_| copy(from, to))
}

/// Replaces `to` by a rename. Processes that run the old file keep it.
pub(crate) fn replace(from: &Path, to: &Path, duplicate: Duplicate) -> io::Result<()> {
    let dir = to.parent().unwrap_or(to);
    let temporary = to.with_added_extension("new");
    fs::create_dir_all(dir)?;
    remove(&temporary)?;

    replace_file_with(to, &temporary, Durability::Durable, |temporary| duplicate(from, temporary))?;
    // A rename between two links of one file leaves both.
    remove(&temporary)
}

pub(crate) fn is_equal(a: &Path, b: &Path) -> bool {
    let size = |path: &Path| path.metadata().map(|found| found.len()).ok();
    size(a) == size(b) && matches!((fs::read(a), fs::read(b)), (Ok(a), Ok(b)) if a == b)
}

/// Removes a file or a directory tree, if it exists.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        _ => fs::remove_file(path),
    }
}

/// The regular files below a directory, sorted.
pub(crate) fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_type()? {
            kind if kind.is_dir() => files.extend(list(&entry.path())?),
            kind if kind.is_file() => files.push(entry.path()),
            _ => return Err(io::Error::other(format!("{:?} is not a regular file", entry.path()))),
        }
    }
    files.sort();
    Ok(files)
}
