//! An index of the history by key, in segments of a fixed number of revisions.
//!
//! A watcher that starts behind looks up the revisions that touch its key or directory, instead of
//! scanning all changes. Keys are hashed, so a lookup may return too many revisions, never too few.

use alloc::vec::Vec;

use bytes::Bytes;

use crate::model::{KeyRange, RangeEnd, Revision};

/// The indexed directories, by their number of slashes: `/registry/pods/` and the two levels below.
/// A shorter prefix matches most changes, so a scan is as good.
const DEPTHS: core::ops::RangeInclusive<usize> = 3..=5;
/// The bits of an entry that hold a revision's offset in the segment. The others hold a hash.
const OFFSET_BITS: u32 = 10;

/// The hash of a key or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyHash(u64);

impl KeyHash {
    /// The hash under which a range is indexed; `None` if it is not.
    pub fn of_range(range: &KeyRange) -> Option<Self> {
        let key = &range.start;
        let is_directory = || {
            directories(key).any(|directory| directory == key)
                && *range == KeyRange::prefix(key.clone())
        };
        (range.end == RangeEnd::Single || is_directory()).then(|| Self::of(key))
    }

    /// FNV-1a.
    fn of(bytes: &[u8]) -> Self {
        let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        Self(bytes.iter().fold(0xcbf2_9ce4_8422_2325, step) << OFFSET_BITS)
    }
}

/// The indexed directories of a key.
fn directories(key: &[u8]) -> impl Iterator<Item = &[u8]> {
    let slashes = (0..key.len()).filter(|at| key[*at] == b'/');
    slashes.take(*DEPTHS.end()).skip(DEPTHS.start() - 1).map(|at| &key[..=at])
}

/// The keys that changed in [`Segment::LEN`] consecutive revisions.
#[derive(Clone, Debug)]
pub struct Segment {
    /// The last revision before the segment.
    after: Revision,
    /// Sorted by [`Segment::finish`].
    entries: Vec<u64>,
    /// Prefixes whose changes are not all indexed.
    incomplete: Vec<Bytes>,
}

impl Segment {
    /// The number of revisions in a segment.
    pub const LEN: u64 = 1 << OFFSET_BITS;

    /// The revision bounds of the segment that follows a cursor, as (exclusive, inclusive).
    pub fn bounds(cursor: Revision) -> (Revision, Revision) {
        let after = cursor.0 - cursor.0 % Self::LEN;
        (Revision(after), Revision(after.saturating_add(Self::LEN)))
    }

    /// The segment that follows a cursor, without changes yet.
    pub fn new(cursor: Revision) -> Self {
        Self { after: Self::bounds(cursor).0, entries: Vec::new(), incomplete: Vec::new() }
    }

    /// Adds a change, in any order. One outside the segment is ignored.
    pub fn push(&mut self, revision: Revision, key: &[u8]) {
        let offset = revision.0.checked_sub(self.after.0 + 1).filter(|offset| *offset < Self::LEN);
        let Some(offset) = offset else { return };
        let hashes = directories(key).chain([key]).map(KeyHash::of);
        self.entries.extend(hashes.map(|hash| hash.0 | offset));
    }

    /// Records that changes under a prefix are missing.
    pub fn mark_incomplete(&mut self, prefix: Bytes) {
        if !self.incomplete.contains(&prefix) {
            self.incomplete.push(prefix);
        }
    }

    /// Prepares it for lookups, after the last change.
    #[must_use]
    pub fn finish(mut self) -> Self {
        self.entries.sort_unstable();
        self.entries.dedup();
        self.entries.shrink_to_fit();
        self
    }

    /// Its memory cost in bytes.
    pub fn weight(&self) -> usize {
        size_of::<Self>() + size_of_val(&self.entries[..])
    }

    /// Whether it has all changes of a range.
    pub fn covers(&self, range: &KeyRange) -> bool {
        !self.incomplete.iter().any(|prefix| range.overlaps_prefix(prefix))
    }

    /// The first and the last revision in `after < revision <= upto` that may touch the hash.
    pub fn find(
        &self,
        hash: KeyHash,
        after: Revision,
        upto: Revision,
    ) -> Option<(Revision, Revision)> {
        let revision = |entry: &u64| Revision(self.after.0 + 1 + entry % Self::LEN);
        let end = |bound| {
            let is_within = |entry: &u64| (entry - entry % Self::LEN, revision(entry)) <= bound;
            self.entries.partition_point(is_within)
        };
        let found = self.entries.get(end((hash.0, after))..end((hash.0, upto)))?;
        Some((revision(found.first()?), revision(found.last()?)))
    }
}
