//! The segmented write-ahead log.
//!
//! Segments are fixed-size files, zeroed and synced before they get their name, so that an append
//! needs no new space and its sync no metadata. A batch never spans two segments: space for all of
//! it is reserved before any of it is written, so a full disk rejects a batch and leaves no trace.

use std::io;
use std::sync::Arc;

use crate::append::Appender;
use crate::config::Identity;
use crate::disk::{Disk, DiskFile};
use crate::record::{FILE_HEADER, FileHeader, Magic, Record};

/// The prefix of files that are being written. Leftovers are removed at startup.
pub(crate) const TEMPORARY: &str = "tmp-";
const SEGMENT: &str = "log-";
/// The temporary names of a segment that is needed now, and of a preallocated one.
pub(crate) const MADE: &str = "tmp-log";
pub(crate) const SPARE: &str = "tmp-spare";

/// Name of the segment that begins with an index.
pub(crate) fn segment_name(first: u64) -> String {
    format!("{SEGMENT}{first:016x}")
}

/// Parses the first index from a segment's file name.
pub(crate) fn parse_segment(name: &str) -> Option<u64> {
    parse_indexed(name, SEGMENT)
}

/// The index in a file name after `prefix`.
pub(crate) fn parse_indexed(name: &str, prefix: &str) -> Option<u64> {
    let hex = name.strip_prefix(prefix).filter(|hex| hex.len() == 16)?;
    u64::from_str_radix(hex, 16).ok()
}

/// The open log. Everything before `next` is durable.
#[derive(Debug)]
pub(crate) struct Log {
    pub(crate) disk: Arc<dyn Disk>,
    /// The kind of log.
    pub(crate) magic: Magic,
    pub(crate) identity: Identity,
    pub(crate) segment_bytes: u64,
    /// First indexes of all segments, oldest first; never empty.
    pub(crate) segments: Vec<u64>,
    /// The last segment.
    pub(crate) segment: Segment,
    /// The preallocated next segment.
    pub(crate) spare: Spare,
    /// The next record's index.
    pub(crate) next: u64,
    pub(crate) term: u64,
}

/// The state of the next segment. Creating one takes as long as dozens of commits.
#[derive(Debug)]
pub(crate) enum Spare {
    /// It is preallocated once the current one is half full.
    Due,
    Making,
    /// Preallocation failed, and is not retried until the segment is needed.
    Refused,
    Ready(Segment),
}

/// A job that preallocates a segment off the writer thread.
#[derive(Debug)]
pub struct SegmentJob {
    disk: Arc<dyn Disk>,
    bytes: u64,
}

impl SegmentJob {
    /// Creates the segment.
    ///
    /// # Errors
    /// A disk error.
    pub fn run(self) -> io::Result<Segment> {
        Segment::make(&*self.disk, SPARE, self.bytes)
    }
}

/// A file that records are appended to.
#[derive(Debug)]
pub struct Segment {
    file: Appender,
    /// The file size in bytes.
    size: u64,
}

impl Segment {
    /// Creates a zero-filled segment under a temporary name.
    fn make(disk: &dyn Disk, temporary: &str, bytes: u64) -> io::Result<Self> {
        let make = || {
            let mut file = Appender::open(disk.create(temporary)?, 0)?;
            let size = file.preallocate(bytes)?;
            file.sync()?;
            Ok(Self { file, size })
        };
        make().inspect_err(|_| discard(disk, temporary))
    }

    /// Writes the header and the first records, and renames the file durably.
    fn begin(
        mut self,
        disk: &dyn Disk,
        temporary: &str,
        header: FileHeader,
        payloads: &[Vec<u8>],
    ) -> io::Result<Self> {
        let mut begin = || {
            self.file.put().extend_from_slice(&header.encode());
            for (index, payload) in (header.index..).zip(payloads) {
                let committed = header.index - 1;
                Record { index, term: 1, committed, payload }.encode(self.file.put());
            }

            self.file.write()?;
            self.file.sync()?;
            disk.rename(temporary, &segment_name(header.index))?;
            disk.sync_dir()
        };

        begin().inspect_err(|_| discard(disk, temporary))?;
        Ok(self)
    }

    /// Opens a segment whose records end at offset `end`.
    pub(crate) fn open(file: Box<dyn DiskFile>, end: u64) -> io::Result<Self> {
        let size = file.len()?;
        Ok(Self { file: Appender::open(file, end)?, size })
    }
}

impl Log {
    /// Creates a log that begins at an index, with these records.
    pub(crate) fn create(
        disk: Arc<dyn Disk>,
        header: FileHeader,
        segment_bytes: u64,
        payloads: &[Vec<u8>],
    ) -> io::Result<Self> {
        let FileHeader { magic, identity, index: first } = header;
        let size: usize = payloads.iter().map(|payload| Record::size(payload.len())).sum();
        let bytes = segment_bytes.max((FILE_HEADER + size) as u64);
        let segment = Segment::make(&*disk, MADE, bytes)?.begin(&*disk, MADE, header, payloads)?;

        Ok(Self {
            disk,
            magic,
            identity,
            segment_bytes,
            segments: vec![first],
            segment,
            spare: Spare::Due,
            next: first + payloads.len() as u64,
            term: 1,
        })
    }

    /// Makes room for payloads of these lengths in one segment, starting a new one if needed.
    ///
    /// # Errors
    /// The disk's; nothing is lost and the call may be repeated.
    pub(crate) fn reserve(&mut self, payloads: impl Iterator<Item = usize>) -> io::Result<()> {
        let records_bytes: usize = payloads.map(Record::size).sum();
        if self.segment.file.end() + records_bytes as u64 <= self.segment.size {
            return Ok(());
        }

        let segment_bytes = self.segment_bytes.max((FILE_HEADER + records_bytes) as u64);
        let Self { magic, identity, next: index, .. } = *self;
        let header = FileHeader { magic, identity, index };

        let (segment, temporary) = match std::mem::replace(&mut self.spare, Spare::Due) {
            Spare::Ready(segment) if segment.size >= segment_bytes => (segment, SPARE),
            other => {
                // A spare that was refused is due again; any other state stays.
                if !matches!(other, Spare::Refused) {
                    self.spare = other;
                }
                (Segment::make(&*self.disk, MADE, segment_bytes)?, MADE)
            }
        };

        self.segment = segment.begin(&*self.disk, temporary, header, &[])?;
        if self.segments.last() != Some(&self.next) {
            self.segments.push(self.next);
        }
        Ok(())
    }

    /// Writes payloads as the next records and syncs once. Room must have been reserved. Returns
    /// the bytes written.
    ///
    /// # Errors
    /// The disk's; the log must not be used any more then, as its content is unknown.
    pub(crate) fn append<'a>(
        &mut self,
        payloads: impl Iterator<Item = &'a [u8]>,
    ) -> io::Result<u64> {
        let mut index = self.next;
        let term = self.term;
        let committed = self.next - 1;

        let file = &mut self.segment.file;
        for payload in payloads {
            Record { index, term, committed, payload }.encode(file.put());
            index += 1;
        }

        let written = file.write()?;
        file.sync()?;
        self.next = index;
        Ok(written)
    }

    /// The job that preallocates the next segment, if it is due.
    pub(crate) fn begin_segment(&mut self) -> Option<SegmentJob> {
        if !matches!(self.spare, Spare::Due) || self.segment.file.end() < self.segment.size / 2 {
            return None;
        }
        self.spare = Spare::Making;
        Some(SegmentJob { disk: self.disk.clone(), bytes: self.segment_bytes })
    }

    /// Handles the result of the preallocation job.
    pub(crate) fn end_segment(&mut self, result: io::Result<Segment>) {
        match result {
            Ok(segment) => self.spare = Spare::Ready(segment),
            Err(error) => {
                tracing::warn!(%error, "failed to preallocate the next log segment");
                self.spare = Spare::Refused;
            }
        }
    }

    /// Removes the segments that a checkpoint at `index` covers completely.
    pub(crate) fn retire(&mut self, index: u64) -> io::Result<()> {
        let needed = self.segments.partition_point(|&first| first <= index + 1).saturating_sub(1);
        for first in &self.segments[..needed] {
            self.disk.remove(&segment_name(*first))?;
        }
        self.segments.drain(..needed);
        self.disk.sync_dir()
    }
}

/// Removes a temporary file after a failure. Best effort: the first error is the one reported.
fn discard(disk: &dyn Disk, temporary: &str) {
    let _ = disk.remove(temporary);
}
