//! The background job that writes history from memory to the archive.

use std::io;
use std::sync::{Arc, RwLock};
use std::time::Instant;

use knarr_mvcc_core::{Authors, Item, Keyspace, Mark, Piece, Revision, Selection};

use super::Archive;
use super::series::{Added, Series};
use crate::checkpoint::write_item;
use crate::io_throttle::Pace;
use crate::store::read_lock;

/// A job that archives history. It reads the keyspace in short steps, so any thread may
/// [`ArchiveJob::run`] it while the store keeps serving.
#[derive(Debug)]
pub struct ArchiveJob {
    pub(crate) archive: Arc<Archive>,
    pub(crate) keyspace: Arc<RwLock<Keyspace>>,
    /// The bytes of history that stay in memory without being archived.
    pub(crate) budget: usize,
    pub(crate) pace: Pace,
}

impl ArchiveJob {
    /// Writes and syncs part of the history that is due for eviction.
    ///
    /// # Errors
    /// A disk error; unwritten history stays in memory.
    pub fn run(self) -> io::Result<()> {
        let Archive { config, changes, renewals } = &*self.archive;
        let Some(prefix) = config.renewals.map(|renewals| renewals.prefix.as_bytes()) else {
            self.append(changes, Selection::All)?;
            return changes.trim_to(config.bytes);
        };

        // Archive the series that lags, since eviction waits for it. After a crash it may be
        // either.
        if changes.end() <= renewals.end() {
            self.append(changes, Selection::WithoutRenewals(prefix))?;
        }
        if renewals.end() < changes.end() {
            self.append(renewals, Selection::Renewals(prefix))?;
        }

        changes.trim_to(config.bytes.saturating_sub(renewals.bytes()))?;
        if self.archive.bytes() > config.bytes.saturating_add(config.file_bytes()) {
            changes.retire(None, config.bytes.saturating_sub(renewals.bytes()))?;
        }
        Ok(())
    }

    fn append(&self, series: &Series, select: Selection<'_>) -> io::Result<()> {
        let mut unarchived_bytes = read_lock(&self.keyspace).history_bytes();
        let mut work_started_at = Instant::now();

        series.append(|after, out| {
            self.pace.throttle(work_started_at);
            let keyspace = read_lock(&self.keyspace);
            // A change is due once it is compacted, or exceeds the memory budget.
            let is_next_compacted = after.0 + 1 < keyspace.compacted().0;
            if unarchived_bytes <= self.budget && !is_next_compacted {
                return None;
            }

            let piece = keyspace.piece(after, self.pace.piece(), select)?;
            let began = write_piece(&keyspace, after, &piece, out);
            unarchived_bytes = unarchived_bytes.saturating_sub(piece.weight);
            work_started_at = Instant::now();
            Some(Added { upto: piece.upto, began })
        })
    }
}

/// Encodes a piece's time marks, authors and changes. Returns the time of its first change.
fn write_piece(
    keyspace: &Keyspace,
    after: Revision,
    piece: &Piece<'_>,
    out: &mut Vec<u8>,
) -> Option<u64> {
    let marks = keyspace.marks();
    let mut write_mark = |mark: Mark| write_item(out, |out| Item::Mark(mark).encode_to(out));

    // Of the marks before the piece, only the latest is written.
    let mut preceding = None::<Mark>;
    for next in marks.iter().take_while(|mark| mark.revision < piece.upto) {
        if next.revision < after {
            preceding = Some(next);
        } else {
            if let Some(mark) = preceding.take() {
                write_mark(mark);
            }
            write_mark(next);
        }
    }
    if let Some(mark) = preceding {
        write_mark(mark);
    }

    // Only those of the selected changes: the authors of renewals expire with them.
    let mut authors = Authors::default();
    for change in &piece.changes {
        if let Some(author) = keyspace.authors().of(change.revision()) {
            authors.record(change.revision(), author);
        }
    }
    for author in authors.between(after, piece.upto).map(Item::Author) {
        write_item(out, |out| author.encode_to(out));
    }

    if let Some(omitted) = piece.omitted.clone() {
        write_item(out, |out| Item::Omitted(omitted).encode_to(out));
    }
    piece.changes.iter().for_each(|change| write_item(out, |out| change.encode_to(out)));
    marks.time_of(piece.first)
}
