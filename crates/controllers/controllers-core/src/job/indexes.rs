//! Sets of completion indexes, in the format of a Job's status: `0-3,5,7,8`.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

/// Sorted, inclusive intervals that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Indexes(Vec<(i64, i64)>);

impl Indexes {
    /// Parses intervals, dropping invalid ones and indexes from `completions` on.
    pub(super) fn parse(text: &str, completions: i64) -> Self {
        let intervals = text.split(',').filter_map(|part| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first = first.parse::<i64>().ok()?;
            let last = last.parse::<i64>().ok()?;
            let last = last.min(completions - 1);
            (0 <= first && first <= last).then_some((first, last))
        });
        Self::merged(intervals.collect())
    }

    fn merged(mut intervals: Vec<(i64, i64)>) -> Self {
        intervals.sort_unstable();
        let mut merged: Vec<(i64, i64)> = Vec::new();
        for (first, last) in intervals {
            match merged.last_mut() {
                Some((_, end)) if first <= *end + 1 => *end = last.max(*end),
                _ => merged.push((first, last)),
            }
        }
        Self(merged)
    }

    /// The union with `more`.
    pub(super) fn with(&self, more: &BTreeSet<i64>) -> Self {
        let more = more.iter().map(|index| (*index, *index));
        Self::merged(self.0.iter().copied().chain(more).collect())
    }

    pub(super) fn union(&self, other: &Self) -> Self {
        Self::merged(self.0.iter().chain(&other.0).copied().collect())
    }

    pub(super) fn len(&self) -> i64 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    pub(super) fn contains(&self, index: i64) -> bool {
        let at = self.0.partition_point(|(_, last)| *last < index);
        self.0.get(at).is_some_and(|(first, _)| *first <= index)
    }

    /// The size of the intersection.
    pub(super) fn common(&self, other: &Self) -> i64 {
        self.len() + other.len() - self.union(other).len()
    }

    /// The first `count` indexes below `completions` that are not in the set.
    pub(super) fn missing(&self, count: usize, completions: i64) -> Vec<i64> {
        let mut found = Vec::new();
        let mut next = 0;
        for (first, last) in self.0.iter().copied().chain([(completions, completions)]) {
            let room = count - found.len();
            found.extend((next..first.min(completions)).take(room));
            next = last + 1;
        }
        found
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.0.iter().map(|(first, last)| match last - first {
            0 => alloc::format!("{first}"),
            1 => alloc::format!("{first},{last}"),
            _ => alloc::format!("{first}-{last}"),
        });
        f.write_str(&parts.collect::<Vec<String>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn job_index_intervals_are_parsed_and_merged() {
        let indexes = Indexes::parse("0-2,5,x,9-20", 12);
        assert_eq!((indexes.to_string().as_str(), indexes.len()), ("0-2,5,9-11", 7));
        let more = indexes.with(&[3, 4, 7].into());
        assert_eq!(more.to_string(), "0-5,7,9-11");
        assert_eq!(Indexes::parse("4,5", 9).to_string(), "4,5");
        assert!(more.contains(7) && !more.contains(8) && !more.contains(12));
        assert_eq!(more.missing(5, 14), [6, 8, 12, 13]);
        assert_eq!(more.missing(1, 14), [6]);
        assert_eq!(indexes.common(&Indexes::parse("2-9", 12)), 3);
    }
}
