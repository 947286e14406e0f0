//! Rejoining after another site's promotion: the member keeps the state that both histories share,
//! so the new cluster sends only the rest.

use std::sync::{Arc, RwLock};

use knarr_mvcc_core::Revision;
use knarr_raft_core::{
    Beat, Body, Config, Entry, EpochStart, Fence, Message, Payload, Position, Raft, Restored,
};

use crate::checkpoint::{CheckpointJob, checkpoint_name};
use crate::config::StoreConfig;
use crate::disk::Disk;
use crate::error::OpenError;
use crate::group::marker::Marker;
use crate::group::record::Record;
use crate::group::restore::{journal, state};
use crate::group::waiting;
use crate::io_throttle::{Pace, ThrottleSwitch};
use crate::items::Items;
use crate::log::Log;
use crate::record::{FileHeader, Magic};
use crate::recovery::{io_error, survey};

/// The end of what an old member and a newer epoch have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetainedState {
    /// The last shared entry.
    pub index: u64,
    /// The revision after it. The old member's later changes are not in the newer epoch.
    pub revision: Revision,
}

/// Seeds a new directory from a member's old one, which is not modified, with the state that its
/// group shares with the newer group that has these `epochs`. The new member gets the previously
/// unused identity in `config`. Returns the last entry kept, or `None` if nothing can be kept and a
/// full transfer is needed.
///
/// # Errors
/// [`OpenError`] of the new directory.
pub fn copy_shared_state(
    old: &Arc<dyn Disk>,
    new: &Arc<dyn Disk>,
    config: &StoreConfig,
    epochs: &[EpochStart],
) -> Result<Option<RetainedState>, OpenError> {
    // An earlier attempt may have been interrupted.
    clear(&**new)?;
    let kept = copy_shared(old, new, config, epochs);
    kept.or_else(|error| {
        tracing::warn!(%error, "failed to reuse the old state; starting empty");
        clear(&**new).map(|()| None)
    })
}

/// Removes all checkpoints of a directory that has no log yet.
fn clear(disk: &dyn Disk) -> Result<(), OpenError> {
    for index in survey(disk).map_err(io_error("the data directory"))?.checkpoints {
        let name = checkpoint_name(index);
        disk.remove(&name).map_err(io_error(&name))?;
    }
    Ok(())
}

fn copy_shared(
    old: &Arc<dyn Disk>,
    new: &Arc<dyn Disk>,
    config: &StoreConfig,
    epochs: &[EpochStart],
) -> Result<Option<RetainedState>, OpenError> {
    // A corrupt state must not be carried into the newer epoch.
    if Marker::Corrupt.is_set(&**old).map_err(io_error("the old data directory"))? {
        return Ok(None);
    }

    let (_, restored) = journal(old)?;
    let Some(fence) = fence(restored.clone(), epochs) else { return Ok(None) };

    let config = config.clone().fitted();
    let mut keyspace = state(&**old, &restored, &config)?;
    let mut fork = restored.snapshot.position;
    for entry in &restored.entries {
        if entry.position.index > fence.received {
            break;
        }

        if let Some((index, command)) = waiting::command(entry) {
            // Replay is deterministic: a refused command is refused again.
            let _ = keyspace.apply(index, &command);
            fork = entry.position;
        } else if has_command(entry) {
            // A command of an unknown version: copy the state from the other members instead.
            return Ok(None);
        }
    }

    let is_nothing_shared = fork == Position::default();
    if is_nothing_shared {
        return Ok(None);
    }
    let revision = keyspace.revision();

    let items = Items::new(Arc::new(RwLock::new(keyspace)), config.history_bytes);
    let pace = Pace::default();
    pace.set(ThrottleSwitch::Hurried);
    let job = CheckpointJob::new(new.clone(), config.identity, 1, items, pace);
    let index = job.run().map_err(io_error("a checkpoint"))?;
    debug_assert_eq!(index, fork.index, "a state is of its last command");

    begin(new, &config, Fence { fork, ..fence }).map_err(io_error("the log"))?;
    Ok(Some(RetainedState { index, revision }))
}

fn has_command(entry: &Entry) -> bool {
    matches!(&entry.payload, Payload::Command(command) if !command.is_empty())
}

/// Asks the Raft core where the newer epoch diverged from this log; `None` if the log begins later.
fn fence(mut restored: Restored, epochs: &[EpochStart]) -> Option<Fence> {
    let local_id = 1;
    let leader_id = 2;
    let term = epochs.iter().map(|epoch| epoch.term).max()?;

    // The member may have seen later terms, which say nothing about its log.
    let last = restored.entries.last().map_or(restored.snapshot.position, |entry| entry.position);
    restored.hard_state.term = last.term;
    let mut raft = Raft::new(Config::new(local_id, 0), restored, 0);

    // A simulated heartbeat from the newer epoch makes the core compute its fence.
    let body = Body::Heartbeat {
        beat: Beat::default(),
        commit: 0,
        leader_commit: 0,
        epochs: epochs.to_vec(),
    };
    raft.step(0, Message { from: leader_id, to: local_id, term, body });
    let fence = raft.ready().fence?;
    let is_in_log = raft.position(fence.received).is_some();
    is_in_log.then_some(fence)
}

/// Begins the new member's log after its checkpoint.
fn begin(disk: &Arc<dyn Disk>, config: &StoreConfig, fence: Fence) -> std::io::Result<()> {
    let Restored { hard_state, snapshot, .. } = fence.restored();
    let records = [Record::Received(snapshot).encode(), Record::HardState(hard_state).encode()];
    let header = FileHeader { magic: Magic::GroupLog, identity: config.identity, index: 1 };
    Log::create(disk.clone(), header, config.segment_bytes as u64, &records).map(drop)
}
