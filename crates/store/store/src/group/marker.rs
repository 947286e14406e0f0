//! Marker files: empty files in a member's directory that each persist one flag across restarts.
//! Earlier releases ignore them.

use std::io;

use crate::disk::Disk;

/// A marker file in a member's data directory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Marker {
    /// The member's previous start had `--force-new-cluster`.
    Forced,
    /// A majority disagrees with the member's state.
    Corrupt,
}

impl Marker {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Forced => "forced",
            Self::Corrupt => "corrupt",
        }
    }

    pub(crate) fn is_set(self, disk: &dyn Disk) -> io::Result<bool> {
        Ok(disk.list()?.iter().any(|name| name == self.name()))
    }

    /// Creates or removes the marker durably.
    pub(crate) fn set(self, disk: &dyn Disk, is_so: bool) -> io::Result<()> {
        match (self.is_set(disk)?, is_so) {
            (false, true) => disk.create(self.name())?.sync_data()?,
            (true, false) => disk.remove(self.name())?,
            _ => return Ok(()),
        }
        disk.sync_dir()
    }
}
