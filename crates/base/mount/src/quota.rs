//! Directory size limits by project quotas, on ext4 and XFS mounted with `prjquota`.
//!
//! Each directory has its own project, to which everything created in it is charged. `statvfs` then
//! reports the limit as its size. Except in a user namespace, a file's owner can move it to another
//! project (`chattr -p`), so the limit does not stop deliberate evasion.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Mutex;

use knarr_os::sync::lock;
use rustix::fd::{AsFd, AsRawFd};
use rustix::io::Errno;
use rustix::ioctl::{Getter, Opcode, Setter, ioctl, opcode};

/// `struct fsxattr`.
#[repr(C)]
#[derive(Clone, Copy)]
struct Attributes {
    flags: u32,
    extent_size: u32,
    extents: u32,
    project: u32,
    cow_extent_size: u32,
    padding: [u8; 8],
}

/// `struct if_dqblk`. Limits are in KiB, and the usage is in bytes.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Quota {
    hard_limit: u64,
    soft_limit: u64,
    used: u64,
    inodes: [u64; 3],
    times: [u64; 2],
    valid: u32,
}

const GET_ATTRIBUTES: Opcode = opcode::read::<Attributes>(b'X', 31);
const SET_ATTRIBUTES: Opcode = opcode::write::<Attributes>(b'X', 32);
/// `FS_XFLAG_PROJINHERIT`.
const INHERIT: u32 = 0x200;
/// `QCMD(Q_GETQUOTA, PRJQUOTA)`.
const GET_QUOTA: libc::c_uint = 0x80_0007 << 8 | 2;
/// `QCMD(Q_SETQUOTA, PRJQUOTA)`.
const SET_QUOTA: libc::c_uint = 0x80_0008 << 8 | 2;
/// `QIF_BLIMITS`.
const SIZES: u32 = 1;
/// The first project id, as in upstream's kubelet. Administrators use small ones.
const FIRST_PROJECT: u32 = 0x10_0000;

/// Limits a directory to `bytes`, if its file system supports project quotas. A directory that was
/// filled without a limit gets none.
///
/// # Errors
/// The directory cannot be opened, or no limit was set although the file system supports one.
pub fn limit(folder: &Path, bytes: u64) -> io::Result<()> {
    set(folder, bytes.div_ceil(1024).max(1))
}

/// Removes a directory's limit, before the directory is deleted.
///
/// # Errors
/// As [`limit`].
pub fn lift(folder: &Path) -> io::Result<()> {
    set(folder, 0)
}

/// Whether a directory has its own quota.
///
/// # Errors
/// It cannot be opened, or its file system has no such quotas.
pub fn is_limited(path: &Path) -> io::Result<bool> {
    let folder = File::open(path)?;
    let Some(project) = own_project(path, &folder)? else { return Ok(false) };
    Ok(quotactl(&folder, GET_QUOTA, project, Quota::default())?.hard_limit > 0)
}

fn set(path: &Path, hard_limit: u64) -> io::Result<()> {
    // Only the host's root manages quotas.
    if crate::UserNamespace::current().is_some() {
        return Ok(());
    }

    let folder = File::open(path)?;
    match set_project_quota(path, &folder, hard_limit) {
        Err(error) if is_unsupported(&error) => Ok(()),
        result => result,
    }
}

/// Limits the directory's project. Only an empty directory gets a new project.
fn set_project_quota(path: &Path, folder: &File, hard_limit: u64) -> io::Result<()> {
    let project = match own_project(path, folder)? {
        Some(project) => project,
        None if hard_limit == 0 || fs::read_dir(path)?.next().is_some() => return Ok(()),
        None => assign_project(folder)?,
    };

    let quota = Quota { hard_limit, valid: SIZES, ..Quota::default() };
    quotactl(folder, SET_QUOTA, project, quota).map(drop)
}

/// Whether a file system has no such quotas, or is mounted without them.
fn is_unsupported(error: &io::Error) -> bool {
    let known = [Errno::NOTTY, Errno::OPNOTSUPP, Errno::NOSYS, Errno::SRCH, Errno::INVAL];
    Errno::from_io_error(error).is_some_and(|error| known.contains(&error))
}

/// A directory's project, unless it is inherited from its parent.
fn own_project(path: &Path, folder: &File) -> io::Result<Option<u32>> {
    let project = attributes(folder)?.project;
    let above = File::open(path.parent().unwrap_or(path))?;
    let is_own = project != 0 && attributes(&above)?.project != project;
    Ok(is_own.then_some(project))
}

/// Assigns an unused project to a directory.
fn assign_project(folder: &File) -> io::Result<u32> {
    static CHOICE: Mutex<()> = Mutex::new(());
    let _guard = lock(&CHOICE);

    for project in FIRST_PROJECT.. {
        let quota = match quotactl(folder, GET_QUOTA, project, Quota::default()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Quota::default(),
            found => found?,
        };
        if (quota.hard_limit, quota.soft_limit, quota.used, quota.inodes[2]) != (0, 0, 0, 0) {
            continue;
        }

        let current = attributes(folder)?;
        set_attributes(folder, Attributes { flags: current.flags | INHERIT, project, ..current })?;
        return Ok(project);
    }
    Err(io::Error::other("no free project ID"))
}

#[allow(unsafe_code)] // no library has this call
fn attributes(file: &File) -> io::Result<Attributes> {
    // SAFETY: the kernel writes a `struct fsxattr`, and every value of its fields is one.
    Ok(unsafe { ioctl(file.as_fd(), Getter::<GET_ATTRIBUTES, Attributes>::new()) }?)
}

#[allow(unsafe_code)] // no library has this call
fn set_attributes(file: &File, new: Attributes) -> io::Result<()> {
    // SAFETY: the kernel reads a `struct fsxattr`.
    Ok(unsafe { ioctl(file.as_fd(), Setter::<SET_ATTRIBUTES, Attributes>::new(new)) }?)
}

#[allow(unsafe_code)] // no library has this call
fn quotactl(
    file: &File,
    command: libc::c_uint,
    project: u32,
    mut quota: Quota,
) -> io::Result<Quota> {
    let file = file.as_fd().as_raw_fd();
    let data = &raw mut quota;
    // SAFETY: `quota` is a `struct if_dqblk` that lives until the call returns.
    let result = unsafe { libc::syscall(libc::SYS_quotactl_fd, file, command, project, data) };
    if result == 0 { Ok(quota) } else { Err(io::Error::last_os_error()) }
}
