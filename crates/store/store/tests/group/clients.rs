//! Simulated clients of every member, and the history of their calls in one epoch.

use std::collections::BTreeMap;
use std::pin::pin;
use std::task::Poll;

use knarr_store::mvcc::*;
use knarr_store::{Store, StoreError, Watch, WatchError};

use super::chaos::Coverage;
use super::check::{Call, FOREVER, Past, WatchRecord, What, check_from};
use super::naive::Model;
use super::traffic;
use super::world::{Pending, Simulation, poll};

const CLIENTS: usize = 5;
const WATCHERS: usize = 4;
/// The first of the leases that are renewed. They have no keys, and are no part of the history.
const RENEWED: i64 = 100;

enum Client {
    Writes(usize, Pending<Answer>),
    Reads(u64, Query, Pending<(Result<RangeResult, ReadError>, Revision)>),
}

/// A lease of one second that is granted once, and then renewed.
#[derive(Default)]
struct RenewedLease {
    /// The expiry time that its holder was promised.
    promised: u64,
    /// When a member first revoked it.
    ended: Option<u64>,
    /// The first entry after which a member had it.
    since: Option<u64>,
}

pub struct Clients {
    first: Model,
    time: u64,
    pub calls: Vec<Call>,
    watch_records: Vec<WatchRecord>,
    clients: [Option<Client>; CLIENTS],
    /// Each watch with its index in `told`.
    watchers: Vec<(Watch, usize)>,
    /// The earliest expiry time of each requested lease.
    expiries: Vec<(u64, LeaseId)>,
    held: BTreeMap<LeaseId, RenewedLease>,
    /// Pending grants and renewals: the lease, the request time, and whether the lease is alive.
    renewals: Vec<(LeaseId, u64, Pending<bool>)>,
    pub seen: Coverage,
}

impl Clients {
    pub fn new(first: Model, seen: Coverage) -> Self {
        let leases = first.aside.leases.keys().filter(|id| id.0 < RENEWED);
        Self {
            expiries: leases.map(|id| (0, *id)).collect(),
            first,
            time: 0,
            calls: Vec::new(),
            watch_records: Vec::new(),
            clients: Default::default(),
            watchers: Vec::new(),
            held: BTreeMap::new(),
            renewals: Vec::new(),
            seen,
        }
    }

    pub fn began_at(&self) -> Revision {
        self.first.now().0
    }

    fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    /// Records an observation as an instantaneous call.
    pub fn note(&mut self, what: What) {
        let called = self.tick();
        let until = self.tick();
        self.calls.push(Call { called, until, what });
    }

    /// Records the invocation of a command, and returns its index in the history.
    pub fn begin(&mut self, command: Command) -> usize {
        let called = self.tick();
        self.calls.push(Call { called, until: FOREVER, what: What::Write(command, None) });
        self.calls.len() - 1
    }

    /// Records the lease expiries that are possible by `now`.
    pub fn pass(&mut self, now: u64) {
        for (_, id) in self.expiries.extract_if(.., |(at, _)| *at <= now).collect::<Vec<_>>() {
            self.begin(Command::LeaseRevoke { id });
        }
    }

    /// A random client polls its pending call, or makes a new one.
    pub fn call(&mut self, world: &mut Simulation, store: Store) {
        let index = world.rng.below(CLIENTS as u64) as usize;
        if self.clients[index].is_some() {
            return self.poll_client(index);
        }
        // Many commands with an unknown outcome would make the checker's search too large.
        if store.group().unwrap().borrow().leader.is_none() && !world.rng.one_in(8) {
            return;
        }

        let rng = &mut world.rng;
        let revision = store.durable();
        self.clients[index] = Some(if rng.one_in(3) {
            let query = Query { at: Revision(0), ..traffic::query(rng, revision) };
            let wanted = query.clone();
            let reading = Box::pin(async move {
                store.fresh().await?;
                Ok(store.read(|keyspace, at| (keyspace.query(&wanted), at)))
            });
            Client::Reads(self.tick(), query, reading)
        } else {
            // Keep leases rare: each may expire at any point after its TTL, which widens the
            // search.
            let mut command = traffic::command(rng, revision, store.now());
            while matches!(command, Command::LeaseGrant { .. }) && !rng.one_in(4) {
                command = traffic::command(rng, revision, store.now());
            }
            if let Command::LeaseGrant { id, ttl_secs, .. } = command {
                self.expiries.push((world.now + ttl_secs as u64 * 1000, id));
            }
            let call = self.begin(command.clone());
            Client::Writes(call, Box::pin(async move { store.command(command).await }))
        });

        self.poll_client(index);
    }

    fn poll_client(&mut self, index: usize) {
        let Some(mut client) = self.clients[index].take() else { return };
        match &mut client {
            Client::Reads(called, query, reading) => match poll(reading.as_mut()) {
                Poll::Pending => self.clients[index] = Some(client),
                Poll::Ready(Err(_)) => {}
                Poll::Ready(Ok((answer, revision))) => {
                    self.seen.count("reads");
                    let until = self.tick();
                    let what = What::Read(query.clone(), answer, revision);
                    self.calls.push(Call { called: *called, until, what });
                }
            },
            Client::Writes(call, writing) => match poll(writing.as_mut()) {
                Poll::Pending => self.clients[index] = Some(client),
                Poll::Ready(answer) => self.answered(*call, answer),
            },
        }
    }

    pub fn answered(&mut self, call: usize, answer: Result<Answer, StoreError>) {
        let outcome = match answer {
            Ok(answer) => Ok(answer),
            Err(StoreError::Refused(refusal)) => Err(refusal),
            Err(StoreError::Unknown(_) | StoreError::Failed(_) | StoreError::Closed) => {
                self.seen.count("writes of unknown outcome");
                return;
            }
            // Every other error means that the command had no effect.
            Err(_) => {
                self.calls[call].until = 0;
                return;
            }
        };

        self.seen.count("writes");
        self.calls[call].until = self.tick();
        let What::Write(_, answered) = &mut self.calls[call].what else { unreachable!() };
        *answered = Some(outcome);
    }

    /// Grants or renews a lease. Older leases are seldom renewed, so that they expire.
    pub fn renew(&mut self, world: &mut Simulation, store: Store) {
        let alive = self.held.iter().rev().filter(|(_, held)| held.ended.is_none());
        let alive: Vec<_> = alive.map(|(id, _)| *id).take(3).collect();
        let existing = alive.get(world.rng.below(4) as usize).copied();
        let id = existing
            .unwrap_or(LeaseId(RENEWED + (world.rng.draw() >> 48 | world.now << 16) as i64));
        self.held.entry(id).or_default();

        let renewal = Box::pin(async move {
            match existing {
                Some(id) => Ok(store.lease_keep_alive(id).await?.is_some()),
                None => store.lease_grant(id, 1).await.map(|_| true),
            }
        });
        self.renewals.push((id, world.now, renewal));
        self.look_at_renewals();
    }

    fn look_at_renewals(&mut self) {
        self.renewals.retain_mut(|(id, called, renewal)| {
            let Poll::Ready(answer) = poll(renewal.as_mut()) else { return true };
            if let Ok(true) = answer {
                self.seen.count("renewals");
                let held = self.held.get_mut(id).unwrap();
                held.promised = held.promised.max(*called + 1000);
            }
            false
        });
    }

    /// Records which leases a member has revoked.
    pub fn observe(&mut self, now: u64, keyspace: &Keyspace) {
        for (id, held) in self.held.iter_mut().filter(|(_, held)| held.ended.is_none()) {
            if keyspace.lease(*id).is_some() {
                held.since.get_or_insert(keyspace.index());
            } else if held.since.is_some_and(|since| since < keyspace.index()) {
                self.seen.count("expiries");
                held.ended = Some(now);
            }
        }
    }

    /// Starts or polls a watch. It resumes on `store` when its member is gone, and at random.
    pub fn watch(&mut self, world: &mut Simulation, store: &Store) {
        if self.watchers.len() < WATCHERS {
            // A member that joins may not have come to this epoch yet.
            let after = store.durable().max(self.began_at());
            let range = traffic::range(&mut world.rng);
            self.watchers.push((store.watch(range.clone(), after), self.watch_records.len()));
            return self.watch_records.push(WatchRecord::new(range, after));
        }

        let index = world.rng.below(WATCHERS as u64) as usize;
        match self.drain(index) {
            Ok(()) if !world.rng.one_in(5) => {}
            Ok(()) | Err(WatchError::Closed) => {
                self.seen.count("resumed watches");
                let WatchRecord { range, upto, .. } = &self.watch_records[self.watchers[index].1];
                self.watchers[index].0 = store.watch(range.clone(), *upto);
            }
            // The member installed a snapshot, or the watched revisions were compacted.
            Err(WatchError::Compacted(_)) => drop(self.watchers.swap_remove(index)),
            Err(error) => panic!("{error}"),
        }
    }

    fn drain(&mut self, index: usize) -> Result<(), WatchError> {
        let (watch, log_index) = &mut self.watchers[index];
        while let Some(batch) = next(watch)? {
            self.seen.count("batches of events");
            self.watch_records[*log_index].batch(batch).unwrap();
        }
        self.watch_records[*log_index].progress(watch.progress()).unwrap();
        Ok(())
    }

    /// Collects the available responses, checks the history, and returns its latest revision.
    pub fn check(&mut self) -> Revision {
        (0..CLIENTS).for_each(|at| self.poll_client(at));
        (0..self.watchers.len()).for_each(|at| _ = self.drain(at));
        self.look_at_renewals();

        for (id, RenewedLease { promised, ended, .. }) in &self.held {
            let is_kept = ended.is_none_or(|ended| ended >= *promised);
            assert!(is_kept, "{id:?} ended early, at {ended:?} and not at {promised}");
        }

        self.note(What::Saw(
            self.watch_records.iter().map(|log| log.upto).max().unwrap_or(Revision(0)),
        ));
        if super::is_replay() {
            self.calls.iter().for_each(|call| eprintln!("{call:?}"));
            self.watch_records.iter().for_each(|log| eprintln!("{log:?}"));
        }

        let last = check_from(self.first.clone(), &self.calls, &self.watch_records, Past::Short);
        last.unwrap_or_else(|reason| panic!("no order of the calls explains it: {reason}")).now().0
    }
}

/// A watch's next batch, without waiting.
pub fn next(watch: &mut Watch) -> Result<Option<EventBatch>, WatchError> {
    let Poll::Ready(news) = poll(pin!(watch.try_next())) else { panic!("no history is on disk") };
    news
}
