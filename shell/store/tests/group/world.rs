//! One run: members, the network between them, and clients at every member.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use knarr_store::group::consensus::{Member, Members, ReadMode, Role, Versions};
use knarr_store::group::{GroupConfig, Network, WitnessStore, keep_shared};
use knarr_store::mvcc::*;
use knarr_store::sim::{Pump, Rng, SimClock, SimDisk};
use knarr_store::{
    ArchiveConfig, Clock as _, Disk, Identity, OpenError, Store, StoreConfig, StoreError, Watch,
    WatchError,
};

use crate::check::{Call, FOREVER, Past, Told, What, check};
use crate::traffic;

const CLIENTS: usize = 5;
const STEPS: usize = 6000;
const ELECTION: u64 = 100;
const HEARTBEAT: u64 = 20;
/// The follower, in groups that have one.
const FAR: u64 = 4;

type Writing = Pin<Box<dyn Future<Output = Result<Answer, StoreError>>>>;
type Found = (Result<RangeResult, ReadError>, Revision);
type Reading = Pin<Box<dyn Future<Output = Result<Found, StoreError>>>>;

/// What is on its way, with whom it is from and for.
type Wire = Arc<Mutex<Vec<(u64, u64, Bytes)>>>;

#[derive(Debug)]
struct Line {
    from: u64,
    wire: Wire,
}

impl Network for Line {
    fn send(&self, to: u64, frame: Bytes) -> bool {
        self.wire.lock().unwrap().push((self.from, to, frame));
        true
    }
}

struct Node {
    disk: SimDisk,
    /// The process, when it runs.
    process: Option<(Store, Pump)>,
}

/// A member that only votes.
#[derive(Default)]
struct Witness {
    disk: SimDisk,
    /// The process, when it runs, and what has come for it.
    process: Option<(WitnessStore, Vec<(u64, Bytes)>)>,
    /// Who ever had its vote in a term.
    votes: BTreeMap<u64, u64>,
}

enum Client {
    Writes(usize, Writing),
    Reads(usize, Query, Reading),
}

struct Watcher {
    watch: Watch,
    told: usize,
}

pub struct World {
    rng: Rng,
    clock: Arc<SimClock>,
    config: StoreConfig,
    members: Members,
    /// Those that have data.
    nodes: BTreeMap<u64, Node>,
    witness: Witness,
    wire: Wire,
    /// From whom nothing comes to whom.
    cut: BTreeSet<(u64, u64)>,
    time: u64,
    calls: Vec<Call>,
    told: Vec<Told>,
    clients: Vec<Option<(u64, Client)>>,
    watchers: Vec<(u64, Watcher)>,
    /// When each lease may end, how long it lives, and how often it was asked for.
    leases: BTreeMap<LeaseId, (u64, u64)>,
    leader: Option<u64>,
    seen: Seen,
    /// Who was sent a piece of a state.
    sent_state: BTreeSet<u64>,
}

/// That the interesting things do happen.
#[derive(Clone, Copy, Debug, Default)]
pub struct Seen {
    pub answered: u64,
    pub read: u64,
    pub unknown: u64,
    pub crashes: u64,
    pub partitions: u64,
    pub leaders: u64,
    pub snapshots: u64,
    pub batches: u64,
    pub expiries: u64,
    pub full: u64,
    pub witnessed: u64,
}

impl Seen {
    pub fn all(&mut self) -> [&mut u64; 11] {
        [
            &mut self.answered,
            &mut self.read,
            &mut self.unknown,
            &mut self.crashes,
            &mut self.partitions,
            &mut self.leaders,
            &mut self.snapshots,
            &mut self.batches,
            &mut self.expiries,
            &mut self.full,
            &mut self.witnessed,
        ]
    }
}

/// Three voters; two and a witness; or three, and a follower that nobody waits for.
fn members(seed: u64) -> Members {
    let role = |id: u64| match (seed % 3, id) {
        (1, 3) => Role::Witness,
        (_, 4) => Role::Learner,
        _ => Role::Voter,
    };
    let count = if seed % 3 == 2 { 4 } else { 3 };
    (1..=count).map(|id| (id, Member { role: role(id), priority: 0 })).collect()
}

/// Looks at a future once.
fn poll<F: Future + ?Sized>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

impl World {
    pub fn new(seed: u64) -> Self {
        let rng = Rng::new(seed);
        let config = StoreConfig {
            segment_bytes: 4096,
            checkpoint_bytes: 1500,
            command_bytes: 4000,
            watch_batch_bytes: 600,
            archive: ArchiveConfig::OFF,
            ..StoreConfig::default()
        };
        let members = members(seed);
        let node = |id: &u64| (*id, Node { disk: SimDisk::default(), process: None });
        let data = members.iter().filter(|(_, member)| member.role != Role::Witness);
        let mut world = Self {
            rng,
            clock: Arc::default(),
            config,
            nodes: data.map(|(id, _)| node(id)).collect(),
            members,
            witness: Witness::default(),
            wire: Wire::default(),
            cut: BTreeSet::new(),
            time: 0,
            calls: Vec::new(),
            told: Vec::new(),
            clients: (0..CLIENTS).map(|_| None).collect(),
            watchers: Vec::new(),
            leases: BTreeMap::new(),
            leader: None,
            seen: Seen::default(),
            sent_state: BTreeSet::new(),
        };
        world.start_all();
        world
    }

    /// Plays it to the end, and checks it; a hash of all that was answered and written.
    pub fn play(mut self) -> (u64, Seen) {
        for _ in 0..STEPS {
            self.step();
        }
        self.end();
        if let Err(why) = check(&self.calls, &self.told, Past::Short) {
            if std::env::var_os("KNARR_SEED").is_some() {
                self.calls.iter().for_each(|call| eprintln!("{call:?}"));
                self.told.iter().for_each(|told| eprintln!("{told:?}"));
            }
            panic!("no order of the calls explains it: {why}");
        }
        let mut hasher = DefaultHasher::new();
        let traces: Vec<u64> = self.nodes.values().map(|node| node.disk.trace()).collect();
        (traces, self.witness.disk.trace(), format!("{:?}", self.calls)).hash(&mut hasher);
        (hasher.finish(), self.seen)
    }

    /// The follower loses sight of the others, goes on alone, and meets them again. Whether one of
    /// these kept what both had.
    pub fn part(mut self) -> bool {
        let others = [1, 2, 3];
        self.settle(1000);
        self.write(1).unwrap();
        let refused = self.promote(FAR).unwrap_err();
        assert_eq!(refused.to_string(), "the group has a leader");
        let links = others.iter().flat_map(|id| [(*id, FAR), (FAR, *id)]);
        for _ in 0..self.rng.below(30) {
            self.write(1).unwrap();
        }
        self.settle(100);
        self.cut.extend(links.collect::<Vec<_>>());
        self.settle(1000);
        for _ in 0..1 + self.rng.below(10) {
            self.write(1).unwrap();
        }
        let (last, shared) = (self.store(FAR).durable(), self.index(FAR));
        assert_eq!(self.promote(FAR).unwrap(), last);
        self.settle(1000);
        // Whoever said that the others are off was wrong: until they meet there are two.
        self.write(FAR).unwrap();
        self.write(1).unwrap();
        self.cut.clear();
        self.settle(1000);
        for id in others {
            let status = self.nodes[&id].process.as_ref().unwrap().0.group().unwrap();
            assert!(status.borrow().is_superseded, "{id} goes on");
            assert!(matches!(self.write(id), Err(StoreError::NoLeader)));
        }
        self.write(FAR).unwrap();
        self.begin_again(1, shared)
    }

    fn store(&self, id: u64) -> Store {
        self.nodes[&id].process.as_ref().unwrap().0.clone()
    }

    /// The last command that a member has applied.
    fn index(&self, id: u64) -> u64 {
        self.store(id).read(|keyspace, _| keyspace.index())
    }

    /// A member of the older group joins the newer one as somebody else. Whether it kept what both
    /// have; then it is sent no state.
    fn begin_again(&mut self, old: u64, shared: u64) -> bool {
        const NEW: u64 = 5;
        let far = self.store(FAR);
        let epochs = far.group().unwrap().borrow().epochs.clone();
        self.crash(old);
        let (joins, learner) = (far.clone(), Member { role: Role::Learner, priority: 1 });
        self.wait(Box::pin(async move { joins.change_member(NEW, Some(learner)).await })).unwrap();
        let from: Arc<dyn Disk> = Arc::new(self.nodes[&old].disk.clone());
        let disk = SimDisk::default();
        let identity = Identity { cluster: 7, member: NEW };
        let config = StoreConfig { identity, ..self.config.clone() };
        let kept = keep_shared(&from, &(Arc::new(disk.clone()) as _), &config, &epochs).unwrap();
        assert!(kept.is_none_or(|kept| kept == shared), "{kept:?} is not {shared}");
        self.nodes.insert(NEW, Node { disk, process: None });
        self.members.clear();
        self.start(NEW);
        if kept.is_some() {
            assert_eq!(self.index(NEW), shared);
        }
        self.members = (1..=NEW).map(|id| (id, learner)).collect();
        self.write(FAR).unwrap();
        self.settle(1000);
        let state = |store: &Store| {
            store.read(|keyspace, at| {
                let all = keyspace.range(&KeyRange::prefix(""), Revision(0), 0);
                (at, all, keyspace.index(), keyspace.settings().clone())
            })
        };
        assert_eq!(state(&self.store(NEW)), state(&far));
        assert_eq!(far.group().unwrap().borrow().members[&NEW].role, Role::Voter);
        assert!(kept.is_none() || !self.sent_state.contains(&NEW), "it was sent the whole state");
        kept.is_some()
    }

    fn promote(&mut self, id: u64) -> Result<Revision, StoreError> {
        let (store, _) = self.nodes[&id].process.as_ref().unwrap();
        let store = store.clone();
        self.wait(Box::pin(async move { store.promote().await }))
    }

    fn write(&mut self, id: u64) -> Result<Answer, StoreError> {
        let (store, _) = self.nodes[&id].process.as_ref().unwrap();
        let store = store.clone();
        self.wait(Box::pin(async move { store.command(traffic::marker()).await }))
    }

    /// Lets time pass until there is an answer.
    fn wait<T>(&mut self, mut asked: Pin<Box<dyn Future<Output = T>>>) -> T {
        for _ in 0..20_000 {
            if let Poll::Ready(answer) = poll(asked.as_mut()) {
                return answer;
            }
            self.settle(5);
        }
        panic!("nobody answers")
    }

    fn step(&mut self) {
        match self.rng.below(2000) {
            0..900 => self.deliver(),
            900..1500 => {
                let id = self.any();
                self.pump(id);
            }
            1500..1540 => self.work(),
            1540..1700 => self.client(),
            1700..1740 => self.watch(),
            1740..1980 => self.clock.advance(self.rng.below(6)),
            1980..1982 => self.partition(),
            // Who is cut off for long is sent a state, while its clients wait.
            1982..1984 => self.cut.clear(),
            1984..1988 => self.client(),
            1988..1990 => {
                let id = self.any();
                self.crash(id);
            }
            // Who is away for long finds that the log has gone on without it.
            1990..1993 => {
                let id = self.any();
                self.start(id);
            }
            1993..1999 => self.client(),
            _ => self.fill(),
        }
    }

    fn any(&mut self) -> u64 {
        1 + self.rng.below(self.members.len() as u64)
    }

    /// Some member with data.
    fn any_node(&mut self) -> u64 {
        let at = self.rng.below(self.nodes.len() as u64) as usize;
        *self.nodes.keys().nth(at).unwrap()
    }

    fn start_all(&mut self) {
        (1..=self.members.len() as u64).for_each(|id| self.start(id));
    }

    fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    /// Some frame arrives, not always the oldest.
    fn deliver(&mut self) {
        let mut wire = self.wire.lock().unwrap();
        if wire.is_empty() {
            return;
        }
        let at = self.rng.below((wire.len() as u64).min(8)) as usize;
        let (from, to, frame) = wire.remove(at);
        drop(wire);
        // A message of consensus, its sender, its receiver, its term, and what it says.
        let words: Vec<&[u8]> = frame.chunks(8).take(5).collect();
        if let [[0, ..], _, _, _, [8, ..]] = words[..] {
            self.sent_state.insert(to);
        }
        if self.cut.contains(&(from, to)) || self.rng.one_in(100) {
            return;
        }
        let Some(node) = self.nodes.get(&to) else {
            if let Some((_, frames)) = &mut self.witness.process {
                frames.push((from, frame));
            }
            return;
        };
        if let Some((store, _)) = &node.process {
            let store = store.clone();
            assert!(poll(Box::pin(store.deliver(from, frame)).as_mut()).is_ready());
        }
    }

    fn pump(&mut self, id: u64) -> bool {
        let called = self.tick();
        let Some(node) = self.nodes.get_mut(&id) else { return self.vote(id) };
        let Some((store, pump)) = &mut node.process else { return false };
        let before = store.read(|keyspace, _| keyspace.index());
        let stepped = pump.step();
        let status = store.group().unwrap().borrow().clone();
        let after = store.read(|keyspace, _| keyspace.index());
        self.seen.snapshots += u64::from(after > before + 12);
        if status.leader == Some(id) && self.leader != Some(id) {
            self.leader = Some(id);
            self.seen.leaders += 1;
        }
        let now = self.clock.now();
        for (&id, (at, asked)) in self.leases.iter_mut().filter(|(_, (at, _))| *at <= now) {
            for _ in 0..std::mem::take(asked) {
                let what = What::Write(Command::LeaseRevoke { id }, None);
                self.calls.push(Call { called, until: FOREVER, what });
                self.seen.expiries += 1;
            }
            let _ = at;
        }
        stepped
    }

    /// The witness takes what has come, and answers.
    fn vote(&mut self, id: u64) -> bool {
        let Witness { process, votes, .. } = &mut self.witness;
        let Some((store, frames)) = process.as_mut().filter(|(_, frames)| !frames.is_empty())
        else {
            return false;
        };
        let answers = store.hear(self.clock.now(), std::mem::take(frames)).unwrap();
        self.seen.witnessed += answers.len() as u64;
        let state = store.state();
        if let Some(vote) = state.vote {
            assert_eq!(*votes.entry(state.term.0).or_insert(vote), vote, "it voted twice");
        }
        self.wire.lock().unwrap().extend(answers.into_iter().map(|(to, frame)| (id, to, frame)));
        true
    }

    fn work(&mut self) {
        let id = self.any_node();
        if let Some((_, pump)) = &mut self.nodes.get_mut(&id).unwrap().process {
            pump.work();
        }
    }

    fn partition(&mut self) {
        self.seen.partitions += 1;
        let (alone, both) = (self.any(), self.rng.one_in(2));
        for other in (1..=self.members.len() as u64).filter(|id| *id != alone) {
            self.cut.insert((alone, other));
            if both {
                self.cut.insert((other, alone));
            }
        }
    }

    fn fill(&mut self) {
        self.seen.full += 1;
        let id = self.any();
        let disk = self.nodes.get(&id).map_or(&self.witness.disk, |node| &node.disk);
        disk.set_capacity(disk.used() + self.rng.below(3000));
    }

    /// The power of a member goes. What its clients asked for may still happen.
    fn crash(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            if self.witness.process.take().is_some() {
                self.witness.disk.crash(self.rng.draw());
            }
            return;
        };
        if node.process.take().is_none() {
            return;
        }
        self.seen.crashes += 1;
        node.disk.crash(self.rng.draw());
        for client in &mut self.clients {
            let gone = client.take_if(|(at, _)| *at == id);
            self.seen.unknown += u64::from(gone.is_some());
        }
        self.watchers.retain(|(at, _)| *at != id);
    }

    fn start(&mut self, id: u64) {
        if !self.nodes.contains_key(&id) {
            return self.start_witness(id);
        }
        let network = Arc::new(Line { from: id, wire: self.wire.clone() });
        let group = GroupConfig {
            members: self.members.clone(),
            election_timeout: ELECTION,
            heartbeat_interval: HEARTBEAT,
            reads: ReadMode::Index,
            versions: Versions::OWN,
            seed: self.rng.draw(),
            network,
        };
        let node = self.nodes.get_mut(&id).unwrap();
        if node.process.is_some() {
            return;
        }
        node.disk.set_capacity(FOREVER);
        let identity = Identity { cluster: 7, member: id };
        let config = StoreConfig { identity, ..self.config.clone() };
        loop {
            let group = Some(group.clone());
            match Store::simulated_member(&node.disk, &self.clock, config.clone(), group) {
                Ok(process) => {
                    node.process = Some(process);
                    return;
                }
                Err(OpenError::Io { .. }) => node.disk.crash(self.rng.draw()),
                Err(error) => panic!("member {id} does not open: {error}"),
            }
        }
    }

    fn start_witness(&mut self, id: u64) {
        let Witness { disk, process, .. } = &mut self.witness;
        disk.set_capacity(FOREVER);
        while process.is_none() {
            let identity = Identity { cluster: 7, member: id };
            let now = self.clock.now();
            match WitnessStore::open(Arc::new(disk.clone()), identity, ELECTION, now) {
                Ok(store) => *process = Some((store, Vec::new())),
                Err(OpenError::Io { .. }) => disk.crash(self.rng.draw()),
                Err(error) => panic!("the witness does not open: {error}"),
            }
        }
    }

    fn client(&mut self) {
        let at = self.rng.below(CLIENTS as u64) as usize;
        if let Some((id, client)) = self.clients[at].take() {
            return self.look(at, id, client);
        }
        let id = self.any_node();
        let Some((store, _)) = &self.nodes[&id].process else { return };
        // Too many commands of which nobody hears again are too many ways for the checker.
        if store.group().unwrap().borrow().leader.is_none() && !self.rng.one_in(4) {
            return;
        }
        let (store, now) = (store.clone(), self.clock.now());
        let revision = store.read(|_, revision| revision);
        if self.rng.one_in(3) {
            let query = Query { at: Revision(0), ..traffic::query(&mut self.rng, revision) };
            let (called, wanted) = (self.tick(), query.clone());
            let reading = Box::pin(async move {
                store.fresh().await?;
                Ok(store.read(|keyspace, at| (keyspace.query(&wanted), at)))
            });
            return self.look(at, id, Client::Reads(called as usize, query, reading));
        }
        // Each lease may have ended at any time after its own: few of them are enough to think of.
        let mut command = traffic::command(&mut self.rng, revision, now);
        while matches!(command, Command::LeaseGrant { .. }) && !self.rng.one_in(4) {
            command = traffic::command(&mut self.rng, revision, now);
        }
        if let Command::LeaseGrant { id, ttl_secs, .. } = &command {
            let ends = now + *ttl_secs as u64 * 1000;
            let lease = self.leases.entry(*id).or_insert((ends, 0));
            *lease = (lease.0.min(ends), lease.1 + 1);
        }
        let (call, called) = (self.calls.len(), self.tick());
        let what = What::Write(command.clone(), None);
        self.calls.push(Call { called, until: FOREVER, what });
        let writing = Box::pin(async move { store.command(command).await });
        self.look(at, id, Client::Writes(call, writing));
    }

    fn look(&mut self, at: usize, id: u64, client: Client) {
        match client {
            Client::Reads(called, query, mut reading) => match poll(reading.as_mut()) {
                Poll::Pending => {
                    self.clients[at] = Some((id, Client::Reads(called, query, reading)))
                }
                Poll::Ready(Err(_)) => {}
                Poll::Ready(Ok((answer, revision))) => {
                    self.seen.read += 1;
                    let until = self.tick();
                    let what = What::Read(query, answer, revision);
                    self.calls.push(Call { called: called as u64, until, what });
                }
            },
            Client::Writes(call, mut writing) => match poll(writing.as_mut()) {
                Poll::Pending => self.clients[at] = Some((id, Client::Writes(call, writing))),
                Poll::Ready(answer) => self.answered(call, answer),
            },
        }
    }

    fn answered(&mut self, call: usize, answer: Result<Answer, StoreError>) {
        let outcome = match answer {
            Ok(answer) => Ok(answer),
            Err(StoreError::Refused(refusal)) => Err(refusal),
            Err(StoreError::Unknown(_) | StoreError::Failed(_)) => {
                self.seen.unknown += 1;
                return;
            }
            // All others say that nothing happened.
            Err(_) => {
                self.calls[call].until = 0;
                return;
            }
        };
        self.seen.answered += 1;
        self.calls[call].until = self.tick();
        let What::Write(_, answered) = &mut self.calls[call].what else { unreachable!() };
        *answered = Some(outcome);
    }

    fn watch(&mut self) {
        if self.watchers.len() < 4 {
            let id = self.any_node();
            let Some((store, _)) = &self.nodes[&id].process else { return };
            let (range, after) = (traffic::range(&mut self.rng), store.durable());
            let watch = store.watch(range.clone(), after);
            self.told.push(Told::new(range, after));
            return self.watchers.push((id, Watcher { watch, told: self.told.len() - 1 }));
        }
        let at = self.rng.below(self.watchers.len() as u64) as usize;
        self.drain(at);
    }

    fn drain(&mut self, at: usize) {
        loop {
            let (_, Watcher { watch, told }) = &mut self.watchers[at];
            let told = *told;
            let news = poll(Box::pin(watch.try_next()).as_mut());
            match news {
                Poll::Ready(Ok(Some(batch))) => {
                    self.seen.batches += 1;
                    self.told[told].batch(batch).unwrap();
                }
                Poll::Ready(Ok(None)) => return,
                // The member was sent a state, or what it watched was compacted.
                Poll::Ready(Err(WatchError::Compacted(_) | WatchError::Closed)) => {
                    self.watchers.swap_remove(at);
                    return;
                }
                Poll::Ready(Err(error)) => panic!("{error}"),
                Poll::Pending => panic!("no history is on the disk"),
            }
        }
    }

    /// Lets everybody do what there is to do, for so many milliseconds.
    fn settle(&mut self, millis: u64) {
        for _ in 0..millis / 5 {
            self.clock.advance(5);
            for _ in 0..4 {
                while !self.wire.lock().unwrap().is_empty() {
                    self.deliver();
                }
                for id in 1..=self.members.len() as u64 {
                    while self.pump(id) {}
                    if let Some(node) = self.nodes.get_mut(&id)
                        && let Some((_, pump)) = &mut node.process
                    {
                        while pump.work() {}
                    }
                }
            }
        }
    }

    /// Everything is mended: all clients are answered, and all members have the same state.
    fn end(&mut self) {
        self.cut.clear();
        self.start_all();
        self.settle(2000);
        for at in 0..CLIENTS {
            if let Some((id, client)) = self.clients[at].take() {
                self.look(at, id, client);
            }
        }
        for id in 1..=self.members.len() as u64 {
            self.crash(id);
            self.start(id);
        }
        self.settle(2000);
        let id = self.any_node();
        let (store, _) = self.nodes[&id].process.as_ref().unwrap();
        let (store, call, called) = (store.clone(), self.calls.len(), self.tick());
        let command = traffic::marker();
        self.calls.push(Call { called, until: FOREVER, what: What::Write(command.clone(), None) });
        let mut writing: Writing = Box::pin(async move { store.command(command).await });
        assert!(poll(writing.as_mut()).is_pending());
        self.settle(1000);
        let Poll::Ready(answer) = poll(writing.as_mut()) else {
            let status = |node: &Node| {
                let (store, _) = node.process.as_ref().unwrap();
                (store.group().unwrap().borrow().clone(), store.failure())
            };
            let all: Vec<_> = self.nodes.values().map(status).collect();
            panic!("nobody writes any more: {all:#?}")
        };
        self.answered(call, answer);
        assert!(matches!(&self.calls[call].what, What::Write(_, Some(Ok(_)))));
        for at in (0..self.watchers.len()).rev() {
            self.drain(at);
        }
        let state = |node: &Node| {
            let (store, _) = node.process.as_ref().unwrap();
            store.read(|keyspace, at| {
                let all = keyspace.range(&KeyRange::prefix(""), Revision(0), 0);
                let leases: Vec<_> = keyspace.leases().map(|lease| lease.id).collect();
                (at, all, leases, keyspace.settings().clone(), keyspace.compacted())
            })
        };
        let states: Vec<_> = self.nodes.values().map(state).collect();
        assert!(states.windows(2).all(|pair| pair[0] == pair[1]), "members differ: {states:?}");
        let (answer, query) = (states[0].1.clone(), Query::of(KeyRange::prefix("")));
        let (called, until) = (self.tick(), self.tick());
        let what = What::Read(query, answer, states[0].0);
        self.calls.push(Call { called, until, what });
    }
}
