//! Decodes and extracts the members of an untrusted archive.

use std::cell::Cell;
use std::io::{self, Read, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::path::{Component, Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use rustix::fs::{FileType, Timespec};
use tar::{Archive, EntryType};

use super::{BLOCK, Kind, MAX_EXTENTS, Member, SPARSE_MAJOR, SPARSE_SIZE, XATTR};
use crate::attributes::{Descriptor, MAX_XATTRS};
use crate::{Attributes, Content, Entry, MAX_PATH, Mirror, Target as _, named};

/// The most bytes of a member's headers, long names and PAX records.
const MAX_HEADERS: u64 = 4 * MAX_XATTRS as u64;
/// The bytes written between two checks of the limits.
const STEP: u64 = 1 << 20;

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the archive has {what}"))
}

/// Fails once `left` bytes have been read. The `tar` crate reads long names without a limit.
struct Budgeted<'a, R> {
    from: R,
    left: &'a Cell<u64>,
}

impl<R: Read> Read for Budgeted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        let left = self.left.get().checked_sub(count as u64);
        self.left.set(left.ok_or_else(|| invalid("too large a header"))?);
        Ok(count)
    }
}

/// Calls `visit` with each member and its data, until the archive ends.
///
/// # Errors
/// The archive is invalid or cannot be read, or `visit` fails.
pub fn read_members(
    from: impl Read,
    mut visit: impl FnMut(Member, &mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let left = Cell::new(MAX_HEADERS);
    let mut archive = Archive::new(Budgeted { from, left: &left });

    for entry in archive.entries()? {
        let mut entry = entry?;
        left.set(u64::MAX);
        visit(Member::read(&mut entry)?, &mut entry)?;

        io::copy(&mut entry, &mut io::sink())?;
        left.set(MAX_HEADERS);
    }
    Ok(())
}

/// The keys and values of an entry's PAX records.
///
/// # Errors
/// One is malformed.
pub fn pax_records(entry: &mut tar::Entry<'_, impl Read>) -> io::Result<Vec<(String, String)>> {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let records = entry.pax_extensions()?.into_iter().flatten();
    records.map(|record| record.map(|it| (text(it.key_bytes()), text(it.value_bytes())))).collect()
}

impl Member {
    /// Decodes an entry, and leaves it at the start of its data.
    ///
    /// # Errors
    /// It is invalid, or of a type that knarr does not write.
    pub fn read(entry: &mut tar::Entry<'_, impl Read>) -> io::Result<Self> {
        let entry_type = entry.header().entry_type();
        if entry_type.is_pax_global_extensions() || entry_type.is_pax_local_extensions() {
            return Err(invalid("a stray header"));
        }
        let records = pax_records(entry)?;
        let value = |key| records.iter().find(|(name, _)| name == key).map(|(_, value)| value);

        let link = || Ok::<_, io::Error>(entry.link_name()?.unwrap_or_default().into_owned());
        let kind = match entry_type {
            EntryType::Directory => Kind::Dir,
            EntryType::Symlink => Kind::Symlink(link()?),
            EntryType::Link => Kind::HardLink(link()?),
            EntryType::Fifo => Kind::Fifo,
            EntryType::Regular if value(SPARSE_MAJOR).is_none() => Kind::file(entry.size()),
            EntryType::Regular => {
                let size = value(SPARSE_SIZE).and_then(|size| size.parse().ok());
                read_map(entry, size.ok_or_else(|| invalid("a sparse file without a size"))?)?
            }
            _ => return Err(invalid("an entry of an unsupported type")),
        };

        let header = entry.header();
        let id = |id: u64| u32::try_from(id).map_err(|_| invalid("an invalid owner"));
        let time = Timespec { tv_sec: header.mtime()?.try_into().unwrap_or(0), tv_nsec: 0 };
        let attributes = Attributes {
            lacks_xattrs: false,
            mode: header.mode()? & 0o7777,
            uid: id(header.uid()?)?,
            gid: id(header.gid()?)?,
            accessed: time,
            modified: time,
            xattrs: xattrs(&records).ok_or_else(|| invalid("an invalid extended attribute"))?,
        };

        let path = entry.path()?.into_owned();
        if !path.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(invalid("a path that leads out of it"));
        }
        Ok(Self { path, kind, attributes })
    }
}

fn xattrs(records: &[(String, String)]) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    let decode = |(name, value): (&str, &String)| {
        Some((unescape(name)?, STANDARD_NO_PAD.decode(value).ok()?))
    };
    let encoded = records.iter().filter_map(|(key, value)| Some((key.strip_prefix(XATTR)?, value)));
    encoded.map(decode).collect()
}

fn unescape(name: &str) -> Option<Vec<u8>> {
    let mut parts = name.split('%');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        bytes.push(u8::from_str_radix(part.get(..2)?, 16).ok()?);
        bytes.extend(part.get(2..)?.as_bytes());
    }
    Some(bytes)
}

/// Reads a sparse map: a count, and then each extent's offset and length, one number per line.
fn read_map(entry: &mut tar::Entry<'_, impl Read>, size: u64) -> io::Result<Kind> {
    let bad_map = || invalid("an invalid sparse map");
    let mut map_size = 0;
    let mut number = || {
        let mut line = String::new();
        while !line.ends_with('\n') && line.len() <= 20 {
            let mut byte = [0];
            entry.read_exact(&mut byte)?;
            line.push(byte[0].into());
        }
        map_size += line.len();
        line.strip_suffix('\n').and_then(|line| line.parse::<u64>().ok()).ok_or_else(bad_map)
    };

    let count = number()?;
    if count > MAX_EXTENTS as u64 + 1 {
        return Err(bad_map());
    }
    let mut extents: Vec<Range<u64>> = Vec::new();
    for _ in 0..count {
        let start = number()?;
        let end = start.checked_add(number()?).filter(|end| *end <= size).ok_or_else(bad_map)?;
        if extents.last().is_some_and(|last| start < last.end) {
            return Err(bad_map());
        }
        extents.extend((start < end).then_some(start..end));
    }

    let padded = map_size.next_multiple_of(BLOCK);
    entry.read_exact(&mut [0; BLOCK][..padded - map_size])?;
    let is_bounded = extents.len() <= MAX_EXTENTS;
    let kind = Kind::File { size, extents };
    let has_all_data = kind.data_size().checked_add(padded as u64) == Some(entry.size());
    if is_bounded && has_all_data { Ok(kind) } else { Err(bad_map()) }
}

/// Extracts one tree of an archive into an empty mirror. Its members come depth first.
pub struct Unpacker {
    mirror: Mirror,
    /// The tree's path in the archive.
    prefix: PathBuf,
    /// The directories above the last member, which get their attributes last.
    dirs: Vec<(PathBuf, Attributes)>,
    has_root: bool,
    bytes: u64,
}

impl Unpacker {
    /// `prefix` is the tree's path in the archive.
    pub fn new(mirror: Mirror, prefix: PathBuf) -> Self {
        Self { mirror, prefix, dirs: Vec::new(), has_root: false, bytes: 0 }
    }

    /// Extracts a member.
    ///
    /// # Errors
    /// It is outside the tree or exists already, a limit is reached, or a system call fails.
    pub fn add(&mut self, member: &Member, data: &mut dyn Read) -> io::Result<()> {
        self.extract(member, data).map_err(|error| named(&member.path, &error))
    }

    fn relative<'a>(&self, path: &'a Path) -> io::Result<&'a Path> {
        let relative = path.strip_prefix(&self.prefix).ok();
        let relative = relative.filter(|path| path.as_os_str().len() <= MAX_PATH);
        relative.ok_or_else(|| invalid("a path outside the volume, or too long a one"))
    }

    fn extract(&mut self, member: &Member, data: &mut dyn Read) -> io::Result<()> {
        let path = self.relative(&member.path)?;
        let is_root = path.as_os_str().is_empty();
        if is_root == std::mem::replace(&mut self.has_root, true) {
            return Err(invalid("a tree that does not begin with its only root"));
        }
        self.end_dirs(|dir| !path.starts_with(dir))?;

        let mut attributes = member.attributes.clone();
        // A rootless node without subordinate IDs has no other owner to give.
        if knarr_mount::has_one_user() {
            (attributes.uid, attributes.gid) = (0, 0);
        }
        let entry = Entry { path, attributes: &attributes, is_new: true };
        match &member.kind {
            Kind::Dir => {
                self.mirror.begin_dir(&entry)?;
                self.dirs.push((path.to_owned(), attributes));
                Ok(())
            }
            Kind::File { size, extents } => self.write_file(&entry, *size, extents, data),
            Kind::Symlink(target) => self.mirror.put(&entry, Content::Symlink(target)),
            Kind::HardLink(first) => {
                self.mirror.put(&entry, Content::HardLink(self.relative(first)?))
            }
            Kind::Fifo => self.mirror.put(&entry, Content::Special(FileType::Fifo, 0)),
        }
    }

    fn write_file(
        &mut self,
        entry: &Entry<'_>,
        size: u64,
        extents: &[Range<u64>],
        data: &mut dyn Read,
    ) -> io::Result<()> {
        let mut file = self.mirror.create_file(entry.path)?;
        for extent in extents {
            file.seek(SeekFrom::Start(extent.start))?;
            for start in extent.clone().step_by(STEP as usize) {
                let length = (extent.end - start).min(STEP);
                self.bytes += length;
                self.mirror.limits.check_size(self.bytes)?;
                self.mirror.spend(length)?;

                if io::copy(&mut data.take(length), &mut file)? < length {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
        }

        file.set_len(size)?;
        entry.attributes.apply(Descriptor::Open(file.as_fd()), self.mirror.refused_xattrs.as_mut())
    }

    fn end_dirs(&mut self, is_left: impl Fn(&Path) -> bool) -> io::Result<()> {
        while let Some((path, attributes)) = self.dirs.pop_if(|(dir, _)| is_left(dir)) {
            self.mirror.end_dir(&Entry { path: &path, attributes: &attributes, is_new: true })?;
        }
        Ok(())
    }

    /// Completes the tree, and makes it durable. Returns [`Mirror::refused_xattrs`].
    ///
    /// # Errors
    /// The archive had nothing of it, or a system call fails.
    pub fn finish(mut self) -> io::Result<u64> {
        if !self.has_root {
            return Err(invalid("no files of the volume"));
        }
        self.end_dirs(|_| true)?;
        self.mirror.sync()?;
        Ok(self.mirror.refused_xattrs.unwrap_or(0))
    }
}
