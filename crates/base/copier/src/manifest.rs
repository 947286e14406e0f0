//! The manifest of a pass: a record for each entry, in the order of the walk. The next pass reads
//! it alongside its own walk, so neither holds the tree in memory.

use std::io::{self, BufRead, Write};

use rustix::fs::{FileType, Stat};

const DIRECTORY: u8 = 1;
const TRUSTED: u8 = 2;
const LATER_LINK: u8 = 4;
const HEADER: usize = 5 + 8 * 5;

/// Differs after an entry was modified or replaced. Unlike the modification time, a program cannot
/// set the change time back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stamp([u64; 5]);

impl Stamp {
    pub(crate) fn of(stat: &Stat) -> Self {
        let (size, seconds) = (stat.st_size.cast_unsigned(), stat.st_ctime.cast_unsigned());
        Self([stat.st_dev, stat.st_ino, size, seconds, stat.st_ctime_nsec])
    }
}

/// An entry as a pass has found it.
#[derive(Debug)]
pub(crate) struct Record {
    /// 0 for the root.
    pub(crate) depth: u16,
    pub(crate) name: Vec<u8>,
    pub(crate) is_dir: bool,
    /// Whether an earlier entry is the same file. The rename of a directory can change that.
    pub(crate) is_later_link: bool,
    /// Whether each later modification changes the stamp.
    is_trusted: bool,
    stamp: Stamp,
}

impl Record {
    /// Whether the entry is known to be as it was.
    pub(crate) fn matches(&self, stat: &Stat) -> bool {
        self.is_trusted && self.is_dir == is_dir(stat) && self.stamp == Stamp::of(stat)
    }

    pub(crate) fn write(
        out: &mut impl Write,
        (depth, name): (u16, &[u8]),
        stat: &Stat,
        is_later_link: bool,
        is_trusted: bool,
    ) -> io::Result<()> {
        let length = u16::try_from(name.len()).map_err(io::Error::other)?;
        let flags = (u8::from(is_dir(stat)) * DIRECTORY)
            | (u8::from(is_later_link) * LATER_LINK)
            | (u8::from(is_trusted) * TRUSTED);

        out.write_all(&depth.to_le_bytes())?;
        out.write_all(&length.to_le_bytes())?;
        out.write_all(&[flags])?;
        Stamp::of(stat).0.iter().try_for_each(|field| out.write_all(&field.to_le_bytes()))?;
        out.write_all(name)
    }

    fn read(from: &mut impl BufRead) -> io::Result<Option<Self>> {
        if from.fill_buf()?.is_empty() {
            return Ok(None);
        }

        let mut header = [0; HEADER];
        from.read_exact(&mut header)?;
        let [depth_low, depth_high, length_low, length_high, flags, stamp @ ..] = header;
        let mut name = vec![0; u16::from_le_bytes([length_low, length_high]).into()];
        from.read_exact(&mut name)?;

        let (fields, _) = stamp.as_chunks();
        Ok(Some(Self {
            depth: u16::from_le_bytes([depth_low, depth_high]),
            name,
            is_dir: flags & DIRECTORY != 0,
            is_later_link: flags & LATER_LINK != 0,
            is_trusted: flags & TRUSTED != 0,
            stamp: Stamp(std::array::from_fn(|index| u64::from_le_bytes(fields[index]))),
        }))
    }
}

pub(crate) fn is_dir(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::Directory
}

/// Reads the manifest of the previous pass.
pub(crate) struct Previous<R> {
    from: R,
    next: Option<Record>,
}

impl<R: BufRead> Previous<R> {
    pub(crate) fn new(mut from: R) -> io::Result<Self> {
        Ok(Self { next: Record::read(&mut from)?, from })
    }

    /// Takes the next record if it is as wanted.
    pub(crate) fn next_if(
        &mut self,
        wanted: impl Fn(&Record) -> bool,
    ) -> io::Result<Option<Record>> {
        if !self.next.as_ref().is_some_and(wanted) {
            return Ok(None);
        }
        Ok(std::mem::replace(&mut self.next, Record::read(&mut self.from)?))
    }

    /// Skips the records below the entry at `depth` that was taken last.
    pub(crate) fn skip_below(&mut self, depth: u16) -> io::Result<()> {
        while self.next_if(|record| record.depth > depth)?.is_some() {}
        Ok(())
    }
}
