//! Reads a snapshot file written by etcd or by knarr.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_mvcc_core::{Item, KeyValue, Meta, Revision};
use prost::Message;

use super::{FINISHED, INDEX, KEY, LEASE, META, SCHEDULED, TOMBSTONE};
use crate::bolt::{Bucket, Database, Element, Fault};
use crate::message::{Lease, Version};

/// Why a file is not a valid etcd snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The file is not a bbolt database, or is damaged.
    #[error("the database is damaged: {0}")]
    File(Fault),
    /// This bucket is missing.
    #[error("not an etcd snapshot: no bucket {0}")]
    Missing(&'static str),
    /// An entry of this bucket is invalid.
    #[error("invalid entry in the bucket {0}")]
    Entry(&'static str),
    /// Buckets share their entries.
    #[error("the database is damaged: buckets share their entries")]
    Twice,
}

/// A parsed revision key: its revision, and whether it is a tombstone.
struct VersionKey {
    revision: Revision,
    deleted: bool,
}

/// Reads a file without its sha256 as snapshot items. Values are copied, so none keeps the file
/// alive. The cluster's membership is dropped.
///
/// # Errors
/// [`ReadError`]; no input panics.
pub fn read(file: &[u8]) -> Result<Vec<Item>, ReadError> {
    let root = Database::open(file)?.root();
    let bucket = |name: &'static str| root.bucket(name.as_bytes())?.ok_or(ReadError::Missing(name));

    let mut meta = read_meta(bucket(META)?)?;
    let keys = bucket(KEY)?;
    let (base, changes) = read_versions(keys, meta.compacted)?;
    let newest = changes.last().map_or(Revision(1), |(revision, _)| *revision);
    meta.revision = newest.max(meta.compacted);

    let leases = root.bucket(LEASE.as_bytes())?.map(leases).transpose()?.unwrap_or_default();
    let mut items = Vec::from([Item::Meta(meta)]);
    items.extend(leases);
    items.extend(read_settings(root, file.len())?);
    items.extend(base);
    items.extend(changes.into_iter().map(|(_, item)| item));
    Ok(items)
}

/// The metadata, except the latest revision.
fn read_meta(bucket: Bucket<'_>) -> Result<Meta, ReadError> {
    let mut meta = Meta::default();
    for pair in bucket.pairs() {
        let (key, value) = pair?;
        if key == INDEX.as_bytes() {
            let index = value.first_chunk().ok_or(ReadError::Entry(META))?;
            meta.index = u64::from_be_bytes(*index);
        }

        // etcd would finish an interrupted compaction at its next start, so treat it as finished.
        if key == FINISHED.as_bytes() || key == SCHEDULED.as_bytes() {
            let key = VersionKey::parse(value).ok_or(ReadError::Entry(META))?;
            meta.compacted = meta.compacted.max(key.revision);
        }
    }

    meta.floor = meta.compacted;
    Ok(meta)
}

/// The key versions that were live at the compaction, in key order, and the changes since.
fn read_versions(
    bucket: Bucket<'_>,
    compacted: Revision,
) -> Result<(impl Iterator<Item = Item>, Vec<(Revision, Item)>), ReadError> {
    let mut base = BTreeMap::new();
    let mut changes = Vec::new();

    for pair in bucket.pairs() {
        let (key, value) = pair?;
        let version_key = VersionKey::parse(key).ok_or(ReadError::Entry(KEY))?;
        let version = Version::decode(value).map_err(|_| ReadError::Entry(KEY))?;

        let key = version.key.clone();
        let new = (!version_key.deleted).then(|| KeyValue::from(version));
        if new.as_ref().is_some_and(|kv| kv.mod_revision != version_key.revision) {
            return Err(ReadError::Entry(KEY));
        }

        if version_key.revision > compacted {
            let revision = version_key.revision;
            changes.push((revision, Item::Change { revision, key, new }));
        } else if let Some(kv) = new {
            base.insert(key, Item::Base(knarr_mvcc_core::Version::of(&kv)));
        } else {
            base.remove(&key);
        }
    }

    Ok((base.into_values(), changes))
}

fn leases(bucket: Bucket<'_>) -> Result<Vec<Item>, ReadError> {
    let read = |pair: Result<(&[u8], &[u8]), Fault>| {
        let lease = Lease::decode(pair?.1).map_err(|_| ReadError::Entry(LEASE))?;
        Ok(lease.into())
    };
    bucket.pairs().map(read).collect()
}

/// Whether a bucket holds settings: any but those of the keyspace and of the membership.
pub(super) fn is_setting(bucket: &[u8]) -> bool {
    let other = [KEY, META, LEASE, "alarm", "cluster", "members", "members_removed"];
    !other.iter().any(|other| other.as_bytes() == bucket)
}

/// Reads the settings, whose total size must not exceed `room`.
fn read_settings(root: Bucket<'_>, mut room: usize) -> Result<Vec<Item>, ReadError> {
    let mut settings = Vec::new();
    for element in root.elements() {
        let Element::Bucket(name, bucket) = element? else { continue };
        if !is_setting(name) {
            continue;
        }

        for pair in bucket.pairs() {
            let (key, value) = pair?;
            room = room.checked_sub(key.len() + value.len()).ok_or(ReadError::Twice)?;

            let key = [name, b"/", key].concat().into();
            settings.push(Item::Setting { key, value: Bytes::copy_from_slice(value) });
        }
    }

    if !settings.is_empty() {
        settings.insert(0, Item::Settings { version: 1 });
    }
    Ok(settings)
}

impl VersionKey {
    /// Eight bytes of revision, `_`, eight bytes of sub-revision, and an optional tombstone mark.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let (revision, rest) = bytes.split_first_chunk()?;
        let revision = u64::from_be_bytes(*revision);
        let (place, mark) = rest.strip_prefix(b"_")?.split_first_chunk::<8>()?;
        let signed = i64::try_from(revision).is_ok() && place[0] < 0x80;
        let deleted = match mark {
            [] => false,
            [TOMBSTONE] => true,
            _ => return None,
        };
        signed.then_some(Self { revision: Revision(revision), deleted })
    }
}

impl From<Fault> for ReadError {
    fn from(fault: Fault) -> Self {
        Self::File(fault)
    }
}
