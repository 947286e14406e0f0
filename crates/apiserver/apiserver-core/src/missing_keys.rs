//! Detects that other servers encrypt with a key that this one lacks, as after a missed rotation.
//!
//! Only objects that were written since this server started count. An older one may have a key
//! that all servers have lost, which must not take them all out of service.

use alloc::collections::BTreeMap;

use bytes::Bytes;
use knarr_apiserver_context_core::object::Snapshot;
use knarr_mvcc_core::{KeyRange, KeyValue, Revision};

/// The live objects whose encryption key this server lacks.
#[derive(Debug)]
pub struct MissingKeys {
    checked: Revision,
    objects: BTreeMap<Bytes, KeyValue>,
}

impl MissingKeys {
    /// For a server that starts at this revision.
    pub fn after(started_at: Revision) -> Self {
        Self { checked: started_at, objects: BTreeMap::new() }
    }

    /// Advances to a snapshot that does not decrypt, and returns the storage key of one such
    /// object. `lacks_key` tests a value against the current configuration.
    pub fn advance(
        &mut self,
        stored: &Snapshot,
        lacks_key: impl Fn(&KeyValue) -> bool,
    ) -> Option<&Bytes> {
        let everything = KeyRange::prefix("/registry/");
        match stored.changes(&everything, self.checked) {
            Some(changes) => {
                for change in changes {
                    match change.new.filter(&lacks_key) {
                        Some(new) => self.objects.insert(change.key, new),
                        None => self.objects.remove(&change.key),
                    };
                }
            }
            // The member has received a snapshot instead of the changes.
            None => {
                let counts = |kv: &KeyValue| {
                    kv.mod_revision > self.checked || self.objects.contains_key(&kv.key)
                };
                let objects = stored.all(&everything).into_iter().filter(counts);
                self.objects = objects.map(|kv| (kv.key.clone(), kv)).collect();
            }
        }

        self.checked = stored.revision();
        self.objects.retain(|_, kv| lacks_key(kv));
        self.objects.keys().next()
    }
}

#[cfg(test)]
mod tests {
    use alloc::sync::Arc;
    use alloc::vec;

    use knarr_mvcc_core::{Command, Keyspace, LeaseId, Op, Txn};

    use super::*;

    /// The state after these puts. Each value is a key's name.
    fn state(puts: &[(&str, &'static str)], is_compacted: bool) -> Snapshot {
        let mut keyspace = Keyspace::default();
        for ((name, value), index) in puts.iter().zip(1..) {
            let key = ["/registry/", name].concat().into();
            let put = Op::Put { key, value: (*value).into(), lease: LeaseId(0) };
            let txn = Txn { success: vec![put], ..Txn::default() };
            keyspace.apply(index, &Command::Txn(txn)).unwrap();
        }

        let revision = keyspace.revision();
        if is_compacted {
            keyspace.apply(100, &Command::Compact { revision }).unwrap();
        }
        Snapshot::new(Arc::new(keyspace), revision)
    }

    #[test]
    fn key_is_missing_until_it_arrives_or_no_new_object_has_it() {
        let puts = [("a", "lost"), ("b", "new"), ("c", "own"), ("d", "own"), ("b", "own")];
        let lacks_two = |kv: &KeyValue| kv.value != "own";
        let lacks_lost = |kv: &KeyValue| kv.value == "lost";

        for is_compacted in [false, true] {
            let after = |count: usize| state(&puts[..count], is_compacted);
            let started = || MissingKeys::after(after(1).revision());
            assert_eq!(started().advance(&after(1), lacks_two), None);

            let [mut reloaded, mut rewritten] = [started(), started()];
            for missing in [&mut reloaded, &mut rewritten] {
                assert_eq!(missing.advance(&after(4), lacks_two).unwrap(), "/registry/b");
                assert!(missing.advance(&after(4), lacks_two).is_some());
            }
            assert_eq!(reloaded.advance(&after(4), lacks_lost), None);
            assert_eq!(rewritten.advance(&after(5), lacks_two), None);
        }
    }
}
