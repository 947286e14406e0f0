//! Reverts to an earlier state through ordinary writes, which watchers see like any others.

use alloc::vec::Vec;

use crate::keyspace::Keyspace;
use crate::model::{KeyRange, KeyValue, LeaseId, Op, Revision, Txn};
use crate::version::Version;

/// The writes that revert a state to an earlier one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revert {
    /// To be run in order.
    pub txns: Vec<Txn>,
    /// The number of deleted keys that are recreated.
    pub created: usize,
    /// The number of keys whose value changes.
    pub changed: usize,
    /// The number of keys deleted because they did not exist then.
    pub deleted: usize,
}

/// Application-specific rules for reverting keys and values.
pub trait RevertPolicy {
    /// Whether a key describes the present and must not be reverted.
    fn stays(&self, key: &[u8]) -> bool;
    /// Whether two values of a key are the same object. If not, the first is deleted before the
    /// second is put.
    fn is_same(&self, now: &[u8], then: &[u8]) -> bool;
}

/// A key to write, with its object's creation revision. Owners are older than their dependents.
struct Put {
    created: Revision,
    kv: KeyValue,
    replaces: bool,
}

impl Keyspace {
    /// The transactions that revert this state to `then`. Each is at most `max_bytes` when encoded,
    /// unless a single value is larger. Keys whose lease has since expired are not restored.
    pub fn revert(&self, then: &Self, policy: &impl RevertPolicy, max_bytes: usize) -> Revert {
        let every_key = KeyRange::prefix("");
        let mut revert = Revert::default();
        let mut puts = Vec::new();

        for version in then.live(&every_key).filter(|version| !policy.stays(version.key())) {
            let current_value = self.live_key(version.key()).map(Version::value);
            let has_valid_lease =
                version.lease() == LeaseId(0) || self.lease(version.lease()).is_some();
            if current_value == Some(version.value()) || !has_valid_lease {
                continue;
            }

            match current_value {
                Some(_) => revert.changed += 1,
                None => revert.created += 1,
            }
            let replaces =
                current_value.is_some_and(|value| !policy.is_same(value, version.value()));
            puts.push(Put { created: version.created(), kv: version.kv(), replaces });
        }

        puts.sort_by_key(|put| put.created);
        revert.put(puts, max_bytes);

        let is_added = |version: &&Version| {
            then.live_key(version.key()).is_none() && !policy.stays(version.key())
        };
        let mut added: Vec<&Version> = self.live(&every_key).filter(is_added).collect();
        added.sort_by_key(|version| core::cmp::Reverse(version.created()));
        revert.deleted = added.len();
        revert.delete(added.into_iter().map(Version::kv), max_bytes);

        revert
    }
}

/// An upper bound of an encoded operation's size, excluding its key and value.
const ROOM: usize = 32;

fn deletion(kv: &KeyValue) -> Op {
    Op::Delete { range: KeyRange::single(kv.key.clone()) }
}

impl Revert {
    fn run(&mut self, success: Vec<Op>) {
        if !success.is_empty() {
            self.txns.push(Txn { success, ..Txn::default() });
        }
    }

    fn delete(&mut self, gone: impl Iterator<Item = KeyValue>, bytes: usize) {
        let mut deletions = Vec::new();
        let mut weight = 0;
        for kv in gone {
            let more = ROOM + kv.key.len();
            if weight > 0 && weight + more > bytes {
                self.run(core::mem::take(&mut deletions));
                weight = 0;
            }
            weight += more;
            deletions.push(deletion(&kv));
        }
        self.run(deletions);
    }

    fn put(&mut self, puts: Vec<Put>, max_bytes: usize) {
        // One transaction cannot both delete and put a key, so each batch has two.
        let mut deletions = Vec::new();
        let mut writes = Vec::new();
        let mut weight = 0;

        for Put { kv, replaces, .. } in puts {
            let put_weight = ROOM + kv.key.len() + kv.value.len();
            if weight > 0 && weight + put_weight > max_bytes {
                self.run(core::mem::take(&mut deletions));
                self.run(core::mem::take(&mut writes));
                weight = 0;
            }

            weight += put_weight;
            if replaces {
                deletions.push(deletion(&kv));
            }
            writes.push(Op::Put { key: kv.key, value: kv.value, lease: kv.lease });
        }

        self.run(deletions);
        self.run(writes);
    }
}

#[cfg(test)]
mod tests {
    use alloc::{format, vec};

    use super::*;
    use crate::command::Command;

    /// Values with the same first byte are the same object. Keys that start with `~` are not
    /// reverted.
    struct FirstByte;

    impl RevertPolicy for FirstByte {
        fn stays(&self, key: &[u8]) -> bool {
            key.starts_with(b"~")
        }

        fn is_same(&self, now: &[u8], then: &[u8]) -> bool {
            now.first() == then.first()
        }
    }

    fn write(keyspace: &mut Keyspace, ops: Vec<Op>) {
        let txn = Txn { success: ops, ..Txn::default() };
        let done = keyspace.apply(keyspace.index() + 1, &Command::Txn(txn));
        assert!(done.is_ok(), "{done:?}");
    }

    fn put(key: &'static str, value: &'static str) -> Op {
        Op::Put { key: key.into(), value: value.into(), lease: LeaseId(0) }
    }

    fn delete(key: &'static str) -> Op {
        Op::Delete { range: KeyRange::single(key) }
    }

    fn state(keyspace: &Keyspace) -> Vec<(KeyValue, Revision)> {
        let found = keyspace.iter(&KeyRange::prefix(""), Revision(0));
        found.expect("it is now").map(|kv| (kv.clone(), kv.mod_revision)).collect()
    }

    fn values(keyspace: &Keyspace) -> Vec<(bytes::Bytes, bytes::Bytes)> {
        state(keyspace).into_iter().map(|(kv, _)| (kv.key, kv.value)).collect()
    }

    #[test]
    fn revert_restores_a_state_through_ordered_writes() {
        let mut now = Keyspace::new();
        for (key, value) in [("z-owner", "o1"), ("a-owned", "p1"), ("kept", "k"), ("~now", "1")] {
            write(&mut now, vec![put(key, value)]);
        }
        write(&mut now, vec![put("other", "x1"), put("same", "y1")]);
        let then = now.clone();

        write(&mut now, vec![delete("z-owner"), delete("a-owned")]);
        write(&mut now, vec![put("other", "w2"), put("same", "y2"), put("new", "n")]);
        write(&mut now, vec![put("~now", "2")]);
        let before = now.revision();

        let revert = now.revert(&then, &FirstByte, 1 << 20);
        assert_eq!((revert.created, revert.changed, revert.deleted), (2, 2, 1));
        // Replaced objects are deleted first, and owners are restored before their dependents.
        let keys: Vec<Vec<Op>> = revert.txns.iter().map(|txn| txn.success.clone()).collect();
        let restores =
            vec![put("z-owner", "o1"), put("a-owned", "p1"), put("other", "x1"), put("same", "y1")];
        assert_eq!(keys, [vec![delete("other")], restores, vec![delete("new")]]);

        revert.txns.into_iter().for_each(|txn| write(&mut now, txn.success));
        write(&mut now, vec![put("~now", "1")]);
        assert_eq!(values(&now), values(&then));
        let kept = state(&now).into_iter().find(|(kv, _)| kv.key == "kept");
        assert!(kept.is_some_and(|(_, changed)| changed < before), "nobody had changed it");
        assert_eq!(now.revert(&then, &FirstByte, 1 << 20), Revert::default());
    }

    #[test]
    fn revert_splits_transactions_and_skips_keys_of_expired_leases() {
        let mut then = Keyspace::new();
        let lease = LeaseId(7);
        let grant = Command::LeaseGrant { id: lease, ttl_secs: 9, now: 0 };
        then.apply(1, &grant).expect("it is free");
        write(&mut then, vec![Op::Put { key: "leased".into(), value: "1".into(), lease }]);
        write(&mut then, vec![put("a", "1234567890"), put("b", "1234567890")]);
        let revert = Keyspace::new().revert(&then, &FirstByte, 12);
        assert_eq!(revert.created, 2);
        let each = revert.txns.iter().map(|txn| txn.success.len());
        assert_eq!(each.collect::<Vec<_>>(), [1, 1]);
    }

    #[test]
    fn revert_transactions_stay_within_the_size_limit() {
        let mut full = Keyspace::new();
        let limit = 1000;
        for number in 0..500 {
            let op =
                Op::Put { key: format!("{number}").into(), value: "".into(), lease: LeaseId(0) };
            write(&mut full, vec![op]);
        }

        let empty = Keyspace::new();
        for revert in
            [empty.revert(&full, &FirstByte, limit), full.revert(&empty, &FirstByte, limit)]
        {
            assert!(revert.txns.len() > 1);
            for txn in revert.txns {
                let size = Command::Txn(txn).encode().len();
                assert!(size <= limit, "{size} bytes");
            }
        }
    }
}
