//! Chooses the values that an archive over its size limit gives up, so that one writer's changes do
//! not displace the history of all others.
//!
//! A trimmed change keeps its key and its revisions. So a reader knows exactly which versions are
//! missing, and every other read stays exact.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;

use bytes::Bytes;

use crate::model::{Event, KeyValue};

/// Edits are trimmed only while they take more than the limit divided by this.
const EDITS_SHARE: u64 = 2;
/// Likewise for the deletions of one writer.
const DELETIONS_SHARE: u64 = 8;
/// The holders of one trim have at least the eligible bytes divided by this. With fewer, files
/// would be rewritten over and over.
const TRIMMED_SHARE: u64 = 4;
/// A file is rewritten only if that frees its length divided by this.
const FILE_SHARE: u64 = 32;
/// And only if that frees this many bytes, so that it is shorter even when padded to a block.
const MIN_GAIN: u64 = 16 << 10;

impl KeyValue {
    /// Whether its value was trimmed from the history. No stored version has the number 0.
    pub fn is_trimmed(&self) -> bool {
        self.version == 0
    }
}

impl Event {
    /// Whether its values were trimmed from the history.
    pub fn is_trimmed(&self) -> bool {
        self.new.iter().chain(&self.old).any(KeyValue::is_trimmed)
    }
}

/// A writer's edits, or its deletions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Holder {
    /// The name of the keys' directory: a namespace, or a resource without namespaces.
    writer: Vec<u8>,
    is_of_deletions: bool,
}

impl Holder {
    fn of(event: &Event) -> Self {
        let writer = event.key.rsplit(|byte| *byte == b'/').nth(1).unwrap_or_default();
        Self { writer: writer.into(), is_of_deletions: event.new.is_none() }
    }
}

/// The bytes of one file's values, by holder.
#[derive(Clone, Debug, Default)]
pub struct Tally(BTreeMap<Holder, u64>);

impl Tally {
    /// Counts a change.
    pub fn add(&mut self, event: &Event) {
        let bytes: usize = event.new.iter().chain(&event.old).map(|kv| kv.value.len()).sum();
        if bytes > 0 {
            *self.0.entry(Holder::of(event)).or_default() += bytes as u64;
        }
    }
}

/// The values to remove from one file.
#[derive(Debug)]
pub struct Trim {
    /// The file's index.
    pub file: usize,
    holders: BTreeSet<Holder>,
}

impl Trim {
    /// The oldest values of the largest holders; `None` if whole files have to go instead. `files`
    /// are oldest first, each with its length. `limit` is the archive's, in bytes.
    pub fn choose(files: &[(&Tally, u64)], limit: u64) -> Option<Self> {
        let mut totals = BTreeMap::<&Holder, u64>::new();
        for (holder, bytes) in files.iter().flat_map(|(tally, _)| &tally.0) {
            *totals.entry(holder).or_default() += bytes;
        }

        let edits: u64 = totals.iter().filter(|(it, _)| !it.is_of_deletions).map(|it| it.1).sum();
        let mut eligible = Vec::from_iter(totals);
        eligible.retain(|(holder, bytes)| match holder.is_of_deletions {
            true => *bytes > limit / DELETIONS_SHARE,
            false => edits > limit / EDITS_SHARE,
        });
        eligible.sort_by_key(|(_, bytes)| Reverse(*bytes));

        let mut wanted = eligible.iter().map(|it| it.1).sum::<u64>().div_ceil(TRIMMED_SHARE);
        let mut holders = BTreeSet::new();
        for (holder, bytes) in eligible {
            if wanted > 0 {
                holders.insert(holder.clone());
                wanted = wanted.saturating_sub(bytes);
            }
        }

        let file = files.iter().position(|(tally, len)| {
            let gain: u64 = holders.iter().filter_map(|holder| tally.0.get(holder)).sum();
            gain >= MIN_GAIN.max(len / FILE_SHARE)
        })?;
        Some(Self { file, holders })
    }

    /// Removes a change's values, if they are among these.
    pub fn apply(&self, event: &mut Event) {
        if self.holders.contains(&Holder::of(event)) {
            for kv in event.new.iter_mut().chain(&mut event.old) {
                kv.value = Bytes::new();
                kv.version = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;
    use alloc::string::String;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// The trim of files with these MiB of edits, or with `-` of deletions, under a limit of 80.
    fn chosen(files: &[&[(&str, u64)]]) -> Option<String> {
        let tally = |file: &&[(&str, u64)]| {
            let row = |(name, size): &(&str, u64)| {
                let writer = name.trim_start_matches('-').as_bytes().into();
                (Holder { writer, is_of_deletions: name.starts_with('-') }, size * MIB)
            };
            Tally(file.iter().map(row).collect())
        };
        let tallies: Vec<Tally> = files.iter().map(tally).collect();
        let files: Vec<_> = tallies.iter().map(|it| (it, it.0.values().sum())).collect();

        let trim = Trim::choose(&files, 80 * MIB)?;
        let names = trim.holders.iter().map(|it| {
            let sign = if it.is_of_deletions { "-" } else { "" };
            format!(" {sign}{}", String::from_utf8_lossy(&it.writer))
        });
        Some(format!("{}{}", trim.file, names.collect::<String>()))
    }

    #[test]
    fn largest_writer_loses_its_oldest_edits() {
        let files: [&[_]; 3] = [&[("a", 20), ("-b", 5)], &[("a", 5), ("b", 25)], &[("b", 25)]];
        assert_eq!(chosen(&files).unwrap(), "1 b");
    }

    #[test]
    fn deletions_are_trimmed_only_above_an_eighth_of_the_limit() {
        assert_eq!(chosen(&[&[("a", 9), ("-b", 10)]]), None);
        assert_eq!(chosen(&[&[("a", 9), ("-b", 11)]]).unwrap(), "0 -b");
    }

    #[test]
    fn similar_writers_are_trimmed_together() {
        let file = [("a", 9), ("b", 10), ("c", 9), ("d", 11), ("e", 9), ("f", 9)];
        assert_eq!(chosen(&[&file]).unwrap(), "0 b d");
    }
}
