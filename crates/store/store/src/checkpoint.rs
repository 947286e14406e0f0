//! Checkpoints: the full state in one file, which allows the log before it to be deleted.
//!
//! A checkpoint is written under a temporary name, synced and renamed, and the directory is synced;
//! only then may the log be truncated. The file is a header and records as in the log: each payload
//! is a run of items, each with a 4-byte length prefix; an empty payload ends the file.
//!
//! A checkpoint is a point-in-time view, but is read in short steps while writes continue, as by
//! [`Items`].

use std::io;
use std::sync::Arc;
use std::time::Instant;

use knarr_mvcc_core::{Item, Keyspace, Restore};

use crate::append::Appender;
use crate::config::{Identity, StoreConfig};
use crate::disk::{Disk, DiskFile};
use crate::error::OpenError;
use crate::io_throttle::{Pace, SYNC_EVERY};
use crate::items::Items;
use crate::log::{TEMPORARY, parse_indexed};
use crate::read_ahead::ReadAheadThread;
use crate::record::{FILE_HEADER, FileHeader, INDEX_OFFSET, Magic, RECORD_HEADER, Record};

const CHECKPOINT: &str = "checkpoint-";
/// A record is closed once its payload is this long.
const CHUNK: usize = 64 << 10;
/// The read size, in bytes.
const PIECE: usize = 1 << 20;

/// The file name of the checkpoint at an index.
pub(crate) fn checkpoint_name(index: u64) -> String {
    format!("{CHECKPOINT}{index:016x}")
}

/// Parses the index from a checkpoint's file name.
pub(crate) fn parse_checkpoint(name: &str) -> Option<u64> {
    parse_indexed(name, CHECKPOINT)
}

/// A job that writes a checkpoint. It reads the keyspace in short steps, so any thread may
/// [`CheckpointJob::run`] it while the store keeps serving.
#[derive(Debug)]
pub struct CheckpointJob {
    disk: Arc<dyn Disk>,
    identity: Identity,
    term: u64,
    items: Items,
    pace: Pace,
    /// The index of a checkpoint that is not to be replaced.
    kept: Option<u64>,
}

impl CheckpointJob {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        identity: Identity,
        term: u64,
        items: Items,
        pace: Pace,
    ) -> Self {
        Self { disk, identity, term, items, pace, kept: None }
    }

    /// Leaves an existing checkpoint at this index as it is. Its replacement could have other
    /// bytes, and a member that is receiving it would then get pieces of both.
    pub(crate) fn keeping(self, index: Option<u64>) -> Self {
        Self { kept: index, ..self }
    }

    /// Writes and syncs the file, and returns its log index.
    ///
    /// # Errors
    /// A disk error; the log is unchanged, and a later checkpoint may succeed.
    pub fn run(mut self) -> io::Result<u64> {
        let index = self.items.meta().index;
        if self.kept == Some(index) && self.disk.list()?.contains(&checkpoint_name(index)) {
            return Ok(index);
        }

        let temporary = format!("{TEMPORARY}checkpoint");
        let done = self.write(&temporary).and_then(|()| {
            self.disk.rename(&temporary, &checkpoint_name(index))?;
            self.disk.sync_dir()
        });
        if done.is_err() {
            // Best effort, to free the space. The first error is the one reported.
            let _ = self.disk.remove(&temporary);
        }
        done.map(|()| index)
    }

    fn write(&mut self, temporary: &str) -> io::Result<()> {
        let mut out = Output::new(self.disk.create(temporary)?)?;
        let identity = self.identity;
        let index = self.items.meta().index;
        let header = FileHeader { magic: Magic::Checkpoint, identity, index };
        out.file.put().extend_from_slice(&header.encode());

        let mut record_start = Record::begin(out.file.put());
        let mut record_number = 1;
        for item in &mut self.items {
            let bytes = out.file.put();
            write_item(bytes, |out| item.encode_to(out));
            if bytes.len() - record_start >= CHUNK {
                Record::seal(bytes, record_start, record_number, self.term, 0);
                record_number += 1;
                out.throttle(&self.pace)?;
                record_start = Record::begin(out.file.put());
            }
        }

        let bytes = out.file.put();
        let has_unsealed_items = bytes.len() > record_start + RECORD_HEADER;
        if has_unsealed_items {
            Record::seal(bytes, record_start, record_number, self.term, 0);
            record_number += 1;
            record_start = Record::begin(bytes);
        }
        // An empty record marks the end.
        Record::seal(bytes, record_start, record_number, self.term, 0);

        out.file.write()?;
        out.file.sync()
    }
}

/// Adds an item to a payload.
pub(crate) fn write_item(payload: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    let start = payload.len() + 4;
    payload.resize(start, 0);
    encode(payload);
    let len = (payload.len() - start) as u32;
    payload[start - 4..start].copy_from_slice(&len.to_le_bytes());
}

/// A checkpoint file that is written in throttled pieces.
struct Output {
    file: Appender,
    /// The number of durable bytes.
    synced: u64,
    /// The start time of the current piece.
    start: Instant,
}

impl Output {
    fn new(file: Box<dyn DiskFile>) -> io::Result<Self> {
        Ok(Self { file: Appender::open(file, 0)?, synced: 0, start: Instant::now() })
    }

    /// Once a full piece is buffered, writes it and pauses for throttling.
    fn throttle(&mut self, pace: &Pace) -> io::Result<()> {
        if self.file.pending() >= pace.piece() {
            self.file.write()?;
            if self.file.end() - self.synced >= SYNC_EVERY {
                self.file.sync()?;
                self.synced = self.file.end();
            }
            pace.throttle(self.start);
            self.start = Instant::now();
        }
        Ok(())
    }
}

/// The content of a checkpoint.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) keyspace: Keyspace,
    pub(crate) identity: Identity,
    pub(crate) term: u64,
}

/// Loads a checkpoint one record at a time, because it may be as large as the memory.
pub(crate) fn load(disk: &dyn Disk, index: u64, config: &StoreConfig) -> Result<Loaded, OpenError> {
    let budget = config.memory_bytes;
    // Allow for everything that this budget admits, and for history that awaits archiving.
    let limit = budget.saturating_add(budget / 8).saturating_add(8 * config.history_bytes);

    let name = checkpoint_name(index);
    let failed = |source| OpenError::Io { file: name.clone(), source };
    let damaged = |offset: u64, reason: &str| OpenError::corrupt(&name, offset, reason);

    let file = disk.open(&name).map_err(failed)?;
    let mut input = Input::open(file).map_err(failed)?;
    let header = input.take(FILE_HEADER).map_err(failed)?;
    let header = FileHeader::decode(header, Magic::Checkpoint)
        .map_err(|error| OpenError::header(&name, error))?;
    if header.index != index {
        return Err(damaged(INDEX_OFFSET as u64, "the index does not match the file name"));
    }

    let mut restore = Restore::new();
    for number in 1.. {
        let offset = input.offset;
        let record = input.record().map_err(failed)?.filter(|record| record.index == number);
        let record = record.ok_or_else(|| damaged(offset, "the record's checksum is wrong"))?;

        if !record.payload.is_empty() {
            let push = |item| restore.push(item).map_err(|error| error.to_string());
            read_items(record.payload, push).map_err(|reason| damaged(offset, &reason))?;
            if restore.held_bytes() > limit {
                return Err(OpenError::TooLarge { file: name, budget });
            }
            continue;
        }

        // An empty record ends the file.
        let term = record.term;
        let keyspace = restore.finish().map_err(|error| damaged(offset, &error.to_string()))?;
        if keyspace.index() != index {
            return Err(damaged(FILE_HEADER as u64, "the state does not match the file name"));
        }
        return Ok(Loaded { keyspace, identity: header.identity, term });
    }
    unreachable!("a file has an end")
}

/// A buffered sequential reader of a file.
struct Input {
    pieces: ReadAheadThread,
    /// The read buffer. `bytes[at..]` is unconsumed, and starts at `offset` in the file.
    bytes: Vec<u8>,
    at: usize,
    offset: u64,
}

impl Input {
    fn open(mut file: Box<dyn DiskFile>) -> io::Result<Self> {
        let len = file.len()?;
        file.direct()?;
        let mut offsets = (0..len).step_by(PIECE);
        let pieces = ReadAheadThread::begin(move |piece| {
            let offset = offsets.next()?;
            let size = (len - offset).min(PIECE as u64) as usize;
            Some(file.read_at(offset, piece.room(size)))
        })?;
        Ok(Self { pieces, bytes: Vec::new(), at: 0, offset: 0 })
    }

    /// The next `len` bytes, or fewer at the end of the file. Does not advance.
    fn peek(&mut self, len: usize) -> io::Result<&[u8]> {
        while self.bytes.len() - self.at < len {
            let Some(piece) = self.pieces.next()? else { break };
            self.bytes.drain(..self.at);
            self.at = 0;
            self.bytes.extend_from_slice(piece);
        }
        Ok(&self.bytes[self.at..self.bytes.len().min(self.at + len)])
    }

    /// Consumes the next `len` bytes, or fewer at the end of the file.
    fn take(&mut self, len: usize) -> io::Result<&[u8]> {
        let taken = self.peek(len)?.len();
        self.at += taken;
        self.offset += taken as u64;
        Ok(&self.bytes[self.at - taken..self.at])
    }

    /// The next record, if a valid one is there.
    fn record(&mut self) -> io::Result<Option<Record<'_>>> {
        let header = self.peek(RECORD_HEADER)?.first_chunk::<RECORD_HEADER>();
        let Some(size) = header.map(Record::size_from) else { return Ok(None) };
        Ok(Record::decode(self.take(size)?))
    }
}

/// Reads the items of a payload.
fn read_items(
    payload: &[u8],
    mut take: impl FnMut(Item) -> Result<(), String>,
) -> Result<(), String> {
    split_items(payload, |item| take(Item::decode(item).map_err(|error| error.to_string())?))
}

/// Calls `take` with each encoded item of a payload.
pub(crate) fn split_items(
    mut payload: &[u8],
    mut take: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), String> {
    while let Some((len, rest)) = payload.split_first_chunk::<4>() {
        let len = u32::from_le_bytes(*len) as usize;
        let (item, rest) = rest.split_at_checked(len).ok_or("an item is truncated")?;
        take(item)?;
        payload = rest;
    }
    if payload.is_empty() { Ok(()) } else { Err("an item is truncated".into()) }
}
