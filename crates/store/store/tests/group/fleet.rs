//! Machines with addresses, which start, join and rejoin by the code that the binary uses. Only the
//! sockets are modelled: a frame arrives if the sender dials an address at which the receiver runs.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::mem;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;

use knarr_etcd::{EtcdConfig, EtcdServer, Joiner, Named};
use knarr_random_core::Random;
use knarr_store::group::consensus::{
    AddressBook, Member, Members, ReadMode, Role, Start, StartOptions, Versions,
};
use knarr_store::group::{
    GroupConfig, GroupStatus, copy_shared_state, plan_start, prepare_start, preview_force,
};
use knarr_store::sim::{Pump, SimClock, SimDisk};
use knarr_store::{Disk, Identity, OpenError, Store, StoreConfig};

use super::world::{ELECTION, JOINER, Line, Pending, Wire, config, poll};

#[derive(Default)]
pub struct Machine {
    pub disk: SimDisk,
    pub url: String,
    /// `--force-new-cluster`.
    pub force: bool,
    /// `--follower`.
    pub is_follower: bool,
    /// Whether it is partitioned from all other machines.
    pub is_isolated: bool,
    /// The data that was set aside, and where the newer epoch may be.
    pub superseded: Option<(SimDisk, Vec<String>)>,
    pub process: Option<Process>,
}

pub struct Process {
    pub store: Store,
    pub server: Arc<EtcdServer>,
    pump: Pump,
    wire: Wire,
    book: AddressBook<String>,
    /// The peer URLs that it was configured with.
    initial_urls: BTreeMap<u64, Vec<String>>,
    /// The machine that its connection to each member leads to.
    routes: BTreeMap<u64, usize>,
    publishing: Option<Pending<()>>,
    /// The URL of an unknown peer that reported this member as superseded.
    superseded_by: Option<String>,
}

pub struct Fleet {
    pub rng: Random,
    pub machines: Vec<Machine>,
    /// Whether members are given the present addresses of all, as by `--initial-cluster`.
    pub names_addresses: bool,
    pub clock: Arc<SimClock>,
}

/// A starting member's identity, its initial members, and their URLs.
type Admission = (Identity, Members, BTreeMap<u64, Vec<String>>);

impl Process {
    pub fn status(&self) -> GroupStatus {
        self.store.group().unwrap().borrow().clone()
    }

    fn recorded(&self) -> BTreeMap<u64, Vec<String>> {
        let known = self.server.members_and_former().into_iter();
        let known = known.filter(|member| !member.peer_ur_ls.is_empty());
        let recorded: BTreeMap<_, _> = known.map(|it| (it.id, it.peer_ur_ls)).collect();
        // Until it has caught up, a new member has only the configured URLs.
        self.initial_urls.clone().into_iter().chain(recorded).collect()
    }

    fn publish(&mut self) {
        let server = self.server.clone();
        self.publishing = Some(Box::pin(async move { server.publish().await }));
    }
}

fn shared(disk: &SimDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

impl Fleet {
    /// The first `voters` machines begin a group together; the others are empty, and off.
    pub fn new(seed: u64, machines: usize, voters: usize) -> Self {
        let machine = |index| Machine { url: format!("m{index}"), ..Machine::default() };
        let machines = (0..machines).map(machine).collect();
        let rng = Random(seed);
        let mut fleet = Self { rng, machines, names_addresses: false, clock: Arc::default() };

        let ids: Vec<u64> = (0..voters).map(|_| fleet.rng.draw()).collect();
        let first: Members =
            ids.iter().map(|id| (*id, Member { role: Role::Voter, priority: 0 })).collect();
        let peer_urls =
            || ids.iter().zip(0..).map(|(id, index)| (*id, vec![format!("m{index}")])).collect();
        for (index, member) in ids.iter().enumerate() {
            fleet.open(
                index,
                (Identity { cluster: 7, member: *member }, first.clone(), peer_urls()),
            );
        }

        while fleet.running().any(|(_, process)| process.publishing.is_some()) {
            fleet.settle(ELECTION);
        }
        let server = fleet.process(0).server.clone();
        fleet.wait(server.agree(Versions::OWN.newest)).unwrap();
        fleet.settle(ELECTION);
        fleet
    }

    pub fn process(&self, at: usize) -> &Process {
        self.machines[at].process.as_ref().unwrap()
    }

    pub fn running(&self) -> impl Iterator<Item = (usize, &Process)> {
        self.machines.iter().enumerate().filter_map(|(at, it)| Some((at, it.process.as_ref()?)))
    }

    /// The machine that accepts a connection from machine `from` to `url`.
    pub fn dial(&self, from: usize, url: &str) -> Option<usize> {
        let is_cut = |at: usize| self.machines[at].is_isolated;
        let mut running = self.running().map(|(at, _)| at);
        running.find(|at| {
            *at != from && self.machines[*at].url == url && !is_cut(*at) && !is_cut(from)
        })
    }

    pub fn crash(&mut self, at: usize) {
        self.machines[at].process = None;
        self.machines[at].disk.crash(self.rng.draw());
    }

    /// Stops a machine and empties its data directory.
    pub fn wipe(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        (machine.process, machine.superseded, machine.disk) = (None, None, SimDisk::default());
    }

    /// Starts a stopped machine. Returns the kind of start, or `None` if it is refused or fails. A
    /// machine without data joins through machine `join`.
    pub fn start(&mut self, index: usize, join: Option<usize>) -> Option<Start> {
        let Machine { disk, force, superseded, .. } = &self.machines[index];
        let disk = shared(disk);
        let is_superseded = superseded.is_some();
        let joins = join.is_some();
        let options = StartOptions {
            force: *force,
            is_superseded,
            joins,
            has_site: true,
            ..StartOptions::default()
        };

        let start = plan_start(&*disk, options).unwrap();
        if matches!(start, Start::Bootstrap | Start::Refuse)
            || start == Start::Force && self.has_rivals(index)
        {
            return None;
        }

        match prepare_start(&disk, &config(0), options) {
            Err(OpenError::Io { .. }) if !self.machines[index].disk.healthy() => {
                self.crash(index);
                return None;
            }
            prepared => prepared.unwrap(),
        }
        if !self.machines[index].disk.healthy() {
            self.crash(index);
        }

        let admission = match start {
            Start::Join => self.admit(index, &[self.machines[join?].url.clone()])?,
            Start::Rejoin => {
                let mut urls = self.machines[index].superseded.as_ref()?.1.clone();
                let named = self.machines.iter().filter(|_| self.names_addresses);
                urls.extend(named.map(|machine| machine.url.clone()));
                self.admit(index, &urls)?
            }
            _ => Admission::default(),
        };
        self.open(index, admission);
        Some(start)
    }

    /// Whether a forced start would be refused because of rivals.
    fn has_rivals(&self, at: usize) -> bool {
        let preview = match preview_force(&shared(&self.machines[at].disk), &config(0)) {
            Ok(Some(preview)) => preview,
            Ok(None) => return false,
            Err(OpenError::Unusable(_)) => return true,
            Err(error) => panic!("{error}"),
        };
        let rivals = preview.rivals.iter().filter_map(|id| Named::recorded(&preview.state, *id));
        rivals.flat_map(|rival| rival.peer_urls).any(|url| self.dial(at, &url).is_some())
    }

    /// Asks the members at these URLs to admit a machine, and reuses the shared part of its old
    /// data.
    fn admit(&mut self, at: usize, urls: &[String]) -> Option<Admission> {
        let id = self.rng.draw();
        let machine = &self.machines[at];
        let named = Named { name: format!("n{at}"), peer_urls: vec![machine.url.clone()] };
        let member = Member { priority: u8::from(!machine.is_follower), ..JOINER };
        let joiner = Joiner { id, has_joined: false, member, named, site: String::new() };

        urls.iter().find_map(|url| {
            // Skip a member without a leader, which would take ten seconds to refuse.
            let asked =
                self.dial(at, url).filter(|at| self.process(*at).status().leader.is_some())?;
            let server = self.process(asked).server.clone();
            self.try_wait(server.admit(joiner.clone()))?.ok()?;

            let identity = Identity { cluster: server.cluster(), member: id };
            if let Some((old, _)) = self.machines[at].superseded.take() {
                let new = &self.machines[at].disk;
                let epochs = server.group()?.borrow().epochs.clone();
                let config = StoreConfig { identity, ..config(0) };
                copy_shared_state(&shared(&old), &shared(new), &config, &epochs).unwrap();
            }

            let peer_urls =
                server.members().into_iter().map(|member| (member.id, member.peer_ur_ls));
            Some((identity, Members::new(), peer_urls.collect()))
        })
    }

    fn open(&mut self, index: usize, (identity, members, initial_peers): Admission) {
        let wire = Wire::default();
        let group = GroupConfig {
            members,
            election_timeout: ELECTION,
            heartbeat_interval: ELECTION / 5,
            reads: ReadMode::Index,
            versions: Versions::OWN,
            seed: self.rng.draw(),
            network: Arc::new(Line { from: 0, wire: wire.clone() }),
        };

        let machine = &mut self.machines[index];
        let config = StoreConfig { identity, ..config(0) };
        let opened = Store::simulated_member(&machine.disk, &self.clock, config, Some(group));
        let (store, pump) = opened.unwrap();

        let name = format!("n{index}");
        let peer_urls = vec![machine.url.clone()];
        let server =
            EtcdServer::new(store.clone(), EtcdConfig { name, peer_urls, ..EtcdConfig::default() });
        let server = server.unwrap();

        let process = Process {
            store,
            server,
            pump,
            wire,
            book: AddressBook::default(),
            initial_urls: initial_peers,
            routes: BTreeMap::new(),
            publishing: None,
            superseded_by: None,
        };
        machine.process.insert(process).publish();
    }

    /// Establishes all possible connections.
    fn connect(&mut self) {
        let known: BTreeMap<usize, _> =
            self.running().map(|(at, it)| (at, it.recorded())).collect();
        for (from, recorded) in &known {
            let process = self.process(*from);
            let mut superseded = Vec::new();
            let caller = process.store.identity();
            let mut routes = BTreeMap::new();

            for (to, receiver) in self.running().filter(|(to, _)| to != from) {
                let Identity { cluster, member } = receiver.store.identity();
                let mut book = process.book.clone();
                if self.names_addresses && recorded.contains_key(&member) {
                    book.configure([(member, vec![self.machines[to].url.clone()])].into());
                }
                let urls = book.candidates(member, recorded.get(&member).map_or(&[], |urls| urls));

                let is_found = urls.iter().any(|url| self.dial(*from, url) == Some(to));
                let is_known =
                    known[&to].contains_key(&caller.member) || receiver.store.began_epoch();
                let is_asked = is_found && !is_known && cluster == caller.cluster;
                if is_asked && process.server.went_on_without(member) {
                    superseded.push(to);
                }

                let is_welcome = is_known
                    || receiver.status().leader.is_none_or(|leader| leader == caller.member);
                if is_found && is_welcome && cluster == caller.cluster {
                    routes.insert(member, to);
                }
            }

            let url = self.machines[*from].url.clone();
            let reached = BTreeSet::from_iter(routes.values());
            for (at, machine) in self.machines.iter_mut().enumerate() {
                let Some(Process { book, superseded_by, .. }) = &mut machine.process else {
                    continue;
                };
                if superseded.contains(&at) {
                    *superseded_by = Some(url.clone());
                }
                match reached.contains(&at) {
                    true => book.announce(caller.member, vec![url.clone()]),
                    false => book.withdraw(caller.member),
                }
            }
            self.machines[*from].process.as_mut().unwrap().routes = routes;
        }
    }

    /// Steps a process. Returns whether it did any work.
    fn pump(&mut self, at: usize) -> bool {
        let Some(process) = &mut self.machines[at].process else { return false };
        let has_worked = process.pump.step() | process.pump.work();
        let published =
            process.publishing.as_mut().filter(|_| has_worked).map(|it| poll(it.as_mut()));
        match published {
            Some(Poll::Ready(Ok(()))) => {
                (process.publishing, process.initial_urls) = (None, BTreeMap::new())
            }
            Some(Poll::Ready(Err(_))) => process.publish(),
            _ => {}
        }

        let frames = mem::take(&mut *Mutex::lock(&process.wire).unwrap());
        let process = self.process(at);
        for (_, to, frame) in frames {
            let receiver =
                process.routes.get(&to).and_then(|at| self.machines[*at].process.as_ref());
            if let Some(Process { store, .. }) =
                receiver.filter(|it| it.store.identity().member == to)
            {
                assert!(
                    poll(pin!(store.deliver(process.store.identity().member, frame))).is_ready()
                );
            }
        }
        has_worked
    }

    /// Stops the members that a newer epoch has superseded, and sets their data aside.
    fn end_superseded(&mut self) {
        for machine in &mut self.machines {
            if let Some(process) = machine
                .process
                .take_if(|it| it.status().is_superseded || it.superseded_by.is_some())
            {
                let urls = process
                    .recorded()
                    .into_values()
                    .flatten()
                    .chain(process.superseded_by)
                    .collect();
                machine.superseded = Some((mem::take(&mut machine.disk), urls));
            }
        }
    }

    /// Runs the simulation for `millis` milliseconds.
    pub fn settle(&mut self, millis: u64) {
        for _ in 0..millis.div_ceil(20) {
            self.clock.advance(20);
            self.connect();
            let mut rounds = 0;
            while (0..self.machines.len()).filter(|at| self.pump(*at)).count() > 0 {
                rounds += 1;
                assert!(rounds < 2000, "members spin without time passing");
            }
            self.end_superseded();
        }
    }

    /// Advances time until the future completes, for at most two seconds.
    pub fn try_wait<T>(&mut self, asked: impl Future<Output = T>) -> Option<T> {
        self.wait_for(20 * ELECTION, asked)
    }

    /// The same with a timeout, after which the call is cancelled.
    pub fn wait_for<T>(&mut self, millis: u64, asked: impl Future<Output = T>) -> Option<T> {
        let mut asked = pin!(asked);
        for _ in 0..millis / 20 {
            if let Poll::Ready(answer) = poll(asked.as_mut()) {
                return Some(answer);
            }
            self.settle(20);
        }
        None
    }

    #[track_caller]
    pub fn wait<T>(&mut self, asked: impl Future<Output = T>) -> T {
        self.try_wait(asked).expect("nobody answers")
    }
}
