//! Removes every superseded value from the directory of a stopped store: log, checkpoints and
//! history files are replaced by one checkpoint without history. Keys, revisions, leases and a
//! member's place in its group stay as they are.
//!
//! The new checkpoint and log segment are durable before anything is removed, so a power cut leaves
//! a store that opens, and the purge can be repeated.

use std::io;
use std::sync::{Arc, RwLock};

use knarr_mvcc_core::{Item, Keyspace, Meta, Restore, Revision};

use crate::checkpoint::{CheckpointJob, checkpoint_name};
use crate::config::{ArchiveConfig, StoreConfig};
use crate::disk::Disk;
use crate::error::OpenError;
use crate::group::{self, Owner};
use crate::io_throttle::{Pace, ThrottleSwitch};
use crate::items::Items;
use crate::log::{Log, segment_name};
use crate::record::FileHeader;
use crate::recovery::{Recovered, io_error, recover, survey};

/// Purges a store's history. Returns the state of the new checkpoint, or `None` if the directory
/// holds no state, as a witness's does. A member's last entries stay in its log if it does not know
/// that they are committed, and are not part of that state.
///
/// # Errors
/// [`OpenError`]. Nothing is removed from a store that cannot be read.
pub fn purge_history(
    disk: &Arc<dyn Disk>,
    config: &StoreConfig,
) -> Result<Option<Keyspace>, OpenError> {
    // Look for history files even if the archive is now disabled.
    let config = StoreConfig { archive: ArchiveConfig::default(), ..config.clone() }.fitted();
    let (recovered, index, records) = match group::owner(&**disk)? {
        Owner::Nobody | Owner::Witness(_) => return Ok(None),
        Owner::Member(_) => group::committed(disk, &config)?,
        Owner::Store => {
            let recovered = recover(disk.clone(), &config)?;
            let index = recovered.log.next - 1;
            (recovered, index, Vec::new())
        }
    };

    let Recovered { keyspace, archive, log, .. } = recovered;
    let state = without_history(keyspace, index);
    replace(&log, &state, &records).map_err(io_error("the data directory"))?;
    if let Some(archive) = archive {
        archive.reset(state.floor()).map_err(io_error("the archive"))?;
    }
    Ok(Some(state))
}

/// `compacted` stays: it decides the outcome of commands, and so is the same on all members.
fn without_history(mut keyspace: Keyspace, index: u64) -> Keyspace {
    keyspace.retain_history_above(Revision(u64::MAX));
    keyspace.trim(0);
    let mut state = Restore::new();
    let pushed = keyspace.snapshot().try_for_each(|item| match item {
        Item::Meta(meta) => state.push(Item::Meta(Meta { index, ..meta })),
        item => state.push(item),
    });
    pushed.and_then(|()| state.finish()).expect("a state is made of its own items")
}

/// Writes a checkpoint and a segment that begins with `records`, then removes all others.
fn replace(log: &Log, state: &Keyspace, records: &[Vec<u8>]) -> io::Result<()> {
    let Log { disk, magic, identity, .. } = log;
    let items = Items::new(Arc::new(RwLock::new(state.clone())), 0);
    let pace = Pace::default();
    pace.set(ThrottleSwitch::Hurried);
    let index = CheckpointJob::new(disk.clone(), *identity, log.term, items, pace).run()?;

    let header = FileHeader { magic: *magic, identity: *identity, index: log.next };
    Log::create(disk.clone(), header, log.segment_bytes, records)?;

    let files = survey(&**disk)?;
    for first in files.segments.into_iter().filter(|first| *first != log.next) {
        // One at a time and oldest first: what is left of the log never has a gap.
        disk.remove(&segment_name(first))?;
        disk.sync_dir()?;
    }

    let checkpoints = files.checkpoints.into_iter().filter(|other| *other != index);
    checkpoints.map(checkpoint_name).chain(files.leftovers).try_for_each(|it| disk.remove(&it))?;
    disk.sync_dir()
}
