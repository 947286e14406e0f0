//! Points in time, and the key ranges that the shell reads at them.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::Status;
use knarr_mvcc_core::{Compacted, Event, KeyRange, KeyValue, ReadError, Revision};

use crate::object::{Snapshot, Storage};

/// The point in time of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// As of a revision.
    Revision(Revision),
    /// As of the newest revision before this time.
    Time(Timestamp),
}

const UNITS: [(&str, i64); 5] =
    [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

impl Moment {
    /// Parses a revision (`1234`), a time (`2026-11-28T12:00:00Z`), or a relative time (`-10m`,
    /// `10m`, `1h30m ago`).
    ///
    /// # Errors
    /// If the input is invalid; the error describes the problem.
    pub fn parse(text: &str, now: Timestamp) -> Result<Self, String> {
        let text = text.trim();
        if let Ok(revision) = text.parse() {
            return Ok(Self::Revision(Revision(revision)));
        }

        let ago = text.strip_prefix('-').or_else(|| text.strip_suffix("ago")).unwrap_or(text);
        let time = match duration(ago.trim()) {
            Some(ago) => now.checked_sub(ago).ok(),
            None => text.parse().ok(),
        };
        time.map(Self::Time).ok_or_else(|| {
            format!(
                "{text:?} is not a valid point in time: give a revision, a time such as \
                 2026-11-28T12:00:00Z, or a relative time such as -10m or \"10m ago\""
            )
        })
    }
}

/// Numbers with units, `1h30m`.
fn duration(mut text: &str) -> Option<SignedDuration> {
    let mut sum = None;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let found = |(unit, ms): &(&str, i64)| Some((*ms, rest.strip_prefix(unit)?));
        let (ms, rest) = UNITS.iter().find_map(found)?;
        let part = number.parse::<i64>().ok()?.checked_mul(ms)?;
        sum = Some(sum.unwrap_or(0i64).checked_add(part)?);
        text = rest;
    }
    sum.map(SignedDuration::from_millis)
}

/// The key-values of a range at a past revision.
#[derive(Clone, Debug)]
pub struct PastRange {
    /// The revision that was read.
    pub revision: Revision,
    /// The time of that revision, if known.
    pub time: Option<Timestamp>,
    /// In key order.
    pub kvs: Vec<KeyValue>,
}

/// Why a past range cannot be read.
#[derive(Clone, Debug)]
pub enum PastRefusal {
    /// The history does not reach back that far. Describes where it begins.
    Gone(String),
    /// The point is in the future. Holds the newest revision.
    Future(Revision),
    /// Files cannot be read.
    Failed(String),
}

impl From<PastRefusal> for Status {
    fn from(refusal: PastRefusal) -> Self {
        match refusal {
            PastRefusal::Gone(message) => Self::expired(message),
            PastRefusal::Future(newest) => Self::bad_request(format!(
                "that point is in the future: the newest revision is {}",
                newest.0
            )),
            PastRefusal::Failed(message) => Self::internal(message),
        }
    }
}

impl PastRange {
    /// A snapshot with only these key-values.
    pub fn into_snapshot(self) -> Snapshot {
        let revision = self.revision;
        Snapshot::new(Arc::new(self), revision)
    }

    fn slice(
        &self,
        range: &KeyRange,
        revision: Revision,
        limit: usize,
    ) -> Result<&[KeyValue], ReadError> {
        if revision > self.revision {
            return Err(ReadError::FutureRevision(self.revision));
        }
        if revision < self.revision && revision != Revision(0) {
            return Err(ReadError::Compacted(self.revision));
        }

        let rest = &self.kvs[self.kvs.partition_point(|kv| kv.key < range.start)..];
        let count = rest.partition_point(|kv| range.contains(&kv.key));
        Ok(&rest[..if limit == 0 { count } else { count.min(limit) }])
    }
}

impl Storage for PastRange {
    fn range(
        &self,
        range: &KeyRange,
        at: Revision,
        limit: usize,
    ) -> Result<Vec<KeyValue>, ReadError> {
        self.slice(range, at, limit).map(<[KeyValue]>::to_vec)
    }

    fn count(&self, range: &KeyRange, at: Revision, limit: usize) -> Result<usize, ReadError> {
        self.slice(range, at, limit).map(<[KeyValue]>::len)
    }

    fn events(&self, _: &KeyRange, after: Revision, _: Revision) -> Result<Vec<Event>, Compacted> {
        if after < self.revision {
            Err(Compacted { oldest: self.revision })
        } else {
            Ok(Vec::new())
        }
    }

    fn oldest_readable(&self) -> Revision {
        self.revision
    }
}
