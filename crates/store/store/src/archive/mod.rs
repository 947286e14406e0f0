//! The history archive: files with the history that has been evicted from memory.
//!
//! The `hist-` files have every change but the [renewals](crate::Renewals), and record where those
//! were omitted. The `renewals-` files have these for a shorter time. A read that needs them merges
//! the two series, or fails: it never has a silent gap.
//!
//! The archive is derived from the log, off the write path, so nothing here may prevent startup:
//! damage is reported and loses only history. Invariant: nothing is evicted before it is durable
//! here, so the archive always reaches the history in memory (and that of every checkpoint).

mod job;
mod series;

use std::io;
use std::sync::Arc;

use knarr_mvcc_core::{
    AuthoredEvent, Event, EventBatch, KeyRange, ReverseBatch, Revision, Segment,
};

use crate::config::{ArchiveConfig, Identity};
use crate::disk::Disk;
use crate::error::PastError;
use crate::log::parse_indexed;
pub use job::ArchiveJob;
use series::Series;
pub(crate) use series::identity_of;

const CHANGES: &str = "hist-";
const RENEWALS: &str = "renewals-";
/// How many chunks one call reads before it returns.
const SCAN_LIMIT: usize = 64;

/// The revision of an empty store.
pub(crate) const BEGINNING: Revision = Revision(1);

pub(crate) fn is_history_file(name: &str) -> bool {
    [CHANGES, RENEWALS].into_iter().any(|prefix| parse_indexed(name, prefix).is_some())
}

/// Whether a directory is opened by its owner, or for read-only access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Owner,
    Reader,
}

/// A read's handling of [renewals](crate::Renewals) that are past their retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiredRenewals {
    /// It fails with [`PastError::RenewalsExpired`].
    Refuse,
    /// It continues without them.
    Skip,
}

/// The history files, for one writer and any number of readers.
#[derive(Debug)]
pub(crate) struct Archive {
    config: ArchiveConfig,
    changes: Series,
    /// Always read, but written only if the configuration has renewals.
    renewals: Series,
}

impl Archive {
    /// Opens the archive. The in-memory history begins after `floor`.
    pub(crate) fn open(
        disk: &Arc<dyn Disk>,
        identity: Identity,
        config: ArchiveConfig,
        floor: Revision,
        access: Access,
    ) -> io::Result<Self> {
        let open = |kind| Series::open(disk.clone(), identity, kind, floor, access);
        let changes = open((CHANGES, config))?;
        let renewals = open((RENEWALS, config.of_renewals()))?;

        if config.renewals.is_some() && renewals.oldest().is_none() {
            // Otherwise all history after `floor` stays in memory until this series catches up.
            renewals.skip_to(complete_until(&changes, floor));
        }
        Ok(Self { config, changes, renewals })
    }

    /// All history up to this revision is archived or expired.
    pub(crate) fn end(&self) -> Revision {
        let end = self.changes.end();
        self.config.renewals.map_or(end, |_| end.min(self.renewals.end()))
    }

    /// Whether it has changes after a revision.
    pub(crate) fn is_ahead_of(&self, revision: Revision) -> bool {
        self.changes.end().max(self.renewals.end()) > revision
    }

    /// The oldest revision that can be reconstructed, if the in-memory history begins at the
    /// archive's end.
    pub(crate) fn oldest(&self) -> Option<Revision> {
        self.changes.oldest()
    }

    /// Bytes of all files.
    pub(crate) fn bytes(&self) -> u64 {
        self.changes.bytes() + self.renewals.bytes()
    }

    /// Deletes all files. History restarts after `floor`.
    pub(crate) fn reset(&self, floor: Revision) -> io::Result<()> {
        // Both are reset even if one fails.
        self.renewals.reset(floor).and(self.changes.reset(floor))
    }

    /// Removes the oldest file of each series from a full disk. Returns whether any was removed.
    pub(crate) fn shed(&self) -> io::Result<bool> {
        let renewals = self.renewals.shed();
        let changes = self.changes.shed();
        Ok(renewals? | changes?)
    }

    /// The names of the files without renewals, oldest first.
    pub(crate) fn names(&self) -> Vec<String> {
        self.changes.names()
    }

    /// The durable part of one of these files; `None` if it was removed.
    pub(crate) fn bytes_of(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.changes.bytes_of(name)
    }

    /// The latest archived revision before a time.
    pub(crate) fn before(&self, wall_ms: u64) -> Result<Option<Revision>, PastError> {
        self.changes.before(wall_ms)
    }

    /// The time of an archived revision.
    pub(crate) fn time_of(&self, revision: Revision) -> Result<Option<u64>, PastError> {
        let chunk = self.changes.chunks(revision)?.read(&mut |_, _| false)?;
        Ok(chunk.and_then(|chunk| chunk.marks.time_of(revision)))
    }

    /// The changes of a range with `after < revision <= upto`, as in memory. A batch always
    /// advances the cursor, unless that is at `upto`.
    pub(crate) fn events(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
        budget: usize,
        expired: ExpiredRenewals,
    ) -> Result<EventBatch, PastError> {
        let mut batch = EventBatch { events: Vec::new(), next: after };
        let mut chunks = self.changes.chunks(after)?;
        let mut bytes = 0;

        for scanned in 0..SCAN_LIMIT {
            if batch.next >= upto || scanned > 0 && bytes >= budget {
                break;
            }

            let chunk = chunks.read(&mut within(range, after, upto))?;
            let mut chunk = chunk.ok_or_else(|| ends_before(upto))?;
            let from = batch.next;
            let to = chunk.upto.min(upto);

            // Renewals that the chunk omits come from their own series.
            if let Some(omitted) = chunk.omitted.filter(|it| it.affects(range, from, to)) {
                let renewals_after = from.max(omitted.first.previous());
                let renewals_upto = to.min(omitted.last);
                match self.read_renewals(range, renewals_after, renewals_upto) {
                    Ok(renewals) => chunk.events.extend(renewals),
                    Err(error) if !self.is_expiry(&error) => return Err(error),
                    Err(_) if expired == ExpiredRenewals::Skip => {}
                    Err(_) => return Err(self.renewals_expired(renewals_upto)),
                }
                // A renewal is alone in its revision, so a stable sort restores the order.
                chunk.events.sort_by_key(|event| event.revision);
            }

            bytes += chunk.events.iter().map(Event::weight).sum::<usize>();
            batch.events.extend(chunk.events);
            batch.next = to;
        }
        Ok(batch)
    }

    /// The newest changes of the selected keys up to a revision, without renewals; `None` if the
    /// archive begins later.
    pub(crate) fn events_backwards(
        &self,
        upto: Revision,
        is_selected: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Option<ReverseBatch>, PastError> {
        let Some(next) = self.changes.seek_point_before(upto) else { return Ok(None) };
        let mut chunks = self.changes.chunks(next)?;
        let mut events = Vec::new();

        loop {
            let chunk = chunks.read(&mut |revision, key| revision <= upto && is_selected(key))?;
            let chunk = chunk.ok_or_else(|| ends_before(upto))?;
            for event in chunk.events {
                events.push(AuthoredEvent::new(event, &chunk.authors, &chunk.marks));
            }

            if chunk.upto >= upto {
                events.reverse();
                return Ok(Some(ReverseBatch { events, next }));
            }
        }
    }

    /// The author of an archived revision that is no renewal.
    pub(crate) fn author_of(&self, revision: Revision) -> Result<Option<Arc<str>>, PastError> {
        let chunk = self.changes.chunks(revision.previous())?.read(&mut |_, _| false)?;
        Ok(chunk.and_then(|chunk| chunk.authors.of(revision)))
    }

    /// All renewals of a range with `after < revision <= upto`.
    fn read_renewals(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
    ) -> Result<Vec<Event>, PastError> {
        let mut chunks = self.renewals.chunks(after)?;
        let mut events = Vec::new();

        while let Some(chunk) = chunks.read(&mut within(range, after, upto))? {
            events.extend(chunk.events);
            if chunk.upto >= upto {
                return Ok(events);
            }
        }
        Err(ends_before(upto))
    }

    /// Whether a read of renewals failed only because they have expired.
    fn is_expiry(&self, error: &PastError) -> bool {
        match error {
            PastError::Gone { .. } => true,
            // A file may also expire while it is read.
            PastError::Io { file, .. } => self.renewals.is_missing(file),
            _ => false,
        }
    }

    /// The error for a read that lacks a renewal up to revision `missing`.
    pub(crate) fn renewals_expired(&self, missing: Revision) -> PastError {
        let oldest = self.renewals.oldest().unwrap_or_else(|| self.renewals.end());
        PastError::RenewalsExpired { oldest: oldest.max(missing) }
    }

    /// Adds the keys that changed with `after < revision <= upto` to a segment.
    pub(crate) fn index(
        &self,
        segment: &mut Segment,
        after: Revision,
        upto: Revision,
    ) -> Result<(), PastError> {
        let mut chunks = self.changes.chunks(after)?;
        loop {
            // The filter sees every key. It selects nothing, so that no value is decoded.
            let chunk = chunks.read(&mut |revision, key| {
                segment.push(revision, key);
                false
            })?;
            let chunk = chunk.ok_or_else(|| ends_before(upto))?;

            if let Some(omitted) = chunk.omitted {
                segment.mark_incomplete(omitted.prefix);
            }
            if chunk.upto >= upto {
                return Ok(());
            }
        }
    }
}

/// The revision up to which the `changes` series omits no renewal after `floor`. That is its end,
/// unless a crash came between the appends to the two series: the missing renewals are then
/// archived from the log.
fn complete_until(changes: &Series, floor: Revision) -> Revision {
    let Ok(mut chunks) = changes.chunks(floor) else { return floor };
    let mut end = floor;
    while let Ok(Some(chunk)) = chunks.read(&mut |_, _| false)
        && chunk.omitted.is_none()
    {
        end = chunk.upto;
    }
    end
}

fn within(range: &KeyRange, after: Revision, upto: Revision) -> impl Fn(Revision, &[u8]) -> bool {
    move |revision, key| revision > after && revision <= upto && range.contains(key)
}

/// The error for files that do not reach a revision.
fn ends_before(revision: Revision) -> PastError {
    PastError::Gone { oldest: revision, since: None }
}
