//! Recovers a member at startup: loads the last checkpoint that its log references, and the entries
//! after it.

use std::sync::Arc;

use bytes::Bytes;
use knarr_mvcc_core::{Command, Keyspace, Revision};
use knarr_raft_core::{Entry, HardState, Membership, Payload, Restored, Snapshot, Versions};

use crate::archive::{Access, Archive};
use crate::checkpoint::load;
use crate::config::{Identity, StoreConfig};
use crate::disk::Disk;
use crate::error::OpenError;
use crate::group::record::Record;
use crate::group::{epoch, waiting};
use crate::log::{Log, segment_name};
use crate::record::{FileHeader, Magic};
use crate::recovery::{
    LogEnd, Records, Recovered, clean, io_error, open_archive, read_header, refuse_newer, survey,
};

/// The Raft state that the log's records add up to.
#[derive(Debug, Default)]
struct Journal {
    hard_state: HardState,
    snapshot: Option<Snapshot>,
    entries: Vec<Entry>,
}

impl Journal {
    fn apply_record(&mut self, record: Record) {
        match record {
            Record::HardState(hard_state) => self.hard_state = hard_state,
            Record::Entry(entry) => {
                let index = entry.position.index;
                let retained =
                    self.entries.partition_point(|existing| existing.position.index < index);
                self.entries.truncate(retained);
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

    /// Reads a log of at least one segment, and returns its end.
    fn read(&mut self, disk: &Arc<dyn Disk>, segments: Vec<u64>) -> Result<LogEnd, OpenError> {
        let last = segments[0] - 1;
        let mut records =
            Records { magic: Magic::GroupLog, identity: None, term: 1, last, log_bytes: 0 };
        let end = records.read(disk, &segments, |record| {
            // An empty record is only a marker.
            if !record.payload.is_empty() {
                let record = Record::decode(Bytes::copy_from_slice(record.payload));
                self.apply_record(record.ok_or("the record is invalid")?);
            }
            Ok(())
        })?;
        Ok(LogEnd { records, segments, end })
    }

    fn into_restored(self) -> Result<Restored, OpenError> {
        let snapshot = self.snapshot.unwrap_or_default();
        let expected = snapshot.position.index + 1..;
        let indexes = self.entries.iter().map(|entry| entry.position.index);
        if !indexes.eq(expected.take(self.entries.len())) {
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

/// The kind of store that owns a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The directory has no data.
    Nobody,
    /// A standalone store.
    Store,
    /// A member of a group.
    Member(Identity),
    /// A member that only votes.
    Witness(Identity),
}

/// Determines which kind of store owns a directory.
///
/// # Errors
/// [`OpenError`].
pub fn owner(disk: &dyn Disk) -> Result<Owner, OpenError> {
    let files = survey(disk).map_err(io_error("the data directory"))?;
    files.segments.last().map_or(Ok(Owner::Nobody), |first| writer(disk, *first))
}

fn writer(disk: &dyn Disk, first: u64) -> Result<Owner, OpenError> {
    let FileHeader { magic, identity, .. } = read_header(disk, &segment_name(first))?;
    Ok(match magic {
        Magic::GroupLog => Owner::Member(identity),
        Magic::Witness => Owner::Witness(identity),
        Magic::Log | Magic::Checkpoint | Magic::History => Owner::Store,
    })
}

/// Splits off the segments from before the store had a group.
fn take_obsolete(disk: &dyn Disk, segments: &mut Vec<u64>) -> Result<Vec<u64>, OpenError> {
    let newest = owner(disk)?;
    let mut obsolete = Vec::new();
    while let Some(first) = segments.first()
        && writer(disk, *first)? != newest
    {
        obsolete.push(segments.remove(0));
    }
    Ok(obsolete)
}

/// Reads a member's log without changing the directory.
pub(super) fn journal(disk: &Arc<dyn Disk>) -> Result<(Identity, Restored), OpenError> {
    refuse_newer(&**disk)?;
    let mut segments = survey(&**disk).map_err(io_error("the data directory"))?.segments;
    take_obsolete(&**disk, &mut segments)?;
    if segments.is_empty() {
        return Err(OpenError::corrupt("the log", 0, "all segments are missing"));
    }
    let mut journal = Journal::default();
    let identity = journal.read(disk, segments)?.records.identity.unwrap_or_default();
    Ok((identity, journal.into_restored()?))
}

/// The command of an entry, if it has one.
fn command(entry: &Entry) -> Result<Option<Command>, OpenError> {
    match (&entry.payload, waiting::command(entry)) {
        (_, Some((_, command))) => Ok(Some(command)),
        (Payload::Command(bytes), None) if !bytes.is_empty() => Err(OpenError::Unusable(format!(
            "log entry {} is of a newer version: start a newer knarr",
            entry.position
        ))),
        _ => Ok(None),
    }
}

/// Applies entries, whether or not they are committed.
pub(super) fn replay(state: &mut Keyspace, entries: &[Entry]) -> Result<(), OpenError> {
    for entry in entries {
        if let Some(command) = command(entry)? {
            // Replay is deterministic: a refused command is refused again.
            let _ = state.apply(entry.position.index, &command);
        }
    }
    Ok(())
}

/// Refuses a log that a member with these versions could not apply.
fn refuse_version(
    state: &Keyspace,
    restored: &Restored,
    versions: Versions,
) -> Result<(), OpenError> {
    let mut agreed = epoch::Agreement::of(state);
    for entry in &restored.entries {
        let is_committed = entry.position.index <= restored.hard_state.commit;
        command(entry)?.iter().filter(|_| is_committed).for_each(|command| agreed.apply(command));
    }
    versions.fit(agreed.version).map_err(|error| OpenError::Unusable(error.to_string()))
}

/// Reads a member's state without changing its directory. It includes uncommitted entries, which
/// may still be overwritten.
pub(crate) fn read(
    disk: &Arc<dyn Disk>,
    config: &StoreConfig,
) -> Result<(Keyspace, Option<Arc<Archive>>), OpenError> {
    let (identity, restored) = journal(disk)?;
    let mut keyspace = state(&**disk, &restored, config)?;
    let archive = open_archive(disk, identity, config, keyspace.floor(), Access::Reader)?;
    keyspace
        .retain_history_above(archive.as_ref().map_or(Revision(u64::MAX), |archive| archive.end()));
    replay(&mut keyspace, &restored.entries)?;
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

/// Recovers or initializes a member's directory. `initial_members` holds a new group's members.
/// Nothing is changed until the whole directory is known to be readable with these `versions`.
pub(crate) fn recover(
    disk: Arc<dyn Disk>,
    config: &StoreConfig,
    initial_members: &Membership,
    versions: Versions,
) -> Result<(Recovered, Restored), OpenError> {
    refuse_newer(&*disk)?;
    let mut files = survey(&*disk).map_err(io_error("the data directory"))?;
    let obsolete = take_obsolete(&*disk, &mut files.segments)?;

    let mut journal = Journal::default();
    let log_end = if !files.segments.is_empty() {
        Some(journal.read(&disk, files.segments)?)
    } else if files.checkpoints.is_empty() {
        // A new member starts from an empty state.
        let snapshot = Snapshot { membership: initial_members.clone(), ..Snapshot::default() };
        journal.apply_record(Record::Checkpoint(snapshot));
        None
    } else {
        return Err(OpenError::corrupt("the log", 0, "all segments are missing"));
    };

    let restored = journal.into_restored()?;
    let keyspace = state(&*disk, &restored, config)?;
    refuse_version(&keyspace, &restored, versions)?;

    for first in obsolete {
        disk.remove(&segment_name(first)).map_err(io_error("the log"))?;
    }
    let segment_bytes = config.segment_bytes as u64;
    let log_bytes = log_end.as_ref().map_or(0, |log_end| log_end.records.log_bytes);
    let log = match log_end {
        Some(log_end) => log_end.open(disk.clone(), segment_bytes)?,
        None => {
            let record = Record::Checkpoint(restored.snapshot.clone()).encode();
            let header = FileHeader { magic: Magic::GroupLog, identity: config.identity, index: 1 };
            let log = Log::create(disk.clone(), header, segment_bytes, &[record]);
            log.map_err(io_error(&segment_name(1)))?
        }
    };

    clean(&log, &files.leftovers);
    let archive = open_archive(&disk, log.identity, config, keyspace.floor(), Access::Owner)?;
    Ok((Recovered { keyspace, archive, log, log_bytes }, restored))
}

#[cfg(test)]
mod tests {
    use knarr_raft_core::{Position, Term};

    use super::*;

    fn entry(term: u64, index: u64) -> Record {
        let position = Position { term: Term(term), index };
        Record::Entry(Entry { position, payload: Payload::Command(Bytes::new()) })
    }

    fn checkpoint(index: u64) -> Snapshot {
        Snapshot { position: Position { term: Term(1), index }, ..Snapshot::default() }
    }

    /// Returns the entries' terms and indexes, the checkpoint's index, and the vote.
    fn read(records: Vec<Record>) -> (Vec<(u64, u64)>, u64, Option<u64>) {
        let mut journal = Journal::default();
        for record in records {
            let again = Record::decode(record.encode().into());
            assert_eq!(again.as_ref(), Some(&record));
            journal.apply_record(record);
        }
        let restored = journal.into_restored().expect("nothing is missing");
        let position = |entry: &Entry| (entry.position.term.0, entry.position.index);
        let entries = restored.entries.iter().map(position).collect();
        (entries, restored.snapshot.position.index, restored.hard_state.vote)
    }

    #[test]
    fn later_journal_records_supersede_earlier_ones() {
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
    fn gap_in_the_log_is_rejected() {
        let mut journal = Journal::default();
        [entry(1, 1), entry(1, 3)].into_iter().for_each(|record| journal.apply_record(record));
        assert!(journal.into_restored().is_err());
    }
}
