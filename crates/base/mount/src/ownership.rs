//! Applies `fsGroup` ownership or an SELinux label to a volume while containers may write to it.
//!
//! Files are opened without following links and changed by descriptor, so anything that a container
//! swaps in meanwhile is untouched. A hard link cannot lead out of a volume either, because the
//! kernel creates none across mounts.

use std::fs::Permissions;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, XattrFlags};
use rustix::io::Errno;

use crate::walk::{Passes, Walk};

/// The set-group-ID bit, so that new files inherit the group, and search permission.
const FOLDER_MODE: u32 = 0o2110;

/// Sets a directory's group, and grants at least these file permissions.
///
/// # Errors
/// It is not there, or the kernel refuses.
pub fn give_folder(path: &Path, group: u32, files: u32) -> io::Result<()> {
    set_group_and_mode(&open_top(path)?, group, files).map(drop)
}

/// Recursively sets a directory's group, and grants at least these file permissions. Mounts below
/// it are skipped.
///
/// # Errors
/// It is not there, changes too much meanwhile, or the kernel refuses.
pub fn give_all(path: &Path, group: u32, files: u32) -> io::Result<()> {
    change_all(open_top(path)?, |file| set_group_and_mode(file, group, files))
}

/// Recursively sets the SELinux context, on file systems that support one. Mounts below the path
/// are skipped.
///
/// # Errors
/// As [`give_all`].
pub fn relabel_all(path: &Path, context: &str) -> io::Result<()> {
    let relabel = |file: &OwnedFd| {
        let fd_path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let flags = XattrFlags::empty();
        match rustix::fs::setxattr(fd_path, c"security.selinux", context.as_bytes(), flags) {
            Err(Errno::OPNOTSUPP) => {}
            result => result?,
        }
        Ok(FileType::from_raw_mode(rustix::fs::fstat(file)?.st_mode))
    };

    match open_top(path) {
        Err(Errno::NOTDIR) => {
            let flags = OFlags::PATH | OFlags::CLOEXEC;
            relabel(&rustix::fs::openat(CWD, path, flags, Mode::empty())?).map(drop)
        }
        top => change_all(top?, relabel),
    }
}

/// Applies `change` to a directory and everything in it. `change` returns the file's type.
fn change_all(top: OwnedFd, change: impl Fn(&OwnedFd) -> io::Result<FileType>) -> io::Result<()> {
    let mut walk = Walk::new(top.try_clone()?, Passes::One)?;
    while let Some(entry) = walk.next()? {
        let same_mount = ResolveFlags::NO_XDEV;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let name = entry.file_name();
        let handle = match rustix::fs::openat2(walk.here()?, name, flags, Mode::empty(), same_mount)
        {
            Err(Errno::NOENT | Errno::XDEV) => continue,
            handle => handle?,
        };

        if change(&handle)? == FileType::Directory {
            let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
            walk.enter(rustix::fs::openat(&handle, c".", flags, Mode::empty())?)?;
        }
    }

    change(&top).map(drop)
}

/// A volume's own path is trusted, and may be a symlink.
fn open_top(path: &Path) -> Result<OwnedFd, Errno> {
    rustix::fs::openat(CWD, path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
}

/// Changes one file's group and mode, and returns its type.
fn set_group_and_mode(file: &OwnedFd, group: u32, files: u32) -> io::Result<FileType> {
    let group = Some(Gid::from_raw(crate::file_owner(0, group)?.1));
    rustix::fs::chownat(file, c"", None, group, AtFlags::EMPTY_PATH)?;

    let stat = rustix::fs::fstat(file)?;
    let kind = FileType::from_raw_mode(stat.st_mode);
    let extra_bits = match kind {
        // A symlink has no mode.
        FileType::Symlink => return Ok(kind),
        FileType::Directory => files | FOLDER_MODE,
        _ => files,
    };

    // fchmod refuses `O_PATH` descriptors. This name refers to the descriptor, so no path is
    // resolved.
    let fd_path = format!("/proc/self/fd/{}", file.as_raw_fd());
    std::fs::set_permissions(fd_path, Permissions::from_mode(stat.st_mode & 0o7777 | extra_bits))?;
    Ok(kind)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, symlink};
    use std::sync::atomic::{AtomicBool, Ordering};

    use rustix::fs::{RenameFlags, renameat_with};

    use super::*;
    use crate::walk::tests::{in_memory, make_deep};

    /// A volume and a private file beside it.
    fn volume() -> (tempfile::TempDir, u32) {
        let dir = in_memory();
        fs::create_dir_all(dir.path().join("volume/folder")).expect("made");
        fs::create_dir(dir.path().join("outside")).expect("made");
        for file in ["volume/file", "volume/folder/file", "outside/file"] {
            fs::write(dir.path().join(file), "").expect("written");
            let mode = Permissions::from_mode(0o600);
            fs::set_permissions(dir.path().join(file), mode).expect("changed");
        }

        let gid = fs::metadata(dir.path()).expect("there").gid();
        (dir, gid)
    }

    fn mode(dir: &tempfile::TempDir, name: &str) -> u32 {
        fs::metadata(dir.path().join(name)).expect("there").mode() & 0o7777
    }

    #[test]
    fn fs_group_change_does_not_follow_symlinks() {
        let (dir, gid) = volume();
        symlink("../outside/file", dir.path().join("volume/link")).expect("linked");
        symlink("../outside", dir.path().join("volume/folder/link")).expect("linked");
        drop(make_deep(&dir.path().join("volume"), 5_000));

        give_all(&dir.path().join("volume"), gid, 0o440).expect("given");
        assert_eq!((mode(&dir, "volume"), mode(&dir, "volume/folder")), (0o2755, 0o2755));
        assert_eq!((mode(&dir, "volume/file"), mode(&dir, "volume/folder/file")), (0o640, 0o640));
        assert_eq!((mode(&dir, "outside"), mode(&dir, "outside/file")), (0o755, 0o600));
        crate::remove_dir_all(dir.path()).expect("removed");
    }

    #[test]
    fn concurrent_symlink_swap_cannot_redirect_an_ownership_change() {
        let (dir, gid) = volume();
        let volume = dir.path().join("volume");
        symlink("../outside", volume.join("link")).expect("linked");

        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let folder = volume.join("folder");
                let link = volume.join("link");
                while !done.load(Ordering::Relaxed) {
                    renameat_with(CWD, &folder, CWD, &link, RenameFlags::EXCHANGE)
                        .expect("swapped");
                }
            });
            let given = (0..5_000).try_for_each(|_| give_all(&volume, gid, 0o060));
            done.store(true, Ordering::Relaxed);
            given.expect("all is there all the time");
        });

        assert_eq!((mode(&dir, "outside"), mode(&dir, "outside/file")), (0o755, 0o600));
    }
}
