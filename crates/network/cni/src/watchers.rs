//! Detects inotify watches of a directory, through `/proc`.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The width of the minor number in the kernel's own device numbers.
const MINOR_BITS: u32 = 20;

/// Whether a process has an inotify watch on `dir`. Processes that cannot be inspected are skipped.
pub(crate) fn is_watched(dir: &Path) -> bool {
    let Some(fields) = watch_fields(dir) else { return false };
    let Ok(processes) = fs::read_dir("/proc") else { return false };

    processes.flatten().any(|process| has_watch(&process.path(), &fields))
}

/// The fields that identify `dir` in the `fdinfo` of an inotify instance.
fn watch_fields(dir: &Path) -> Option<String> {
    let file = File::open(dir).ok()?;
    let inode = file.metadata().ok()?.ino();

    // inotify lists the mount's device. On Btrfs, `stat` returns the subvolume's instead.
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let mount_id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim();
    let mounts = fs::read("/proc/self/mountinfo").ok()?;
    let mounts = String::from_utf8_lossy(&mounts);
    let mount = mounts.lines().find(|line| line.split(' ').next() == Some(mount_id))?;

    let (major, minor) = mount.split(' ').nth(2)?.split_once(':')?;
    let device = (major.parse::<u64>().ok()? << MINOR_BITS) | minor.parse::<u64>().ok()?;
    Some(format!(" ino:{inode:x} sdev:{device:x} "))
}

/// Whether an inotify instance of the process in `/proc/PID` has a watch with these fields.
fn has_watch(process: &Path, fields: &str) -> bool {
    let Ok(descriptors) = fs::read_dir(process.join("fd")) else { return false };

    for descriptor in descriptors.flatten() {
        let target = fs::read_link(descriptor.path());
        if !target.is_ok_and(|target| target.as_os_str() == "anon_inode:inotify") {
            continue;
        }

        let info = fs::read_to_string(process.join("fdinfo").join(descriptor.file_name()));
        if info.is_ok_and(|info| info.contains(fields)) {
            return true;
        }
    }
    false
}
