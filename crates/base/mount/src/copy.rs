//! Copies a tree that containers may modify meanwhile, as `cp -a --reflink=auto` does.
//!
//! The source is read through descriptors, without following links or entering mounts. The
//! destination is written by path: it holds only what this copy made, and only root can enter it
//! until the end.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom as At};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{
    self, AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, SeekFrom, Stat, Timespec,
    Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;

use crate::beneath::resolve;
use crate::walk::{self, Passes, Walk};

/// The bytes copied between two checks for cancellation.
const CHUNK: u64 = 16 << 20;
/// The least that an entry counts towards the size limit, so that their number is bounded too.
const ENTRY_SIZE: u64 = 256;
/// The memory for the paths of files that have several links.
const MAX_LINK_BYTES: usize = 64 << 20;
/// `XATTR_SIZE_MAX` and `XATTR_LIST_MAX`.
const MAX_XATTR: usize = 64 << 10;
const WITHIN: ResolveFlags =
    ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_XDEV);
const HANDLE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Copies the contents of `source` into the empty directory `target`, durably. It keeps owners,
/// modes, times, extended attributes, links, special files and holes.
///
/// # Errors
/// The source has more than `limit` bytes, a mount or a path over 4096 bytes; `cancel` is set; or a
/// system call fails. The target is then partial.
pub fn copy_tree(source: &Path, target: &Path, limit: u64, cancel: &AtomicBool) -> io::Result<()> {
    let source = walk::open(CWD, source)?;
    let mut copier = Copier {
        walk: Walk::new(walk::open(&source, Path::new("."))?, Passes::One)?,
        open_dirs: vec![fs::fstat(&source)?],
        source,
        target,
        dir: PathBuf::from("."),
        links: BTreeMap::new(),
        link_bytes: 0,
        budget: Budget { left: limit, cancel },
        buffer: vec![0; 2 * MAX_XATTR],
    };

    while let Some(entry) = copier.walk.next()? {
        // Finish the directories that the walk has left. The source itself stays open.
        copier.leave_dirs(copier.walk.depth() + 1)?;
        copier.entry(entry.file_name())?;
    }

    copier.leave_dirs(0)?;
    Ok(fs::syncfs(File::open(target)?)?)
}

struct Budget<'a> {
    left: u64,
    cancel: &'a AtomicBool,
}

impl Budget<'_> {
    fn spend(&mut self, bytes: u64) -> io::Result<()> {
        if self.cancel.load(Ordering::Relaxed) {
            return Err(io::Error::other("the copy was cancelled"));
        }
        let exceeded = || io::Error::other("it holds more than the requested size: request more");
        self.left = self.left.checked_sub(bytes).ok_or_else(exceeded)?;
        Ok(())
    }
}

struct Copier<'a> {
    source: OwnedFd,
    target: &'a Path,
    walk: Walk,
    /// The current directory, relative to both trees.
    dir: PathBuf,
    /// The status of that directory and of those above it, the outermost first.
    open_dirs: Vec<Stat>,
    /// The first copy of each file with several links, by device, inode and change time. The time
    /// tells a file from a later one that reuses its inode.
    links: BTreeMap<(u64, u64, i64, i64), PathBuf>,
    link_bytes: usize,
    budget: Budget<'a>,
    /// For the names and one value of extended attributes.
    buffer: Vec<u8>,
}

impl Copier<'_> {
    /// Finishes directories until `depth` are open. A directory gets its metadata last, because new
    /// entries would change its time and inherit its ACL.
    fn leave_dirs(&mut self, depth: usize) -> io::Result<()> {
        while self.open_dirs.len() > depth {
            let Some(stat) = self.open_dirs.pop() else { break };
            let source = fs::openat2(&self.source, &self.dir, HANDLE, Mode::empty(), WITHIN);
            // The source may have been moved meanwhile.
            self.set_metadata(&self.target.join(&self.dir), &stat, source.ok().as_ref())?;
            self.dir.pop();
        }
        Ok(())
    }

    fn entry(&mut self, name: &std::ffi::CStr) -> io::Result<()> {
        let path = self.dir.join(OsStr::from_bytes(name.to_bytes()));
        let copied = fs::openat2(self.walk.here()?, name, HANDLE, Mode::empty(), WITHIN)
            .map_err(io::Error::from)
            .and_then(|handle| self.copy(&handle, &path));
        let Err(error) = copied else { return Ok(()) };
        match Errno::from_io_error(&error) {
            // It was removed, or replaced and listed a second time.
            Some(Errno::NOENT | Errno::EXIST) => self.budget.spend(ENTRY_SIZE),
            Some(Errno::XDEV) => Err(io::Error::other(format!("{path:?} is a mount point"))),
            Some(Errno::NAMETOOLONG) => Err(io::Error::other("it has a path over 4096 bytes")),
            _ => Err(error),
        }
    }

    fn copy(&mut self, handle: &OwnedFd, path: &Path) -> io::Result<()> {
        let stat = fs::fstat(handle)?;
        let target = self.target.join(path);
        let inode = (stat.st_dev, stat.st_ino, stat.st_ctime, stat.st_ctime_nsec as i64);
        let kind = FileType::from_raw_mode(stat.st_mode);

        let budget_before = self.budget.left;
        match (kind, self.links.get(&inode)) {
            (FileType::Directory, _) => return self.enter(handle, path, stat),
            (_, Some(first_link)) => {
                fs::linkat(CWD, self.target.join(first_link), CWD, &target, AtFlags::empty())?;
                return self.budget.spend(ENTRY_SIZE);
            }
            (FileType::RegularFile, _) => self.copy_file(handle, &target, &stat)?,
            (FileType::Symlink, _) => fs::symlink(fs::readlinkat(handle, "", [])?, &target)?,
            _ => fs::mknodat(CWD, &target, kind, Mode::empty(), stat.st_rdev)?,
        }
        // Every entry costs at least `ENTRY_SIZE`.
        let spent = budget_before - self.budget.left;
        self.budget.spend(ENTRY_SIZE.saturating_sub(spent))?;

        if stat.st_nlink > 1 {
            self.link_bytes += path.as_os_str().len() + LINK_OVERHEAD_BYTES;
            if self.link_bytes > MAX_LINK_BYTES {
                return Err(io::Error::other("it has too many files with hard links"));
            }
            self.links.insert(inode, path.to_owned());
        }
        self.set_metadata(&target, &stat, Some(handle))
    }

    fn enter(&mut self, handle: &OwnedFd, path: &Path, stat: Stat) -> io::Result<()> {
        let dir = resolve(handle, ".", OFlags::DIRECTORY | OFlags::CLOEXEC, WITHIN)?;
        fs::mkdir(self.target.join(path), Mode::RWXU)?;
        self.walk.enter(dir)?;
        self.open_dirs.push(stat);
        self.dir = path.to_owned();
        self.budget.spend(ENTRY_SIZE)
    }

    fn copy_file(&mut self, handle: &OwnedFd, target: &Path, stat: &Stat) -> io::Result<()> {
        // Opened for reading only after the type check, as a container may have put a device there.
        let from = File::open(by_descriptor(handle))?;
        let mut to = File::create_new(target)?;
        let size = stat.st_size.unsigned_abs();
        if fs::ioctl_ficlone(&to, &from).is_ok() {
            return self.budget.spend(size.min(stat.st_blocks.unsigned_abs() * 512));
        }

        let mut offset = 0;
        while let Some((start, end)) = next_data(&from, offset)?.filter(|(start, _)| *start < size)
        {
            let length = (end.min(size) - start).clamp(1, CHUNK);
            self.budget.spend(length)?;
            (&from).seek(At::Start(start))?;
            to.seek(At::Start(start))?;
            io::copy(&mut (&from).take(length), &mut to)?;
            offset = start + length;
        }
        to.set_len(size)
    }

    /// Owner first: a change of owner clears set-user-ID and file capabilities.
    fn set_metadata(&mut self, to: &Path, stat: &Stat, from: Option<&OwnedFd>) -> io::Result<()> {
        let owner = Uid::from_raw(stat.st_uid);
        let group = Gid::from_raw(stat.st_gid);
        fs::chownat(CWD, to, Some(owner), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::Symlink {
            if let Some(from) = from {
                copy_xattrs(from, to, &mut self.buffer)?;
            }
            fs::chmod(to, Mode::from_raw_mode(stat.st_mode))?;
        }

        let times = Timestamps {
            last_access: Timespec { tv_sec: stat.st_atime, tv_nsec: stat.st_atime_nsec as i64 },
            last_modification: Timespec {
                tv_sec: stat.st_mtime,
                tv_nsec: stat.st_mtime_nsec as i64,
            },
        };
        Ok(fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

/// The estimated memory of one entry of `Copier::links`, without its path.
const LINK_OVERHEAD_BYTES: usize = 128;

fn by_descriptor(handle: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", handle.as_raw_fd())
}

/// The next range at or after `at` that is not a hole.
fn next_data(file: &File, at: u64) -> Result<Option<(u64, u64)>, Errno> {
    let range = fs::seek(file, SeekFrom::Data(at))
        .and_then(|start| Ok((start, fs::seek(file, SeekFrom::Hole(start))?)));
    range.map(Some).or_else(|error| if error == Errno::NXIO { Ok(None) } else { Err(error) })
}

/// Copies extended attributes, which hold ACLs and file capabilities. The SELinux label is left
/// out: the clone's Pod sets its own.
fn copy_xattrs(from: &OwnedFd, to: &Path, buffer: &mut [u8]) -> Result<(), Errno> {
    let from = by_descriptor(from);
    let (names, value) = buffer.split_at_mut(MAX_XATTR);
    let length = match fs::listxattr(&from, &mut *names) {
        Err(Errno::OPNOTSUPP) => 0,
        listed => listed?,
    };

    let names = names[..length].split(|byte| *byte == 0);
    for name in names.filter(|name| !name.is_empty() && *name != b"security.selinux") {
        match fs::getxattr(&from, name, &mut *value) {
            Err(Errno::NODATA) => {}
            length => fs::lsetxattr(to, name, &value[..length?], XattrFlags::empty())?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// A source with every kind of entry, two targets, and a secret outside.
    const TREE: &str = "
        mkdir source ours theirs; echo secret > outside; cd source
        mkdir -p a/b/c empty; echo text > a/b/file; ln a/b/file a/b/c/hard; echo last > z
        ln -s ../outside up; ln -s / root; ln -P up up-again; mkfifo fifo; mknod zero c 1 5
        truncate -s 1G sparse; echo middle | dd of=sparse bs=1M seek=500 conv=notrunc status=none
        chown -h 1000:2000 . a a/b/file up; chmod 4750 a/b/file; chmod 2500 a; chmod 1777 .
        find . -exec touch -h -d 2001-02-03T04:05:06.7Z {} +";
    const LISTING: &str = "find . -printf '%p %y %m %U:%G %n %T@ %l\\n' | sort; cat a/b/c/hard
        stat -c '%t:%T %s %b' zero sparse; dd if=sparse bs=1M skip=500 count=1 status=none | cksum";

    fn shell(dir: &Path, script: &str) -> String {
        let done = Command::new("sh").args(["-euc", script]).current_dir(dir).output().unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        String::from_utf8(done.stdout).unwrap()
    }

    fn tree() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        shell(dir.path(), TREE);
        dir
    }

    fn copy(dir: &Path, limit: u64, is_cancelled: bool) -> Result<(), String> {
        let copied = copy_tree(&dir.join("source"), &dir.join("ours"), limit, &is_cancelled.into());
        copied.map_err(|error| error.to_string())
    }

    #[test]
    fn copy_equals_that_of_cp() {
        let dir = tree();
        let at = |name| dir.path().join(name);
        for path in ["source/a", "source/z"] {
            fs::setxattr(at(path), "trusted.x", b"1", XattrFlags::empty()).unwrap();
        }
        shell(dir.path(), "cp -a source/. theirs; sync -f .");
        copy(dir.path(), 1 << 20, false).unwrap();
        assert_eq!(shell(&at("ours"), LISTING), shell(&at("theirs"), LISTING));
        for path in ["ours/a", "ours/z"] {
            assert_eq!(fs::getxattr(at(path), "trusted.x", &mut [0; 9]), Ok(1), "{path}");
        }
        assert_eq!(fs::stat(at("outside")).unwrap().st_uid, 0);
    }

    #[test]
    fn copy_stops_at_its_limits() {
        assert!(copy(tree().path(), 1 << 10, false).unwrap_err().contains("requested size"));
        assert!(copy(tree().path(), 1 << 20, true).unwrap_err().contains("cancelled"));
        let dir = tree();
        let mounted = dir.path().join("source/empty");
        rustix::mount::mount_bind(dir.path().join("theirs"), &mounted).unwrap();
        let copied = copy(dir.path(), 1 << 20, false);
        crate::unmount_below(&mounted).unwrap();
        assert!(copied.unwrap_err().contains("is a mount point"));
    }

    #[test]
    fn tree_deeper_than_a_path_is_refused() {
        let dir = walk::tests::in_memory();
        shell(dir.path(), "mkdir source ours");
        drop(walk::tests::make_deep(&dir.path().join("source"), 2_100));
        let copied = copy(dir.path(), 1 << 20, false);
        crate::remove_dir_all(dir.path()).unwrap();
        assert!(copied.unwrap_err().contains("4096"));
    }
}
