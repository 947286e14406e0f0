//! Backup and restore: writes snapshots in etcd's format, and restores items into a new data
//! directory.

use std::io;
use std::sync::{Arc, RwLock};

use bytes::Bytes;
use knarr_etcd_core::Image;
use knarr_etcd_core::bolt::Writer;
use knarr_mvcc_core::{Item, Keyspace, Meta, Restore};
use sha2::{Digest, Sha256};

use crate::checkpoint::CheckpointJob;
use crate::config::StoreConfig;
use crate::disk::Disk;
use crate::error::{BackupError, RestoreError};
use crate::group::is_promotion_record;
use crate::io_throttle::{Pace, ThrottleSwitch};
use crate::items::Items;
use crate::log::Log;
use crate::record::{FileHeader, Magic};
use crate::recovery::recover;
use crate::store::read_lock;

/// The minimum size of a chunk, except for the last two.
const PIECE: usize = 64 << 10;
/// Length of a sha256.
const SUM: usize = 32;

/// A snapshot in etcd's format, as an iterator over file chunks; the last is the sha256 of all
/// others. It shares the state's values and needs no lock.
pub struct EtcdSnapshot {
    file: Writer,
    sum: Option<Sha256>,
}

impl EtcdSnapshot {
    /// Builds a snapshot of a state. This is slow for a large one, so do not call it on a serving
    /// thread.
    pub fn new(items: impl IntoIterator<Item = Item>) -> Self {
        Self { file: Image::new(items).file(), sum: Some(Sha256::new()) }
    }

    /// The total size in bytes.
    pub fn size(&self) -> u64 {
        self.file.size() + SUM as u64
    }
}

impl Iterator for EtcdSnapshot {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let mut piece = Vec::new();
        while piece.len() < PIECE
            && let Some(pages) = self.file.next()
        {
            piece.extend(pages);
        }
        if piece.is_empty() {
            return self.sum.take().map(|sum| Bytes::copy_from_slice(&sum.finalize()));
        }
        self.sum.as_mut()?.update(&piece);
        Some(piece.into())
    }
}

/// Whether a file has to end with its sha256.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashCheck {
    /// Required: a saved snapshot.
    Required,
    /// Not required: the `member/snap/db` file of a stopped member.
    Skipped,
}

/// Reads a snapshot in etcd's format, written by knarr or etcd.
///
/// # Errors
/// [`BackupError`].
pub fn read_etcd_snapshot(file: &[u8], check: HashCheck) -> Result<Vec<Item>, BackupError> {
    // Page sizes are multiples of 512, so 32 extra bytes can only be the checksum.
    let database = match file.split_last_chunk::<SUM>() {
        Some((database, sum)) if file.len() % 512 == SUM => {
            if check == HashCheck::Required && Sha256::digest(database)[..] != sum[..] {
                return Err(BackupError::Sum);
            }
            database
        }
        _ if check == HashCheck::Required => return Err(BackupError::NoSum),
        _ => file,
    };
    knarr_etcd_core::read(database).map_err(BackupError::Content)
}

/// Makes the items of a snapshot that is restored at `wall_ms` continue at a revision that no
/// client has seen. Timestamps after `wall_ms` are dropped: time would stand still until then.
pub fn advance_items(items: &mut Vec<Item>, wall_ms: u64) {
    items.retain(|item| !matches!(item, Item::Mark(mark) if mark.wall_ms > wall_ms));
    if let Some(Item::Meta(meta)) = items.first_mut() {
        let revision = meta.revision.after_recovery(wall_ms);
        *meta = Meta { revision, compacted: revision, ..*meta };
    }
}

/// Creates a durable new store from a snapshot's items, and returns the state as read back. It
/// takes its identity from the configuration; lease TTLs restart when it is opened.
///
/// # Errors
/// [`RestoreError`]. Unless it is `NotEmpty`, the directory holds remains that no store opens.
pub fn restore(
    disk: Arc<dyn Disk>,
    config: &StoreConfig,
    items: impl IntoIterator<Item = Item>,
) -> Result<Keyspace, RestoreError> {
    let names = disk.list().map_err(RestoreError::Io)?;
    if names.iter().any(|name| name != crate::disk::LOCK) {
        return Err(RestoreError::NotEmpty);
    }

    let mut state = Restore::new();
    let is_kept =
        |item: &Item| !matches!(item, Item::Setting { key, .. } if is_promotion_record(key));
    for item in items.into_iter().filter(is_kept) {
        state.push(began(item)).map_err(RestoreError::Items)?;
    }
    let mut state = state.finish().map_err(RestoreError::Items)?;
    state.trim(config.history_bytes);

    let state = Arc::new(RwLock::new(state));
    write(&disk, config, &state).map_err(RestoreError::Io)?;

    let recovered = recover(disk, config).map_err(RestoreError::Open)?;
    if !recovered.keyspace.snapshot().eq(read_lock(&state).snapshot()) {
        return Err(RestoreError::Differs);
    }
    Ok(recovered.keyspace)
}

/// Sets the index to at least 1, so that a store that lost its checkpoint never looks new.
fn began(item: Item) -> Item {
    match item {
        Item::Meta(mut meta) => {
            meta.index = meta.index.clamp(1, u64::MAX >> 1);
            Item::Meta(meta)
        }
        other => other,
    }
}

/// Writes the log last, because a checkpoint without a log is not opened.
fn write(
    disk: &Arc<dyn Disk>,
    config: &StoreConfig,
    state: &Arc<RwLock<Keyspace>>,
) -> io::Result<()> {
    let pace = Pace::default();
    let items = Items::new(state.clone(), config.history_bytes);
    pace.set(ThrottleSwitch::Hurried);
    let index = CheckpointJob::new(disk.clone(), config.identity, 1, items, pace).run()?;
    let header = FileHeader { magic: Magic::Log, identity: config.identity, index: index + 1 };
    Log::create(disk.clone(), header, config.segment_bytes as u64, &[]).map(drop)
}
