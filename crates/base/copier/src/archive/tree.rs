//! Turns a tree into members.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};

use rustix::fs::FileType;

use super::{Kind, MAX_EXTENTS, Member};
use crate::extents::next_data;
use crate::mirror::read_up_to;
use crate::{Content, Entry, Limits, Scan, Skipped, Target, Trust};

/// Why an entry is not in an archive as it is in the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// It was written to or replaced after its copy had begun.
    Changed,
    /// It was deleted or renamed meanwhile.
    Vanished,
    /// It was created after its directory had been listed.
    New,
    /// It is a mount point, or has too long a path.
    Skipped,
    /// It is a socket or a device.
    Special,
}

impl Finding {
    /// Its name in a backup's warnings.
    pub fn label(self) -> &'static str {
        match self {
            Self::Changed => "changed",
            Self::Vanished => "vanished",
            Self::New => "new",
            Self::Skipped => "skipped",
            Self::Special => "special",
        }
    }
}

/// Receives a tree's members.
#[allow(clippy::missing_errors_doc, reason = "they are the implementation's")]
pub trait Sink {
    /// Adds a member with its data.
    fn add(&mut self, member: &Member, data: &mut dyn Read) -> io::Result<()>;

    /// Reports an entry, by its path in the tree.
    fn report(&mut self, finding: Finding, path: &Path) -> io::Result<()>;
}

/// Gives `sink` a tree that nothing writes to, with `prefix` as its path.
///
/// # Errors
/// The tree cannot be read, or the sink fails.
pub fn write_tree(source: &File, prefix: &Path, sink: &mut dyn Sink) -> io::Result<()> {
    let limits = Limits::default();
    let scan = Scan { source, limits: &limits, trust: Trust::Nothing, unchanged_since: None };
    scan.run(io::empty(), io::sink(), &mut Members { prefix, sink }).map(drop)
}

/// As [`write_tree`], and then looks at each entry again. Without a finding, the archive has the
/// tree of one instant, unless something wrote to it through a mapping.
///
/// # Errors
/// As for [`write_tree`].
pub fn write_live_tree(source: &File, prefix: &Path, sink: &mut dyn Sink) -> io::Result<()> {
    let limits = Limits::default();
    let scan = Scan { source, limits: &limits, trust: Trust::Everything, unchanged_since: None };

    let mut manifest = Vec::new();
    let scanned = scan
        .run(io::empty(), &mut manifest, &mut Members { prefix, sink })
        .and_then(|_| scan.run(&manifest[..], io::sink(), &mut Changes { sink, new_dir: None }));
    match scanned {
        Err(_) if rustix::fs::fstat(source)?.st_nlink == 0 => {
            sink.report(Finding::Vanished, Path::new(""))
        }
        scanned => scanned.map(drop),
    }
}

/// The target of the first pass.
struct Members<'a> {
    prefix: &'a Path,
    sink: &'a mut dyn Sink,
}

impl Members<'_> {
    fn add(&mut self, entry: &Entry<'_>, kind: Kind, file: Option<&File>) -> io::Result<()> {
        if entry.attributes.lacks_xattrs {
            self.sink.report(Finding::Skipped, entry.path)?;
        }

        // Joining the root's empty path would append a slash.
        let path = self.prefix.iter().chain(entry.path).collect();
        let member = Member { path, kind, attributes: entry.attributes.clone() };
        self.sink.add(&member, &mut Data { file, extents: member.kind.extents(), done: 0 })
    }
}

impl Target for Members<'_> {
    fn begin_dir(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        self.add(entry, Kind::Dir, None)
    }

    fn end_dir(&mut self, _: &Entry<'_>) -> io::Result<()> {
        Ok(())
    }

    fn put(&mut self, entry: &Entry<'_>, content: Content<'_>) -> io::Result<()> {
        let kind = match content {
            Content::File { file, size } => {
                return self.add(
                    entry,
                    Kind::File { size, extents: extents(file, size, MAX_EXTENTS)? },
                    Some(file),
                );
            }
            Content::Symlink(target) => Kind::Symlink(target.to_owned()),
            Content::HardLink(first) => Kind::HardLink(self.prefix.join(first)),
            Content::Special(FileType::Fifo, _) => Kind::Fifo,
            Content::Special(..) => return self.sink.report(Finding::Special, entry.path),
        };
        self.add(entry, kind, None)
    }

    fn remove(&mut self, _: &Path) -> io::Result<()> {
        unreachable!("a first pass removes nothing")
    }

    fn skip(&mut self, path: &Path, why: Skipped) -> io::Result<()> {
        match why {
            Skipped::Vanished => self.sink.report(Finding::Vanished, path),
            Skipped::Mount | Skipped::LongPath => self.sink.report(Finding::Skipped, path),
            // Each path still gets its data.
            Skipped::Links => Ok(()),
        }
    }
}

/// At most `max` extents that cover a file's data, and leave out its largest holes.
fn extents(file: &File, size: u64, max: usize) -> io::Result<Vec<Range<u64>>> {
    let Some(mut span) = next_data(file, 0, size)? else { return Ok(Vec::new()) };

    let mut largest_holes = BinaryHeap::new();
    while let Some(data) = next_data(file, span.end, size)? {
        largest_holes.push(Reverse((data.start - span.end, span.end)));
        if largest_holes.len() == max {
            largest_holes.pop();
        }
        span.end = data.end;
    }

    let mut holes = largest_holes.into_vec();
    holes.sort_unstable_by_key(|Reverse((_, start))| *start);
    let mut extents = Vec::new();
    for Reverse((length, start)) in holes {
        extents.push(span.start..start);
        span.start = start + length;
    }
    extents.push(span);
    Ok(extents)
}

/// The target of the second pass. A directory's own times do not count, so neither does a temporary
/// file that came and went.
struct Changes<'a> {
    sink: &'a mut dyn Sink,
    /// The last new directory, which is reported without its entries.
    new_dir: Option<PathBuf>,
}

impl Changes<'_> {
    fn is_in_new_dir(&self, path: &Path) -> bool {
        self.new_dir.as_ref().is_some_and(|dir| path.starts_with(dir))
    }
}

impl Target for Changes<'_> {
    fn begin_dir(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        if !entry.is_new || self.is_in_new_dir(entry.path) {
            return Ok(());
        }
        self.new_dir = Some(entry.path.to_owned());
        self.sink.report(Finding::New, entry.path)
    }

    fn end_dir(&mut self, _: &Entry<'_>) -> io::Result<()> {
        Ok(())
    }

    fn put(&mut self, entry: &Entry<'_>, content: Content<'_>) -> io::Result<()> {
        if matches!(content, Content::Special(..)) || self.is_in_new_dir(entry.path) {
            return Ok(());
        }
        self.sink.report(if entry.is_new { Finding::New } else { Finding::Changed }, entry.path)
    }

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.sink.report(Finding::Vanished, path)
    }

    fn skip(&mut self, _: &Path, _: Skipped) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a file's extents, one after the other.
struct Data<'a> {
    file: Option<&'a File>,
    extents: &'a [Range<u64>],
    /// The bytes of the first extent that have been read.
    done: u64,
}

impl Read for Data<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (Some(file), [extent, rest @ ..]) = (self.file, self.extents) else { return Ok(0) };

        let offset = extent.start + self.done;
        let length = (extent.end - offset).min(buffer.len() as u64) as usize;
        // The size is already in the header, even if the file shrinks.
        let filled = read_up_to(file, &mut buffer[..length], offset)?;
        buffer[filled..length].fill(0);

        self.done += length as u64;
        if extent.start + self.done == extent.end {
            (self.extents, self.done) = (rest, 0);
        }
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn file_with_too_many_extents_keeps_its_largest_holes() {
        const MIB: u64 = 1 << 20;
        let file = tempfile::tempfile().unwrap();
        for at in [1, 3, 20, 23, 90] {
            file.write_all_at(&vec![1; 1 << 20], at * MIB).unwrap();
        }
        file.set_len(100 * MIB).unwrap();
        let in_mib = |max| {
            let extents = extents(&file, 100 * MIB, max).unwrap().into_iter();
            Vec::from_iter(extents.map(|it| it.start / MIB..it.end / MIB))
        };

        assert_eq!(in_mib(5), [1..2, 3..4, 20..21, 23..24, 90..91]);
        assert_eq!(in_mib(3), [1..4, 20..24, 90..91]);
    }
}
