//! Raft's safety properties, checked during a run.

use std::collections::BTreeMap;

use knarr_raft_core::{Body, Campaign, Entry, MemberId, Message, Position, Raft, Term};

use super::disk::digest;
use super::disk::{Machine, bytes};

/// The committed entries of one epoch.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Each applied entry and the state after it.
    pub applied: Vec<(Position, u64)>,
    /// A request that starts now must see at least this index.
    pub floor: u64,
    /// How many writes were acknowledged.
    pub written: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Check {
    leaders: BTreeMap<Term, MemberId>,
    votes: BTreeMap<(MemberId, Term), MemberId>,
    /// Every entry that was ever in a log, with the position of its predecessor.
    entries: BTreeMap<Position, (Position, u64)>,
    pub histories: BTreeMap<u32, History>,
    pub writes: u64,
    pub reads: u64,
}

impl Check {
    /// Checks that each member, including witnesses, votes once per term.
    pub fn sent(&mut self, message: &Message) {
        if let Body::Vote { campaign: Campaign::Vote, granted: true } = message.body {
            let voter = message.from;
            let term = message.term;
            let first = *self.votes.entry((voter, term)).or_insert(message.to);
            assert_eq!(first, message.to, "{voter} votes twice in term {term}");
        }
    }

    /// Checks election safety and leader completeness. Returns whether the leader is new.
    pub fn leads(&mut self, raft: &Raft) -> bool {
        let id = raft.id();
        let term = raft.term();
        if let Some(first) = self.leaders.get(&term) {
            assert_eq!(*first, id, "term {term} has two leaders");
            return false;
        }
        self.leaders.insert(term, id);
        let history = self.histories.entry(raft.epoch()).or_default();
        let last = history.applied.last().map_or(Position::default(), |(last, _)| *last);
        assert_eq!(raft.position(last.index), Some(last), "{id} leads without what is committed");
        true
    }

    /// Log matching: a position stands for one entry and for all before it.
    pub fn appended(&mut self, before: Position, entry: &Entry) {
        let seen = (before, digest(0, &bytes(entry)));
        let first = *self.entries.entry(entry.position).or_insert(seen);
        assert_eq!(first, seen, "two logs differ before {}", entry.position);
    }

    /// All state machines apply the same entries.
    pub fn applied(&mut self, id: MemberId, epoch: u32, position: Position, machine: Machine) {
        let history = self.histories.entry(epoch).or_default();
        let at = position.index as usize - 1;
        assert!(at <= history.applied.len(), "{id} applies past what others have");
        if at == history.applied.len() {
            history.applied.push((position, machine.digest));
        }
        let seen = history.applied[at];
        assert_eq!(seen, (position, machine.digest), "{id} applies another entry {}", at + 1);
    }

    /// Discards an epoch whose promotion was never persisted, so no other member saw it.
    pub fn forget(&mut self, epoch: u32) {
        self.histories.remove(&epoch);
        self.leaders.retain(|term, _| term.epoch() != epoch);
        self.entries.retain(|position, _| position.term.epoch() != epoch);
    }

    pub fn floor(&mut self, epoch: u32) -> u64 {
        self.histories.entry(epoch).or_default().floor
    }

    /// Checks real-time order: a request sees every request that completed before it began.
    pub fn completed(&mut self, epoch: u32, begun_at: u64, sees: u64, what: &str) {
        assert!(sees >= begun_at, "a {what} sees {sees}, but {begun_at} was told before it began");
        let history = self.histories.entry(epoch).or_default();
        history.floor = history.floor.max(sees);
        history.written += u64::from(what == "write");
    }
}
