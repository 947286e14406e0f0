//! Prepares a data directory before a member opens it: makes a standalone store the first member of
//! a group, or forces a member into a new epoch. The binary and the simulator both start this way.

use std::sync::{Arc, RwLock};

use knarr_mvcc_core::Keyspace;
use knarr_raft_core::{
    DataDir, HardState, Member, MemberId, Members, Membership, Position, Role, Snapshot, Start,
    StartOptions, Term, Versions,
};

use crate::checkpoint::CheckpointJob;
use crate::config::StoreConfig;
use crate::disk::Disk;
use crate::error::OpenError;
use crate::group::epoch::former_members;
use crate::group::marker::Marker;
use crate::group::record::Record;
use crate::group::restore::{self, Owner, owner};
use crate::io_throttle::{Pace, ThrottleSwitch};
use crate::items::Items;
use crate::log::Log;
use crate::record::{FileHeader, Magic};
use crate::recovery::{self, Recovered, io_error};

/// The effect of forcing a member into a new epoch.
#[derive(Debug)]
pub struct ForcePreview {
    /// The state that the new epoch begins with. All of the log counts, also entries that were
    /// never committed: a member alone cannot tell.
    pub state: Keyspace,
    /// The last entry of the log. The member with the highest term, then index, loses least.
    pub last: knarr_raft_core::Position,
    /// The members left behind that could continue as a rival cluster. They must be stopped.
    pub rivals: Vec<MemberId>,
    /// Whether a majority has found its state corrupt.
    pub is_corrupt: bool,
}

/// Decides how a directory is started, without changing it.
///
/// # Errors
/// [`OpenError`].
pub fn plan_start(disk: &dyn Disk, options: StartOptions) -> Result<Start, OpenError> {
    Ok(options.decide(match owner(disk)? {
        Owner::Nobody => DataDir::Empty,
        Owner::Store => DataDir::Standalone,
        Owner::Member(_) => {
            let was_forced = Marker::Forced.is_set(disk).map_err(io_error("the data directory"))?;
            DataDir::Member { was_forced }
        }
        Owner::Witness(_) => return Ok(Start::Refuse),
    }))
}

/// What [`Start::Force`] would do to a member's directory, which is not changed. `None` if the
/// member is alone already, and there is no member to fence.
///
/// # Errors
/// [`OpenError`].
pub fn preview_force(
    disk: &Arc<dyn Disk>,
    config: &StoreConfig,
) -> Result<Option<ForcePreview>, OpenError> {
    let (identity, restored) = restore::journal(disk)?;
    let membership = restored.membership();
    if membership.members.is_empty() {
        return Err(OpenError::Unusable(
            "this member has never received its cluster's state: force a new cluster from \
             another member"
                .to_owned(),
        ));
    }

    let mut state = restore::state(&**disk, &restored, &config.clone().fitted())?;
    restore::replay(&mut state, &restored.entries)?;

    let rivals = restored.rivals(identity.member, former_members(&state, &membership.members));
    let is_corrupt = Marker::Corrupt.is_set(&**disk).map_err(io_error("the data directory"))?;
    let last = restored.entries.last().map_or(restored.snapshot.position, |entry| entry.position);
    Ok(rivals.map(|rivals| ForcePreview { state, last, rivals, is_corrupt }))
}

/// Makes the changes that a start needs before the store is opened.
///
/// # Errors
/// [`OpenError`]. The start may be repeated then.
pub fn prepare_start(
    disk: &Arc<dyn Disk>,
    config: &StoreConfig,
    options: StartOptions,
) -> Result<(), OpenError> {
    let config = config.clone().fitted();
    match plan_start(&**disk, options)? {
        Start::Standalone | Start::Refuse => return Ok(()),
        Start::Found => convert_to_group(disk, &config)?,
        Start::Force if preview_force(disk, &config)?.is_some() => force(disk, &config)?,
        _ => {}
    }
    Marker::Forced.set(&**disk, options.force).map_err(io_error(Marker::Forced.name()))
}

/// Appends the first entry of a new epoch. The member then does the rest as after a promotion.
fn force(disk: &Arc<dyn Disk>, config: &StoreConfig) -> Result<(), OpenError> {
    let (Recovered { log, .. }, restored) =
        restore::recover(disk.clone(), config, &Membership::default(), Versions::OWN)?;
    let (hard_state, entry) = restored.force(log.identity.member);
    begin_segment(&log, config, [Record::HardState(hard_state), Record::Entry(entry)])
}

/// Makes a store without a group the only member of a new one.
fn convert_to_group(disk: &Arc<dyn Disk>, config: &StoreConfig) -> Result<(), OpenError> {
    let Recovered { keyspace, log, .. } = recovery::recover(disk.clone(), config)?;
    let items = Items::new(Arc::new(RwLock::new(keyspace)), config.history_bytes);
    let term = Term(1);

    let pace = Pace::default();
    pace.set(ThrottleSwitch::Hurried);
    let job = CheckpointJob::new(disk.clone(), log.identity, 1, items, pace);
    let index = job.run().map_err(io_error("a checkpoint"))?;

    let local_member = (log.identity.member, Member { role: Role::Voter, priority: 0 });
    // Index 0 has no term.
    let position = if index == 0 { Position::default() } else { Position { term, index } };
    let snapshot =
        Snapshot { position, membership: Membership::new(Members::from([local_member])) };
    let hard_state = HardState { term, ..HardState::default() };
    begin_segment(&log, config, [Record::Received(snapshot), Record::HardState(hard_state)])
}

/// Continues a log with a new segment, so that a crash leaves both records or none.
fn begin_segment(log: &Log, config: &StoreConfig, records: [Record; 2]) -> Result<(), OpenError> {
    let header = FileHeader { magic: Magic::GroupLog, identity: log.identity, index: log.next };
    let records = records.map(|record| record.encode());
    let log = Log::create(log.disk.clone(), header, config.segment_bytes as u64, &records);
    log.map(drop).map_err(io_error("the log"))
}
