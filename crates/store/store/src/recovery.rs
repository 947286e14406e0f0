//! Crash recovery: loads the newest valid checkpoint, then replays the log after it.
//!
//! In the last segment, the longest valid prefix is the log. What follows is either zeros (a clean
//! end); or a batch whose sync never returned, which is truncated and zeroed so that its remains
//! never look valid after later records; or, if a later record proves that it was durable, damage,
//! which fails recovery with the file and offset. Damage anywhere else also fails recovery.

use std::io;
use std::sync::Arc;

use knarr_mvcc_core::{Command, Keyspace, Revision};

use crate::archive::{Access, Archive, is_history_file};
use crate::checkpoint::{Loaded, load, parse_checkpoint};
use crate::config::{Identity, StoreConfig};
use crate::disk::Disk;
use crate::error::OpenError;
use crate::log::{Log, Segment, Spare, TEMPORARY, parse_segment, segment_name};
use crate::read_ahead::ReadAheadThread;
use crate::record::{FILE_HEADER, FileHeader, HeaderError, Magic, Record};

/// The result of recovery.
#[derive(Debug)]
pub(crate) struct Recovered {
    pub(crate) keyspace: Keyspace,
    pub(crate) archive: Option<Arc<Archive>>,
    pub(crate) log: Log,
    /// Bytes of log after the checkpoint.
    pub(crate) log_bytes: u64,
}

/// A data directory that was read without changes, except for cutting the archive's torn tail.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) keyspace: Keyspace,
    pub(crate) archive: Option<Arc<Archive>>,
    end: Option<LogEnd>,
    leftovers: Vec<String>,
}

/// The position at which appending resumes.
#[derive(Debug)]
pub(crate) struct LogEnd {
    pub(crate) records: Records,
    pub(crate) segments: Vec<u64>,
    pub(crate) end: End,
}

/// The directory's files by kind, with ascending indexes.
pub(crate) struct Files {
    pub(crate) segments: Vec<u64>,
    pub(crate) checkpoints: Vec<u64>,
    pub(crate) leftovers: Vec<String>,
}

/// Recovers or initializes a data directory.
pub(crate) fn recover(disk: Arc<dyn Disk>, config: &StoreConfig) -> Result<Recovered, OpenError> {
    let opened = read(&disk, config, Access::Owner)?;
    let segment_bytes = config.segment_bytes as u64;

    let (log, log_bytes) = match opened.end {
        None => {
            let header = FileHeader { magic: Magic::Log, identity: config.identity, index: 1 };
            let log = Log::create(disk, header, segment_bytes, &[]);
            (log.map_err(io_error(&segment_name(1)))?, 0)
        }
        Some(end) => {
            let log_bytes = end.records.log_bytes;
            (end.open(disk, segment_bytes)?, log_bytes)
        }
    };

    clean(&log, &opened.leftovers);
    Ok(Recovered { keyspace: opened.keyspace, archive: opened.archive, log, log_bytes })
}

/// Reads a data directory.
pub(crate) fn read(
    disk: &Arc<dyn Disk>,
    config: &StoreConfig,
    access: Access,
) -> Result<Opened, OpenError> {
    refuse_newer(&**disk)?;
    let files = survey(&**disk).map_err(io_error("the data directory"))?;
    if files.segments.is_empty() && files.checkpoints.is_empty() {
        let keyspace = Keyspace::new();
        let archive = open_archive(disk, config.identity, config, keyspace.floor(), access)?;
        return Ok(Opened { keyspace, archive, end: None, leftovers: files.leftovers });
    }

    let mut replay = Replay::begin(&**disk, &files, config)?;
    // Start with the segment that holds the next record.
    let needed = files.segments.partition_point(|&first| first <= replay.records.next());
    let segments = &files.segments[needed.saturating_sub(1)..];

    let identity = replay.records.identify(&**disk, segments[0])?;
    let archive = open_archive(disk, identity, config, replay.keyspace.floor(), access)?;
    let archived_until = archive.as_ref().map_or(Revision(u64::MAX), |archive| archive.end());
    replay.keyspace.retain_history_above(archived_until);

    let Replay { mut records, mut keyspace } = replay;
    let end = records.read(disk, segments, |record| {
        // An empty record is only a marker.
        if !record.payload.is_empty() {
            let command = Command::decode(record.payload).map_err(|error| error.to_string())?;
            // Replay is deterministic: a refused command is refused again.
            let _ = keyspace.apply(record.index, &command);
            keyspace.forget_within(config.history_limits(), REPLAY_PIECE);
        }
        Ok(())
    })?;

    let newest = keyspace.revision();
    let floor = keyspace.floor();
    if let Some(archive) = archive.as_ref().filter(|archive| archive.is_ahead_of(newest)) {
        tracing::warn!("history archive is ahead of the log; discarding it");
        archive.reset(floor).map_err(io_error("the archive"))?;
    }

    let end = Some(LogEnd { records, segments: files.segments, end });
    Ok(Opened { keyspace, archive, end, leftovers: files.leftovers })
}

pub(crate) fn open_archive(
    disk: &Arc<dyn Disk>,
    identity: Identity,
    config: &StoreConfig,
    floor: Revision,
    access: Access,
) -> Result<Option<Arc<Archive>>, OpenError> {
    if config.archive.is_off() {
        return Ok(None);
    }
    let archive = Archive::open(disk, identity, config.archive, floor, access);
    archive.map(|archive| Some(Arc::new(archive))).map_err(io_error("the archive"))
}

/// Refuses a directory with a file in a newer format. Recovery would otherwise pass over such a
/// checkpoint or history file as damaged, and delete it later.
pub(crate) fn refuse_newer(disk: &dyn Disk) -> Result<(), OpenError> {
    let is_ours = |name: &String| {
        parse_segment(name).or(parse_checkpoint(name)).is_some() || is_history_file(name)
    };
    for name in disk.list().map_err(io_error("the data directory"))?.into_iter().filter(is_ours) {
        // Other errors are reported by the code that needs the file.
        if let Err(error @ OpenError::TooNew { .. }) = read_header(disk, &name) {
            return Err(error);
        }
    }
    Ok(())
}

/// The header of a file of any kind.
pub(crate) fn read_header(disk: &dyn Disk, name: &str) -> Result<FileHeader, OpenError> {
    let mut header = [0; FILE_HEADER];
    let read = disk.open(name).and_then(|file| file.read_at(0, &mut header));
    read.map_err(io_error(name))?;
    let magic = Magic::of(&header).unwrap_or(Magic::Log);
    FileHeader::decode(&header, magic).map_err(|error| OpenError::header(name, error))
}

pub(crate) fn survey(disk: &dyn Disk) -> io::Result<Files> {
    let names = disk.list()?;
    let pick = |parse: fn(&str) -> Option<u64>| {
        let mut found: Vec<u64> = names.iter().filter_map(|name| parse(name)).collect();
        found.sort_unstable();
        found
    };
    let segments = pick(parse_segment);
    let checkpoints = pick(parse_checkpoint);
    let leftovers = names.into_iter().filter(|name| name.starts_with(TEMPORARY)).collect();
    Ok(Files { segments, checkpoints, leftovers })
}

/// Removes leftover files. A failure costs only space, so it is only logged.
pub(crate) fn clean(log: &Log, leftovers: &[String]) {
    for name in leftovers {
        if let Err(error) = log.disk.remove(name) {
            tracing::warn!(name, %error, "failed to remove a leftover file");
        }
    }
}

/// Whether a segment is the last one of the log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Inner,
    Last,
}

/// Whether bytes after the end have to be zeroed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Torn {
    No,
    Yes,
}

/// Where a segment's records end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct End {
    offset: usize,
    torn: Torn,
}

/// The maximum number of changes trimmed per replayed command.
const REPLAY_PIECE: usize = 1024;

/// The state while the log is read.
struct Replay {
    keyspace: Keyspace,
    records: Records,
}

/// The state of record validation while the log is read.
#[derive(Debug)]
pub(crate) struct Records {
    pub(crate) magic: Magic,
    /// Taken from the first file read. All others must match.
    pub(crate) identity: Option<Identity>,
    pub(crate) term: u64,
    /// Index of the last record read or known to be in the checkpoint.
    pub(crate) last: u64,
    pub(crate) log_bytes: u64,
}

impl Replay {
    /// Starts at the newest valid checkpoint from which the log goes on.
    fn begin(disk: &dyn Disk, files: &Files, config: &StoreConfig) -> Result<Self, OpenError> {
        let Some(&log_starts) = files.segments.first() else {
            return Err(OpenError::corrupt("the log", 0, "all segments are missing"));
        };

        let mut first_error = None;
        for &index in files.checkpoints.iter().rev().filter(|&&index| log_starts <= index + 1) {
            match load(disk, index, config) {
                Ok(loaded) => return Ok(Self::at(Some(loaded))),
                Err(error @ OpenError::TooLarge { .. }) => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, "skipping an unusable checkpoint");
                    first_error.get_or_insert(error);
                }
            }
        }

        // A log that is complete from its first record needs no checkpoint.
        if log_starts == 1 {
            return Ok(Self::at(None));
        }
        Err(first_error.unwrap_or_else(|| {
            OpenError::corrupt(&segment_name(log_starts), 0, "the log before this is missing")
        }))
    }

    fn at(loaded: Option<Loaded>) -> Self {
        let (keyspace, identity, term) = match loaded {
            Some(loaded) => (loaded.keyspace, Some(loaded.identity), loaded.term),
            None => (Keyspace::new(), None, 1),
        };
        let last = keyspace.index();
        let records = Records { magic: Magic::Log, identity, term, last, log_bytes: 0 };
        Self { keyspace, records }
    }
}

impl Records {
    fn next(&self) -> u64 {
        self.last + 1
    }

    /// Reads segments and passes each new record to `take`, which may reject it. Returns the end of
    /// the last one.
    pub(crate) fn read(
        &mut self,
        disk: &Arc<dyn Disk>,
        segments: &[u64],
        mut take: impl FnMut(Record<'_>) -> Result<(), String>,
    ) -> Result<End, OpenError> {
        let mut end = End { offset: 0, torn: Torn::No };
        let mut contents = read_ahead(disk.clone(), segments).map_err(io_error("the log"))?;

        for (index, &first) in segments.iter().enumerate() {
            let place = if index + 1 == segments.len() { Place::Last } else { Place::Inner };
            let bytes = contents.next().map_err(io_error(&segment_name(first)))?;
            end = self.read_segment(bytes.unwrap_or_default(), first, place, &mut take)?;
        }
        Ok(end)
    }

    /// The store's identity, from the checkpoint or else from the first segment.
    pub(crate) fn identify(&mut self, disk: &dyn Disk, first: u64) -> Result<Identity, OpenError> {
        if let Some(identity) = self.identity {
            return Ok(identity);
        }
        let name = segment_name(first);
        let mut header = [0; FILE_HEADER];
        let read = disk.open(&name).and_then(|file| file.read_at(0, &mut header));
        read.map_err(io_error(&name))?;
        let header = FileHeader::decode(&header, self.magic)
            .map_err(|error| OpenError::header(&name, error))?;
        Ok(header.identity)
    }

    /// Reads one segment, and returns the end of its records.
    fn read_segment(
        &mut self,
        bytes: &[u8],
        first_index: u64,
        place: Place,
        apply_record: &mut impl FnMut(Record<'_>) -> Result<(), String>,
    ) -> Result<End, OpenError> {
        let name = segment_name(first_index);
        let corrupt_at =
            |offset: usize, reason: &str| OpenError::corrupt(&name, offset as u64, reason);
        self.check_header(&name, bytes, first_index)?;
        // The first segment may overlap the checkpoint; later ones must be contiguous.
        if first_index > self.next() {
            return Err(corrupt_at(0, "the log has a gap before this segment"));
        }

        let mut expected_index = first_index;
        let mut offset = FILE_HEADER;
        while let Some(record) = Record::decode(&bytes[offset..]) {
            if record.index != expected_index {
                return Err(corrupt_at(offset, "the record's index is wrong"));
            }

            let size = Record::size(record.payload.len());
            // Skip the records that the checkpoint already covers.
            if record.index > self.last {
                (self.last, self.term) = (record.index, record.term);
                self.log_bytes += size as u64;
                apply_record(record).map_err(|reason| corrupt_at(offset, &reason))?;
            }
            offset += size;
            expected_index += 1;
        }

        if let Some(oldest_reader) = Record::newer_format(&bytes[offset..]) {
            return Err(OpenError::TooNew { file: name, oldest_reader });
        }
        let torn = judge_tail(&bytes[offset..], expected_index, place)
            .map_err(|reason| corrupt_at(offset, reason))?;
        if self.last >= expected_index {
            return Err(corrupt_at(offset, "acknowledged records are missing"));
        }
        Ok(End { offset, torn })
    }

    fn check_header(&mut self, name: &str, bytes: &[u8], first: u64) -> Result<(), OpenError> {
        let header = FileHeader::decode(bytes, self.magic)
            .map_err(|error| OpenError::header(name, error))?;
        if header.index != first {
            return Err(OpenError::corrupt(name, 32, "the index does not match the file name"));
        }
        if *self.identity.get_or_insert(header.identity) != header.identity {
            return Err(OpenError::corrupt(name, 16, "another cluster or member wrote this file"));
        }
        Ok(())
    }
}

impl LogEnd {
    /// Opens the last segment for appending, after truncating a torn write.
    pub(crate) fn open(self, disk: Arc<dyn Disk>, segment_bytes: u64) -> Result<Log, OpenError> {
        let Self { records, segments, end } = self;
        let name = segment_name(segments[segments.len() - 1]);

        let open = || {
            let mut file = disk.open(&name)?;
            if end.torn == Torn::Yes {
                tracing::warn!(name, offset = end.offset, "truncating an incomplete write");
                let rest = usize::try_from(file.len()?).map_err(io::Error::other)? - end.offset;
                file.write_at(end.offset as u64, &vec![0; rest])?;
                file.sync_data()?;
            }
            Segment::open(file, end.offset as u64)
        };
        let segment = open().map_err(io_error(&name))?;

        Ok(Log {
            disk,
            magic: records.magic,
            identity: records.identity.expect("a file was read"),
            segment_bytes,
            segments,
            segment,
            spare: Spare::Due,
            next: records.last + 1,
            term: records.term,
        })
    }
}

/// Classifies the bytes after the last valid record as zeros, a torn write or corruption.
/// `expected` is the next index.
fn judge_tail(tail: &[u8], expected: u64, place: Place) -> Result<Torn, &'static str> {
    if tail.iter().all(|&byte| byte == 0) {
        return Ok(Torn::No);
    }
    let proof = |record: Record<'_>| record.index > expected && record.committed >= expected;
    let damaged =
        (8..tail.len()).step_by(8).any(|at| Record::decode(&tail[at..]).is_some_and(proof));
    if damaged || place == Place::Inner {
        return Err("an acknowledged record is damaged");
    }
    Ok(Torn::Yes)
}

/// The bytes of segments, one after the other.
fn read_ahead(disk: Arc<dyn Disk>, segments: &[u64]) -> io::Result<ReadAheadThread> {
    let mut names = Vec::from(segments).into_iter().map(segment_name);
    ReadAheadThread::begin(move |bytes| {
        let name = names.next()?;
        let mut read = || {
            let mut file = disk.open(&name)?;
            let len = usize::try_from(file.len()?).map_err(io::Error::other)?;
            file.direct()?;
            file.read_at(0, bytes.room(len))
        };
        Some(read())
    })
}

pub(crate) fn io_error(file: &str) -> impl FnOnce(io::Error) -> OpenError {
    let file = file.to_owned();
    move |source| OpenError::Io { file, source }
}

impl OpenError {
    pub(crate) fn corrupt(file: &str, offset: u64, what: &str) -> Self {
        Self::Corrupt { file: file.into(), offset, what: what.into() }
    }

    pub(crate) fn header(file: &str, error: HeaderError) -> Self {
        match error {
            HeaderError::TooNew(oldest_reader) => Self::TooNew { file: file.into(), oldest_reader },
            HeaderError::Damaged(what) => Self::corrupt(file, 0, what),
        }
    }
}
