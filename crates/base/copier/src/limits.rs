//! The limits of a copy: a cancellation, a deadline, its size, or the disk's free space.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// The limits of a copy. The default has none.
#[derive(Clone, Debug, Default)]
pub struct Limits {
    /// Set to cancel the copy.
    pub cancel: Arc<AtomicBool>,
    /// The copy fails with [`io::ErrorKind::TimedOut`] after this.
    pub deadline: Option<Instant>,
    /// The most bytes that the source may hold.
    pub max_bytes: Option<u64>,
    /// The bytes that must stay free on a mirror's file system.
    pub reserved_bytes: u64,
    /// The inodes that must stay free there.
    pub reserved_inodes: u64,
}

impl Limits {
    pub(crate) fn check(&self) -> io::Result<()> {
        if self.cancel.load(Ordering::Relaxed) {
            return Err(io::Error::other("the copy was cancelled"));
        }
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }

    pub(crate) fn check_size(&self, bytes: u64) -> io::Result<()> {
        if self.max_bytes.is_some_and(|max| bytes > max) {
            return Err(io::Error::other(
                "the source holds more than the requested size: request more",
            ));
        }
        Ok(())
    }

    /// Checks that `bytes` more leave the reserve of a file system.
    pub(crate) fn check_space(&self, on: impl AsFd, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::fstatvfs(on)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        // Some file systems have no fixed number of inodes.
        let lacks_inodes = disk.f_files > 0 && disk.f_favail < self.reserved_inodes;

        if self.reserved_bytes > 0 && free < self.reserved_bytes.saturating_add(bytes) {
            let mib = self.reserved_bytes >> 20;
            let message = format!("the disk is short of space: a copy must leave {mib} MiB free");
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        if lacks_inodes {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is short of inodes"));
        }
        Ok(())
    }
}
