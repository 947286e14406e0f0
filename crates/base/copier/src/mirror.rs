//! A directory that is made equal to a source. The paths that it is given are untrusted.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use rustix::fs::{self, AtFlags, CWD, FallocateFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use crate::attributes::Descriptor;
use crate::extents::next_data;
use crate::{Content, DIRECTORY, Entry, HANDLE, Limits, Target, WITHIN, by_descriptor};

/// The bytes read at once. Two buffers of this size stay in the CPU's cache.
const CHUNK: usize = 128 << 10;
/// The bytes written between two checks of the free space.
const SPACE_STEP: u64 = 4 << 20;
/// What a new entry is taken to use, besides its data.
pub(crate) const BLOCK: u64 = 4096;

/// A [`Target`] that writes to a directory.
pub struct Mirror {
    root: Rc<OwnedFd>,
    /// It shows the disk's free space, which a quota on the root would hide.
    parent: OwnedFd,
    /// The directory of the last entry.
    last_dir: (PathBuf, Rc<OwnedFd>),
    /// Its limits, which may change between passes.
    pub limits: Limits,
    /// If set, it counts the extended attributes that cannot be set, which otherwise fail the copy.
    pub refused_xattrs: Option<u64>,
    /// The bytes that may be written before the free space is checked again.
    allowance: u64,
    /// False once the file systems have refused a reflink.
    may_reflink: bool,
    buffers: [Vec<u8>; 2],
}

impl Mirror {
    /// Opens an existing directory.
    ///
    /// # Errors
    /// It cannot be opened.
    pub fn open(dir: &Path, limits: Limits) -> io::Result<Self> {
        let root = Rc::new(fs::openat(CWD, dir, DIRECTORY, Mode::empty())?);
        Ok(Self {
            last_dir: (PathBuf::new(), root.clone()),
            parent: fs::openat(&root, "..", DIRECTORY, Mode::empty())?,
            root,
            limits,
            refused_xattrs: None,
            allowance: 0,
            may_reflink: true,
            buffers: [(); 2].map(|()| vec![0; CHUNK]),
        })
    }

    /// Makes all that was written durable.
    ///
    /// # Errors
    /// The file system has had a write error.
    pub fn sync(&self) -> io::Result<()> {
        Ok(fs::syncfs(&self.root)?)
    }

    pub(crate) fn open_dir(&self, path: &Path) -> io::Result<Rc<OwnedFd>> {
        if path.as_os_str().is_empty() {
            return Ok(self.root.clone());
        }
        Ok(Rc::new(fs::openat2(&self.root, path, DIRECTORY, Mode::empty(), WITHIN)?))
    }

    /// An entry's directory and name.
    fn locate<'a>(&mut self, path: &'a Path) -> io::Result<(Rc<OwnedFd>, &'a OsStr)> {
        let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)));
        let (dir, name) =
            path.parent().zip(path.file_name()).filter(|_| is_plain).ok_or_else(|| {
                io::Error::new(io::ErrorKind::InvalidData, "the path leads out of the volume")
            })?;

        if self.last_dir.0.as_os_str() != dir.as_os_str() {
            self.last_dir = (dir.to_owned(), self.open_dir(dir)?);
        }
        Ok((self.last_dir.1.clone(), name))
    }

    /// Accounts for bytes that are about to be written.
    pub(crate) fn spend(&mut self, bytes: u64) -> io::Result<()> {
        self.limits.check()?;
        if self.allowance < bytes {
            self.allowance = bytes.max(SPACE_STEP);
            self.limits.check_space(&self.parent, self.allowance)?;
        }
        self.allowance -= bytes;
        Ok(())
    }

    /// Creates a file that must not exist.
    pub(crate) fn create_file(&mut self, path: &Path) -> io::Result<File> {
        self.spend(BLOCK)?;
        let (dir, name) = self.locate(path)?;
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        Ok(fs::openat(dir, name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// Opens an existing regular file for writing.
    pub(crate) fn open_file(&mut self, path: &Path) -> io::Result<File> {
        let (dir, name) = self.locate(path)?;
        let handle = fs::openat2(&dir, name, HANDLE, Mode::empty(), WITHIN)?;
        if FileType::from_raw_mode(fs::fstat(&handle)?.st_mode) != FileType::RegularFile {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it is not a regular file"));
        }
        File::options().write(true).open(by_descriptor(&handle))
    }

    /// The file at an entry's path, with its size. One of an earlier pass is kept as a base, unless
    /// a write would also change its other links.
    fn file_to_update(&mut self, entry: &Entry<'_>) -> io::Result<(File, u64)> {
        if !entry.is_new {
            let (dir, name) = self.locate(entry.path)?;
            let handle = fs::openat2(&dir, name, HANDLE, Mode::empty(), WITHIN)?;
            let stat = fs::fstat(&handle)?;
            if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile && stat.st_nlink == 1
            {
                let file = File::options().read(true).write(true).open(by_descriptor(&handle))?;
                return Ok((file, stat.st_size.unsigned_abs()));
            }
            fs::unlinkat(dir, name, AtFlags::empty())?;
        }
        Ok((self.create_file(entry.path)?, 0))
    }

    fn put_file(&mut self, entry: &Entry<'_>, from: &File, size: u64) -> io::Result<()> {
        let (to, old_size) = self.file_to_update(entry)?;
        if old_size > size {
            to.set_len(size)?;
        }

        if !self.reflink(from, &to) {
            self.copy_data(from, &to, size, old_size.min(size))?;
        }
        entry.attributes.apply(Descriptor::Open(to.as_fd()), self.refused_xattrs.as_mut())
    }

    fn reflink(&mut self, from: &File, to: &File) -> bool {
        let cloned = self.may_reflink.then(|| fs::ioctl_ficlone(to, from));
        if let Some(Err(Errno::OPNOTSUPP | Errno::XDEV | Errno::NOTTY)) = cloned {
            self.may_reflink = false;
        }
        cloned == Some(Ok(()))
    }

    /// Copies the first `size` bytes. Those below `old_size` are written only where they differ.
    fn copy_data(&mut self, from: &File, to: &File, size: u64, old_size: u64) -> io::Result<()> {
        let mut offset = 0;
        let mut written_to = old_size;
        while let Some(data) = next_data(from, offset, size)? {
            clear(to, offset..data.start.min(old_size))?;
            for start in data.clone().step_by(CHUNK) {
                let length = (data.end - start).min(CHUNK as u64) as usize;
                written_to = written_to.max(self.copy_chunk(from, to, start, length, old_size)?);
            }
            offset = data.end;
        }

        clear(to, offset..old_size)?;
        if written_to < size { to.set_len(size) } else { Ok(()) }
    }

    /// Returns the offset after the chunk, which is short if the source has shrunk.
    fn copy_chunk(
        &mut self,
        from: &File,
        to: &File,
        start: u64,
        length: usize,
        old_size: u64,
    ) -> io::Result<u64> {
        self.limits.check()?;
        let [new, old] = &mut self.buffers;
        let length = read_up_to(from, &mut new[..length], start)?;

        let is_equal = start < old_size
            && read_up_to(to, &mut old[..length], start)? == length
            && new[..length] == old[..length];
        if !is_equal {
            self.spend(length as u64)?;
            to.write_all_at(&self.buffers[0][..length], start)?;
        }
        Ok(start + length as u64)
    }

    /// Creates a link or a special file, in place of what an earlier pass has left.
    fn put_other(&mut self, entry: &Entry<'_>, content: &Content<'_>) -> io::Result<()> {
        self.spend(BLOCK)?;
        let (dir, name) = self.locate(entry.path)?;
        if !entry.is_new {
            fs::unlinkat(&dir, name, AtFlags::empty())?;
        }

        let open = || fs::openat2(&dir, name, HANDLE, Mode::empty(), WITHIN);
        match *content {
            Content::HardLink(first) => {
                let (first_dir, first_name) = self.locate(first)?;
                Ok(fs::linkat(first_dir, first_name, &dir, name, AtFlags::empty())?)
            }
            Content::Symlink(target) => {
                fs::symlinkat(target, &dir, name)?;
                entry.attributes.set_owner(open()?)?;
                Ok(fs::utimensat(&dir, name, &entry.attributes.times(), AtFlags::SYMLINK_NOFOLLOW)?)
            }
            Content::Special(kind, device) => {
                fs::mknodat(&dir, name, kind, Mode::empty(), device)?;
                entry
                    .attributes
                    .apply(Descriptor::Handle(open()?.as_fd()), self.refused_xattrs.as_mut())
            }
            Content::File { .. } => unreachable!("`put` handles files"),
        }
    }
}

impl Target for Mirror {
    fn begin_dir(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        self.spend(BLOCK)?;
        if !entry.is_new || entry.path.as_os_str().is_empty() {
            return Ok(());
        }
        let (dir, name) = self.locate(entry.path)?;
        Ok(fs::mkdirat(dir, name, Mode::RWXU)?)
    }

    /// A directory gets its attributes last, because new entries change its time.
    fn end_dir(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        let dir = self.open_dir(entry.path)?;
        entry.attributes.apply(Descriptor::Open(dir.as_fd()), self.refused_xattrs.as_mut())
    }

    fn put(&mut self, entry: &Entry<'_>, content: Content<'_>) -> io::Result<()> {
        match content {
            Content::File { file, size } => self.put_file(entry, file, size),
            other => self.put_other(entry, &other),
        }
    }

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        let (dir, name) = self.locate(path)?;
        match fs::unlinkat(&dir, name, AtFlags::empty()) {
            Err(Errno::ISDIR) => knarr_mount::remove_dir_all_at(dir, Path::new(name)),
            removed => Ok(removed?),
        }
    }
}

/// Fills a buffer, unless the file ends first. Returns the bytes read.
pub(crate) fn read_up_to(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64)? {
            0 => break,
            count => filled += count,
        }
    }
    Ok(filled)
}

/// Makes a range read as zeros, as a hole if the file system can punch one.
pub(crate) fn clear(file: &File, range: Range<u64>) -> io::Result<()> {
    if range.is_empty() {
        return Ok(());
    }

    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match fs::fallocate(file, flags, range.start, range.end - range.start) {
        Err(Errno::OPNOTSUPP) => range.clone().step_by(CHUNK).try_for_each(|start| {
            file.write_all_at(&vec![0; (range.end - start).min(CHUNK as u64) as usize], start)
        }),
        punched => Ok(punched?),
    }
}
