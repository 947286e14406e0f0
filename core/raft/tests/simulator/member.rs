//! One member: a core, and what a shell does for it.

use std::collections::BTreeMap;

use knarr_raft_core::{
    Config, Entry, MemberId, Message, Millis, Raft, ReadState, Ready, Snapshot, Witness,
};

use super::disk::{Disk, Machine, Part, Write};

/// After so many entries a snapshot is written, and so many stay in the log.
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
    /// Milliseconds that it shows for each thousand.
    pub rate: u64,
}

/// What is lost in a crash.
#[derive(Debug)]
pub struct Running {
    pub core: Core,
    pub machine: Machine,
    /// Commands that a client waits for: term, and what the client had seen before.
    pub proposals: BTreeMap<u64, (knarr_raft_core::Term, u64)>,
    /// Reads that clients wait for: what each had seen before.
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
    /// Counts starts: what was scheduled before a crash is void.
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

    /// When it will show a time.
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
        let (machine, timeout) = (stored.snapshot().1, self.config.election_timeout);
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

    /// The core and the time that its clock shows.
    pub fn raft_mut(&mut self, now: u64) -> Option<(&mut Raft, Millis)> {
        match &mut self.running.as_mut()?.core {
            Core::Raft(raft) => Some((raft, self.clock.at(now))),
            Core::Witness(_) => None,
        }
    }

    /// A witness's answer waits for its state; messages to be sent at once are returned.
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

    /// Begins to write what a [`Ready`] wants written.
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

    /// Applies an entry, and saves the state now and then.
    pub fn apply(&mut self, entry: &Entry) -> Machine {
        let running = self.running.as_mut().expect("it is ready");
        running.machine.apply(entry);
        let machine = running.machine;
        let saved = self.disk.stored.snapshot().1.index;
        if machine.index >= saved + SNAPSHOT_EVERY
            && !running.is_saving
            && let Core::Raft(raft) = &running.core
            && let Some(snapshot) = raft.snapshot(machine.index)
        {
            running.is_saving = true;
            let parts = vec![Part::Snapshot(snapshot, machine)];
            self.disk.pending.push_back(Write { parts, ..Write::default() });
        }
        machine
    }

    /// The oldest write is durable. What may be sent now is returned.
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

    pub fn crash(&mut self, random: &mut super::random::Random) {
        self.running = None;
        self.disk.crash(random);
    }
}
