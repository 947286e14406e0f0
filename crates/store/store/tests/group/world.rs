//! The machines of a run, each with a disk and a clock of its own, and the network between them.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use knarr_random_core::Random;
use knarr_store::group::consensus::{Member, Members, ReadMode, Role, StartOptions, Versions};
use knarr_store::group::{
    GroupConfig, GroupStatus, Network, WitnessStore, copy_shared_state, prepare_start,
};
use knarr_store::mvcc::*;
use knarr_store::sim::{Pump, SimClock, SimDisk};
use knarr_store::{
    ArchiveConfig, Clock as _, Disk, Identity, OpenError, Store, StoreConfig, StoreError,
};

use super::check::FOREVER;
use super::traffic;

pub const ELECTION: u64 = 100;
/// How often states are compared, in milliseconds.
pub const CHECK: u64 = 3 * ELECTION;
const HEARTBEAT: u64 = 20;
/// A learner that votes once it has caught up.
pub const JOINER: Member = Member { role: Role::Learner, priority: 1 };

/// A call in progress.
pub type Pending<T> = Pin<Box<dyn Future<Output = Result<T, StoreError>>>>;

/// The frames in transit, with sender and recipient.
pub type Wire = Arc<Mutex<Vec<(u64, u64, Bytes)>>>;

#[derive(Debug)]
pub struct Line {
    pub from: u64,
    pub wire: Wire,
}

impl Network for Line {
    fn send(&self, to: u64, frame: Bytes) -> bool {
        self.wire.lock().unwrap().push((self.from, to, frame));
        true
    }
}

pub enum Process {
    Store(Store, Pump),
    /// A witness with its queued frames.
    Witness(WitnessStore, Vec<(u64, Bytes)>),
}

#[derive(Default)]
pub struct Node {
    pub disk: SimDisk,
    pub clock: Arc<SimClock>,
    /// How slow its clock runs, in percent.
    pub drift: u64,
    /// The duration of each sync, in milliseconds.
    pub sync_millis: u64,
    /// The process is stalled until this time.
    pub busy_until: u64,
    /// Whether it was sent a snapshot chunk.
    pub was_sent_state: bool,
    is_witness: bool,
    /// Its initial membership.
    first: Members,
    process: Option<Process>,
    /// The candidate that a witness voted for in each term.
    votes: BTreeMap<u64, u64>,
}

pub struct Simulation {
    pub rng: Random,
    pub nodes: BTreeMap<u64, Node>,
    /// The directed links that drop all frames.
    pub cut: BTreeSet<(u64, u64)>,
    pub wire: Wire,
    /// Milliseconds. No member's clock goes faster.
    pub now: u64,
    /// The leader of each term.
    pub leaders: BTreeMap<u64, u64>,
    /// The members, as the newest leader has them.
    pub members: Members,
    pub reads: ReadMode,
    pub versions: Versions,
}

/// Polls a future once.
pub fn poll<F: Future + ?Sized>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

pub fn config(member: u64) -> StoreConfig {
    StoreConfig {
        identity: Identity { cluster: 7, member },
        segment_bytes: 4096,
        checkpoint_bytes: 1500,
        // Scenarios promote member 4, and expect it to keep the entries since then.
        raft_log_bytes: if member == 4 { 1 << 20 } else { 600 },
        command_bytes: 4000,
        watch_batch_bytes: 600,
        archive: ArchiveConfig::OFF,
        corrupt_check_interval: CHECK,
        ..StoreConfig::default()
    }
}

impl Simulation {
    /// A group that begins with members 1, 2, …
    pub fn new(seed: u64, roles: &[Role], reads: ReadMode) -> Self {
        let members = roles.iter().map(|role| Member { role: *role, priority: 0 });
        let mut world = Self {
            rng: Random(seed),
            nodes: BTreeMap::new(),
            cut: BTreeSet::new(),
            wire: Wire::default(),
            now: 0,
            leaders: BTreeMap::new(),
            members: (1..).zip(members).collect(),
            reads,
            versions: Versions::OWN,
        };

        for role in roles {
            let id = world.build(*role);
            world.node(id).first = world.members.clone();
            world.start(id);
        }
        world
    }

    /// Adds a stopped machine.
    pub fn build(&mut self, role: Role) -> u64 {
        let node = Node { is_witness: role == Role::Witness, ..Node::default() };
        node.clock.advance(self.rng.below(100_000));
        let id = self.nodes.len() as u64 + 1;
        self.nodes.insert(id, node);
        id
    }

    /// Seeds a new machine with the state that an old one shares with a promoted member's group.
    /// Returns the last entry kept.
    pub fn inherit(&mut self, old: u64, new: u64, newer: &GroupStatus) -> Option<u64> {
        self.crash(old);
        let disk = |id| Arc::new(self.nodes[&id].disk.clone()) as Arc<dyn Disk>;
        copy_shared_state(&disk(old), &disk(new), &config(new), &newer.epochs)
            .unwrap()
            .map(|kept| kept.index)
    }

    /// Restarts a member with `--force-new-cluster`, after a start without it.
    pub fn force(&mut self, id: u64) {
        self.crash(id);
        let disk = Arc::new(self.nodes[&id].disk.clone()) as Arc<dyn Disk>;
        self.nodes[&id].disk.set_capacity(FOREVER);
        for force in [false, true] {
            let options = StartOptions { force, ..StartOptions::default() };
            prepare_start(&disk, &config(id), options).unwrap();
        }
        self.start(id);
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    pub fn ids(&self) -> impl Iterator<Item = u64> + use<> {
        1..=self.nodes.len() as u64
    }

    /// The members that have data.
    pub fn data(&self) -> Vec<u64> {
        self.members.keys().copied().filter(|id| !self.nodes[id].is_witness).collect()
    }

    pub fn pick(&mut self, ids: &[u64]) -> u64 {
        ids[self.rng.below(ids.len() as u64) as usize]
    }

    /// A member's store, if it has one and runs.
    pub fn running(&self, id: u64) -> Option<Store> {
        match &self.nodes[&id].process {
            Some(Process::Store(store, _)) => Some(store.clone()),
            _ => None,
        }
    }

    pub fn store(&self, id: u64) -> Store {
        self.running(id).unwrap()
    }

    pub fn status(&self, id: u64) -> GroupStatus {
        self.store(id).group().unwrap().borrow().clone()
    }

    /// The leader of the latest term.
    pub fn leader(&self) -> u64 {
        *self.leaders.last_key_value().unwrap().1
    }

    /// Cuts a member off from all others.
    pub fn isolate(&mut self, id: u64) {
        self.cut.extend(self.ids().flat_map(|other| [(id, other), (other, id)]));
    }

    pub fn advance(&mut self, millis: u64) {
        for node in self.nodes.values() {
            let drifted = |now| now * (100 - node.drift) / 100;
            node.clock.advance(drifted(self.now + millis) - drifted(self.now));
        }
        self.now += millis;
    }

    /// Takes a frame in transit, not always the oldest.
    pub fn take_frame(&mut self) -> Option<(u64, u64, Bytes)> {
        let mut wire = self.wire.lock().unwrap();
        let at = self.rng.below((wire.len() as u64).clamp(1, 8)) as usize;
        (at < wire.len()).then(|| wire.remove(at))
    }

    /// Delivers a frame. Returns whether there was one.
    pub fn deliver(&mut self) -> bool {
        let Some((from, to, frame)) = self.take_frame() else { return false };
        if self.cut.contains(&(from, to)) {
            return true;
        }

        let node = self.node(to);
        // Byte 0 is the frame kind (Raft), and byte 32 the message kind (snapshot).
        node.was_sent_state |= frame[0] == 0 && frame[32] == 8;
        match &mut node.process {
            Some(Process::Store(store, _)) => {
                assert!(poll(pin!(store.deliver(from, frame))).is_ready())
            }
            Some(Process::Witness(_, frames)) => frames.push((from, frame)),
            None => {}
        }
        true
    }

    /// Lets a member process its input. Returns whether it did any work.
    pub fn pump(&mut self, id: u64) -> bool {
        let node = self.nodes.get_mut(&id).unwrap();
        if node.busy_until > self.now {
            return false;
        }

        let syncs = if node.sync_millis > 0 { node.disk.syncs() } else { 0 };
        let stepped = match &mut node.process {
            Some(Process::Store(_, pump)) => pump.step(),
            Some(Process::Witness(_, frames)) => !frames.is_empty(),
            None => false,
        };

        if stepped {
            self.vote(id);
            self.observe(id);
            let now = self.now;
            let node = self.node(id);
            node.busy_until = now + (node.disk.syncs() - syncs) * node.sync_millis;
        }
        stepped
    }

    /// Records the leader, and stops a process whose disk has lost power.
    fn observe(&mut self, id: u64) {
        let Some(store) = self.running(id) else { return };
        let group = store.group().unwrap();
        let status = group.borrow();

        if let Some(cause) = store.failure().filter(|_| !status.is_superseded) {
            assert!(!self.nodes[&id].disk.healthy(), "member {id} has stopped: {cause}");
            return self.crash(id);
        }

        assert_eq!(store.check_status().alarms, BTreeMap::new(), "a false alarm at {id}");
        if status.leader == Some(id) {
            assert_eq!(*self.leaders.entry(status.term).or_insert(id), id, "two lead one term");
            if self.leader() == id && self.members != status.members {
                self.members.clone_from(&status.members);
            }
        }
    }

    /// Lets a witness process its queued frames.
    fn vote(&mut self, id: u64) {
        let Node { process, votes, clock, disk, .. } = self.node(id);
        let Some(Process::Witness(store, frames)) = process else { return };
        let Ok(answers) = store.handle_input(clock.now(), std::mem::take(frames)) else {
            assert!(!disk.healthy(), "witness {id} has stopped");
            return self.crash(id);
        };
        let state = store.state();
        if let Some(vote) = state.vote {
            assert_eq!(*votes.entry(state.term.0).or_insert(vote), vote, "it voted twice");
        }
        self.wire.lock().unwrap().extend(answers.into_iter().map(|(to, frame)| (id, to, frame)));
    }

    /// Runs one background job. Returns whether there was one.
    pub fn work(&mut self, id: u64) -> bool {
        match &mut self.node(id).process {
            Some(Process::Store(_, pump)) => pump.work(),
            _ => false,
        }
    }

    /// Cuts a member's power. Its clients' pending requests may still take effect.
    pub fn crash(&mut self, id: u64) {
        self.node(id).process = None;
        self.nodes[&id].disk.crash(self.rng.draw());
    }

    /// Makes room on a machine's disk, and starts its member unless that runs.
    pub fn start(&mut self, id: u64) {
        self.nodes[&id].disk.set_capacity(FOREVER);
        while self.nodes[&id].process.is_none() {
            match self.open(id) {
                Ok(process) => self.node(id).process = Some(process),
                Err(OpenError::Io { .. }) if !self.nodes[&id].disk.healthy() => self.crash(id),
                Err(error) => panic!("member {id} does not open: {error}"),
            }
        }
    }

    pub fn open(&mut self, id: u64) -> Result<Process, OpenError> {
        let Node { disk, clock, is_witness, first, .. } = &self.nodes[&id];
        if *is_witness {
            let disk = Arc::new(disk.clone());
            let identity = config(id).identity;
            let store = WitnessStore::open(disk, identity, ELECTION, clock.now())?;
            return Ok(Process::Witness(store, Vec::new()));
        }

        let group = GroupConfig {
            members: first.clone(),
            election_timeout: ELECTION,
            heartbeat_interval: HEARTBEAT,
            reads: self.reads,
            versions: self.versions,
            seed: self.rng.draw(),
            network: Arc::new(Line { from: id, wire: self.wire.clone() }),
        };
        let (store, pump) = Store::simulated_member(disk, clock, config(id), Some(group))?;
        Ok(Process::Store(store, pump))
    }

    /// Runs all pending work without advancing time.
    pub fn quiesce(&mut self) {
        for _ in 0..2000 {
            while self.deliver() {}
            if self.ids().filter(|id| self.pump(*id) | self.work(*id)).count() == 0 {
                return;
            }
        }
        let busy: Vec<_> = self.ids().filter(|id| self.pump(*id)).collect();
        panic!("members spin without time passing: {busy:?}");
    }

    /// The same, while advancing time by `millis`.
    pub fn settle(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            self.advance(10);
            self.quiesce();
        }
    }

    /// Advances time until the future completes.
    pub fn wait<T>(&mut self, asked: impl Future<Output = T>) -> T {
        let mut asked = pin!(asked);
        for _ in 0..3000 {
            if let Poll::Ready(answer) = poll(asked.as_mut()) {
                return answer;
            }
            self.settle(10);
        }
        panic!("nobody answers")
    }

    pub fn write(&mut self, id: u64) -> Result<Answer, StoreError> {
        self.wait(self.store(id).command(traffic::marker()))
    }

    /// The replicated state, which must be equal on all members.
    pub fn state(&self, id: u64) -> impl PartialEq + std::fmt::Debug + use<> {
        self.store(id).read(|keyspace, at| {
            let kvs = keyspace.range(&KeyRange::prefix(""), Revision(0), 0);
            let leases: Vec<_> = keyspace.leases().map(|lease| lease.id).collect();
            (at, kvs, leases, keyspace.settings().clone(), keyspace.compacted())
        })
    }
}
