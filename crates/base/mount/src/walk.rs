//! Walks a tree that containers created and may modify concurrently.
//!
//! Such a tree may be deep enough to exceed the thread's stack, the path length limit and the open
//! file limit. So the walk uses neither recursion nor paths, and only the outermost directories
//! stay open. A deeper one is closed while its subdirectories are visited, reopened through `..`,
//! and used only if it is still the same directory: moving a directory cannot redirect the walk.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{Dir, DirEntry, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

/// The number of directories that stay open while their subdirectories are visited.
const MAX_OPEN: usize = 32;
/// The maximum depth of a walk.
const MAX_DEPTH: usize = if cfg!(test) { 6_000 } else { 200_000 };

const FOLDER: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// How often a directory is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Passes {
    One,
    /// Reread after its subdirectories have been visited, so that they can be removed.
    UntilNoneIsEntered,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pass {
    First,
    Later,
}

/// An ancestor directory that was closed, and is reopened on the way back.
struct Closed {
    device: u64,
    inode: u64,
    next: i64,
    pass: Pass,
}

/// A position in a directory tree. It follows no symlinks, and crosses no mounts.
pub(crate) struct Walk {
    open: Vec<Dir>,
    closed: Vec<Closed>,
    here: Dir,
    /// The offset of the next entry.
    next: i64,
    /// Whether a subdirectory was entered in this pass.
    entered: bool,
    pass: Pass,
    passes: Passes,
}

/// Opens the root of a walk.
pub(crate) fn open(parent: impl AsFd, path: &Path) -> Result<OwnedFd, Errno> {
    rustix::fs::openat(parent, path, FOLDER, Mode::empty())
}

impl Walk {
    pub(crate) fn new(top: OwnedFd, passes: Passes) -> Result<Walk, Errno> {
        let here = Dir::new(top)?;
        Ok(Walk {
            open: Vec::new(),
            closed: Vec::new(),
            here,
            next: 0,
            entered: false,
            pass: Pass::First,
            passes,
        })
    }

    /// The current directory.
    pub(crate) fn here(&self) -> Result<BorrowedFd<'_>, Errno> {
        self.here.fd()
    }

    /// The current pass over that directory.
    pub(crate) fn pass(&self) -> Pass {
        self.pass
    }

    /// The next entry. After a directory's last entry, continues in its parent. `None` at the end.
    ///
    /// # Errors
    /// `ESTALE`: a directory was moved while the walk was deep inside it.
    pub(crate) fn next(&mut self) -> Result<Option<DirEntry>, Errno> {
        loop {
            if let Some(entry) = self.here.read().transpose()? {
                self.next = entry.offset();
                if ![c".", c".."].contains(&entry.file_name()) {
                    return Ok(Some(entry));
                }
                continue;
            }

            let needs_another_pass = self.entered && self.passes == Passes::UntilNoneIsEntered;
            if needs_another_pass {
                // Reopen it: on ext4, a directory that was read and rewound may appear empty.
                self.here = Dir::new(open(self.here()?, Path::new("."))?)?;
                self.entered = false;
                self.pass = Pass::Later;
                continue;
            }

            let has_parent = self.leave()?;
            if !has_parent {
                return Ok(None);
            }
        }
    }

    /// Opens a subdirectory of the current directory.
    pub(crate) fn subfolder(&self, name: &CStr) -> Result<OwnedFd, Errno> {
        let limit = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        rustix::fs::openat2(self.here()?, name, FOLDER, Mode::empty(), limit)
    }

    /// Descends into a subdirectory.
    ///
    /// # Errors
    /// `ENAMETOOLONG`: the tree is too deep.
    pub(crate) fn enter(&mut self, subfolder: OwnedFd) -> Result<(), Errno> {
        if self.closed.len() == MAX_DEPTH {
            return Err(Errno::NAMETOOLONG);
        }

        let stat = self.here.stat()?;
        let parent = std::mem::replace(&mut self.here, Dir::new(subfolder)?);
        self.closed.push(Closed {
            device: stat.st_dev,
            inode: stat.st_ino,
            next: self.next,
            pass: self.pass,
        });
        if self.open.len() < MAX_OPEN {
            self.open.push(parent);
        }

        (self.entered, self.pass) = (false, Pass::First);
        Ok(())
    }

    /// Returns to the parent directory; false at the root.
    fn leave(&mut self) -> Result<bool, Errno> {
        let Some(above) = self.closed.pop() else { return Ok(false) };
        self.here = match self.open.pop_if(|_| self.closed.len() < MAX_OPEN) {
            Some(folder) => folder,
            None => self.reopen(&above)?,
        };
        (self.next, self.entered, self.pass) = (above.next, true, above.pass);
        Ok(true)
    }

    fn reopen(&self, above: &Closed) -> Result<Dir, Errno> {
        let mut folder = Dir::new(rustix::fs::openat(self.here()?, "..", FOLDER, Mode::empty())?)?;
        let found = folder.stat()?;
        if (found.st_dev, found.st_ino) != (above.device, above.inode) {
            return Err(Errno::STALE);
        }
        folder.seek(above.next)?;
        Ok(folder)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use rustix::fs::CWD;

    use super::*;

    /// A directory on tmpfs. On a disk, removing so many directories takes minutes.
    pub(crate) fn in_memory() -> tempfile::TempDir {
        tempfile::tempdir_in("/dev/shm").expect("a folder")
    }

    /// Creates nested directories, as a container can with `mkdir` and `chdir`. Returns the
    /// innermost.
    pub(crate) fn make_deep(top: &Path, depth: usize) -> OwnedFd {
        let mut at = open(CWD, top).expect("opened");
        for _ in 0..depth {
            rustix::fs::mkdirat(&at, "d", Mode::RWXU).expect("made");
            at = rustix::fs::openat(&at, "d", FOLDER, Mode::empty()).expect("opened");
        }
        at
    }

    #[test]
    fn each_entry_is_visited_once() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut deepest = dir.path().to_owned();
        for _ in 0..3 * MAX_OPEN {
            for number in 0..40 {
                std::fs::write(deepest.join(format!("file-{number}")), "").expect("written");
            }
            deepest = deepest.join("folder");
            std::fs::create_dir(&deepest).expect("made");
        }

        let top = open(CWD, dir.path()).expect("opened");
        let mut walk = Walk::new(top, Passes::One).expect("begun");
        let mut count = 0;
        while let Some(entry) = walk.next().expect("read") {
            count += 1;
            if entry.file_name() == c"folder" {
                walk.enter(walk.subfolder(c"folder").expect("opened")).expect("entered");
            }
        }
        assert_eq!(count, 3 * MAX_OPEN * 41);
    }

    #[test]
    fn walk_fails_with_estale_if_its_directory_is_moved() {
        let dir = tempfile::tempdir().expect("a folder");
        let at = |name: &str| dir.path().join(name);
        std::fs::create_dir(at("top")).expect("made");
        std::fs::create_dir(at("beside")).expect("made");
        drop(make_deep(&at("top"), MAX_OPEN + 2));

        let mut walk =
            Walk::new(open(CWD, &at("top")).expect("opened"), Passes::One).expect("begun");
        while let Some(entry) = walk.next().expect("read") {
            let subfolder = walk.subfolder(entry.file_name()).expect("opened");
            walk.enter(subfolder).expect("entered");
            if walk.closed.len() == MAX_OPEN + 2 {
                break;
            }
        }

        let above = at("top").join("d/".repeat(MAX_OPEN + 1));
        std::fs::rename(above.join("d"), at("beside/moved")).expect("moved");
        assert_eq!(walk.next().err(), Some(Errno::STALE));
        drop(crate::remove_dir_all(dir.path()));
    }
}
