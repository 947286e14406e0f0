//! One seeded chaos run: random faults and operator actions, then healing and a final check.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::mem;

use bytes::Bytes;
use knarr_store::group::consensus::Role::{Learner, Voter, Witness};
use knarr_store::group::consensus::{Member, ReadMode, Role};
use knarr_store::group::{KNOWS_HASHES, VERSION, promoted_after};
use knarr_store::mvcc::*;
use knarr_store::{Store, WatchError};

use super::check::What;
use super::clients::{Clients, next};
use super::naive::Model;
use super::traffic;
use super::world::{ELECTION, JOINER, Pending, Simulation, poll};

const STEPS: usize = 8000;
const DRIFT_PERCENT: u8 = 10;
const GROUPS: [&[Role]; 3] =
    [&[Voter, Voter, Voter], &[Voter, Voter, Witness], &[Voter, Voter, Witness, Learner]];

/// Counts the rare events, to check that the runs cover them.
#[derive(Debug, Default)]
pub struct Coverage(pub BTreeMap<&'static str, u64>);

impl Coverage {
    pub fn count(&mut self, what: &'static str) {
        *self.0.entry(what).or_default() += 1;
    }
}

struct Run {
    world: Simulation,
    clients: Clients,
    /// The operator's pending request.
    change: Option<(&'static str, Pending<()>)>,
    /// Frames that are delivered with a long delay.
    late: Vec<(u64, u64, Bytes)>,
    /// The machines of this epoch, members or not.
    current: Vec<u64>,
    /// Members of the epoch before that have not joined this one.
    former: Vec<u64>,
    promotions: usize,
}

/// Runs a seed to the end and checks it. Returns a hash of all responses and writes.
pub fn run(seed: u64) -> (u64, Coverage) {
    let reads = [ReadMode::Index, ReadMode::Lease { drift_percent: DRIFT_PERCENT }];
    let mut world = Simulation::new(seed, GROUPS[seed as usize % 3], reads[seed as usize % 2]);
    let first = if seed % 5 < 2 { begin_checks(&mut world) } else { Model::new() };
    let clients = Clients::new(first, Coverage::default());
    let current = world.ids().collect();
    let mut run = Run {
        world,
        clients,
        change: None,
        late: Vec::new(),
        current,
        former: Vec::new(),
        promotions: 0,
    };

    (0..STEPS).for_each(|_| run.step());
    run.end();

    let Run { world, clients: Clients { calls, mut seen, .. }, .. } = run;
    let states = world.nodes.values().filter(|node| node.was_sent_state).count() as u64;
    let terms = world.leaders.len() as u64;
    seen.0.extend([("milliseconds", world.now), ("leaders", terms), ("snapshots", states)]);

    let mut hasher = DefaultHasher::new();
    let traces: Vec<u64> = world.nodes.values().map(|node| node.disk.trace()).collect();
    (traces, format!("{calls:?}")).hash(&mut hasher);
    (hasher.finish(), seen)
}

/// Raises a new group to the version with corruption checks, and returns the resulting state.
fn begin_checks(world: &mut Simulation) -> Model {
    let entries = vec![(VERSION, Some(KNOWS_HASHES.to_string().into()))];
    let store = world.store(1);
    world.wait(store.command(Command::Settings(Change { expect: 0, entries }))).unwrap();
    store.read(|keyspace, _| Model::of(keyspace))
}

impl Run {
    fn step(&mut self) {
        let id = self.world.pick(&self.current);
        match self.world.rng.below(2000) {
            0..850 => _ = self.world.deliver(),
            850..1500 => self.pump(id),
            1500..1540 => _ = self.world.work(id),
            1540..1750 => self.client(),
            1750..1950 => {
                let millis = self.world.rng.below(8);
                self.world.advance(millis);
                self.clients.pass(self.world.now);
            }
            1950..1962 => self.former.iter().for_each(|id| _ = self.world.pump(*id)),
            1962..1966 => drop(self.world.take_frame()),
            1966..1970 => self.late.extend(self.world.take_frame()),
            1970..1972 => self.world.wire.lock().unwrap().append(&mut self.late),
            1972..1976 => self.world.cut.clear(),
            1976..1988 => self.world.start(id),
            1988..1993 => self.operate(),
            _ => self.fault(id),
        }
    }

    fn note(&mut self, what: &'static str, id: u64) {
        self.clients.seen.count(what);
        if super::is_replay() {
            eprintln!("{:6} {what}: {id}", self.world.now);
        }
    }

    fn pump(&mut self, id: u64) {
        if self.world.pump(id)
            && let Some(store) = self.world.running(id)
        {
            store.read(|keyspace, _| self.clients.observe(self.world.now, keyspace));
        }
    }

    fn any_store(&mut self) -> Option<Store> {
        let id = self.world.pick(&self.world.data());
        self.world.running(id)
    }

    fn client(&mut self) {
        let Some(store) = self.any_store() else { return };
        match self.world.rng.below(10) {
            0 => self.clients.renew(&mut self.world, store),
            1 | 2 => self.clients.watch(&mut self.world, &store),
            _ => self.clients.call(&mut self.world, store),
        }
    }

    fn fault(&mut self, id: u64) {
        let world = &mut self.world;
        let kind = world.rng.below(12);
        let amount = world.rng.below(3 * ELECTION);
        let node = world.nodes.get_mut(&id).unwrap();

        let label = match kind {
            0 => {
                world.crash(id);
                "crashes"
            }
            1 => {
                node.disk.crash_after(amount % 12);
                "torn writes"
            }
            2 => {
                node.disk.set_capacity(node.disk.used() + 10 * amount);
                "full disks"
            }
            3 => {
                node.sync_millis = amount % 20;
                "slow disks"
            }
            4 => {
                node.busy_until = world.now + amount;
                "pauses"
            }
            // Lease reads depend on clocks, so those jump only with ReadIndex.
            5 | 6 if world.reads == ReadMode::Index => {
                node.clock.advance(amount);
                node.clock.set_wall(world.rng.below(1 << 40));
                world.now += amount;
                self.clients.pass(world.now);
                "clock jumps"
            }
            5..=7 => {
                let most = if world.reads == ReadMode::Index { 90 } else { DRIFT_PERCENT };
                node.drift = amount % u64::from(most);
                "slow clocks"
            }
            8 if amount.is_multiple_of(4) => return self.promote(),
            _ => {
                self.partition(id);
                "partitions"
            }
        };

        self.note(label, id);
    }

    /// Partitions a member from some or all others, in one direction or both.
    fn partition(&mut self, id: u64) {
        let world = &mut self.world;
        let ways = world.rng.below(3) as usize;
        let is_whole = world.rng.one_in(2);
        for other in world.ids() {
            if is_whole || world.rng.one_in(2) {
                let links = [(id, other), (other, id)];
                world.cut.extend([&links[..1], &links[1..], &links[..]][ways]);
            }
        }
    }

    /// Makes a random membership change, one at a time.
    fn operate(&mut self) {
        if let Some((label, change)) = &mut self.change {
            let std::task::Poll::Ready(done) = poll(change.as_mut()) else { return };
            if done.is_ok() {
                self.clients.seen.count(label);
            }
            self.change = None;
        }

        let Some(store) = self.any_store() else { return };
        let ids: Vec<u64> = self.world.members.keys().copied().collect();
        let id = self.world.pick(&ids);
        let priority = self.world.rng.below(2) as u8;

        let (label, id, member) = match self.world.rng.below(4) + ids.len() as u64 {
            ..4 => {
                let role = if self.world.rng.one_in(4) { Witness } else { Learner };
                let member = if ids.len() == 1 { JOINER } else { Member { role, priority } };
                ("joins", self.build(member.role, &store), Some(member))
            }
            4 => ("new roles", id, Some(Member { role: Voter, priority })),
            5 => {
                return self.begin(
                    "transfers",
                    id,
                    Box::pin(async move { store.move_leader(id).await }),
                );
            }
            _ => ("removals", id, None),
        };

        // A witness cannot change its role under the same id.
        if label != "new roles" || self.world.data().contains(&id) {
            self.begin(label, id, Box::pin(async move { store.change_member(id, member).await }));
        }
    }

    fn begin(&mut self, what: &'static str, id: u64, mut change: Pending<()>) {
        if super::is_replay() {
            eprintln!("{:6} {what}: {id}", self.world.now);
        }
        self.change = poll(change.as_mut()).is_pending().then_some((what, change));
    }

    /// Starts a new machine, reusing the data of a member of the previous epoch if there is one.
    fn build(&mut self, role: Role, asked: &Store) -> u64 {
        let id = self.world.build(role);
        let status = asked.group().unwrap().borrow().clone();
        let is_newest = status.epochs.len() == self.promotions;
        if let Some(old) = self.former.pop_if(|_| role != Witness && is_newest)
            && self.world.inherit(old, id, &status).is_some()
        {
            self.note("returns without a full copy", id);
        }
        self.world.start(id);
        self.current.push(id);
        id
    }

    /// Isolates a member and promotes or forces it while the others keep running. This ends one
    /// history and starts another from that member's state.
    fn promote(&mut self) {
        let id = self.world.pick(&self.world.data());
        self.mend(id);
        self.world.isolate(id);
        self.world.settle(3 * ELECTION);
        self.clients.pass(self.world.now);

        let store = self.world.store(id);
        let status = self.world.status(id);
        let is_newest = status.epochs.len() == self.promotions;
        if status.leader.is_some() || !status.members.contains_key(&id) || !is_newest {
            return;
        }

        let is_forced = status.members.len() > 1 && self.world.rng.one_in(3);
        self.note(if is_forced { "forces" } else { "promotions" }, id);
        self.promotions += 1;

        let every_key = KeyRange::prefix("");
        let shared = store.durable();
        let old_state = store.read(|keyspace, at| keyspace.iter(&every_key, at).unwrap().collect());
        if shared >= self.clients.began_at() {
            self.clients.note(What::Old(every_key.clone(), shared, old_state));
        }
        let newest = self.clients.check();
        let mut resumed = store.watch(every_key, newest);
        next(&mut resumed).unwrap();

        self.former = self.world.data().into_iter().filter(|other| *other != id).collect();
        (self.current, self.change) = (vec![id], None);
        if is_forced {
            return self.force(id, newest);
        }

        assert_eq!(self.world.wait(store.promote()).unwrap(), shared);
        // Let the commands that waited for a leader complete.
        self.world.settle(ELECTION);
        assert_eq!(store.read(|keyspace, _| promoted_after(keyspace)), Some(shared));
        assert!(store.read(|keyspace, _| keyspace.compacted()) > newest, "revisions come again");
        let is_compacted = matches!(next(&mut resumed), Err(WatchError::Compacted(_)));
        assert!(is_compacted || newest == shared, "a watch goes on from what is lost");
        self.begin_history(&store);
    }

    /// `newest` is the last revision that a client of the old epoch has seen.
    fn force(&mut self, id: u64, newest: Revision) {
        self.world.force(id);
        self.world.settle(ELECTION);
        let store = self.world.store(id);
        assert!(store.read(|keyspace, _| keyspace.compacted()) > newest, "revisions come again");
        self.begin_history(&store);
    }

    fn begin_history(&mut self, store: &Store) {
        let first = store.read(|keyspace, _| Model::of(keyspace));
        self.clients = Clients::new(first, mem::take(&mut self.clients.seen));
        self.clients.pass(self.world.now);
    }

    /// Clears a machine's faults and starts it.
    fn mend(&mut self, id: u64) {
        let is_full = self.world.running(id).is_some_and(|store| store.weights().disk_full);
        let node = self.world.node(id);
        (node.drift, node.sync_millis, node.busy_until) = (0, 0, 0);
        if is_full || !node.disk.healthy() {
            self.world.crash(id);
        }
        self.world.start(id);
    }

    /// Heals all faults and restarts every member. The group must accept writes, and all members
    /// must reach the history's final state.
    fn end(&mut self) {
        self.world.cut.clear();
        self.current.clone().into_iter().for_each(|id| self.mend(id));
        self.world.settle(6 * ELECTION);
        self.world.ids().for_each(|id| self.world.crash(id));
        self.current.iter().for_each(|id| self.world.start(*id));
        self.world.settle(6 * ELECTION);
        self.clients.pass(u64::MAX);

        let id = self.world.pick(&self.world.data());
        let call = self.clients.begin(traffic::marker());
        let answer = self.world.write(id);
        let running = self.current.iter().filter(|id| self.world.running(**id).is_some());
        let statuses: Vec<_> = running.map(|id| (id, self.world.status(*id))).collect();
        assert!(answer.is_ok(), "{id} does not write: {answer:?}, {statuses:?}");
        self.clients.answered(call, answer);

        self.world.settle(ELECTION);
        for other in self.world.data() {
            assert_eq!(self.world.state(other), self.world.state(id), "{other} and {id} differ");
        }
        if self.world.store(id).check_status().last_check.is_some_and(|(_, agreeing)| agreeing > 1)
        {
            self.clients.seen.count("runs that compare states");
        }

        let query = Query::of(KeyRange::prefix(""));
        let (answer, at) = self.world.store(id).read(|keyspace, at| (keyspace.query(&query), at));
        self.clients.note(What::Read(query, answer, at));
        self.clients.check();
    }
}
