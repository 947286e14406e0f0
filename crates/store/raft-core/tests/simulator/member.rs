//! A simulated member: a Raft core and a minimal shell around it.

use std::collections::BTreeMap;

use knarr_raft_core::{
    Config, Entry, MemberId, Message, Millis, Raft, ReadState, Ready, Snapshot, Witness,
};

use super::disk::{Disk, Machine, Part, Write};

/// The number of entries between snapshots, and of entries kept after compaction.
const SNAPSHOT_EVERY: u64 = 12;
const KEPT: u64 = 5;

#[derive(Debug)]
pub enum Core {
    Raft(Box<Raft>),
    Witness(Witness),
}

/// A clock that drifts and jumps.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    since: u64,
    shown: Millis,
    /// The clock's milliseconds per 1,000 real ones.
    pub rate: u64,
}

/// A member's volatile state.
#[derive(Debug)]
pub struct Running {
    pub core: Core,
    pub machine: Machine,
    /// Pending proposals, with their term and the index that the client had seen.
    pub proposals: BTreeMap<u64, (knarr_raft_core::Term, u64)>,
    /// Pending reads, with the index that the client had seen.
    pub asked: BTreeMap<u64, u64>,
    /// Reads that wait for the state machine.
    pub reads: Vec<ReadState>,
    pub timer_at: Option<u64>,
    is_saving: bool,
}

#[derive(Debug)]
pub struct Member {
    pub id: MemberId,
    pub config: Config,
    pub disk: Disk,
    pub clock: Clock,
    pub running: Option<Running>,
    /// The number of starts. Events scheduled before a crash are ignored.
    pub boots: u64,
    /// The disk is gone for good.
    pub is_lost: bool,
}

impl Clock {
    pub fn new(shown: Millis) -> Self {
        Self { since: 0, shown, rate: 1000 }
    }

    pub fn at(&self, now: u64) -> Millis {
        self.shown + (now - self.since) * self.rate / 1000
    }

    /// The simulated time at which this clock shows `shown`.
    pub fn when(&self, shown: Millis) -> u64 {
        self.since + (shown.saturating_sub(self.shown) * 1000).div_ceil(self.rate)
    }

    pub fn change(&mut self, now: u64, jump: Millis, rate: u64) {
        *self = Self { since: now, shown: self.at(now) + jump, rate };
    }
}

impl Member {
    pub fn is_witness(&self) -> bool {
        self.id >= 8
    }

    pub fn start(&mut self, now: u64) {
        let now = self.clock.at(now);
        let stored = &self.disk.stored;
        let machine = stored.snapshot().1;
        let timeout = self.config.election_timeout;
        let core = if self.is_witness() {
            Core::Witness(Witness::new(self.id, timeout, stored.witness, now))
        } else {
            Core::Raft(Box::new(Raft::new(self.config.clone(), stored.restored(), now)))
        };

        self.boots += 1;
        self.running = Some(Running {
            core,
            machine,
            proposals: BTreeMap::new(),
            asked: BTreeMap::new(),
            reads: Vec::new(),
            timer_at: None,
            is_saving: false,
        });
    }

    pub fn raft(&self) -> Option<&Raft> {
        match &self.running.as_ref()?.core {
            Core::Raft(raft) => Some(raft),
            Core::Witness(_) => None,
        }
    }

    /// The Raft core and its clock's time.
    pub fn raft_mut(&mut self, now: u64) -> Option<(&mut Raft, Millis)> {
        match &mut self.running.as_mut()?.core {
            Core::Raft(raft) => Some((raft, self.clock.at(now))),
            Core::Witness(_) => None,
        }
    }

    /// Steps a witness. Returns the response unless it must wait for the disk.
    pub fn step_witness(&mut self, now: u64, message: &Message) -> Option<Message> {
        let now = self.clock.at(now);
        let Core::Witness(witness) = &mut self.running.as_mut()?.core else { return None };

        let before = witness.state();
        let reply = witness.step(now, message)?;
        if witness.state() != before {
            let parts = vec![Part::Witness(witness.state())];
            self.disk.pending.push_back(Write { parts, ..Write::default() });
        }

        match self.disk.pending.back_mut() {
            Some(write) => write.replies.push(reply),
            None => return Some(reply),
        }
        None
    }

    /// Starts the writes of a [`Ready`].
    pub fn write(&mut self, ready: &Ready) {
        if !ready.must_persist() {
            return;
        }

        let hard_state = ready.hard_state.map(Part::HardState);
        let pieces = ready.pieces.iter().cloned().map(Part::Piece);
        let entries = ready.entries.iter().cloned().map(Part::Entry);
        let parts = hard_state.into_iter().chain(pieces).chain(entries).collect();
        let write = Write { number: ready.number, parts, replies: Vec::new() };
        self.disk.pending.push_back(write);

        if ready.pieces.iter().any(|received| received.piece.is_last) {
            let machine = self.disk.newest_snapshot();
            self.running.as_mut().expect("it is ready").machine = machine;
        }
    }

    /// Applies an entry, and takes periodic snapshots.
    pub fn apply(&mut self, entry: &Entry) -> Machine {
        let running = self.running.as_mut().expect("it is ready");
        running.machine.apply(entry);
        let machine = running.machine;
        if machine.index >= self.disk.stored.snapshot().1.index + SNAPSHOT_EVERY {
            self.save();
        }
        machine
    }

    /// Starts writing a snapshot, unless one is being written.
    pub fn save(&mut self) {
        let running = self.running.as_mut().expect("it is ready");
        let machine = running.machine;
        if !running.is_saving
            && let Core::Raft(raft) = &running.core
            && let Some(snapshot) = raft.snapshot(machine.index)
        {
            running.is_saving = true;
            let parts = vec![Part::Snapshot(snapshot, machine)];
            self.disk.pending.push_back(Write { parts, ..Write::default() });
        }
    }

    /// Completes the oldest write, and returns the messages that waited for it.
    pub fn written(&mut self, now: u64) -> Vec<Message> {
        let now = self.clock.at(now);
        let (Some(running), Some(write)) = (&mut self.running, self.disk.finish()) else {
            return Vec::new();
        };

        if let Core::Raft(raft) = &mut running.core {
            if let Some(Part::Snapshot(snapshot, _)) = write.parts.first() {
                running.is_saving = false;
                let Snapshot { position, .. } = snapshot;
                raft.compact(snapshot.clone(), position.index.saturating_sub(KEPT));
            }
            raft.persisted(now, write.number);
        }
        write.replies
    }

    pub fn crash(&mut self, random: &mut knarr_random_core::Random) {
        self.running = None;
        self.disk.crash(random);
    }
}
