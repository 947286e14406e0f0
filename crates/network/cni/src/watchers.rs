//! Detects inotify watches of a directory, through `/proc`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The width of the minor number in the kernel's own device numbers.
const MINOR_BITS: u32 = 20;

/// Whether a process has an inotify watch on `dir`. Fails if a process that still exists cannot be
/// inspected.
pub(crate) fn is_watched(dir: &Path) -> io::Result<bool> {
    let Some(dir) = unless_missing(File::open(dir))? else { return Ok(false) };
    let fields = watch_fields(&dir)?;

    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().parse::<u32>().is_err() {
            continue;
        }

        let process = entry.path();
        match has_watch(&process, &fields) {
            Ok(true) => return Ok(true),
            Ok(false) => {}
            // A process that exits meanwhile causes various errors, such as ESRCH and EACCES.
            Err(_) if matches!(process.try_exists(), Ok(false)) => {}
            Err(error) => {
                return Err(io::Error::other(format!("{}: {error}", process.display())));
            }
        }
    }
    Ok(false)
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// The fields that identify `dir` in the `fdinfo` of an inotify instance.
fn watch_fields(dir: &File) -> io::Result<String> {
    let inode = dir.metadata()?.ino();

    // inotify lists the mount's device. On Btrfs, `stat` returns the subvolume's instead.
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", dir.as_raw_fd()))?;
    let mounts = fs::read("/proc/self/mountinfo")?;
    let device = mount_device(&info, &String::from_utf8_lossy(&mounts))
        .ok_or_else(|| io::Error::other("its mount is not in /proc/self/mountinfo"))?;

    Ok(format!(" ino:{inode:x} sdev:{device:x} "))
}

/// The kernel's device number of the mount that an `fdinfo` names.
fn mount_device(info: &str, mounts: &str) -> Option<u64> {
    let mount_id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim();
    let mount = mounts.lines().find(|line| line.split(' ').next() == Some(mount_id))?;

    let (major, minor) = mount.split(' ').nth(2)?.split_once(':')?;
    Some((major.parse::<u64>().ok()? << MINOR_BITS) | minor.parse::<u64>().ok()?)
}

/// Whether an inotify instance of the process in `/proc/PID` has a watch with these fields.
fn has_watch(process: &Path, fields: &str) -> io::Result<bool> {
    for descriptor in fs::read_dir(process.join("fd"))? {
        let descriptor = descriptor?;

        // The descriptor may be closed at any time.
        let target = unless_missing(fs::read_link(descriptor.path()))?;
        if target.is_none_or(|target| target.as_os_str() != "anon_inode:inotify") {
            continue;
        }

        let info = fs::read_to_string(process.join("fdinfo").join(descriptor.file_name()));
        if unless_missing(info)?.is_some_and(|info| info.contains(fields)) {
            return Ok(true);
        }
    }
    Ok(false)
}
