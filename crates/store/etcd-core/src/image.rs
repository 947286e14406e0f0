//! Converts between etcd's database layout and the items of a knarr snapshot.
//!
//! The bucket `key` holds every version since the last compaction, by revision and sub-revision;
//! `meta` holds the counters and `lease` the leases. A knarr setting maps to a pair in the bucket
//! named by its prefix, as in [`crate::auth`].
//!
//! etcd has one compaction revision where knarr has two bounds (see
//! [`Keyspace::oldest_readable`](knarr_mvcc_core::Keyspace::oldest_readable)). Export writes the
//! higher one, and import sets both to it. A watcher that needs older revisions must relist.

mod read;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_mvcc_core::{Item, KeyValue, Meta, Revision};
use prost::Message;

use crate::bolt::{Source, Writer};
use crate::crc::Crc32c;
use crate::message::{Lease, Version};

pub use read::{ReadError, read};

const KEY: &str = "key";
const META: &str = "meta";
const LEASE: &str = "lease";
/// The buckets of every etcd file, other than `key`.
const BUCKETS: [&str; 9] = [
    "alarm",
    "auth",
    "authRoles",
    "authUsers",
    "cluster",
    LEASE,
    "members",
    "members_removed",
    META,
];

const SCHEDULED: &str = "scheduledCompactRev";
const FINISHED: &str = "finishedCompactRev";
const INDEX: &str = "consistent_index";
const TERM: &str = "term";

/// The suffix of a tombstone's key.
const TOMBSTONE: u8 = b't';
/// The length of a revision key without that suffix.
const VERSION_KEY: usize = 17;

/// A keyspace in etcd's database layout. It shares its values with the source.
#[derive(Debug)]
pub struct Image {
    /// The compact revision in etcd's sense.
    compacted: Revision,
    versions: Versions,
    /// The other buckets.
    buckets: BTreeMap<Bytes, BTreeMap<Bytes, Bytes>>,
}

/// The bucket `key`.
#[derive(Debug, Default)]
struct Versions(Vec<Entry>);

/// A change: its revision, its sub-revision and its key-value.
#[derive(Debug)]
struct Entry {
    revision: Revision,
    place: u64,
    deleted: bool,
    version: Version,
}

impl Image {
    /// Makes a state of the items of a snapshot.
    pub fn new(items: impl IntoIterator<Item = Item>) -> Self {
        let names = BUCKETS.into_iter().map(|name| (name.into(), BTreeMap::new()));
        let mut image = Self {
            compacted: Revision(0),
            versions: Versions::default(),
            buckets: names.collect(),
        };

        let mut base = BTreeMap::new();
        for item in items {
            match item {
                Item::Meta(meta) => image.put_meta(meta),
                Item::Lease { id, ttl_secs } => {
                    let lease = Lease { id: id.0, ttl_secs }.encode_to_vec();
                    image.put(LEASE.into(), Bytes::copy_from_slice(&id.0.to_be_bytes()), lease);
                }
                // Items of knarr and its archives that have no equivalent in etcd.
                Item::Settings { .. }
                | Item::Mark(_)
                | Item::Past(_)
                | Item::Omitted(_)
                | Item::Author(_) => {}
                Item::Setting { key, value } => image.put_setting(&key, &value),
                Item::Base(version) => {
                    let kv = version.kv();
                    base.insert(kv.key.clone(), kv);
                }
                Item::Change { revision, key, new } if revision <= image.compacted => {
                    base.remove(&key);
                    base.extend(new.map(|kv| (key, kv)));
                }
                Item::Change { revision, key, new } => {
                    image.versions.0.push(Entry::new(revision, key, new));
                }
            }
        }

        image.versions.begin_with(base.into_values());
        image
    }

    /// etcd's compaction revision: the oldest readable one.
    pub fn compacted(&self) -> Revision {
        self.compacted
    }

    /// The state as a file.
    pub fn file(self) -> Writer {
        let others = self.buckets.into_iter().map(|(name, pairs)| {
            let pairs: Vec<_> = pairs.into_iter().collect();
            (name, Box::new(pairs) as Box<dyn Source>)
        });
        let versions: Box<dyn Source> = Box::new(self.versions);
        Writer::new(others.chain([(KEY.into(), versions)]))
    }

    /// etcd's `HashKV` at a readable revision: the checksum of all versions since the compaction,
    /// and of earlier ones that are still their key's latest.
    ///
    /// It equals etcd's value if the history is complete. For compacted history, the order of
    /// several changes within one revision is unknown.
    pub fn hash_kv(&self, revision: Revision) -> u32 {
        let entries = &self.versions.0;
        let visible = &entries[..entries.partition_point(|entry| entry.revision <= revision)];

        let is_recent = |entry: &&Entry| entry.revision > self.compacted;
        let changed: BTreeSet<&Bytes> =
            visible.iter().filter(is_recent).map(|entry| &entry.version.key).collect();
        let is_retained =
            |entry: &&Entry| is_recent(entry) || !changed.contains(&entry.version.key);
        // When no key is left, etcd's hash includes the old versions.
        let is_emptied = !alive(visible);

        let mut checksum = Crc32c::new();
        checksum.update(KEY.as_bytes());
        let mut bytes = Vec::new();
        for entry in visible.iter().filter(|entry| is_emptied || is_retained(entry)) {
            bytes.clear();
            entry.put_key(&mut bytes);
            entry.put_value(&mut bytes);
            checksum.update(&bytes);
        }
        checksum.finish()
    }

    fn put(&mut self, bucket: Bytes, key: Bytes, value: impl Into<Bytes>) {
        self.buckets.entry(bucket).or_default().insert(key, value.into());
    }

    fn put_meta(&mut self, meta: Meta) {
        self.compacted = meta.compacted.max(meta.floor);
        self.put(META.into(), INDEX.into(), meta.index.to_be_bytes().to_vec());
        self.put(META.into(), TERM.into(), 1_u64.to_be_bytes().to_vec());
        if self.compacted > Revision(0) {
            let mut revision = Vec::new();
            put_revision(&mut revision, self.compacted, 0);
            self.put(META.into(), SCHEDULED.into(), revision.clone());
            self.put(META.into(), FINISHED.into(), revision);
        }
    }

    /// A setting without a bucket prefix has no equivalent in etcd.
    fn put_setting(&mut self, key: &Bytes, value: &Bytes) {
        let Some(at) = key.iter().position(|byte| *byte == b'/') else { return };
        let bucket = key.slice(..at);
        if read::is_setting(&bucket) {
            self.put(bucket, key.slice(at + 1..), value.clone());
        }
    }
}

/// Whether any key exists after these changes.
fn alive(entries: &[Entry]) -> bool {
    let mut later = BTreeSet::new();
    entries.iter().rev().any(|entry| later.insert(&entry.version.key) && !entry.deleted)
}

impl Versions {
    /// Prepends the key versions that were live at the compaction, and assigns sub-revisions.
    fn begin_with(&mut self, base: impl Iterator<Item = KeyValue>) {
        let entry = |kv: KeyValue| Entry::new(kv.mod_revision, Bytes::new(), Some(kv));
        let mut base: Vec<Entry> = base.map(entry).collect();
        base.sort_by_key(|entry| entry.revision);
        self.0.splice(..0, base);
        let mut revision = Revision(0);
        let mut place = 0;
        for entry in &mut self.0 {
            place = if entry.revision == revision { place + 1 } else { 0 };
            revision = entry.revision;
            entry.place = place;
        }
    }
}

impl Source for Versions {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn sizes(&self, at: usize) -> (usize, usize) {
        let entry = &self.0[at];
        (VERSION_KEY + usize::from(entry.deleted), entry.version.encoded_len())
    }

    fn key(&self, at: usize, out: &mut Vec<u8>) {
        self.0[at].put_key(out);
    }

    fn value(&self, at: usize, out: &mut Vec<u8>) {
        self.0[at].put_value(out);
    }
}

impl Entry {
    fn new(revision: Revision, key: Bytes, new: Option<KeyValue>) -> Self {
        let deleted = new.is_none();
        let version = new.map_or_else(|| Version::deleted(key), Version::from);
        Self { revision, place: 0, deleted, version }
    }

    fn put_key(&self, out: &mut Vec<u8>) {
        put_revision(out, self.revision, self.place);
        if self.deleted {
            out.push(TOMBSTONE);
        }
    }

    fn put_value(&self, out: &mut Vec<u8>) {
        // Encoding to a `Vec` cannot fail.
        let _ = self.version.encode(out);
    }
}

fn put_revision(out: &mut Vec<u8>, revision: Revision, place: u64) {
    out.extend(revision.0.to_be_bytes());
    out.push(b'_');
    out.extend(place.to_be_bytes());
}
