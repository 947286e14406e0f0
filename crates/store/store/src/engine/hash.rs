//! The hash of a member's state that the corruption check compares.
//!
//! It is part of version 3 of the group protocol, so it must never change: members of different
//! builds compare it. It is SHA-256 over a sequence of fields, where a number is 8 bytes, little
//! endian, and a byte string follows its length:
//!
//! | tag | fields |
//! | --- | --- |
//! | 1 | revision, compacted revision |
//! | 2 | for each lease by id: id, TTL in seconds |
//! | 3 | the version of the settings, unless that is 0 |
//! | 4 | for each setting by key: key, value |
//! | 5 | for each live key in order: key, value, create and mod revision, version, lease |
//!
//! History and lease deadlines are left out: each member keeps its own.

use std::sync::{Arc, RwLock};

use knarr_mvcc_core::{Item, Keyspace, Meta};
use knarr_raft_core::{HashReport, Position};
use sha2::{Digest as _, Sha256};

use crate::items::Items;

/// Hashes the state as it was when the job was made, while writes go on.
#[derive(Debug)]
pub(crate) struct HashJob {
    position: Position,
    items: Items,
}

impl HashJob {
    /// The keyspace must have applied the entry at `position`, and nothing after it.
    pub(crate) fn new(keyspace: Arc<RwLock<Keyspace>>, position: Position) -> Self {
        Self { position, items: Items::without_history(keyspace) }
    }

    pub(crate) fn run(self) -> HashReport {
        let revision = self.items.meta().revision.0;
        let mut sum = Sha256::new();
        for item in self.items {
            add_item(&mut sum, item);
        }
        HashReport { position: self.position, revision, hash: sum.finalize().into() }
    }
}

fn add_item(hasher: &mut Sha256, item: Item) {
    match item {
        Item::Meta(Meta { revision, compacted, .. }) => {
            add(hasher, 1, &[], &[revision.0, compacted.0])
        }
        Item::Lease { id, ttl_secs } => add(hasher, 2, &[], &[id.0 as u64, ttl_secs as u64]),
        Item::Settings { version } => add(hasher, 3, &[], &[version]),
        Item::Setting { key, value } => add(hasher, 4, &[&key, &value], &[]),
        Item::Base(version) => {
            let kv = version.kv();
            let numbers = [kv.create_revision.0, kv.mod_revision.0, kv.version, kv.lease.0 as u64];
            add(hasher, 5, &[&kv.key, &kv.value], &numbers);
        }
        Item::Change { .. }
        | Item::Mark(_)
        | Item::Past(_)
        | Item::Omitted(_)
        | Item::Author(_) => {}
    }
}

fn add(sum: &mut Sha256, tag: u64, strings: &[&[u8]], numbers: &[u64]) {
    sum.update(tag.to_le_bytes());
    for string in strings {
        sum.update((string.len() as u64).to_le_bytes());
        sum.update(string);
    }
    numbers.iter().for_each(|number| sum.update(number.to_le_bytes()));
}

#[cfg(test)]
mod tests {
    use knarr_mvcc_core::{Change, Command, LeaseId, Op, Revision, Txn};

    use super::*;
    use crate::store::write_lock;

    fn put(key: &'static str, value: &'static str, lease: i64) -> Command {
        let op = Op::Put { key: key.into(), value: value.into(), lease: LeaseId(lease) };
        Command::Txn(Txn { success: vec![op], ..Txn::default() })
    }

    /// A state built by a member whose clock shows `now`.
    fn state(now: u64) -> Arc<RwLock<Keyspace>> {
        let entries = vec![("s".into(), Some("t".into()))];
        let commands = [
            Command::Time { wall_ms: now },
            Command::LeaseGrant { id: LeaseId(7), ttl_secs: 60, now },
            put("b", "1", 0),
            put("a", "2", 7),
            put("b", "3", 0),
            Command::Compact { revision: Revision(2) },
            Command::Settings(Change { expect: 0, entries }),
        ];

        let mut state = Keyspace::new();
        for (index, command) in (1..).zip(&commands) {
            state.apply(index, command).unwrap();
        }
        Arc::new(RwLock::new(state))
    }

    fn hex(job: HashJob) -> String {
        job.run().hash.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Computed independently from the table in the module doc. Changing it needs a new cluster
    /// version.
    const PINNED: &str = "c7149f31b8a0057541823a82e226074c9ccdd124688913122f04d2f6b601f04d";

    #[test]
    fn state_hash_matches_its_pinned_value() {
        assert_eq!(hex(HashJob::new(state(0), Position::default())), PINNED);
    }

    #[test]
    fn state_hash_ignores_clocks_history_and_later_writes() {
        let state = state(99);
        write_lock(&state).trim(0);
        let job = HashJob::new(state.clone(), Position::default());
        for command in [put("b", "4", 0), Command::LeaseRevoke { id: LeaseId(7) }] {
            write_lock(&state).apply(8, &command).unwrap();
            write_lock(&state).trim(0);
        }
        assert_eq!(hex(job), PINNED);
        assert_ne!(hex(HashJob::new(state, Position::default())), PINNED);
    }
}
