//! Reads and sets an entry's owner, mode, times and extended attributes.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::{
    self, AtFlags, CWD, FileType, Gid, Mode, Stat, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;

use crate::by_descriptor;

/// `XATTR_SIZE_MAX` and `XATTR_LIST_MAX`.
const MAX_XATTR: usize = 64 << 10;
/// The most bytes in all extended attributes of an entry.
pub(crate) const MAX_XATTRS: usize = 1 << 20;
/// It is not copied: the Pod that uses the copy sets its own.
const SELINUX_LABEL: &[u8] = b"security.selinux";

/// The metadata that a copy keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    /// The permission bits.
    pub mode: u32,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The time of the last access.
    pub accessed: Timespec,
    /// The time of the last modification.
    pub modified: Timespec,
    /// Names and values.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// Whether the entry has more extended attributes than fit into `xattrs`.
    pub lacks_xattrs: bool,
}

/// A descriptor of an entry.
#[derive(Clone, Copy)]
pub(crate) enum Descriptor<'a> {
    /// An open file or directory.
    Open(BorrowedFd<'a>),
    /// One with `O_PATH`, which the calls for descriptors refuse.
    Handle(BorrowedFd<'a>),
}

impl Descriptor<'_> {
    fn xattr_names(self) -> io::Result<Vec<Vec<u8>>> {
        let list = |names: &mut [u8]| match self {
            Self::Open(fd) => fs::flistxattr(fd, names),
            Self::Handle(fd) => fs::listxattr(by_descriptor(fd), names),
        };
        // Most entries have none, and need no large buffer. rustix answers 0 for an empty one.
        if matches!(list(&mut [0]), Ok(0) | Err(Errno::OPNOTSUPP)) {
            return Ok(Vec::new());
        }

        let mut names = vec![0; MAX_XATTR];
        let length = list(&mut names)?;
        let names = names[..length].split(|byte| *byte == 0);
        Ok(names.filter(|name| !name.is_empty() && *name != SELINUX_LABEL).map(Vec::from).collect())
    }

    fn path(self) -> String {
        let (Self::Open(fd) | Self::Handle(fd)) = self;
        by_descriptor(fd)
    }
}

impl Attributes {
    pub(crate) fn read(entry: Descriptor<'_>, stat: &Stat) -> io::Result<Self> {
        let is_link = FileType::from_raw_mode(stat.st_mode) == FileType::Symlink;
        let names = if is_link { Vec::new() } else { entry.xattr_names()? };

        let mut xattrs = Vec::new();
        let mut total = 0;
        for name in names {
            let mut value = vec![0; MAX_XATTR];
            let length = match fs::getxattr(entry.path(), &name[..], &mut value[..]) {
                Err(Errno::NODATA) => continue,
                length => length?,
            };

            total += name.len() + length;
            if total > MAX_XATTRS {
                break;
            }
            xattrs.push((name, value[..length].to_vec()));
        }

        let time = |tv_sec, nanos: u64| Timespec { tv_sec, tv_nsec: nanos.cast_signed() };
        Ok(Self {
            mode: stat.st_mode & 0o7777,
            uid: stat.st_uid,
            gid: stat.st_gid,
            accessed: time(stat.st_atime, stat.st_atime_nsec),
            modified: time(stat.st_mtime, stat.st_mtime_nsec),
            xattrs,
            lacks_xattrs: total > MAX_XATTRS,
        })
    }

    /// Sets them on an entry that is no symbolic link. The owner comes first, because a change of
    /// owner clears set-user-ID and file capabilities.
    ///
    /// With `refused`, an extended attribute that cannot be set is counted there, and is no error.
    pub(crate) fn apply(&self, entry: Descriptor<'_>, refused: Option<&mut u64>) -> io::Result<()> {
        if self.lacks_xattrs {
            return Err(io::Error::other("its extended attributes are larger than 1 MiB"));
        }

        let mode = Mode::from_raw_mode(self.mode);
        match entry {
            Descriptor::Open(fd) => {
                self.set_owner(fd)?;
                self.set_xattrs(entry, refused)?;
                fs::fchmod(fd, mode)?;
                Ok(fs::futimens(fd, &self.times())?)
            }
            Descriptor::Handle(fd) => {
                self.set_owner(fd)?;
                self.set_xattrs(entry, refused)?;
                fs::chmod(entry.path(), mode)?;
                Ok(fs::utimensat(CWD, entry.path(), &self.times(), AtFlags::empty())?)
            }
        }
    }

    pub(crate) fn set_owner(&self, entry: impl AsFd) -> io::Result<()> {
        // The ID -1 would leave the file to root, with its set-user-ID bit.
        if self.uid == u32::MAX || self.gid == u32::MAX {
            return Err(io::Error::other("its owner is invalid"));
        }
        let (owner, group) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        Ok(fs::chownat(entry, "", Some(owner), Some(group), AtFlags::EMPTY_PATH)?)
    }

    /// Also removes those of an earlier pass, and an inherited ACL.
    fn set_xattrs(&self, entry: Descriptor<'_>, mut refused: Option<&mut u64>) -> io::Result<()> {
        for name in entry.xattr_names()? {
            if !self.xattrs.iter().any(|(wanted, _)| *wanted == name) {
                fs::removexattr(entry.path(), name)?;
            }
        }
        for (name, value) in self.xattrs.iter().filter(|(name, _)| name != SELINUX_LABEL) {
            let set = fs::setxattr(entry.path(), &name[..], value, XattrFlags::empty());
            match (set, refused.as_deref_mut()) {
                (Err(_), Some(count)) => *count += 1,
                (set, _) => set?,
            }
        }
        Ok(())
    }

    pub(crate) fn times(&self) -> Timestamps {
        Timestamps { last_access: self.accessed, last_modification: self.modified }
    }
}
