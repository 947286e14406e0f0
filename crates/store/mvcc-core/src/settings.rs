//! Settings stored outside the keyspace: users, roles and one-time cluster configuration. They have
//! their own version instead of revisions, and are neither watched nor compacted.
//!
//! A change carries the version that it was validated against, so the validation rules can live
//! elsewhere. Any command can do the same ([`crate::Command::Under`]): authorization happens before
//! the log, and the command applies only if it still holds at the command's log position.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Bound;

use bytes::Bytes;

use crate::command::Refusal;

/// The settings, by key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    version: u64,
    entries: BTreeMap<Bytes, Bytes>,
}

/// A change of some settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The settings version that it was validated against.
    pub expect: u64,
    /// New values; `None` removes.
    pub entries: Vec<(Bytes, Option<Bytes>)>,
}

impl Settings {
    /// The settings version: the number of changes so far.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The value of a key.
    pub fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.entries.get(key)
    }

    /// The settings whose keys begin with `prefix`, in key order.
    pub fn iter<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> {
        let bounds = (Bound::Included(prefix), Bound::Unbounded);
        let from = self.entries.range::<[u8], _>(bounds);
        from.take_while(move |(key, _)| key.starts_with(prefix))
    }

    pub(crate) fn restore(&mut self, version: u64) {
        self.version = version;
    }

    pub(crate) fn insert(&mut self, key: Bytes, value: Bytes) {
        self.entries.insert(key, value);
    }

    pub(crate) fn expect(&self, version: u64) -> Result<(), Refusal> {
        let same = version == self.version;
        same.then_some(()).ok_or(Refusal::SettingsChanged(self.version))
    }

    pub(crate) fn apply(&mut self, change: &Change) -> Result<u64, Refusal> {
        self.expect(change.expect)?;
        self.version += 1;
        for (key, value) in &change.entries {
            match value {
                Some(value) => self.entries.insert(key.clone(), value.clone()),
                None => self.entries.remove(key),
            };
        }
        Ok(self.version)
    }
}
