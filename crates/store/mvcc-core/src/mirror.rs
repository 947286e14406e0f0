//! Mirroring: applies another store's changes as given, without evaluating them.

use alloc::vec::Vec;

use bytes::Bytes;

use crate::keyspace::Keyspace;
use crate::model::{KeyValue, Revision};
use crate::version::Version;

impl Keyspace {
    /// Applies another store's `changes` up to `revision`, in order; `None` deletes. Changes
    /// already applied are skipped, so the stream may restart from an earlier point.
    ///
    /// Leases are the other store's: keys name them, and are deleted by it.
    pub fn mirror(&mut self, revision: Revision, changes: Vec<(Bytes, Option<KeyValue>)>) {
        if revision <= self.revision {
            return;
        }
        for (key, new) in changes {
            let new = new.map_or_else(|| Version::gone(revision, &key), |kv| Version::of(&kv));
            self.write(&key, |_| new);
        }
        self.revision = revision;
    }
}
