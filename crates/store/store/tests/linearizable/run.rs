//! One single-threaded run, fully determined by its seed.

use std::collections::BTreeMap;
use std::future::Future;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use knarr_random_core::Random;
use knarr_store::mvcc::*;
use knarr_store::sim::{Fault, Pump, SimClock, SimDisk};
use knarr_store::{
    ArchiveConfig, AutoCompaction, Clock as _, OpenError, PastError, Store, StoreConfig,
    StoreError, Watch, WatchError, WatchNotifier,
};
use knarr_test_runner::seeds;

use tokio::runtime::{Builder, Runtime};

use super::check::{Call, FOREVER, Past, WatchRecord, What, check};
use super::traffic;

const CLIENTS: usize = 4;
const BELLS: usize = 2;
const STEPS: usize = 220;

type Answering = Pin<Box<dyn Future<Output = Result<Answer, StoreError>>>>;

pub struct Run {
    rng: Random,
    disk: SimDisk,
    clock: Arc<SimClock>,
    config: StoreConfig,
    past: Past,
    /// Samples of the clock and of the revision at that time.
    reached: Vec<(u64, Revision)>,
    /// The last observed compaction, and the time at which the writer last ran.
    compacted: Revision,
    stepped: u64,
    /// For historical reads, which need a blocking thread. They are awaited at once.
    runtime: Runtime,
    /// The disk's fault in addition to power cuts.
    lies: Fault,
    /// The running store.
    store: Store,
    pump: Pump,
    /// The disk has failed, so a restart is due.
    broken: bool,
    time: u64,
    calls: Vec<Call>,
    watch_records: Vec<WatchRecord>,
    clients: Vec<Option<(usize, Answering)>>,
    /// The floor revision at the time of each client's request.
    floors: [Revision; CLIENTS],
    bells: Vec<Arc<WatchNotifier>>,
    watchers: Vec<Watcher>,
    /// The watches to resume after a restart.
    resume: Vec<(KeyRange, Revision)>,
    leases: BTreeMap<LeaseId, Ends>,
    pub seen: Coverage,
}

/// Counts the rare events, to check that the runs cover them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Coverage {
    pub answered: u64,
    pub refused: u64,
    pub full: u64,
    pub unknown: u64,
    pub cuts: u64,
    pub cuts_while_opening: u64,
    pub restarts: u64,
    pub flips_refused: u64,
    pub flips_harmless: u64,
    pub batches: u64,
    pub gone: u64,
    pub expiries: u64,
    pub kept_alive: u64,
    pub work: u64,
    pub no_space: u64,
    pub compacted_itself: u64,
    pub old: u64,
    pub old_below_memory: u64,
    pub old_below_compaction: u64,
    pub lost: u64,
}

impl Coverage {
    pub fn all(&mut self) -> [&mut u64; 20] {
        [
            &mut self.answered,
            &mut self.refused,
            &mut self.full,
            &mut self.unknown,
            &mut self.cuts,
            &mut self.cuts_while_opening,
            &mut self.restarts,
            &mut self.flips_refused,
            &mut self.flips_harmless,
            &mut self.batches,
            &mut self.gone,
            &mut self.expiries,
            &mut self.kept_alive,
            &mut self.work,
            &mut self.no_space,
            &mut self.compacted_itself,
            &mut self.old,
            &mut self.old_below_memory,
            &mut self.old_below_compaction,
            &mut self.lost,
        ]
    }
}

struct Watcher {
    watch: Watch,
    record_index: usize,
    /// The shared notifier and its token there, unless it has its own.
    shared: Option<(usize, u64)>,
}

/// The earliest expiry of a lease.
struct Ends {
    at: u64,
    ttl_millis: u64,
    /// The number of grants since. The lease may expire once per grant.
    grants: u64,
    /// The calls that represent its possible expiries.
    calls: Vec<usize>,
}

/// Polls a future once.
fn poll<F: Future + ?Sized>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

impl Run {
    pub fn new(seed: u64, lies: Fault) -> Self {
        let mut rng = Random(seed);
        let past = [Past::Kept, Past::Kept, Past::OnDisk, Past::Short][rng.below(4) as usize];
        let config = StoreConfig {
            segment_bytes: 4096,
            checkpoint_bytes: 5000,
            command_bytes: 4000,
            history_bytes: if past == Past::Kept { 1 << 20 } else { 2500 },
            // A small memory has little room for history, and gives it up early.
            memory_bytes: if past == Past::Short && rng.one_in(2) { 3000 } else { 1 << 24 },
            watch_batch_bytes: 600,
            archive: match past {
                Past::OnDisk => ArchiveConfig { age: Duration::MAX, ..Default::default() },
                Past::Short if rng.one_in(2) => ArchiveConfig { bytes: 9000, ..Default::default() },
                _ => ArchiveConfig::OFF,
            },
            auto_compaction: match rng.below(8) {
                0 => AutoCompaction::Periodic(2_000 + rng.below(20_000)),
                1 => AutoCompaction::Revisions(rng.below(10)),
                _ => AutoCompaction::Off,
            },
            ..StoreConfig::default()
        };

        let disk = SimDisk::default();
        let clock = Arc::<SimClock>::default();
        let (store, pump) = Store::simulated(&disk, &clock, config.clone()).unwrap();
        disk.set_fault(lies);

        Self {
            rng,
            disk,
            clock,
            config,
            past,
            reached: vec![(0, Revision(1))],
            compacted: Revision(0),
            stepped: 0,
            runtime: Builder::new_current_thread().build().unwrap(),
            lies,
            store,
            pump,
            broken: false,
            time: 0,
            calls: Vec::new(),
            watch_records: Vec::new(),
            clients: (0..CLIENTS).map(|_| None).collect(),
            floors: [Revision(0); CLIENTS],
            bells: (0..BELLS).map(|_| Arc::default()).collect(),
            watchers: Vec::new(),
            resume: Vec::new(),
            leases: BTreeMap::new(),
            seen: Coverage::default(),
        }
    }

    /// Runs to the end and checks the history. Returns a hash of all responses, events and writes.
    pub fn play(mut self) -> (u64, Coverage) {
        for _ in 0..STEPS {
            self.step();
        }
        self.end();

        if let Err(reason) = check(&self.calls, &self.watch_records, self.past) {
            if seeds::selected().is_some() {
                self.calls.iter().for_each(|call| eprintln!("{call:?}"));
                self.watch_records.iter().for_each(|log| eprintln!("{log:?}"));
            }
            panic!("no order of the calls explains it: {reason}");
        }

        let mut hasher = DefaultHasher::new();
        let log: Vec<_> =
            self.watch_records.iter().map(|log| (log.upto, log.events.len())).collect();
        (self.disk.trace(), format!("{:?}", self.calls), log).hash(&mut hasher);
        (hasher.finish(), self.seen)
    }

    fn step(&mut self) {
        match self.rng.below(if self.broken { 44 } else { 40 }) {
            0..12 => self.client(),
            12..20 => _ = self.pump(),
            20 | 21 => self.work(),
            22..25 => self.read(),
            25 if self.archives() => self.look_back(),
            25 => self.list_leases(),
            26 => self.keep_alive(),
            27..29 => self.open_watch(),
            29..34 => self.watch(),
            34 => self.close_watch(),
            35 | 36 => self.pass_time(),
            37 | 38 => self.trouble(),
            39 => self.restart(),
            _ => self.cut(),
        }
    }

    fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    /// Records an observation as an instantaneous call.
    fn learn(&mut self, what: What) {
        let called = self.tick();
        let until = self.tick();
        self.calls.push(Call { called, until, what });
    }

    fn client(&mut self) {
        let index = self.rng.below(CLIENTS as u64) as usize;
        match self.clients[index].take() {
            // An abandoned request may still take effect.
            Some(_) if self.rng.one_in(30) => self.seen.unknown += 1,
            Some((call, answering)) => self.poll(index, call, answering),
            None => {
                let now = self.clock.now();
                let (revision, floor) = self.store.read(|keyspace, at| (at, keyspace.floor()));
                self.floors[index] = floor;
                let command = traffic::command(&mut self.rng, revision, now);
                self.granting(&command, now);

                let call = self.calls.len();
                let called = self.tick();
                let what = What::Write(command.clone(), None);
                self.calls.push(Call { called, until: FOREVER, what });

                let store = self.store.clone();
                let answering = Box::pin(async move { store.command(command).await });
                self.poll(index, call, answering);
            }
        }
    }

    fn poll(&mut self, client: usize, call: usize, mut answering: Answering) {
        let Poll::Ready(answer) = poll(answering.as_mut()) else {
            self.clients[client] = Some((call, answering));
            return;
        };

        let outcome = match answer {
            Ok(answer) => Ok(answer),
            Err(StoreError::Refused(refusal)) => Err(refusal),
            Err(StoreError::Failed(_)) => {
                self.broken = true;
                self.seen.unknown += 1;
                return;
            }
            Err(StoreError::NoSpace) => {
                self.seen.no_space += 1;
                self.calls[call].until = self.tick();
                let what = &mut self.calls[call].what;
                let What::Write(command, _) = what else { unreachable!() };
                let budget = self.config.memory_bytes;
                let floor = self.floors[client];
                *what = What::NoRoom(command.clone(), budget, floor);
                return;
            }
            // Every other error means that the command had no effect.
            Err(_) => {
                self.seen.full += 1;
                self.calls[call].until = 0;
                return;
            }
        };

        *(if outcome.is_ok() { &mut self.seen.answered } else { &mut self.seen.refused }) += 1;
        self.calls[call].until = self.tick();
        let What::Write(_, answered) = &mut self.calls[call].what else { unreachable!() };
        *answered = Some(outcome);
    }

    /// Records a lease's earliest expiry, counted from before the grant was requested.
    fn granting(&mut self, command: &Command, now: u64) {
        let Command::LeaseGrant { id, ttl_secs, .. } = command else { return };
        let ttl_millis = *ttl_secs as u64 * 1000;
        let at = now + ttl_millis;
        let new = Ends { at, ttl_millis, grants: 0, calls: Vec::new() };
        let ends = self.leases.entry(*id).or_insert(new);
        (ends.at, ends.ttl_millis) = (ends.at.min(at), ends.ttl_millis.min(ttl_millis));
        ends.grants += 1;
    }

    fn pump(&mut self) -> bool {
        let called = self.tick();
        let before = self.clock.now();
        self.stepped = called;
        let stepped = self.pump.step();

        let now = self.clock.now();
        self.reached.push((before, self.store.durable()));
        self.notice_compaction();

        for (&id, expiry) in self.leases.iter_mut().filter(|(_, expiry)| expiry.at <= now) {
            for _ in 0..std::mem::take(&mut expiry.grants) {
                expiry.calls.push(self.calls.len());
                let what = What::Write(Command::LeaseRevoke { id }, None);
                self.calls.push(Call { called, until: FOREVER, what });
                self.seen.expiries += 1;
            }
        }
        stepped
    }

    /// Records an auto-compaction, and checks that it respects the retention.
    fn notice_compaction(&mut self) {
        let compacted = self.store.read(|keyspace, _| keyspace.compacted());
        if compacted == std::mem::replace(&mut self.compacted, compacted) {
            return;
        }

        let is_request = |call: &Call| match &call.what {
            What::Write(Command::Compact { revision }, _) => *revision == compacted,
            _ => false,
        };
        let kept = match self.config.auto_compaction {
            AutoCompaction::Off => return,
            AutoCompaction::Revisions(kept) => Some(kept),
            AutoCompaction::Periodic(period) => {
                let then = self.clock.now().saturating_sub(period);
                let then = self.reached.iter().rev().find(|(at, _)| *at <= then);
                let young = then.is_none_or(|(_, reached)| compacted > *reached);
                assert!(!young || self.calls.iter().any(is_request), "compacted what was young");
                None
            }
        };

        self.seen.compacted_itself += u64::from(!self.calls.iter().any(is_request));
        let called = self.stepped;
        let until = self.tick();
        self.calls.push(Call { called, until, what: What::Auto(compacted, kept) });
    }

    fn archives(&self) -> bool {
        self.config.archive.bytes > 0
    }

    /// Makes a historical read, which ignores compaction.
    fn look_back(&mut self) {
        let range = traffic::range(&mut self.rng);
        let past = self.store.past();
        let at = Revision(1 + self.rng.below(past.newest().0));

        let what = match past.state(&range, at) {
            Ok(state) => {
                let held = |keyspace: &Keyspace, _| (keyspace.floor(), keyspace.compacted());
                let (floor, compacted) = self.store.read(held);
                self.seen.old += 1;
                self.seen.old_below_memory += u64::from(at < floor);
                self.seen.old_below_compaction += u64::from(at < compacted);
                What::Old(range, at, state.kvs)
            }
            Err(PastError::Gone { oldest, .. }) => {
                self.seen.lost += 1;
                What::Lost(at, oldest)
            }
            Err(error) => panic!("{error}"),
        };
        self.learn(what);
    }

    fn work(&mut self) {
        self.seen.work += u64::from(self.pump.work());
    }

    fn read(&mut self) {
        let query = traffic::query(&mut self.rng, self.store.durable());
        let (mut answer, at) = self.store.read(|keyspace, at| (keyspace.query(&query), at));

        if answer.is_err() && self.archives() {
            // The revision is no longer in memory, but may be on disk.
            answer = match self.runtime.block_on(self.store.query(query.clone())) {
                Ok(found) => Ok(found),
                Err(PastError::Future(newest)) => Err(ReadError::FutureRevision(newest)),
                Err(PastError::Compacted(oldest) | PastError::Gone { oldest, .. }) => {
                    Err(ReadError::Compacted(oldest))
                }
                Err(error) => panic!("{error}"),
            };
        }
        self.learn(What::Read(query, answer, at));
    }

    fn list_leases(&mut self) {
        let list = |keyspace: &Keyspace, _| keyspace.leases().map(|l| (l.id, l.ttl_secs)).collect();
        let leases = self.store.read(list);
        self.learn(What::Leases(leases));
    }

    fn keep_alive(&mut self) {
        let id = traffic::lease(&mut self.rng);
        let Poll::Ready(alive) = poll(Box::pin(self.store.lease_keep_alive(id)).as_mut()) else {
            unreachable!("keep-alives do not wait")
        };
        let alive = alive.unwrap().is_some();

        let now = self.clock.now();
        let time = self.time;
        if let Some(expiry) = self.leases.get_mut(&id) {
            if !alive && expiry.at <= now {
                return;
            }
            if alive {
                self.seen.kept_alive += 1;
                expiry.at = now + expiry.ttl_millis;
                // The lease is alive, so it did not expire before this time.
                expiry.grants += expiry.calls.len() as u64;
                expiry.calls.drain(..).for_each(|call| self.calls[call].until = time);
            }
        }

        self.learn(What::Alive(id, alive));
    }

    fn open_watch(&mut self) {
        let now = self.store.durable();
        let resumed = self.resume.pop();
        let (range, after) = resumed.unwrap_or_else(|| {
            let after = match self.rng.below(4) {
                0 => now,
                1 => Revision(now.0 + self.rng.below(3)),
                _ => Revision(self.rng.below(now.0 + 1)),
            };
            (traffic::range(&mut self.rng), after)
        });

        let log_index = self.watch_records.len();
        self.watch_records.push(WatchRecord::new(range.clone(), after));
        let shared = self.rng.one_in(2).then(|| (self.rng.below(2) as usize, log_index as u64));
        let watch = match shared {
            None => self.store.watch(range, after),
            Some((bell, token)) => self.store.watch_with(range, after, &self.bells[bell], token),
        };

        self.watchers.push(Watcher { watch, record_index: log_index, shared });
        // As real callers do, read the existing events before waiting for a notification.
        self.drain(self.watchers.len() - 1);
    }

    /// Polls a random notifier or watch.
    fn watch(&mut self) {
        let pick = self.rng.below(BELLS as u64 + 2) as usize;
        if pick < BELLS {
            self.answer_bell(pick);
        } else if !self.watchers.is_empty() {
            let at = self.rng.below(self.watchers.len() as u64) as usize;
            match self.watchers[at].shared {
                None => self.next(at),
                Some(_) => self.progress(at),
            }
        }
    }

    /// Reads the watches that a notifier signalled. Returns false if there are none.
    fn answer_bell(&mut self, bell: usize) -> bool {
        let waiting = self.bells[bell].clone();
        let Poll::Ready(tokens) = poll(Box::pin(waiting.wait()).as_mut()) else { return false };
        let mut found = false;
        for token in tokens {
            let rung = |watcher: &Watcher| watcher.shared == Some((bell, token));
            if let Some(at) = self.watchers.iter().position(rung) {
                found = true;
                self.drain(at);
            }
        }
        found
    }

    /// Reads all available events of a watch.
    fn drain(&mut self, at: usize) {
        loop {
            match self.runtime.block_on(self.watchers[at].watch.try_next()) {
                Ok(Some(batch)) => self.batch(at, batch),
                Ok(None) => return self.progress(at),
                Err(error) => return self.over(at, error),
            }
        }
    }

    /// Reads the next batch of a watch with its own notifier. If there is no batch, checks that
    /// cancelling the wait loses nothing.
    fn next(&mut self, at: usize) {
        match self.runtime.block_on(self.watchers[at].watch.try_next()) {
            Ok(Some(batch)) => self.batch(at, batch),
            Ok(None) => {
                assert!(poll(Box::pin(self.watchers[at].watch.next()).as_mut()).is_pending());
            }
            Err(error) => return self.over(at, error),
        }
        self.progress(at);
    }

    fn batch(&mut self, at: usize, batch: EventBatch) {
        self.seen.batches += 1;
        let log_index = self.watchers[at].record_index;
        self.watch_records[log_index].batch(batch).unwrap();
        self.saw(log_index);
    }

    fn progress(&mut self, at: usize) {
        let upto = self.watchers[at].watch.progress();
        let log_index = self.watchers[at].record_index;
        self.watch_records[log_index].progress(upto).unwrap();
        self.saw(log_index);
    }

    /// Records that a watcher has seen a revision, unless it is still at its start.
    fn saw(&mut self, log_index: usize) {
        let upto = self.watch_records[log_index].upto;
        if upto > self.watch_records[log_index].after {
            self.learn(What::Saw(upto));
        }
    }

    fn over(&mut self, at: usize, error: WatchError) {
        let watcher = self.watchers.swap_remove(at);
        let range = &self.watch_records[watcher.record_index].range;
        let upto = self.watch_records[watcher.record_index].upto;
        match error {
            WatchError::Closed => self.resume.push((range.clone(), upto)),
            WatchError::Compacted(gone) => {
                self.seen.gone += 1;
                self.resume.push((range.clone(), gone.oldest.previous()));
                self.learn(What::Gone(upto, gone.oldest));
            }
            WatchError::Past(error) => panic!("{error}"),
        }
    }

    fn close_watch(&mut self) {
        if !self.watchers.is_empty() {
            let at = self.rng.below(self.watchers.len() as u64) as usize;
            let log = &self.watch_records[self.watchers.swap_remove(at).record_index];
            self.resume.push((log.range.clone(), log.upto));
        }
    }

    fn pass_time(&mut self) {
        let millis = if self.rng.one_in(8) { 86_400_000 } else { self.rng.below(2500) };
        self.clock.advance(millis);
    }

    fn trouble(&mut self) {
        // A full or failing disk may lose history.
        let gentle = self.past == Past::OnDisk;
        match self.rng.below(5) {
            0 => self.disk.crash_after(1 + self.rng.below(12)),
            1 | 4 if gentle => {}
            1 => self.disk.set_capacity(self.disk.used() + self.rng.below(3000)),
            2 => self.disk.set_capacity(FOREVER),
            3 => self.disk.set_slow(&self.clock, self.rng.below(3) * 700),
            _ if self.lies == Fault::None => self.disk.set_fault(Fault::SyncFails),
            _ => {}
        }
    }

    /// Simulates a power cut.
    fn cut(&mut self) {
        self.seen.cuts += 1;
        self.clients.fill_with(|| None);
        self.disk.crash(self.rng.draw());
        self.start();
    }

    /// Restarts the store gracefully, if the disk allows it.
    fn restart(&mut self) {
        self.disk.set_capacity(FOREVER);
        let store = self.store.clone();
        let mut closing = Box::pin(async move { store.close().await });
        let mut closed = poll(closing.as_mut()).is_ready();
        while self.pump() {
            closed = poll(closing.as_mut()).is_ready();
        }
        assert!(closed, "nobody waits for a closed store");

        for at in 0..CLIENTS {
            if let Some((call, answering)) = self.clients[at].take() {
                self.poll(at, call, answering);
            }
            assert!(self.clients[at].is_none(), "a closed store leaves somebody without an answer");
        }

        for at in (0..self.watchers.len()).rev() {
            if let Some((bell, _)) = self.watchers[at].shared {
                let waiting = self.bells[bell].clone();
                let rung = poll(Box::pin(waiting.wait()).as_mut()).is_ready();
                assert!(rung, "a closed store leaves a watch waiting");
            }
        }

        // Watches deliver their remaining events before they end.
        for _ in 0..2 {
            (0..self.watchers.len()).rev().for_each(|at| self.drain(at));
        }
        assert!(self.watchers.is_empty(), "a watch of a closed store goes on");

        if self.broken || !self.disk.healthy() {
            return self.cut();
        }
        self.seen.restarts += 1;
        if self.rng.one_in(2) {
            self.flip();
        }
        self.start();
    }

    /// Flips one bit while the store is stopped. That must be detected, or be harmless.
    fn flip(&mut self) {
        let files = self.disk.files();
        // Damaged history files do not fail a start; the `damage` tests cover them.
        let flips = |(name, len): &(String, u64)| *len > 0 && !name.starts_with("hist-");
        let files: Vec<_> = files.into_iter().filter(flips).collect();

        let (name, len) = &files[self.rng.below(files.len() as u64) as usize];
        let offset = self.rng.below(*len) as usize;
        let mask = 1 << self.rng.below(8);
        self.disk.flip(name, offset, mask);

        match Store::simulated(&self.disk, &self.clock, self.config.clone()) {
            Ok(_) => self.seen.flips_harmless += 1,
            Err(OpenError::Corrupt { .. } | OpenError::TooNew { .. }) => {
                self.seen.flips_refused += 1;
                self.disk.flip(name, offset, mask);
            }
            Err(error) => panic!("after a flip: {error}"),
        }
    }

    /// Starts the store from the disk. Unanswered commands can no longer take effect.
    fn start(&mut self) {
        let now = self.tick();
        self.calls.iter_mut().for_each(|call| call.until = call.until.min(now));
        for watcher in std::mem::take(&mut self.watchers) {
            let log = &self.watch_records[watcher.record_index];
            self.resume.push((log.range.clone(), log.upto));
        }

        self.bells.fill_with(Arc::default);
        self.broken = false;
        self.disk.set_capacity(FOREVER);

        loop {
            self.disk.set_fault(self.lies);
            if self.rng.one_in(4) {
                self.disk.crash_after(1 + self.rng.below(8));
            }
            match Store::simulated(&self.disk, &self.clock, self.config.clone()) {
                Ok((store, pump)) => {
                    (self.store, self.pump) = (store, pump);
                    break;
                }
                Err(OpenError::Io { .. }) => {
                    self.seen.cuts_while_opening += 1;
                    self.disk.crash(self.rng.draw());
                }
                Err(error) => panic!("does not open: {error}"),
            }
        }

        self.reached.push((self.clock.now(), self.store.durable()));
        self.notice_compaction();

        // A restart resets every lease to its full TTL.
        let now = self.clock.now();
        for ends in self.leases.values_mut() {
            ends.at = now + ends.ttl_millis;
            ends.grants += ends.calls.drain(..).len() as u64;
        }
    }

    fn idle(&mut self) {
        for _ in 0..40 {
            self.pump();
            self.work();
        }
    }

    /// Runs a command that cannot be refused.
    fn finish(&mut self, command: Command) {
        let call = self.calls.len();
        let called = self.tick();
        self.calls.push(Call { called, until: FOREVER, what: What::Write(command.clone(), None) });
        let store = self.store.clone();
        self.poll(0, call, Box::pin(async move { store.command(command).await }));
        self.idle();
        let (call, answering) = self.clients[0].take().unwrap();
        self.poll(0, call, answering);
        let answered = matches!(&self.calls[call].what, What::Write(_, Some(Ok(_))));
        assert!(answered, "{:?} was refused", self.calls[call]);
    }

    /// Completes all requests, lets watches catch up and leases expire, and reads everything again.
    fn end(&mut self) {
        self.restart();
        self.disk.crash_after(FOREVER);
        while self.watchers.len() < 6 {
            self.open_watch();
        }

        // A full store can be emptied, and then accepts new keys.
        self.finish(traffic::nothing());
        self.clock.advance(1 << 40);
        self.idle();
        self.finish(traffic::marker());
        self.idle();
        self.list_leases();
        assert!(
            matches!(&self.calls.last().unwrap().what, What::Leases(leases) if leases.is_empty())
        );

        for bell in 0..BELLS {
            while self.answer_bell(bell) {}
        }
        for at in (0..self.watchers.len()).rev() {
            match self.watchers[at].shared {
                // It was not notified, so it has no events.
                Some(_) => self.progress(at),
                None => self.drain(at),
            }
        }

        let now = self.store.read(|_, at| at);
        assert_eq!(self.store.durable(), now);
        for watcher in &self.watchers {
            let log = &self.watch_records[watcher.record_index];
            assert!(log.upto >= now, "a watch of {:?} stands at {:?}", log.range, log.upto);
        }

        let query = Query::of(KeyRange::prefix(""));
        let (answer, at) = self.store.read(|keyspace, at| (keyspace.query(&query), at));
        self.learn(What::Read(query, answer, at));
        for _ in 0..if self.archives() { 4 } else { 0 } {
            self.look_back();
        }
    }
}
