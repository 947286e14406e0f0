//! The file that marks a data directory as kind's. Its lock serializes creation and deletion.
//!
//! The directory appears with its marker, and `knarr reset` removes the marker last. So an
//! interrupted command never leaves state that `kind delete cluster` would not find.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;

use knarr_config::named_clusters::KIND_MARKER;

/// Creates a marked directory, and returns its lock. Fails if `dir` has any entry.
pub(super) fn create(dir: &Path, name: &str) -> io::Result<File> {
    let staged = dir.with_file_name(format!(".knarr-kind-{name}.{}.tmp", std::process::id()));
    DirBuilder::new().recursive(true).mode(0o700).create(&staged)?;

    let created = File::create(staged.join(KIND_MARKER)).and_then(|mut marker| {
        marker.write_all(name.as_bytes())?;
        marker.sync_all()?;
        marker.lock()?;
        fs::rename(&staged, dir).map(|()| marker)
    });
    if created.is_err() {
        knarr_mount::remove_dir_all(&staged)?;
    }
    created
}

/// Waits for the lock. Returns `None` if the cluster has been deleted, even if another has taken
/// its name during the wait.
pub(super) fn lock(dir: &Path, before_waiting: impl FnOnce()) -> io::Result<Option<File>> {
    let marker = match File::open(dir.join(KIND_MARKER)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };

    match marker.try_lock() {
        Ok(()) => {}
        Err(TryLockError::Error(error)) => return Err(error),
        Err(TryLockError::WouldBlock) => {
            before_waiting();
            marker.lock()?;
        }
    }

    let is_linked = marker.metadata()?.nlink() > 0;
    Ok(is_linked.then_some(marker))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_empty_directory_is_replaced() {
        let base = tempfile::tempdir().unwrap();
        let dir = base.path().join("a");
        fs::create_dir_all(dir.join("store")).unwrap();
        assert!(create(&dir, "a").is_err());
        assert_eq!(fs::read_dir(base.path()).unwrap().count(), 1);

        fs::remove_dir(dir.join("store")).unwrap();
        create(&dir, "a").unwrap();
        assert!(create(&dir, "a").is_err());
        assert!(lock(&dir, || {}).unwrap().is_some());
    }

    #[test]
    fn waiting_deletion_spares_a_later_cluster_of_the_same_name() {
        let base = tempfile::tempdir().unwrap();
        let dir = base.path().join("a");
        let first = create(&dir, "a").unwrap();

        let recreate = || {
            fs::remove_file(dir.join(KIND_MARKER)).unwrap();
            create(&dir, "a").unwrap();
            drop(first);
        };
        assert!(lock(&dir, recreate).unwrap().is_none());
    }
}
