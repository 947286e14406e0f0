//! Disk space that is set aside, so that images can be removed from a full disk: a removal first
//! rewrites the name index.

use std::fs::{self, File};

use rustix::fs::{FallocateFlags, fallocate};

use super::Store;
use crate::Error;

const FILE: &str = "reserve";
/// Enough for an index of some thousand names.
const SIZE: u64 = 1 << 20;

impl Store {
    /// Allocates the reserve, if the disk has room and its file system can.
    pub(super) fn fill_reserve(&self) {
        let path = self.root.join(FILE);
        if fs::metadata(&path).is_ok_and(|file| file.len() == SIZE) {
            return;
        }

        let allocated = File::create(&path)
            .and_then(|file| Ok(fallocate(&file, FallocateFlags::empty(), 0, SIZE)?));
        if allocated.is_err() {
            // A partial allocation would hold the disk's last free blocks.
            fs::remove_file(path).ok();
        }
    }

    /// Runs a removal that is safe to repeat. On a full disk it gets the reserve's space.
    pub(super) fn with_reserve(&self, remove: impl Fn() -> Result<(), Error>) -> Result<(), Error> {
        let mut removed = remove();
        if removed.as_ref().is_err_and(Error::is_disk_full)
            && fs::remove_file(self.root.join(FILE)).is_ok()
        {
            // A journalling file system reuses the blocks only after its next commit.
            removed = self.sync().and_then(|()| remove());
        }

        self.fill_reserve();
        removed
    }
}
