//! Detects a disk that fails or has become read-only, so that the node reports NotReady.
//!
//! The check opens a file for writing, and writes nothing: a file system that was shut down or
//! remounted after errors refuses that, and an idle disk stays idle. A full disk is the eviction
//! manager's business, and a slow one only delays the next check.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::io::Errno;

use crate::agent::{Node, blocking};
use crate::node_status::HEARTBEAT;

/// The empty file in each checked directory.
pub const DISK_CHECK_FILE: &str = ".disk-check";

/// Checks the node's directories for as long as it runs.
pub(crate) async fn run(node: Arc<Node>) {
    let config = &node.config;
    let dirs = [&config.state_dir, &config.pods_dir, &config.logs_dir].map(PathBuf::clone);

    loop {
        let dirs = dirs.clone();
        // An inconclusive check leaves the last verdict.
        if let Ok(failure) = blocking(move || first_failure(&dirs)).await {
            node.disk_failure.send_if_modified(|reported| {
                let has_changed = *reported != failure;
                *reported = failure;
                has_changed
            });
        }
        tokio::time::sleep(HEARTBEAT).await;
    }
}

/// The message for the first directory whose disk has failed.
///
/// # Errors
/// The kubelet lacks the resources for the check.
fn first_failure(dirs: &[PathBuf]) -> io::Result<Option<String>> {
    for dir in dirs {
        let Err(error) = open_for_writing(dir) else { continue };

        match Errno::from_io_error(&error) {
            // The last two are a file system's errors for corruption and for a bad checksum.
            Some(Errno::IO | Errno::ROFS | Errno::UCLEAN | Errno::BADMSG) => {
                return Ok(Some(format!(
                    "failed to write to {}: {error}; check the kernel's log, and repair or \
                     remount the disk",
                    dir.display()
                )));
            }
            Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM) => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}

fn open_for_writing(dir: &Path) -> io::Result<File> {
    File::options().create(true).append(true).mode(0o600).open(dir.join(DISK_CHECK_FILE))
}

#[cfg(test)]
mod tests {
    use rustix::mount::{MountFlags, mount, mount_remount};

    use super::*;

    #[test]
    fn read_only_disk_is_a_failure_and_a_full_one_is_not() {
        assert!(rustix::process::geteuid().is_root(), "this test needs root");
        let dir = tempfile::tempdir().unwrap();
        let dirs = [dir.path().join("missing"), dir.path().to_owned()];
        mount("tmpfs", dir.path(), "tmpfs", MountFlags::empty(), c"nr_inodes=1").unwrap();

        let refused = open_for_writing(dir.path()).unwrap_err();
        let when_full = first_failure(&dirs);
        mount_remount(dir.path(), MountFlags::RDONLY, "").unwrap();
        let when_read_only = first_failure(&dirs);
        knarr_mount::unmount_below(dir.path()).unwrap();

        assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
        assert_eq!(when_full.unwrap(), None);
        assert!(when_read_only.unwrap().unwrap().contains("Read-only file system"));
    }
}
