//! Replaces files atomically: a reader sees the old content or the new, never a mixture.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

/// The state of a replaced file after a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Old, new or empty. For caches, and for state that a reboot ends anyway.
    Volatile,
    /// Old or new. Costs one fsync.
    Complete,
    /// New, if the file system can sync a directory. Costs two fsyncs.
    Durable,
}

/// Replaces a file that has one writer at a time, through a sibling with the extension `next`.
///
/// # Errors
/// As for [`replace_file_with`].
pub fn replace_file(path: &Path, content: &[u8], durability: Durability) -> io::Result<()> {
    let temporary = path.with_extension("next");
    replace_file_with(path, &temporary, durability, |temporary| fs::write(temporary, content))
}

/// Replaces a file with the one that `create` makes at `temporary`, in the same file system.
///
/// # Errors
/// File system errors. The file is then unchanged, unless only the directory's fsync failed.
pub fn replace_file_with(
    path: &Path,
    temporary: &Path,
    durability: Durability,
    create: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let renamed = create(temporary).and_then(|()| {
        if durability != Durability::Volatile {
            File::open(temporary)?.sync_all()?;
        }
        fs::rename(temporary, path)
    });
    if renamed.is_err() {
        // Otherwise each attempt on a full disk could leave a file.
        fs::remove_file(temporary).ok();
    }
    renamed?;

    if durability == Durability::Durable {
        sync_dir(parent(path))?;
    }
    Ok(())
}

/// The directory that holds `path`; `.` for a bare name.
pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Makes a directory's entries durable, where its file system can: kubeconfigs are also written to
/// shared home directories.
///
/// # Errors
/// Other file system errors.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.or_else(|error| match error.kind() {
        ErrorKind::InvalidInput | ErrorKind::PermissionDenied | ErrorKind::Unsupported => Ok(()),
        _ => Err(error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_reader_keeps_the_old_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        fs::write(&path, "old").unwrap();
        let reader = File::open(&path).unwrap();

        replace_file(&path, b"new", Durability::Durable).unwrap();

        assert_eq!(io::read_to_string(reader).unwrap(), "old");
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
    }

    #[test]
    fn failed_write_leaves_only_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        let temporary = dir.path().join("temporary");
        fs::write(&path, "old").unwrap();

        let result = replace_file_with(&path, &temporary, Durability::Complete, |temporary| {
            fs::write(temporary, "ne")?;
            Err(ErrorKind::StorageFull.into())
        });

        assert_eq!(result.unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        assert!(!temporary.exists());
    }
}
