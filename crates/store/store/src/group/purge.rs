//! The Raft state that is preserved by a history purge ([`crate::purge_history`]).

use std::sync::Arc;

use knarr_raft_core::{Config, Membership, Raft, Snapshot, Versions};

use crate::config::StoreConfig;
use crate::disk::Disk;
use crate::error::OpenError;
use crate::group::record::Record;
use crate::group::{restore, waiting};
use crate::recovery::Recovered;

/// Applies a member's entries up to its commit index. Returns that state, its index, and the log
/// records that follow a checkpoint of it.
pub(crate) fn committed(
    disk: &Arc<dyn Disk>,
    config: &StoreConfig,
) -> Result<(Recovered, u64, Vec<Vec<u8>>), OpenError> {
    let (mut recovered, mut restored) =
        restore::recover(disk.clone(), config, &Membership::default(), Versions::OWN)?;
    let hard_state = restored.hard_state;
    let committed_count =
        restored.entries.partition_point(|it| it.position.index <= hard_state.commit);
    let uncommitted = restored.entries.split_off(committed_count);

    for (index, command) in restored.entries.iter().filter_map(waiting::command) {
        // Replay is deterministic: a refused command is refused again.
        let _ = recovered.keyspace.apply(index, &command);
    }

    let position = restored.entries.last().map_or(restored.snapshot.position, |it| it.position);
    // A temporary Raft instance derives the membership at the commit index.
    let membership = Raft::new(Config::new(0, 0), restored, 0).membership().clone();

    let head =
        [Record::HardState(hard_state), Record::Checkpoint(Snapshot { position, membership })];
    let records = head.into_iter().chain(uncommitted.into_iter().map(Record::Entry));
    Ok((recovered, position.index, records.map(|record| record.encode()).collect()))
}
