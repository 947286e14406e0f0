//! One pass over a source: finds what differs from the previous pass.

mod listing;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{self, AtFlags, FileType, Mode, Stat};
use rustix::io::Errno;

use self::listing::Listing;
use crate::attributes::Descriptor;
use crate::manifest::{Previous, Record, Stamp, is_dir};
use crate::{
    Attributes, Content, DIRECTORY, Entry, HANDLE, Limits, MAX_PATH, Skipped, Target, WITHIN,
    by_descriptor, named,
};

/// The least that an entry counts towards the size limit, so that their number is bounded too.
const ENTRY_SIZE: u64 = 256;
/// The memory for the paths of files that have several links.
const MAX_LINK_BYTES: usize = 64 << 20;
/// The estimated memory of one entry of `Walk::links`, without its path.
const LINK_OVERHEAD_BYTES: usize = 128;

/// The entries that the next pass may skip if their stamps are the same.
#[derive(Clone, Copy, Debug, Default)]
pub enum Trust {
    /// None: the next pass reads all files again.
    #[default]
    Nothing,
    /// Those that last changed before this time.
    ChangedBefore(SystemTime),
    /// All. The next pass can then miss a write that follows closely, or goes through a mapping.
    Everything,
}

/// The settings of a pass.
pub struct Scan<'a> {
    /// The open root of the tree.
    pub source: &'a File,
    /// The limits of the pass.
    pub limits: &'a Limits,
    /// The entries that its manifest marks as trusted.
    pub trust: Trust,
    /// Fails the pass if it finds an entry that has changed since this time.
    pub unchanged_since: Option<SystemTime>,
}

impl Scan<'_> {
    /// Gives `target` what differs from the manifest `previous`, and writes a new one to `next`.
    /// Returns the size of the tree's data.
    ///
    /// # Errors
    /// A limit is reached, the source was deleted, or a system call or the target fails. The target
    /// then matches neither manifest.
    pub fn run(
        &self,
        previous: impl BufRead,
        next: impl Write,
        target: &mut dyn Target,
    ) -> io::Result<u64> {
        let mut walk = Walk {
            scan: self,
            previous: Previous::new(previous)?,
            next,
            target,
            path: PathBuf::new(),
            dirs: Vec::new(),
            links: BTreeMap::new(),
            link_bytes: 0,
            bytes: 0,
        };
        walk.run().map_err(|error| named(&walk.path, &error))?;
        walk.next.flush()?;

        // An empty copy must not stand for a source that was deleted meanwhile.
        if fs::fstat(self.source)?.st_nlink == 0 {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the source was deleted"));
        }
        Ok(walk.bytes)
    }
}

/// A directory whose entries are being visited.
struct OpenDir {
    fd: OwnedFd,
    stat: Stat,
    listing: Listing,
    is_new: bool,
    /// Whether it or one of its entries differs.
    has_changed: bool,
}

/// The first path of a file with several links.
struct FirstLink {
    path: PathBuf,
    /// Whether this pass has given it to the target, which may have made a new inode for it.
    was_put: bool,
}

struct Walk<'a, R, W> {
    scan: &'a Scan<'a>,
    previous: Previous<R>,
    next: W,
    target: &'a mut dyn Target,
    /// The current entry.
    path: PathBuf,
    /// The directories above it, the outermost first.
    dirs: Vec<OpenDir>,
    /// The stamp tells a file from a later one that reuses its inode.
    links: BTreeMap<Stamp, FirstLink>,
    link_bytes: usize,
    bytes: u64,
}

impl<R: BufRead, W: Write> Walk<'_, R, W> {
    fn run(&mut self) -> io::Result<()> {
        let old = self.previous.next_if(|_| true)?;
        self.enter(self.scan.source.as_fd(), old.as_ref())?;

        let mut name = Vec::new();
        while let Some(dir) = self.dirs.last_mut() {
            self.scan.limits.check()?;
            let has_entry = dir.listing.next_into(&mut name);
            let old = self.take_previous(has_entry.then_some(&name))?;

            let is_inside = if has_entry {
                self.path.push(OsStr::from_bytes(&name));
                self.visit(&name, old.as_ref())?
            } else {
                self.leave()?;
                false
            };
            if !is_inside {
                self.path.pop();
            }
        }
        Ok(())
    }

    /// The depth of the entries in the current directory. [`MAX_PATH`] bounds it.
    fn depth(&self) -> u16 {
        self.dirs.len().try_into().unwrap_or(u16::MAX)
    }

    fn parent(&mut self) -> &mut OpenDir {
        self.dirs.last_mut().expect("the root is open during the walk")
    }

    /// The previous record of a name in the current directory. Removes the entries that came before
    /// it, or all that are left without a name.
    fn take_previous(&mut self, name: Option<&Vec<u8>>) -> io::Result<Option<Record>> {
        let depth = self.depth();
        let is_gone = |old: &Record| old.depth == depth && name.is_none_or(|it| old.name < *it);
        while let Some(gone) = self.previous.next_if(is_gone)? {
            self.path.push(OsStr::from_bytes(&gone.name));
            self.remove()?;
            self.path.pop();
        }
        self.previous.next_if(|old| old.depth == depth && Some(&old.name) == name)
    }

    fn remove(&mut self) -> io::Result<()> {
        self.parent().has_changed = true;
        self.previous.skip_below(self.depth())?;
        self.target.remove(&self.path)
    }

    /// Handles the current entry. Returns whether it is a directory, which has been entered.
    fn visit(&mut self, name: &[u8], old: Option<&Record>) -> io::Result<bool> {
        if self.path.as_os_str().len() > MAX_PATH {
            return self.skip(Skipped::LongPath, old);
        }

        // Most entries of a later pass are unchanged files, and need only this call.
        if let Some(old) = old.filter(|old| !old.is_dir)
            && let Ok(stat) = fs::statat(&self.parent().fd, name, AtFlags::SYMLINK_NOFOLLOW)
            && old.matches(&stat)
            && let first = self.links.get(&Stamp::of(&stat))
            && old.is_later_link == first.is_some()
            && first.is_none_or(|first| !first.was_put)
        {
            self.record(&stat, true)?;
            return self.remember_link(&stat, false).map(|()| false);
        }

        let handle = match fs::openat2(&self.parent().fd, name, HANDLE, Mode::empty(), WITHIN) {
            Err(Errno::NOENT) => return self.skip(Skipped::Vanished, old),
            Err(Errno::XDEV) => return self.skip(Skipped::Mount, old),
            handle => handle?,
        };
        let stat = fs::fstat(&handle)?;
        let is_same_type = old.is_none_or(|old| old.is_dir == is_dir(&stat));
        if !is_same_type {
            self.remove()?;
        }

        let old = old.filter(|_| is_same_type);
        if is_dir(&stat) {
            return self.enter(handle.as_fd(), old).map(|()| true);
        }
        self.put(&handle, &stat, old.is_none()).map(|()| false)
    }

    fn skip(&mut self, why: Skipped, old: Option<&Record>) -> io::Result<bool> {
        if why == Skipped::Vanished && self.scan.unchanged_since.is_some() {
            return Err(modified());
        }
        if old.is_some() {
            self.remove()?;
        }
        self.target.skip(&self.path, why).map(|()| false)
    }

    fn put(&mut self, handle: &OwnedFd, stat: &Stat, is_new: bool) -> io::Result<()> {
        self.parent().has_changed = true;
        self.record(stat, false)?;

        let kind = FileType::from_raw_mode(stat.st_mode);
        let first = self.links.get(&Stamp::of(stat));
        let is_data = kind == FileType::RegularFile && first.is_none();
        let file = is_data.then(|| File::open(by_descriptor(handle))).transpose()?;
        let descriptor = file.as_ref().map(|file| Descriptor::Open(file.as_fd()));
        let attributes =
            Attributes::read(descriptor.unwrap_or(Descriptor::Handle(handle.as_fd())), stat)?;

        let link_target;
        let content = match (first, &file) {
            (Some(first), _) => Content::HardLink(&first.path),
            (None, Some(file)) => Content::File { file, size: stat.st_size.unsigned_abs() },
            (None, None) if kind == FileType::Symlink => {
                link_target = fs::readlinkat(handle, "", [])?;
                Content::Symlink(Path::new(OsStr::from_bytes(link_target.as_bytes())))
            }
            (None, None) => Content::Special(kind, stat.st_rdev),
        };
        self.target.put(&Entry { path: &self.path, attributes: &attributes, is_new }, content)?;

        if self.scan.unchanged_since.is_some() {
            self.check_unchanged(&fs::fstat(handle)?)?;
        }
        self.remember_link(stat, true)
    }

    fn remember_link(&mut self, stat: &Stat, was_put: bool) -> io::Result<()> {
        // An archive leaves sockets and devices out, so nothing may refer to one.
        let kind = FileType::from_raw_mode(stat.st_mode);
        let is_linked =
            matches!(kind, FileType::RegularFile | FileType::Symlink) && stat.st_nlink > 1;
        if !is_linked || self.links.contains_key(&Stamp::of(stat)) {
            return Ok(());
        }

        self.link_bytes += self.path.as_os_str().len() + LINK_OVERHEAD_BYTES;
        if self.link_bytes > MAX_LINK_BYTES {
            return self.target.skip(&self.path, Skipped::Links);
        }
        self.links.insert(Stamp::of(stat), FirstLink { path: self.path.clone(), was_put });
        Ok(())
    }

    fn enter(&mut self, handle: impl AsFd, old: Option<&Record>) -> io::Result<()> {
        let fd = fs::openat(handle, ".", DIRECTORY, Mode::empty())?;
        let listed_above = self.dirs.last().map_or(0, |dir| dir.listing.total_bytes());
        let listing = Listing::read(&fd, listed_above)?;
        // After the listing, so that the change time covers it.
        let stat = fs::fstat(&fd)?;
        self.check_unchanged(&stat)?;

        let is_new = old.is_none();
        let has_changed = !old.is_some_and(|old| old.matches(&stat));
        self.record(&stat, !has_changed)?;
        if has_changed {
            let attributes = Attributes::read(Descriptor::Open(fd.as_fd()), &stat)?;
            self.target.begin_dir(&Entry { path: &self.path, attributes: &attributes, is_new })?;
        }

        if let Some(parent) = self.dirs.last_mut() {
            parent.has_changed |= is_new;
        }
        self.dirs.push(OpenDir { fd, stat, listing, is_new, has_changed });
        Ok(())
    }

    fn leave(&mut self) -> io::Result<()> {
        let Some(dir) = self.dirs.pop().filter(|dir| dir.has_changed) else { return Ok(()) };
        let attributes = Attributes::read(Descriptor::Open(dir.fd.as_fd()), &dir.stat)?;
        self.target.end_dir(&Entry {
            path: &self.path,
            attributes: &attributes,
            is_new: dir.is_new,
        })
    }

    /// Counts the current entry, and adds it to the manifest.
    fn record(&mut self, stat: &Stat, was_trusted: bool) -> io::Result<()> {
        let is_first_link = !self.links.contains_key(&Stamp::of(stat));
        let has_data = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
        let allocated = stat.st_size.unsigned_abs().min(stat.st_blocks.unsigned_abs() * 512);
        self.bytes +=
            if has_data && is_first_link { allocated.max(ENTRY_SIZE) } else { ENTRY_SIZE };
        self.scan.limits.check_size(self.bytes)?;

        let is_trusted = match self.scan.trust {
            Trust::Nothing => was_trusted,
            Trust::ChangedBefore(time) => was_trusted || changed_at(stat) < time,
            Trust::Everything => true,
        };
        let name = self.path.file_name().unwrap_or_default().as_bytes();
        let depth = self.depth();
        Record::write(&mut self.next, (depth, name), stat, !is_first_link, is_trusted)
    }

    fn check_unchanged(&self, stat: &Stat) -> io::Result<()> {
        // A time in the future is from before a step of the clock.
        let is_since = |since| (since..=SystemTime::now()).contains(&changed_at(stat));
        if self.scan.unchanged_since.is_some_and(is_since) { Err(modified()) } else { Ok(()) }
    }
}

pub(crate) fn changed_at(stat: &Stat) -> SystemTime {
    let seconds = Duration::from_secs(stat.st_ctime.try_into().unwrap_or(0));
    SystemTime::UNIX_EPOCH + seconds + Duration::from_nanos(stat.st_ctime_nsec)
}

fn modified() -> io::Error {
    io::Error::other("a process that was not paused has modified it")
}
