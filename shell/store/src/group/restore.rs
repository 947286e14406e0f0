//! What a member starts with: the checkpoint that its log names last, and the entries after it.

use std::sync::{Arc, RwLock};

use bytes::Bytes;
use knarr_consensus::{
    Config, Entry, HardState, Member, Members, Membership, Position, Raft, Restored, Role,
    Snapshot, Term,
};
use knarr_mvcc::{Keyspace, Revision};

use crate::archive::{Access, Archive};
use crate::checkpoint::{CheckpointJob, load};
use crate::config::{Identity, StoreConfig};
use crate::disk::Disk;
use crate::error::OpenError;
use crate::group::record::Record;
use crate::group::waiting;
use crate::items::Items;
use crate::log::{Log, segment_name};
use crate::pace::{Pace, Tempo};
use crate::record::{FILE_HEADER, FileHeader, Magic};
use crate::recovery::{LogEnd, Records, Recovered, clean, io_error, open_archive, survey};

/// What the records say, taken together.
#[derive(Debug, Default)]
struct Journal {
    hard_state: HardState,
    snapshot: Option<Snapshot>,
    entries: Vec<Entry>,
}

impl Journal {
    fn take(&mut self, record: Record) {
        match record {
            Record::HardState(hard_state) => self.hard_state = hard_state,
            Record::Entry(entry) => {
                let index = entry.position.index;
                let kept = self.entries.partition_point(|known| known.position.index < index);
                self.entries.truncate(kept);
                self.entries.push(entry);
            }
            Record::Checkpoint(snapshot) => {
                let index = snapshot.position.index;
                self.entries.retain(|entry| entry.position.index > index);
                self.snapshot = Some(snapshot);
            }
            Record::Received(snapshot) => {
                self.entries.clear();
                self.snapshot = Some(snapshot);
            }
        }
    }

    /// Takes what a log says, which has at least one segment; where it ends.
    fn read(&mut self, disk: &Arc<dyn Disk>, segments: Vec<u64>) -> Result<LogEnd, OpenError> {
        let (magic, last) = (Magic::GroupLog, segments[0] - 1);
        let mut records = Records { magic, identity: None, term: 1, last, log_bytes: 0 };
        let end = records.read(disk, &segments, |record| {
            // An empty one is a mark.
            if !record.payload.is_empty() {
                let record = Record::decode(Bytes::copy_from_slice(record.payload));
                self.take(record.ok_or("the record has no meaning")?);
            }
            Ok(())
        })?;
        Ok(LogEnd { records, segments, end })
    }

    fn restored(self) -> Result<Restored, OpenError> {
        let snapshot = self.snapshot.unwrap_or_default();
        let expected = snapshot.position.index + 1..;
        if !self
            .entries
            .iter()
            .map(|entry| entry.position.index)
            .eq(expected.take(self.entries.len()))
        {
            return Err(OpenError::corrupt("the log", 0, "entries are missing"));
        }
        Ok(Restored {
            hard_state: self.hard_state,
            snapshot,
            entries: self.entries,
            received: None,
        })
    }
}

/// Whose data a directory has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// There is none.
    Nobody,
    /// A store of its own.
    Store,
    /// A member of a group.
    Member(Identity),
    /// A member that only votes.
    Witness(Identity),
}

/// Whose data a directory has.
///
/// # Errors
/// [`OpenError`].
pub fn owner(disk: &dyn Disk) -> Result<Owner, OpenError> {
    let files = survey(disk).map_err(io_error("the data directory"))?;
    files.segments.last().map_or(Ok(Owner::Nobody), |first| writer(disk, *first))
}

fn writer(disk: &dyn Disk, first: u64) -> Result<Owner, OpenError> {
    let name = segment_name(first);
    let mut header = [0; FILE_HEADER];
    let read = disk.open(&name).and_then(|file| file.read_at(0, &mut header));
    read.map_err(io_error(&name))?;
    let identity = |magic| FileHeader::decode(&header, magic).ok().map(|header| header.identity);
    let member = identity(Magic::GroupLog).map(Owner::Member);
    Ok(member.or_else(|| identity(Magic::Witness).map(Owner::Witness)).unwrap_or(Owner::Store))
}

/// Makes the state in a directory, of a store of its own or of a member of another group, that of
/// the only member of a group. All that the log has counts, though some of it may never have been
/// committed: a member alone cannot tell.
///
/// # Errors
/// [`OpenError`]. It may be repeated then.
pub fn found(disk: &Arc<dyn Disk>, config: &StoreConfig) -> Result<(), OpenError> {
    let config = config.clone().fitted();
    let mut epochs = Vec::new();
    let (keyspace, log, term) = match owner(&**disk)? {
        // A witness has nothing to begin with, which is said there.
        Owner::Nobody | Owner::Store | Owner::Witness(_) => {
            let Recovered { keyspace, log, .. } = crate::recovery::recover(disk.clone(), &config)?;
            (keyspace, log, Term(1))
        }
        Owner::Member(_) => {
            let (recovered, restored) = recover(disk.clone(), &config, &Membership::default())?;
            let (mut keyspace, hard_state) = (recovered.keyspace, restored.hard_state);
            for (index, command) in restored.entries.iter().filter_map(waiting::command) {
                let _ = keyspace.apply(index, &command);
            }
            epochs.clone_from(&Raft::new(Config::new(0, 0), restored, 0).membership().epochs);
            (keyspace, recovered.log, hard_state.term)
        }
    };
    let items = Items::new(Arc::new(RwLock::new(keyspace)), config.history_bytes);
    let (identity, pace) = (log.identity, Pace::default());
    pace.set(Tempo::Hurried);
    let job = CheckpointJob::new(disk.clone(), identity, 1, items, pace);
    let index = job.run().map_err(io_error("a checkpoint"))?;
    let own = (identity.member, Member { role: Role::Voter, priority: 0 });
    let epoch = epochs.last().map_or(0, |start| start.term.epoch());
    let membership = Membership { epochs, ..Membership::new(Members::from([own])) };
    // Nothing is before the first entry, of any term.
    let position = if index == 0 { Position::default() } else { Position { term, index } };
    let snapshot = Snapshot { position, membership };
    let hard_state = HardState { term, epoch, ..HardState::default() };
    let records = [Record::Received(snapshot).encode(), Record::HardState(hard_state).encode()];
    let header = FileHeader { magic: Magic::GroupLog, identity, index: log.next };
    let log = Log::create(disk.clone(), header, config.segment_bytes as u64, &records);
    log.map(drop).map_err(io_error("the log"))
}

/// Reads what a member's log says, without a change to the directory.
pub(super) fn journal(disk: &Arc<dyn Disk>) -> Result<(Identity, Restored), OpenError> {
    let mut segments = survey(&**disk).map_err(io_error("the data directory"))?.segments;
    let newest = owner(&**disk)?;
    while let Some(first) = segments.first()
        && writer(&**disk, *first)? != newest
    {
        segments.remove(0);
    }
    let mut journal = Journal::default();
    let identity = journal.read(disk, segments)?.records.identity.unwrap_or_default();
    Ok((identity, journal.restored()?))
}

/// Reads the state in a member's directory without a change to that. All that the log has counts:
/// its last entries may still be replaced.
pub(crate) fn read(
    disk: &Arc<dyn Disk>,
    config: &StoreConfig,
) -> Result<(Keyspace, Option<Arc<Archive>>), OpenError> {
    let (identity, restored) = journal(disk)?;
    let mut keyspace = state(&**disk, &restored, config)?;
    let archive = open_archive(disk, identity, config, keyspace.floor(), Access::Reader)?;
    keyspace.hold(archive.as_ref().map_or(Revision(u64::MAX), |archive| archive.end()));
    for (index, command) in restored.entries.iter().filter_map(waiting::command) {
        // What was refused then is refused again.
        let _ = keyspace.apply(index, &command);
    }
    Ok((keyspace, archive))
}

/// The state at the checkpoint that the log begins with.
pub(super) fn state(
    disk: &dyn Disk,
    restored: &Restored,
    config: &StoreConfig,
) -> Result<Keyspace, OpenError> {
    match restored.snapshot.position.index {
        0 => Ok(Keyspace::new()),
        index => Ok(load(disk, index, config)?.keyspace),
    }
}

/// Reads a member's directory back, or begins a new one. `first` are a new group's members.
pub(crate) fn recover(
    disk: Arc<dyn Disk>,
    config: &StoreConfig,
    first: &Membership,
) -> Result<(Recovered, Restored), OpenError> {
    let mut files = survey(&*disk).map_err(io_error("the data directory"))?;
    // What was there before the group, or before this member was made a group of its own.
    let newest = owner(&*disk)?;
    while let Some(first) = files.segments.first()
        && writer(&*disk, *first)? != newest
    {
        disk.remove(&segment_name(*first)).map_err(io_error("the log"))?;
        files.segments.remove(0);
    }
    let segment_bytes = config.segment_bytes as u64;
    let mut journal = Journal::default();
    let (log, log_bytes) = if !files.segments.is_empty() {
        let end = journal.read(&disk, files.segments)?;
        let log_bytes = end.records.log_bytes;
        (end.open(disk.clone(), segment_bytes)?, log_bytes)
    } else if files.checkpoints.is_empty() {
        let snapshot = Snapshot { membership: first.clone(), ..Snapshot::default() };
        let record = Record::Checkpoint(snapshot.clone()).encode();
        journal.take(Record::Checkpoint(snapshot));
        let header = FileHeader { magic: Magic::GroupLog, identity: config.identity, index: 1 };
        let log = Log::create(disk.clone(), header, segment_bytes, &[record]);
        (log.map_err(io_error(&segment_name(1)))?, 0)
    } else {
        return Err(OpenError::corrupt("the log", 0, "all segments are missing"));
    };
    clean(&log, &files.leftovers);
    let restored = journal.restored()?;
    let keyspace = state(&*disk, &restored, config)?;
    let archive = open_archive(&disk, log.identity, config, keyspace.floor(), Access::Owner)?;
    Ok((Recovered { keyspace, archive, log, log_bytes }, restored))
}

#[cfg(test)]
mod tests {
    use knarr_consensus::Payload;

    use super::*;

    fn entry(term: u64, index: u64) -> Record {
        let position = Position { term: Term(term), index };
        Record::Entry(Entry { position, payload: Payload::Command(Bytes::new()) })
    }

    fn checkpoint(index: u64) -> Snapshot {
        Snapshot { position: Position { term: Term(1), index }, ..Snapshot::default() }
    }

    /// Terms and indexes of the entries, after which checkpoint, and whom the member voted for.
    fn read(records: Vec<Record>) -> (Vec<(u64, u64)>, u64, Option<u64>) {
        let mut journal = Journal::default();
        for record in records {
            let again = Record::decode(record.encode().into());
            assert_eq!(again.as_ref(), Some(&record));
            journal.take(record);
        }
        let restored = journal.restored().expect("nothing is missing");
        let position = |entry: &Entry| (entry.position.term.0, entry.position.index);
        let entries = restored.entries.iter().map(position).collect();
        (entries, restored.snapshot.position.index, restored.hard_state.vote)
    }

    #[test]
    fn later_records_count() {
        let voted =
            |vote| Record::HardState(HardState { term: Term(2), vote, commit: 1, epoch: 0 });
        let log = vec![voted(Some(1)), entry(1, 1), entry(1, 2), entry(1, 3), voted(Some(2))];
        assert_eq!(read(log.clone()), (vec![(1, 1), (1, 2), (1, 3)], 0, Some(2)));
        let replaced = [log.clone(), vec![entry(2, 2)]].concat();
        assert_eq!(read(replaced), (vec![(1, 1), (2, 2)], 0, Some(2)));
        let saved = [log.clone(), vec![Record::Checkpoint(checkpoint(2))]].concat();
        assert_eq!(read(saved), (vec![(1, 3)], 2, Some(2)));
        let received = [log, vec![Record::Received(checkpoint(2)), entry(2, 3)]].concat();
        assert_eq!(read(received), (vec![(2, 3)], 2, Some(2)));
    }

    #[test]
    fn a_gap_is_refused() {
        let mut journal = Journal::default();
        [entry(1, 1), entry(1, 3)].into_iter().for_each(|record| journal.take(record));
        assert!(journal.restored().is_err());
    }
}
