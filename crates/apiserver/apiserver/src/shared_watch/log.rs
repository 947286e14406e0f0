//! The encoded events that the watches of a group share.

use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use knarr_mvcc_core::Revision;

use crate::http::FRAME;
use crate::watcher::Next;

/// A watch takes about this many bytes from the log at once.
pub(super) const PAGE_BYTES: usize = 4 * FRAME;

pub(super) struct Entry {
    pub(super) revision: Revision,
    pub(super) event: Bytes,
    /// Whether a later event could replace this one.
    pub(super) is_update: bool,
    /// This event and the next ones, in one compressed frame.
    pub(super) run: Option<Run>,
}

pub(super) struct Run {
    pub(super) frame: Bytes,
    pub(super) events: usize,
    pub(super) expanded: usize,
}

impl Entry {
    fn weight(&self) -> usize {
        self.event.len() + self.run.as_ref().map_or(0, |run| run.frame.len())
    }
}

/// The events after `start`, up to `position`.
#[derive(Default)]
pub(super) struct Log {
    /// Each with the value of `update_bytes` before it.
    entries: VecDeque<(Entry, u64)>,
    bytes: usize,
    /// The size of all updates so far.
    update_bytes: u64,
    pub(super) start: Revision,
    pub(super) position: Revision,
    /// Whether the reader has a backlog. A watch that is ahead of it then reads the store itself.
    pub(super) is_behind: bool,
    pub(super) has_ended: bool,
    /// Set by a watch that takes events, and cleared by the reader.
    pub(super) was_read: AtomicBool,
}

impl Log {
    pub(super) fn after(start: Revision) -> Self {
        Self { start, position: start, is_behind: true, ..Self::default() }
    }

    pub(super) fn append(&mut self, entries: Vec<Entry>, position: Revision) {
        for entry in entries {
            let before = self.update_bytes;
            self.update_bytes += if entry.is_update { entry.event.len() as u64 } else { 0 };
            self.bytes += entry.weight();
            self.entries.push_back((entry, before));
        }
        self.position = position;
    }

    pub(super) fn truncate(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes
            && let Some((dropped, _)) = self.entries.pop_front()
        {
            self.bytes -= dropped.weight();
            self.start = dropped.revision;
        }
    }

    /// Frees the events, which a stalled watch would otherwise keep.
    pub(super) fn end(&mut self) {
        self.truncate(0);
        self.entries.shrink_to_fit();
        self.has_ended = true;
    }

    fn index_after(&self, cursor: Revision) -> usize {
        self.entries.partition_point(|(entry, _)| entry.revision <= cursor)
    }

    /// The size of the updates that a watch has yet to read.
    pub(super) fn update_bytes_after(&self, cursor: Revision) -> u64 {
        let next = self.entries.get(self.index_after(cursor));
        next.map_or(0, |(_, before)| self.update_bytes - before)
    }

    /// The next events after `cursor`, and the cursor after them. Never splits a revision.
    pub(super) fn page(&self, cursor: Revision) -> (Vec<Next>, Revision) {
        let mut index = self.index_after(cursor);
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut last = cursor;

        while let Some((entry, _)) = self.entries.get(index) {
            if bytes >= PAGE_BYTES && entry.revision > last {
                return (page, last);
            }

            let (next, events, size) = match &entry.run {
                Some(Run { frame, events, expanded }) => {
                    let next = Next::Compressed { frame: frame.clone(), expanded: *expanded };
                    (next, *events, frame.len())
                }
                None => (Next::Encoded(entry.event.clone()), 1, entry.event.len()),
            };
            page.push(next);
            bytes += size;
            index += events;
            last = self.entries[index - 1].0.revision;
        }
        (page, cursor.max(self.position))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(revision: u64) -> Entry {
        let event = vec![0; PAGE_BYTES].into();
        Entry { revision: Revision(revision), event, is_update: false, run: None }
    }

    fn page(log: &Log, cursor: u64) -> (usize, u64) {
        let (events, next) = log.page(Revision(cursor));
        (events.len(), next.0)
    }

    #[test]
    fn page_never_splits_a_revision() {
        let mut log = Log::default();
        log.append([2, 2, 4].map(entry).into(), Revision(5));
        assert_eq!([0, 2, 4, 9].map(|it| page(&log, it)), [(2, 2), (1, 5), (0, 5), (0, 9)]);
    }

    #[test]
    fn watch_within_a_compressed_run_gets_its_rest_uncompressed() {
        let mut entries = [1, 2, 3].map(entry);
        entries[0].run = Some(Run { frame: "frame".into(), events: 3, expanded: 3 * PAGE_BYTES });
        let mut log = Log::default();
        log.append(entries.into(), Revision(3));

        assert_eq!([0, 1, 2].map(|it| page(&log, it)), [(1, 3), (1, 2), (1, 3)]);
        assert!(matches!(log.page(Revision(1)).0[..], [Next::Encoded(_)]));
    }
}
