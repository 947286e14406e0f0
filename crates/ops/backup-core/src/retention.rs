//! Which scheduled backups outlast their retention: those with a volume's newest complete copy.
//!
//! A server cannot read its own backups if they are encrypted to a public key, so it keeps an
//! index.

use alloc::collections::BTreeMap;
use alloc::string::String;

use serde::{Deserialize, Serialize};

/// What a backup has of a volume that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Copy {
    /// It has no warning.
    Complete,
    /// It may be torn, or lack files.
    Doubtful,
    /// Nothing.
    Missing,
    /// Nothing, and it may be out of the backup's scope.
    Unrequested,
}

/// A server's record of its newest backup, which may be incomplete.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Latest {
    /// The series that it belongs to.
    pub series: String,
    /// Its path or URL.
    pub location: String,
    /// The time of the newest complete backup, in seconds since 1970; 0 if there is none.
    pub last_success: i64,
}

/// The backups that hold each existing volume. Times are in seconds since 1970.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Index {
    /// The time of the first backup that it knows.
    since: Option<i64>,
    volumes: BTreeMap<String, Newest>,
    /// A backup that stays for another reason than its volumes.
    #[serde(skip)]
    pinned: Option<i64>,
}

/// The newest backups with a volume.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct Newest {
    complete: Option<i64>,
    any: Option<i64>,
}

impl Index {
    /// Adds a backup, and forgets the volumes that no longer exist.
    pub fn record(&mut self, time: i64, copies: &BTreeMap<String, Copy>) {
        self.since.get_or_insert(time);
        self.volumes.retain(|name, _| copies.contains_key(name));

        for (name, copy) in copies.iter().filter(|(_, copy)| **copy != Copy::Unrequested) {
            let newest = self.volumes.entry(name.clone()).or_default();
            if *copy != Copy::Missing {
                newest.any = Some(time);
            }
            if *copy == Copy::Complete {
                newest.complete = Some(time);
            }
        }
    }

    /// Also protects the backup of a time, until the index is read again.
    pub fn pin(&mut self, time: i64) {
        self.pinned = Some(time);
    }

    /// Whether the backup of a time must stay. One from before the index may hold any volume.
    pub fn protects(&self, time: i64) -> bool {
        if self.pinned == Some(time) {
            return true;
        }

        let is_unknown = self.since.is_none_or(|since| time < since);
        self.volumes.values().any(|newest| {
            [newest.complete, newest.any].contains(&Some(time))
                || (is_unknown && newest.complete.is_none())
        })
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::Copy::{Complete, Doubtful, Missing, Unrequested};
    use super::*;

    /// The protected times from 0 on, after backups at 1, 2, … with these copies.
    fn protected(backups: &[&[(&str, Copy)]]) -> Vec<i64> {
        let mut index = Index::default();
        for (time, copies) in (1..).zip(backups) {
            index
                .record(time, &copies.iter().map(|(name, copy)| ((*name).into(), *copy)).collect());
        }
        (0..10).filter(|time| index.protects(*time)).collect()
    }

    #[test]
    fn newest_complete_copy_of_each_volume_stays() {
        let both = [("a", Complete), ("b", Complete)];
        let torn = [("a", Complete), ("b", Doubtful)];
        let node_off = [("a", Complete), ("b", Missing)];

        assert_eq!(protected(&[&both, &both, &torn, &torn, &node_off, &node_off]), [2, 4, 6]);
        assert_eq!(protected(&[&both, &node_off, &both]), [3]);
        assert_eq!(protected(&[&both, &[("b", Unrequested), ("c", Unrequested)]]), [1]);
    }

    #[test]
    fn deleted_volume_protects_nothing() {
        assert_eq!(protected(&[&[("a", Complete)], &[("a", Missing)], &[]]), [0; 0]);
    }

    #[test]
    fn backups_from_before_the_index_stay_until_each_volume_has_a_complete_copy() {
        assert_eq!(protected(&[&[("a", Missing)], &[("a", Missing)]]), [0]);
        assert_eq!(protected(&[&[("a", Missing)], &[("a", Complete)]]), [2]);
    }
}
