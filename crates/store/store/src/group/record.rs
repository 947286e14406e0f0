//! The records of a member's Raft log. A later record for an index supersedes earlier records for
//! that index and all after it.

use bytes::Bytes;
use knarr_raft_core::{Entry, HardState, Snapshot, Term};

use crate::group::codec::{Input, Output};

/// A record of a member's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    /// Term and vote.
    HardState(HardState),
    /// A log entry, possibly uncommitted.
    Entry(Entry),
    /// The checkpoint at this index is complete.
    Checkpoint(Snapshot),
    /// A checkpoint received from the leader is complete. It invalidates all earlier entries.
    Received(Snapshot),
}

impl Record {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Output::default();
        match self {
            Self::HardState(HardState { term, vote, commit, epoch }) => {
                let vote = [u64::from(vote.is_some()), vote.unwrap_or(0)];
                out.numbers(&[0, term.0, vote[0], vote[1], *commit, u64::from(*epoch)])
            }
            Self::Entry(entry) => out.numbers(&[1]).entry(entry),
            Self::Checkpoint(snapshot) => out.numbers(&[2]).snapshot(snapshot),
            Self::Received(snapshot) => out.numbers(&[3]).snapshot(snapshot),
        };
        out.0
    }

    pub(super) fn decode(bytes: Bytes) -> Option<Self> {
        let mut input = Input(bytes);
        let record = match input.number()? {
            0 => {
                let term = Term(input.number()?);
                let has_vote = input.flag()?;
                let vote = input.number()?;
                let commit = input.number()?;
                let epoch = u32::try_from(input.number()?).ok()?;
                Self::HardState(HardState { term, vote: has_vote.then_some(vote), commit, epoch })
            }
            1 => Self::Entry(input.entry()?),
            2 => Self::Checkpoint(input.snapshot()?),
            3 => Self::Received(input.snapshot()?),
            _ => return None,
        };
        input.finish(record)
    }
}
