//! Creates missing files and directories in a container's root, to mount over them.
//!
//! A dangling symbolic link is followed and its target is created, as runc does. Only the kernel
//! resolves paths, and always inside the root, so no link leads to the node.

use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::{Root, split};

/// Steps for one path; each missing directory or dangling link takes up to three.
const MAX_STEPS: usize = 4096;

#[derive(Clone, Copy)]
enum Kind {
    Directory,
    File,
}

impl Root<'_> {
    /// Opens a directory, creating it and its parents where missing.
    pub(super) fn make_dir(&self, path: &str) -> Result<OwnedFd, Errno> {
        self.make(path, Kind::Directory)
    }

    /// Opens a file, creating it (empty) and its parents where missing.
    pub(super) fn make_file(&self, path: &str) -> Result<OwnedFd, Errno> {
        self.make(path, Kind::File)
    }

    fn make(&self, path: &str, kind: Kind) -> Result<OwnedFd, Errno> {
        // A stack: each path needs the one above it to exist.
        let mut pending = vec![(path.to_owned(), kind)];
        for _ in 0..MAX_STEPS {
            let (path, kind) = pending.pop().expect("the first path stays until it is opened");
            match self.open(&path, OFlags::PATH) {
                Ok(opened) if pending.is_empty() => return Ok(opened),
                Ok(_) => {}
                Err(Errno::NOENT) => {
                    let prerequisite = self.create(&path, kind)?;
                    pending.push((path, kind));
                    pending.extend(prerequisite);
                }
                Err(error) => return Err(error),
            }
        }
        Err(Errno::LOOP)
    }

    /// Creates the last component of a path, or returns what must exist first: its parent, or its
    /// target if it is a dangling symlink.
    fn create(&self, path: &str, kind: Kind) -> Result<Option<(String, Kind)>, Errno> {
        let (parent_path, name) = split(path);
        let parent = match self.open(parent_path, OFlags::PATH) {
            Err(Errno::NOENT) => return Ok(Some((parent_path.to_owned(), Kind::Directory))),
            opened => opened?,
        };

        if let Ok(target) = rustix::fs::readlinkat(&parent, name, Vec::new()) {
            let target = target.into_string().map_err(|_| Errno::ILSEQ)?;
            let is_absolute = target.starts_with('/');
            let target = if is_absolute { target } else { format!("{parent_path}/{target}") };
            return Ok(Some((target, kind)));
        }

        let created = match kind {
            Kind::Directory => rustix::fs::mkdirat(&parent, name, Mode::from_raw_mode(0o755)),
            Kind::File => {
                let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
                rustix::fs::openat(&parent, name, flags, Mode::from_raw_mode(0o644)).map(drop)
            }
        };
        match created {
            // Another container created it first, in a shared volume.
            Err(Errno::EXIST) => Ok(None),
            created => created.and_then(|()| self.chown_to_root(&parent, name)).map(|()| None),
        }
    }
}
