//! The volumes that an image declares (`VOLUME`). As with containerd, each is a directory of the
//! node that starts as a copy of the image's content and is removed with the container. It is not
//! on overlayfs, so it can hold the upper directory of another overlay.
//!
//! The copy uses paths. That is safe because no other process sees the source or the destination
//! yet, and no symbolic link in either is followed. The source excludes the mounts below it: an
//! image's links can put the Pod's /dev/shm there, which other containers change at any moment.

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use rustix::mount::OpenTreeFlags;

use super::{Failure, FailureContext, Root, clone_tree, fd_path};

/// The kernel's limit for an extended attribute's value and for the list of names.
const MAX_XATTR: usize = 64 << 10;
/// Most volumes copied for one container. With links, an image can put the same file in any number
/// of volumes. Further volumes are bind mounts of the container's overlay.
const MAX_COPIES: usize = 16;

impl Root<'_> {
    /// Mounts a volume at `path`, stored in the new directory `host_dir`. A path in another mount
    /// (/proc, /dev/shm, another volume) stays as it is.
    pub(super) fn mount_volume(&self, path: &str, host_dir: &Path) -> Result<(), Failure> {
        let target = self.make_dir(path).context(|| "target".into())?;
        let stat = rustix::fs::fstat(&target).context(|| "target".into())?;
        if stat.st_dev != rustix::fs::fstat(&self.dir).context(|| "root".into())?.st_dev {
            return Ok(());
        }

        self.check_target(&target).context(|| "attach".into())?;
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_EMPTY_PATH;
        let mut tree = rustix::mount::open_tree(&target, "", flags).context(|| "bind".into())?;

        let parent = host_dir.parent().expect("it is in the container's directory");
        // A file, or a volume beyond the limit of copies, is bound onto itself instead.
        let copies = fs::read_dir(parent).map_or(0, Iterator::count);
        if FileType::from_raw_mode(stat.st_mode) == FileType::Directory && copies < MAX_COPIES {
            let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(parent);
            let copied = created.and_then(|()| self.populate(&tree, host_dir));
            copied.context(|| "copy the image's content".into())?;
            tree = clone_tree(CWD, &host_dir.to_string_lossy()).context(|| "bind".into())?;
        }

        self.attach(&tree, &target).context(|| "attach".into())
    }

    fn populate(&self, source: &OwnedFd, host_dir: &Path) -> io::Result<()> {
        copy_tree(&fd_path(source).join("."), host_dir)?;
        self.label.map_or(Ok(()), |label| knarr_mount::relabel_all(host_dir, label))
    }
}

/// Copies a tree with its owners, modes, times, extended attributes and hard links.
fn copy_tree(source: &Path, destination: &Path) -> io::Result<()> {
    let mut pending = vec![(source.to_owned(), destination.to_owned())];
    let mut directories = Vec::new();
    let mut hard_links: HashMap<(u64, u64), PathBuf> = HashMap::new();

    while let Some((from, to)) = pending.pop() {
        let meta = match fs::symlink_metadata(&from) {
            // overlayfs lists the whiteouts of a directory that only one layer has.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            meta => meta?,
        };

        if meta.is_dir() {
            fs::create_dir(&to)?;
            for entry in fs::read_dir(&from)? {
                let name = entry?.file_name();
                pending.push((from.join(&name), to.join(name)));
            }
            directories.push((from, to, meta));
        } else if let Some(first) = hard_links.get(&(meta.dev(), meta.ino())) {
            fs::hard_link(first, &to)?;
        } else {
            copy_file(&from, &to, &meta).map_err(|error| crate::named(&to, error))?;
            if meta.nlink() > 1 {
                hard_links.insert((meta.dev(), meta.ino()), to);
            }
        }
    }

    // Last, because a new entry changes a directory's times and inherits its default ACL.
    directories.iter().try_for_each(|(from, to, meta)| copy_metadata(from, to, meta))
}

fn copy_file(from: &Path, to: &Path, meta: &Metadata) -> io::Result<()> {
    match FileType::from_raw_mode(meta.mode()) {
        FileType::RegularFile => {
            io::copy(&mut fs::File::open(from)?, &mut fs::File::create_new(to)?)?;
        }
        FileType::Symlink => symlink(fs::read_link(from)?, to)?,
        kind => rustix::fs::mknodat(CWD, to, kind, Mode::empty(), meta.rdev())?,
    }
    copy_metadata(from, to, meta)
}

/// The owner comes first: changing it clears set-user-id bits and file capabilities.
fn copy_metadata(from: &Path, to: &Path, meta: &Metadata) -> io::Result<()> {
    lchown(to, Some(meta.uid()), Some(meta.gid()))?;
    if !meta.is_symlink() {
        fs::set_permissions(to, fs::Permissions::from_mode(meta.mode() & 0o7777))?;
    }
    copy_xattrs(from, to)?;
    let times = Timestamps {
        last_access: Timespec { tv_sec: meta.atime(), tv_nsec: meta.atime_nsec() },
        last_modification: Timespec { tv_sec: meta.mtime(), tv_nsec: meta.mtime_nsec() },
    };
    Ok(rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Copies all extended attributes but the SELinux context.
fn copy_xattrs(from: &Path, to: &Path) -> Result<(), Errno> {
    let mut names = vec![0u8; MAX_XATTR];
    let length = match rustix::fs::llistxattr(from, &mut names[..]) {
        Err(Errno::OPNOTSUPP) => 0,
        length => length?,
    };
    let names = names[..length].split(|byte| *byte == 0);
    for name in names.filter(|name| !name.is_empty() && *name != b"security.selinux") {
        let mut value = vec![0u8; MAX_XATTR];
        let length = rustix::fs::lgetxattr(from, name, &mut value[..])?;
        rustix::fs::lsetxattr(to, name, &value[..length], XattrFlags::empty())?;
    }
    Ok(())
}
