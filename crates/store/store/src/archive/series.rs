//! One series of history files: appending, retention and reading.
//!
//! `<prefix><first revision>` is a header and records as in the log. Each payload is a run of items
//! as in a checkpoint: the time marks and the authors, then the changes with their previous
//! values. A record covers the revisions above its term, up to its index.

mod trim;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use knarr_mvcc_core::{Authors, Event, Item, Marks, Omitted, Revision, Tally};
use knarr_os::sync::lock;

use super::{Access, BEGINNING};
use crate::append::Appender;
use crate::checkpoint::split_items;
use crate::config::{ArchiveConfig, Identity};
use crate::disk::{Disk, DiskFile};
use crate::error::PastError;
use crate::io_throttle::SYNC_EVERY;
use crate::log::{TEMPORARY, parse_indexed};
use crate::record::{FILE_HEADER, FileHeader, Magic, RECORD_HEADER, Record};

/// The minimum distance between entries of a file's offset table, in bytes.
const OFFSET_EVERY: u64 = 128 << 10;

/// Decides by revision and key whether a change is decoded.
pub(super) type ChangeFilter<'a> = &'a mut dyn FnMut(Revision, &[u8]) -> bool;

/// The identity in a history file's header.
pub(crate) fn identity_of(file: &[u8]) -> Option<Identity> {
    FileHeader::decode(file, Magic::History).ok().map(|header| header.identity)
}

/// The name of a file until it is complete.
fn temporary() -> String {
    format!("{TEMPORARY}hist")
}

/// Consecutive history files, for one writer and any number of readers.
#[derive(Debug)]
pub(super) struct Series {
    disk: Arc<dyn Disk>,
    identity: Identity,
    /// The prefix of the file names.
    prefix: &'static str,
    config: ArchiveConfig,
    files: Mutex<Files>,
}

/// The durable files of a series.
#[derive(Debug)]
struct Files {
    /// Oldest first, without gaps between them.
    entries: Vec<HistoryFile>,
    /// All history up to this revision is in the files, or expired.
    end: Revision,
}

#[derive(Clone, Debug)]
struct HistoryFile {
    prefix: &'static str,
    /// The file begins after this revision.
    after: Revision,
    /// The time of its first change, if known.
    begins: Option<u64>,
    len: u64,
    /// A sparse index of records: the revision after which each begins, and its offset.
    offsets: Arc<Vec<(Revision, u64)>>,
    /// The bytes of its values, once it is complete and they are counted.
    tally: Option<Arc<Tally>>,
}

/// The decoded changes of one record.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    after: Revision,
    pub(super) upto: Revision,
    pub(super) marks: Marks,
    pub(super) authors: Authors,
    /// The changes that passed the filter.
    pub(super) events: Vec<Event>,
    pub(super) omitted: Option<Omitted>,
    /// The revision of its first change, before filtering.
    first: Option<Revision>,
}

impl Series {
    /// Opens the series. The in-memory history begins after `floor`.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        identity: Identity,
        (prefix, config): (&'static str, ArchiveConfig),
        floor: Revision,
        access: Access,
    ) -> io::Result<Self> {
        let files = Mutex::new(Files { entries: Vec::new(), end: floor });
        let series = Self { disk, identity, prefix, config, files };

        let mut first_revisions: Vec<Revision> =
            series.disk.list()?.iter().filter_map(|name| series.parse(name)).collect();
        first_revisions.sort_unstable();
        let last = first_revisions.last().copied();

        for first in first_revisions {
            let tail_access = if Some(first) == last { Some(access) } else { None };
            match series.scan(first, tail_access) {
                Ok((entry, end, torn_bytes)) => {
                    if torn_bytes > 0 && tail_access == Some(Access::Owner) {
                        series.cut(&entry, torn_bytes)?;
                    }
                    series.lock().join(entry, end);
                }
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to read the history archive; older history is lost"
                    );
                    series.lock().entries.clear();
                }
            }
        }

        // A series that does not reach the in-memory history has a gap, and starts anew.
        series.restart_if_behind(floor);
        Ok(series)
    }

    fn restart_if_behind(&self, floor: Revision) {
        let mut files = self.lock();
        if !files.entries.is_empty() && files.end >= floor {
            return;
        }

        if let Some(last) = files.entries.last() {
            let error = PastError::Damaged { file: last.name(), offset: last.len };
            tracing::warn!(
                %error,
                floor = floor.0,
                "the history archive is damaged; older history is lost"
            );
        }
        *files = Files { entries: Vec::new(), end: floor };
    }

    /// Returns a file's entry, its last revision and the length of its torn tail. Only in the last
    /// file is every byte verified.
    fn scan(
        &self,
        first: Revision,
        tail_access: Option<Access>,
    ) -> Result<(HistoryFile, Revision, u64), PastError> {
        let after = first.previous();
        let mut entry = HistoryFile::new(self.prefix, after, None, 0);
        let (mut reader, len) = self.open_file(entry.clone())?;
        reader.entry.len = len;
        reader.check_header(self.identity)?;
        // The first chunk gives the time at which the file begins.
        let chunk = reader.read_chunk(&mut |_, _| false).ok().flatten();
        let begins = chunk.and_then(|chunk| chunk.began(after));

        reader.offset = FILE_HEADER as u64;
        let mut end = after;
        while let Some(((record_after, record_upto), size)) = reader.peek_header()? {
            let is_contiguous = record_after == end;
            let is_last_file = tail_access.is_some();
            if !is_contiguous || (is_last_file && reader.record()?.is_none()) {
                break;
            }

            entry.note_record(end, reader.offset);
            end = record_upto;
            reader.offset += size;
        }

        let offset = reader.offset;
        let torn = if reader.is_zero_from(offset)? { 0 } else { len - offset };
        Ok((HistoryFile { begins, len: offset, ..entry }, end, torn))
    }

    /// Zeroes a torn write, so that its remains cannot look valid after later records.
    fn cut(&self, entry: &HistoryFile, torn: u64) -> io::Result<()> {
        let file = entry.name();
        let offset = entry.len;
        tracing::warn!(file, offset, "truncating the history archive; the rest will be rewritten");
        let mut file = self.disk.open(&file)?;
        let torn = usize::try_from(torn).map_err(io::Error::other)?;
        file.write_at(offset, &vec![0; torn])?;
        file.sync_data()
    }

    /// Parses the first revision from a file name.
    fn parse(&self, name: &str) -> Option<Revision> {
        parse_indexed(name, self.prefix).map(Revision)
    }

    fn lock(&self) -> MutexGuard<'_, Files> {
        lock(&self.files)
    }

    /// All history up to this revision is archived or expired.
    pub(super) fn end(&self) -> Revision {
        self.lock().end
    }

    /// The oldest revision that can be reconstructed, if the in-memory history begins at the
    /// series' end.
    pub(super) fn oldest(&self) -> Option<Revision> {
        self.lock().entries.first().map(|entry| entry.after)
    }

    /// Bytes of all files.
    pub(super) fn bytes(&self) -> u64 {
        self.lock().entries.iter().map(|entry| entry.len).sum()
    }

    /// Moves the start of an empty series to a later revision. Changes nothing on disk.
    pub(super) fn skip_to(&self, revision: Revision) {
        let mut files = self.lock();
        debug_assert!(files.entries.is_empty(), "a series has no gaps");
        files.end = revision;
    }

    /// Whether one of its files has been deleted.
    pub(super) fn is_missing(&self, name: &str) -> bool {
        self.disk.open(name).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Discards the existing history; the series restarts after `floor`.
    pub(super) fn reset(&self, floor: Revision) -> io::Result<()> {
        *self.lock() = Files { entries: Vec::new(), end: floor };
        self.remove_before(Revision(u64::MAX))
    }

    /// Appends the records that `fill_record` fills, and makes them durable with one sync.
    pub(super) fn append(
        &self,
        mut fill_record: impl FnMut(Revision, &mut Vec<u8>) -> Option<Added>,
    ) -> io::Result<()> {
        let mut after = self.end();
        let mut bytes = Vec::new();
        let mut written = 0;
        let mut tail: Option<(HistoryFile, Appender)> = None;

        while written < SYNC_EVERY && tail.as_ref().is_none_or(|(entry, _)| !self.is_long(entry)) {
            bytes.clear();
            let start = Record::begin(&mut bytes);
            let Some(added) = fill_record(after, &mut bytes) else { break };
            Record::seal(&mut bytes, start, added.upto.0, after.0, after.0);

            let (entry, file) = match &mut tail {
                Some(tail) => tail,
                None => {
                    let entry = self.current(added.began, after)?;
                    let file = Appender::open(self.disk.open(&entry.name())?, entry.len)?;
                    tail.insert((entry, file))
                }
            };

            entry.note_record(after, entry.len);
            file.put().extend_from_slice(&bytes);
            written += file.write()?;
            entry.len = file.end();
            after = added.upto;
        }

        let Some((entry, mut file)) = tail else { return Ok(()) };
        file.sync()?;

        let mut files = self.lock();
        if let Some(last) = files.entries.last_mut() {
            *last = entry;
        }
        files.end = after;
        Ok(())
    }

    fn is_long(&self, entry: &HistoryFile) -> bool {
        entry.len > self.config.file_bytes()
    }

    /// The file to append to: a new one if the last has reached its size or age limit.
    fn current(&self, begins: Option<u64>, after: Revision) -> io::Result<HistoryFile> {
        let last = self.lock().entries.last().cloned();
        let age = |file: &HistoryFile| begins.unwrap_or(0).saturating_sub(file.begins.unwrap_or(0));
        let is_full =
            |file: &HistoryFile| self.is_long(file) || age(file) > self.config.file_age_ms();
        if let Some(mut last) = last.filter(|last| !is_full(last)) {
            let has_no_records = last.len == FILE_HEADER as u64;
            if has_no_records {
                last.begins = begins;
            }
            return Ok(last);
        }

        let entry = HistoryFile::new(self.prefix, after, begins, FILE_HEADER as u64);
        self.create(&entry)?;
        self.lock().entries.push(entry.clone());
        let max_bytes = if self.config.trims_writers { u64::MAX } else { self.config.bytes };
        self.retire(begins, max_bytes)?;
        Ok(entry)
    }

    fn create(&self, entry: &HistoryFile) -> io::Result<()> {
        self.begin_temporary(entry)?.sync()?;
        self.disk.rename(&temporary(), &entry.name())?;
        self.disk.sync_dir()
    }

    /// Creates the [`temporary`] file, with the header of `entry`.
    fn begin_temporary(&self, entry: &HistoryFile) -> io::Result<Appender> {
        let index = entry.after.next().0;
        let header = FileHeader { magic: Magic::History, identity: self.identity, index };

        let mut file = Appender::open(self.disk.create(&temporary())?, 0)?;
        file.put().extend_from_slice(&header.encode());
        file.write()?;
        Ok(file)
    }

    /// Removes the files that are too old or beyond `max_bytes`, and those before a gap.
    pub(super) fn retire(&self, now: Option<u64>, max_bytes: u64) -> io::Result<()> {
        let mut files = self.lock();
        let bytes = |files: &Files| files.entries.iter().map(|v| v.len).sum::<u64>();
        while let [_, second, ..] = &files.entries[..] {
            let age = now.unwrap_or(0).saturating_sub(second.begins.unwrap_or(u64::MAX));
            if bytes(&files) <= max_bytes && age <= self.config.age_ms() {
                break;
            }
            files.entries.remove(0);
        }
        let keep = files.entries.first().map_or(files.end, |entry| entry.after);
        drop(files);
        self.remove_before(keep)
    }

    /// Frees disk space by removing the oldest file, unless it is the only one. Returns whether it
    /// did.
    pub(super) fn shed(&self) -> io::Result<bool> {
        let mut files = self.lock();
        if files.entries.len() < 2 {
            return Ok(false);
        }
        files.entries.remove(0);
        let keep = files.entries[0].after;
        drop(files);
        self.remove_before(keep).map(|()| true)
    }

    fn remove_before(&self, keep: Revision) -> io::Result<()> {
        for name in self.disk.list()? {
            if self.parse(&name).is_some_and(|first| first <= keep) {
                self.disk.remove(&name)?;
            }
        }
        self.disk.sync_dir()
    }

    /// A reader of a file, and the file's current length.
    fn open_file(&self, entry: HistoryFile) -> Result<(Reader, u64), PastError> {
        let name = entry.name();
        let failed = |error| PastError::io(&name, &error);
        let file = self.disk.open(&name).map_err(failed)?;
        let len = file.len().map_err(failed)?;
        Ok((Reader { file, entry, offset: FILE_HEADER as u64, bytes: Vec::new() }, len))
    }

    /// A reader of a file. One that has become shorter was trimmed, and is indexed again.
    fn reader(&self, mut entry: HistoryFile) -> Result<Reader, PastError> {
        loop {
            let (reader, len) = self.open_file(entry)?;
            if len >= reader.entry.len {
                return Ok(reader);
            }
            (entry, ..) = self.scan(reader.entry.after.next(), None)?;
        }
    }

    /// The names of the files, oldest first.
    pub(super) fn names(&self) -> Vec<String> {
        self.lock().entries.iter().map(HistoryFile::name).collect()
    }

    /// The durable part of a file; `None` if it was removed.
    pub(super) fn bytes_of(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let entry = self.lock().entries.iter().find(|entry| entry.name() == name).cloned();
        let Some(entry) = entry else { return Ok(None) };
        let read = self.reader(entry).and_then(|mut reader| {
            reader.fill(0, reader.entry.len)?;
            Ok(reader.bytes)
        });
        match read {
            Err(_) if self.is_missing(name) => Ok(None),
            read => read.map(Some).map_err(io::Error::other),
        }
    }

    /// The chunks with changes after revision `after`.
    ///
    /// # Errors
    /// [`PastError::Gone`] if the series does not reach back that far.
    pub(super) fn chunks(&self, after: Revision) -> Result<Chunks<'_>, PastError> {
        let files = self.lock();
        let at = files.entries.partition_point(|entry| entry.after <= after);
        let Some(at) = at.checked_sub(1) else {
            let first = files.entries.first();
            let oldest = first.map_or(files.end, |entry| entry.after);
            return Err(PastError::Gone { oldest, since: first.and_then(|v| v.begins) });
        };
        let entries = files.entries[at..].to_vec();
        drop(files);
        Ok(Chunks { series: self, entries: entries.into_iter(), reader: None, after })
    }

    /// The nearest revision below `revision` after which a read can begin without skipping records.
    pub(super) fn seek_point_before(&self, revision: Revision) -> Option<Revision> {
        let files = self.lock();
        let file = files.entries.iter().rfind(|file| file.after < revision)?;
        let later = file.offsets.partition_point(|(after, _)| *after < revision);
        Some(file.offsets[..later].last().map_or(file.after, |(after, _)| *after))
    }

    /// The latest archived revision before a time.
    pub(super) fn before(&self, wall_ms: u64) -> Result<Option<Revision>, PastError> {
        let entries = self.lock().entries.clone();
        let has_begun = |file: &HistoryFile| file.begins.is_some_and(|begins| begins <= wall_ms);
        let Some(first) = entries.first() else { return Ok(None) };
        let entry = entries.iter().rfind(|file| has_begun(file)).unwrap_or(first);

        // Revisions before the first mark have no known time, unless the store began there.
        let mut is_time_known = entry.after <= BEGINNING;
        let mut revision = None;
        let mut chunks = self.chunks(entry.after)?;
        while let Some(chunk) = chunks.read(&mut |_, _| false)? {
            is_time_known |= chunk.marks.iter().next().is_some_and(|mark| mark.wall_ms <= wall_ms);
            revision = chunk.marks.before(wall_ms);
            if revision.is_some() {
                break;
            }
        }

        let gone = PastError::Gone { oldest: first.after, since: first.begins };
        if is_time_known { Ok(revision) } else { Err(gone) }
    }
}

impl Files {
    /// Adds the next file. Files before a gap are dropped.
    fn join(&mut self, entry: HistoryFile, end: Revision) {
        if !self.entries.is_empty() && entry.after != self.end {
            if let Some(last) = self.entries.last() {
                let error = PastError::Damaged { file: last.name(), offset: last.len };
                tracing::warn!(%error, "the history archive is damaged; older history is lost");
            }
            self.entries.clear();
        }
        self.entries.push(entry);
        self.end = end;
    }
}

impl HistoryFile {
    fn new(prefix: &'static str, after: Revision, begins: Option<u64>, len: u64) -> Self {
        Self { prefix, after, begins, len, offsets: Arc::default(), tally: None }
    }

    fn name(&self) -> String {
        format!("{}{:016x}", self.prefix, self.after.0 + 1)
    }

    /// Notes that the record at `offset` begins after a revision.
    fn note_record(&mut self, after: Revision, offset: u64) {
        if offset >= self.offsets.last().map_or(0, |last| last.1) + OFFSET_EVERY {
            Arc::make_mut(&mut self.offsets).push((after, offset));
        }
    }

    /// The offset at which to start reading to find the changes after revision `after`.
    fn seek(&self, after: Revision) -> u64 {
        let later = self.offsets.partition_point(|(begins, _)| *begins <= after);
        self.offsets[..later].last().map_or(FILE_HEADER as u64, |entry| entry.1)
    }
}

impl Chunk {
    /// The time of its first change.
    fn began(&self, after: Revision) -> Option<u64> {
        let firsts = self.first.into_iter().chain(self.omitted.as_ref().map(|it| it.first));
        self.marks.time_of(firsts.min().unwrap_or(after.next()))
    }
}

/// Reads chunks in order.
#[derive(Debug)]
pub(super) struct Chunks<'a> {
    series: &'a Series,
    entries: std::vec::IntoIter<HistoryFile>,
    reader: Option<Reader>,
    after: Revision,
}

impl Chunks<'_> {
    /// The next chunk; `None` at the end.
    pub(super) fn read(&mut self, wanted: ChangeFilter<'_>) -> Result<Option<Chunk>, PastError> {
        loop {
            if self.reader.is_none() {
                let Some(entry) = self.entries.next() else { return Ok(None) };
                let reader = self.series.reader(entry)?;
                self.reader = Some(Reader { offset: reader.entry.seek(self.after), ..reader });
            }
            let Some(reader) = &mut self.reader else { return Ok(None) };

            // Skip the records that end before the cursor, without reading their payload.
            while let Some(((after, upto), size)) = reader.peek_header()?
                && upto <= self.after
            {
                debug_assert!(after < upto, "a chunk covers something");
                reader.offset += size;
            }

            let offset = reader.offset;
            match reader.read_chunk(wanted)? {
                // The file before it has lost its end.
                Some(chunk) if chunk.after > self.after => return Err(reader.damaged(offset)),
                Some(chunk) => {
                    self.after = chunk.upto;
                    return Ok(Some(chunk));
                }
                None => self.reader = None,
            }
        }
    }
}

/// A sequential reader of one file.
#[derive(Debug)]
struct Reader {
    file: Box<dyn DiskFile>,
    entry: HistoryFile,
    offset: u64,
    bytes: Vec<u8>,
}

/// A chunk's revision range: above the first, up to and including the second.
type Covers = (Revision, Revision);

impl Reader {
    fn io(&self, error: &io::Error) -> PastError {
        PastError::io(&self.entry.name(), error)
    }

    fn damaged(&self, offset: u64) -> PastError {
        PastError::Damaged { file: self.entry.name(), offset }
    }

    fn fill(&mut self, offset: u64, len: u64) -> Result<(), PastError> {
        let len = usize::try_from(len).map_err(|_| self.damaged(offset))?;
        // Without optimisation, `resize` writes byte by byte and dominates a scan.
        self.bytes = vec![0; len];
        self.file.read_at(offset, &mut self.bytes).map_err(|error| self.io(&error))
    }

    fn check_header(&mut self, identity: Identity) -> Result<(), PastError> {
        self.fill(0, self.entry.len.min(FILE_HEADER as u64))?;
        let header = FileHeader::decode(&self.bytes, Magic::History);
        let fits = |h: &FileHeader| h.identity == identity && h.index == self.entry.after.0 + 1;
        header.ok().filter(fits).map(drop).ok_or_else(|| self.damaged(0))
    }

    /// The next record's revision range and size, from its header; `None` at the end.
    fn peek_header(&mut self) -> Result<Option<(Covers, u64)>, PastError> {
        let left = self.entry.len.saturating_sub(self.offset);
        if left < RECORD_HEADER as u64 {
            return Ok(None);
        }
        self.fill(self.offset, RECORD_HEADER as u64)?;
        let Some(header) = self.bytes.first_chunk::<RECORD_HEADER>() else { return Ok(None) };
        let (index, term, size) = Record::peek(header);
        let fits = index > term && size as u64 <= left;
        Ok(fits.then_some(((Revision(term), Revision(index)), size as u64)))
    }

    /// The next record, if it is intact. Does not advance.
    fn record(&mut self) -> Result<Option<Record<'_>>, PastError> {
        let Some((_, size)) = self.peek_header()? else { return Ok(None) };
        self.fill(self.offset, size)?;
        Ok(Record::decode(&self.bytes))
    }

    /// The next chunk; `None` at the end.
    fn read_chunk(&mut self, wanted: ChangeFilter<'_>) -> Result<Option<Chunk>, PastError> {
        if self.offset >= self.entry.len {
            return Ok(None);
        }

        let offset = self.offset;
        let damaged = self.damaged(offset);
        let Some(record) = self.record()? else { return Err(damaged) };
        let size = Record::size(record.payload.len());

        let mut chunk = Chunk {
            after: Revision(record.term),
            upto: Revision(record.index),
            ..Chunk::default()
        };
        let decoded = split_items(record.payload, |bytes| {
            if let Some((revision, key)) = Item::peek_past(bytes) {
                chunk.first.get_or_insert(revision);
                if !wanted(revision, key) {
                    return Ok(());
                }
            }

            match Item::decode(bytes).map_err(|error| error.to_string())? {
                Item::Omitted(omitted) => chunk.omitted = Some(omitted),
                Item::Mark(mark) => chunk.marks.push(mark),
                Item::Author(run) => chunk.authors.push(run),
                Item::Past(event) => chunk.events.push(event),
                _ => return Err("unexpected item in a history chunk".into()),
            }
            Ok(())
        });
        decoded.map_err(|_| damaged)?;

        self.offset += size as u64;
        Ok(Some(chunk))
    }

    fn is_zero_from(&mut self, offset: u64) -> Result<bool, PastError> {
        self.fill(offset, self.entry.len - offset)?;
        Ok(self.bytes.iter().all(|&byte| byte == 0))
    }
}

/// Changes that were added to a record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Added {
    pub(super) upto: Revision,
    /// The time of the first of them, if known.
    pub(super) began: Option<u64>,
}
