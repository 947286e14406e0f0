//! File and mount operations on trees that containers can modify: path resolution inside a volume,
//! mounts below a directory, and disk usage.
//!
//! Invariant: trees that containers or images made are never walked recursively or modified by
//! path.

pub mod beneath;
mod disk_usage;
mod ownership;
pub mod quota;
mod remove;
mod user_namespace;
mod walk;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub use disk_usage::{DiskUsage, disk_usage};
pub use ownership::{give_all, give_folder, relabel_all};
pub use remove::{remove_dir_all, remove_dir_all_at};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
pub use user_namespace::{UserNamespace, file_owner, has_one_user, opaque_attribute};

/// Unmounts everything at or below a directory, the latest first.
///
/// # Errors
/// The mount table cannot be read, or something cannot be unmounted.
pub fn unmount_below(dir: &Path) -> io::Result<()> {
    let dir = match fs::canonicalize(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found?,
    };

    let table = fs::read_to_string("/proc/self/mountinfo")?;
    let mount_points = table.lines().filter_map(|line| line.split(' ').nth(4)).map(unescape);
    let mut mounts_below: Vec<PathBuf> =
        mount_points.filter(|point| point.starts_with(&dir)).collect();
    mounts_below.reverse();

    mounts_below.iter().try_for_each(|point| {
        match rustix::mount::unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            // It was unmounted concurrently.
            Err(Errno::INVAL | Errno::NOENT) => Ok(()),
            result => Ok(result?),
        }
    })
}

/// Undoes the octal escapes of the mount table.
fn unescape(text: &str) -> PathBuf {
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    let plain = escapes.iter().fold(text.to_string(), |text, (from, to)| text.replace(from, to));
    PathBuf::from(plain)
}
