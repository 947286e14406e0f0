//! Rewrites complete files without the values that [`Trim`] chooses.
//!
//! The new file has the same records, and replaces the old one by a rename. It is always shorter,
//! by which a reader, also in another process, knows that its offsets are outdated.

use std::io;
use std::sync::Arc;

use knarr_mvcc_core::{Event, Item, Revision, Tally, Trim};

use super::{HistoryFile, Series, temporary};
use crate::checkpoint::{split_items, write_item};
use crate::io_throttle::SYNC_EVERY;
use crate::record::Record;

/// Trimmed files are small, so the size limit does not bound their number.
const MAX_FILES: usize = 16_384;

impl Series {
    /// Trims or else removes files until they have at most `limit` bytes, if the series trims.
    pub(in crate::archive) fn trim_to(&self, limit: u64) -> io::Result<()> {
        if !self.config.trims_writers {
            return Ok(());
        }

        // Counting all files only when they are needed would hold up the archive, and so writes.
        if self.bytes() > limit / 2 {
            self.count_next();
        }

        while self.bytes() > limit || self.lock().entries.len() > MAX_FILES {
            let has_trimmed = self.bytes() > limit && self.trim_one(limit)?;
            if !has_trimmed && !self.shed()? {
                break;
            }
        }
        Ok(())
    }

    /// Counts the values of a complete file. Returns whether there was one left.
    fn count_next(&self) -> bool {
        let files = self.lock();
        let uncounted = files.entries.iter().rev().skip(1).find(|entry| entry.tally.is_none());
        let Some(entry) = uncounted.cloned() else { return false };
        drop(files);

        let tally = self.count(&entry).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read a history file; it will not be trimmed");
            Tally::default()
        });
        self.set_tally(&entry, Some(tally));
        true
    }

    fn set_tally(&self, entry: &HistoryFile, tally: Option<Tally>) {
        if let Some(current) = self.lock().entries.iter_mut().find(|it| it.after == entry.after) {
            current.tally = tally.map(Arc::new);
        }
    }

    fn count(&self, entry: &HistoryFile) -> io::Result<Tally> {
        let mut reader = self.reader(entry.clone()).map_err(io::Error::other)?;
        let mut tally = Tally::default();
        while let Some(chunk) = reader.read_chunk(&mut |_, _| true).map_err(io::Error::other)? {
            chunk.events.iter().for_each(|event| tally.add(event));
        }
        Ok(tally)
    }

    /// Returns whether a file has become smaller.
    fn trim_one(&self, limit: u64) -> io::Result<bool> {
        while self.count_next() {}
        let entries = self.lock().entries.clone();
        let files: Vec<_> =
            entries.iter().map_while(|entry| Some((entry.tally.as_deref()?, entry.len))).collect();
        let Some(trim) = Trim::choose(&files, limit) else { return Ok(false) };

        let entry = &entries[trim.file];
        let result = self.write_trimmed(entry, &trim).and_then(|new| self.replace(entry, new));
        if result.is_err() {
            // If the file is damaged, the next count leaves it out.
            self.set_tally(entry, None);
            // The next start removes it otherwise.
            self.disk.remove(&temporary()).ok();
        }
        result.map(|()| true)
    }

    /// Writes the [`temporary`] file, durably, and returns its entry.
    fn write_trimmed(&self, old: &HistoryFile, trim: &Trim) -> io::Result<HistoryFile> {
        let mut reader = self.reader(old.clone()).map_err(io::Error::other)?;
        let mut file = self.begin_temporary(old)?;
        let mut entry = HistoryFile::new(self.prefix, old.after, old.begins, 0);
        let mut tally = Tally::default();
        let mut bytes = Vec::new();
        let mut unsynced = 0;

        while reader.offset < reader.entry.len {
            let damaged = reader.damaged(reader.offset);
            let record = reader.record().map_err(io::Error::other)?;
            let record = record.ok_or_else(|| io::Error::other(damaged))?;

            bytes.clear();
            rewrite(&record, &mut bytes, |event| {
                trim.apply(event);
                tally.add(event);
            })?;
            entry.note_record(Revision(record.term), file.end());
            reader.offset += Record::size(record.payload.len()) as u64;

            file.put().extend_from_slice(&bytes);
            unsynced += file.write()?;
            // A sync of the log would wait for all of it.
            if unsynced >= SYNC_EVERY {
                file.sync()?;
                unsynced = 0;
            }
        }

        file.sync()?;
        Ok(HistoryFile { len: file.end(), tally: Some(Arc::new(tally)), ..entry })
    }

    /// Gives the [`temporary`] file the name of `old`, unless that has been removed meanwhile.
    fn replace(&self, old: &HistoryFile, new: HistoryFile) -> io::Result<()> {
        let mut files = self.lock();
        let Some(entry) = files.entries.iter_mut().find(|it| it.after == old.after) else {
            return self.disk.remove(&temporary());
        };

        self.disk.rename(&temporary(), &old.name())?;
        *entry = new;
        drop(files);
        self.disk.sync_dir()
    }
}

/// Encodes a record again, after `edit` has seen each of its changes.
fn rewrite(
    record: &Record<'_>,
    out: &mut Vec<u8>,
    mut edit: impl FnMut(&mut Event),
) -> io::Result<()> {
    let start = Record::begin(out);
    let copied = split_items(record.payload, |bytes| {
        let mut item = Item::decode(bytes).map_err(|error| error.to_string())?;
        if let Item::Past(event) = &mut item {
            edit(event);
        }
        write_item(out, |out| item.encode_to(out));
        Ok(())
    });
    copied.map_err(io::Error::other)?;

    Record::seal(out, start, record.index, record.term, record.committed);
    Ok(())
}
