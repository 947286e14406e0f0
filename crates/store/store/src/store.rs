//! The store's shared handle.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};
use std::thread;

use bytes::Bytes;
use knarr_metrics_core::{Metric, replication};
use knarr_mvcc_core::{
    Answer, Command, Compactor, KeyRange, Keyspace, Lease, LeaseId, Query, RangeResult, ReadError,
    Revision, Txn, TxnResponse,
};
use knarr_raft_core::{Alarm, CheckStatus, Member};
use tokio::sync::{Semaphore, oneshot, watch};

use crate::archive::Archive;
use crate::backup::EtcdSnapshot;
use crate::clock::{Clock, SystemClock};
use crate::config::{Identity, StoreConfig};
use crate::disk::Disk;
use crate::engine::{Engine, Failure};
use crate::error::{OpenError, PastError, StoreError};
use crate::external::{External, ExternalConfig, Replaced};
use crate::group::{
    self, ClusterStatus, GroupConfig, GroupStatus, LeaderResponse, Question, ReplyChannel,
};
use crate::items::Items;
use crate::measure::{MeasuredDisk, Measures};
use crate::past::Past;
use crate::queue::Queue;
use crate::spawn::{Spawn, Threads};
use crate::usage::Usage;
use crate::watch::{Hub, Watch, WatchNotifier};
use crate::writer::{Job, Message, SharedWriter, Writer};

/// A handle to the store; clones share it.
#[derive(Clone, Debug)]
pub struct Store {
    shared: Arc<Shared>,
}

/// The state that all handles share.
#[derive(Debug)]
struct Shared {
    keyspace: Arc<RwLock<Keyspace>>,
    durable: watch::Receiver<Revision>,
    hub: Arc<Hub>,
    term: u64,
    clock: Arc<dyn Clock>,
    config: StoreConfig,
    identity: Identity,
    measures: Arc<Measures>,
    backend: Backend,
}

/// The local log or an external etcd.
#[derive(Debug)]
enum Backend {
    Log(Log),
    External(External),
}

/// The handle of the log's writer.
#[derive(Debug)]
struct Log {
    /// The Raft group's status, if the store is a member of one.
    group: Option<watch::Receiver<GroupStatus>>,
    /// The status of the group's corruption checks.
    checks: Option<watch::Receiver<CheckStatus>>,
    /// One permit per KiB of frames that other members have sent.
    frames: Arc<Semaphore>,
    /// One permit per KiB of queued commands.
    room: Arc<Semaphore>,
    queue: Arc<Queue>,
    /// The shared writer, if senders may commit their own commands.
    desk: Option<Arc<SharedWriter>>,
    /// Owned by the writer, so that closing the store releases the files.
    archive: Weak<Archive>,
    usage: Arc<Usage>,
    failure: Failure,
    writer: Mutex<Option<thread::JoinHandle<()>>>,
}

impl Store {
    /// Opens the store in a directory, recovers its state, and starts the writer thread.
    ///
    /// # Errors
    /// [`OpenError`]; the files are as they were then.
    pub fn open(
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        config: StoreConfig,
    ) -> Result<Self, OpenError> {
        let run = |writer| Some(SharedWriter::open(writer));
        Self::begin(disk, clock, config, None, Arc::new(Threads), run)
    }

    /// Opens or creates the store of a Raft group's member. It serves requests once the group is
    /// available.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn join(
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        config: StoreConfig,
        group: GroupConfig,
    ) -> Result<Self, OpenError> {
        let run = |writer| Some(SharedWriter::open(writer));
        Self::begin(disk, clock, config, Some(group), Arc::new(Threads), run)
    }

    /// Opens a store; `run` starts its writer.
    pub(crate) fn begin(
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        config: StoreConfig,
        group: Option<GroupConfig>,
        workers: Arc<dyn Spawn>,
        run: impl FnOnce(Writer) -> Option<(Arc<SharedWriter>, thread::JoinHandle<()>)>,
    ) -> Result<Self, OpenError> {
        let measures = Arc::<Measures>::default();
        let disk = Arc::new(MeasuredDisk { disk, measures: measures.clone() });
        let (engine, member) = match group {
            None => (Engine::open(disk, config.clone())?, None),
            Some(group) => {
                let (engine, member) =
                    group::Member::open(disk, config.clone(), group, clock.now())?;
                (engine, Some(member))
            }
        };
        let (member, group) = member.unzip();
        let checks = member.as_ref().map(group::Member::watch_checks);

        let keyspace = engine.keyspace();
        write_lock(&keyspace).renew_all(clock.now());
        let identity = engine.identity();
        let revision = engine.revision();
        let index = read_lock(&keyspace).index();
        tracing::info!(revision = revision.0, index, "opened the store");

        let archive = engine.archive();
        let usage = Arc::<Usage>::default();
        let failure = engine.failure();
        let now = clock.now();
        let compactor = Compactor::new(config.auto_compaction, now, revision);
        let queue = Arc::<Queue>::default();
        let (announce, durable) = watch::channel(revision);
        let hub = Arc::new(Hub::default());
        hub.publish(&read_lock(&keyspace), &announce);
        let term = engine.term();
        let room = Arc::new(Semaphore::new(kib(config.queue_bytes) as usize));
        let frames = Arc::new(Semaphore::new(kib(config.queue_bytes) as usize));

        let writer = Writer {
            engine,
            queue: queue.clone(),
            room: room.clone(),
            announce,
            hub: hub.clone(),
            clock: clock.clone(),
            held: None,
            workers,
            background_jobs: BTreeMap::new(),
            jobs_started: 0,
            compactor,
            mark_at: now,
            needs_cleanup: true,
            usage: usage.clone(),
            retry_at: 0,
            probe_at: 0,
            fast_commits: 0,
            group: member,
            frames: frames.clone(),
            leaving: None,
        };

        let (desk, writer_thread) = run(writer).unzip();
        let senders_may_commit = config.senders_commit && group.is_none();
        let desk = if senders_may_commit { desk } else { None };
        let writer = Mutex::new(writer_thread);

        let log = Log { group, checks, frames, room, queue, desk, archive, usage, failure, writer };
        let backend = Backend::Log(log);
        let shared =
            Shared { keyspace, durable, hub, term, clock, config, identity, measures, backend };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Mirrors an external etcd, which receives all writes. Only the memory settings and the member
    /// of `config` are used.
    ///
    /// # Errors
    /// [`StoreError`] when etcd cannot be loaded.
    pub async fn connect(
        external: ExternalConfig,
        config: StoreConfig,
    ) -> Result<Self, StoreError> {
        let (backend, mirror) = External::connect(external, config.history_limits()).await?;
        let keyspace = mirror.keyspace;
        let durable = mirror.durable;
        let hub = mirror.hub;
        let identity = Identity { cluster: mirror.cluster, ..config.identity };
        let clock = Arc::new(SystemClock::default());
        let backend = Backend::External(backend);

        let shared = Shared {
            keyspace,
            durable,
            hub,
            term: mirror.term,
            clock,
            config,
            identity,
            measures: Arc::default(),
            backend,
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Completes with `true` when an external etcd was restored under it; it serves nothing from
    /// then on. Completes with `false` when that cannot happen any more.
    pub fn rolled_back(&self) -> impl Future<Output = bool> + use<> {
        let receiver = match &self.shared.backend {
            Backend::Log(_) => None,
            Backend::External(external) => Some(external.rolled_back()),
        };
        async move {
            let Some(mut receiver) = receiver else { return false };
            receiver.wait_for(|rolled_back| *rolled_back).await.is_ok()
        }
    }

    /// Whether others may write to it too.
    pub fn is_shared(&self) -> bool {
        match &self.shared.backend {
            Backend::Log(log) => log.group.is_some(),
            Backend::External(_) => true,
        }
    }

    /// The Raft group's status, if the store is replicated.
    pub fn group(&self) -> Option<watch::Receiver<GroupStatus>> {
        match &self.shared.backend {
            Backend::Log(log) => log.group.clone(),
            Backend::External(_) => None,
        }
    }

    /// Whether a majority of the group disagrees with this member's state. It must serve no clients
    /// then: [`Store::fresh`] and [`Store::command`] fail, and other readers must check this.
    pub fn is_corrupt(&self) -> bool {
        self.checks().is_some_and(|checks| self.is_corrupt_by(&checks.borrow()))
    }

    /// Whether this member began the epoch that it is in, by a promotion or a forced start.
    ///
    /// Its id is older than its epoch, so a rival epoch counts it as a former member whichever of
    /// the two is newer. It must not take a caller's word that it is superseded: it lets every
    /// caller in, and their terms decide.
    pub fn began_epoch(&self) -> bool {
        let local_id = self.shared.identity.member;
        let began =
            |status: &GroupStatus| status.epochs.last().is_some_and(|it| it.is_by(local_id));
        self.group().is_some_and(|group| began(&group.borrow()))
    }

    /// Waits while [`Store::is_corrupt`].
    pub async fn until_not_corrupt(&self) {
        let Some(mut checks) = self.checks().cloned() else { return };
        // A store that is closed has nothing to wait for.
        let _ = checks.wait_for(|status| !self.is_corrupt_by(status)).await;
    }

    /// The results of the group's corruption checks, as this member knows them.
    pub fn check_status(&self) -> CheckStatus {
        self.checks().map(|checks| checks.borrow().clone()).unwrap_or_default()
    }

    fn checks(&self) -> Option<&watch::Receiver<CheckStatus>> {
        match &self.shared.backend {
            Backend::Log(log) => log.checks.as_ref(),
            Backend::External(_) => None,
        }
    }

    fn is_corrupt_by(&self, status: &CheckStatus) -> bool {
        status.alarms.get(&self.shared.identity.member) == Some(&Alarm::Corrupt)
    }

    /// The gauges of replication, with their values; empty without a group.
    pub fn group_gauges(&self) -> Vec<(&'static Metric, u64)> {
        if self.checks().is_none() {
            return Vec::new();
        }

        let CheckStatus { alarms, last_check } = self.check_status();
        let alarms = alarms.len() as u64;
        let checked = last_check.map_or(0, |last| last.0);
        let is_corrupt = self.is_corrupt().into();
        let log_bytes = self.group().map_or(0, |group| group.borrow().log_bytes);

        vec![
            (replication::knarr_group_log_bytes, log_bytes as u64),
            (replication::knarr_group_corrupt_alarms, alarms),
            (replication::knarr_group_corrupt, is_corrupt),
            (replication::knarr_group_checked_revision, checked),
        ]
    }

    /// Transfers leadership to another member, and waits until it leads.
    ///
    /// # Errors
    /// `Group` when it cannot; otherwise as [`Store::fresh`].
    pub async fn move_leader(&self, to: u64) -> Result<(), StoreError> {
        self.request_change(Question::MoveLeader(to)).await
    }

    /// Adds, updates or removes a member, and waits until the change takes effect.
    ///
    /// # Errors
    /// As [`Store::move_leader`].
    pub async fn change_member(&self, id: u64, member: Option<Member>) -> Result<(), StoreError> {
        self.request_change(Question::Member(id, member)).await
    }

    /// The cluster's status, and the effect of losing each of these sets of members.
    ///
    /// # Errors
    /// As [`Store::move_leader`].
    pub async fn standing(&self, sets: Vec<Vec<u64>>) -> Result<ClusterStatus, StoreError> {
        match &self.shared.backend {
            Backend::Log(log) if log.group.is_some() => {
                let question = Question::ClusterStatus(sets);
                match log.ask(|asker| group::Input::Ask(question, asker)).await? {
                    LeaderResponse::ClusterStatus(standing) => Ok(standing),
                    other => unreachable!("a question about the group was answered {other:?}"),
                }
            }
            _ => Err(StoreError::Group("this store is not replicated".into())),
        }
    }

    /// Promotes this member to a group of its own. Entries that only the others have are lost, so
    /// an operator must know that they are gone. Returns the last shared revision; new revisions
    /// begin at [`Revision::after_recovery`].
    ///
    /// # Errors
    /// `Group` if it is the leader or has one.
    pub async fn promote(&self) -> Result<Revision, StoreError> {
        match &self.shared.backend {
            Backend::Log(log) if log.group.is_some() => {
                let shared = log.ask(group::Input::Promote).await?;
                log.ask(group::Input::Fresh).await.map(|()| shared)
            }
            _ => Err(StoreError::Group("this store is not replicated".into())),
        }
    }

    async fn request_change(&self, question: Question) -> Result<(), StoreError> {
        match &self.shared.backend {
            Backend::Log(log) if log.group.is_some() => log.request_change(question).await,
            _ => Err(StoreError::Group("this store is not replicated".into())),
        }
    }

    /// Delivers a frame from another member; waits while the queue is full.
    pub async fn deliver(&self, from: u64, frame: Bytes) {
        let Backend::Log(log) = &self.shared.backend else { return };
        let weight = kib(frame.len()).min(kib(self.shared.config.queue_bytes));
        if let Ok(room) = log.frames.acquire_many(weight).await {
            // The writer returns the permits. A closed store drops the frame.
            room.forget();
            let _ = log.queue.send(Message::Group(group::Input::Frame(from, frame, weight)));
        }
    }

    /// The linearizable read barrier: waits until local reads reflect every write acknowledged
    /// before this call. On a standalone store they always do.
    ///
    /// # Errors
    /// [`StoreError`] when etcd does not answer.
    pub async fn fresh(&self) -> Result<(), StoreError> {
        match &self.shared.backend {
            Backend::Log(_) if self.is_corrupt() => Err(StoreError::Corrupt),
            Backend::Log(log) if log.group.is_some() => log.ask(group::Input::Fresh).await,
            Backend::Log(_) => Ok(()),
            Backend::External(external) => external.fresh().await,
        }
    }

    /// Checks that this store can serve both reads and writes.
    ///
    /// # Errors
    /// `Failed` after a disk error, `Full` while the disk is full; otherwise as [`Store::fresh`].
    pub async fn check_health(&self) -> Result<(), StoreError> {
        if let Some(why) = self.failure() {
            return Err(StoreError::Failed(why));
        }
        if matches!(&self.shared.backend, Backend::Log(log) if log.usage.disk_full()) {
            return Err(StoreError::Full(std::path::Path::new("the data directory").into()));
        }
        self.fresh().await
    }

    /// Whether this member is the leader of its group, or has none. False while a stalled disk
    /// keeps it from learning that the others have elected another.
    pub fn is_leader(&self) -> bool {
        let Some(group) = self.group() else { return true };
        let leads_until = group.borrow().leads_until;

        leads_until.is_some_and(|until| self.now() < until)
    }

    /// Runs a transaction; resolves once it is durable and readers see it. When the call is dropped
    /// after it was queued, the transaction still happens.
    ///
    /// # Errors
    /// [`StoreError`]; after `Failed` and `Unknown` the outcome is unknown, after all others
    /// nothing happened.
    pub async fn txn(&self, txn: Txn) -> Result<TxnResponse, StoreError> {
        self.command(Command::Txn(txn)).await.map(txn_response)
    }

    /// As [`Store::txn`], and records the author if [`Store::records_authors`]. With an external
    /// etcd, the response may lack the versions that puts replaced.
    ///
    /// # Errors
    /// As [`Store::txn`].
    pub async fn txn_by(
        &self,
        author: Option<Arc<str>>,
        txn: Txn,
    ) -> Result<TxnResponse, StoreError> {
        let command = match author {
            Some(author) if self.records_authors() => Command::Authored { author, txn },
            _ => Command::Txn(txn),
        };

        self.execute(command, Replaced::Omit).await.map(txn_response)
    }

    /// False with an external etcd, and in a group until all its members can read authors.
    pub fn records_authors(&self) -> bool {
        match &self.shared.backend {
            Backend::Log(log) if log.group.is_some() => {
                self.read(|keyspace, _| group::agreed(keyspace)) >= Some(group::KNOWS_AUTHORS)
            }
            Backend::Log(_) => true,
            Backend::External(_) => false,
        }
    }

    /// Compacts the history before `revision`.
    ///
    /// # Errors
    /// As [`Store::txn`]; rejected if the revision is already compacted or in the future.
    pub async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.command(Command::Compact { revision }).await.map(drop)
    }

    /// Grants a lease of `ttl_secs` seconds; ID 0 lets the store choose. Returns its ID and TTL.
    ///
    /// # Errors
    /// As [`Store::txn`].
    pub async fn lease_grant(
        &self,
        id: LeaseId,
        ttl_secs: i64,
    ) -> Result<(LeaseId, i64), StoreError> {
        let now = self.shared.clock.now();
        match self.command(Command::LeaseGrant { id, ttl_secs, now }).await? {
            Answer::LeaseGrant { id, ttl_secs } => Ok((id, ttl_secs)),
            other => unreachable!("a lease grant answered {other:?}"),
        }
    }

    /// Revokes a lease and deletes its keys; returns the resulting revision.
    ///
    /// # Errors
    /// As [`Store::txn`]; refused when there is no such lease.
    pub async fn lease_revoke(&self, id: LeaseId) -> Result<Revision, StoreError> {
        match self.command(Command::LeaseRevoke { id }).await? {
            Answer::LeaseRevoke(revision) => Ok(revision),
            other => unreachable!("a lease revocation answered {other:?}"),
        }
    }

    /// Renews a lease; returns its TTL in seconds, or `None` if it is gone. Renewals are not
    /// logged.
    ///
    /// # Errors
    /// [`StoreError`] when an etcd does not answer.
    pub async fn lease_keep_alive(&self, id: LeaseId) -> Result<Option<i64>, StoreError> {
        let renewed = match &self.shared.backend {
            Backend::Log(log) if log.group.is_some() => {
                log.lease(id, true).await?.map(|(_, ttl_secs)| ttl_secs)
            }
            Backend::Log(_) => {
                let now = self.shared.clock.now();
                write_lock(&self.shared.keyspace).keep_alive(id, now)
            }
            Backend::External(external) => external.lease_keep_alive(id).await?,
        };
        self.shared.measures.renewed.add(u64::from(renewed.is_some()));
        Ok(renewed)
    }

    /// A lease's remaining time in milliseconds, and its granted TTL in seconds.
    ///
    /// # Errors
    /// [`StoreError`] if the group has no leader, since only the leader tracks lease deadlines.
    pub async fn lease_left(&self, id: LeaseId) -> Result<Option<(u64, i64)>, StoreError> {
        if let Backend::Log(log) = &self.shared.backend
            && log.group.is_some()
        {
            return log.lease(id, false).await;
        }
        let now = self.shared.clock.now();
        let keyspace = read_lock(&self.shared.keyspace);
        let left = |lease: &Lease| (lease.deadline.saturating_sub(now), lease.ttl_secs);
        Ok(keyspace.lease(id).map(left))
    }

    /// Reads the keyspace; the closure also gets the durable revision, which is the newest there
    /// is. It holds a shared lock: collect handles, and encode them after. It must not call the
    /// store again.
    pub fn read<R>(&self, f: impl FnOnce(&Keyspace, Revision) -> R) -> R {
        let keyspace = read_lock(&self.shared.keyspace);
        f(&keyspace, keyspace.revision())
    }

    /// The current state, to be read in steps while writes continue.
    pub fn items(&self) -> Items {
        Items::without_cache(self.shared.keyspace.clone())
    }

    /// The current state as a snapshot in etcd's format. Slow for a large state.
    pub fn etcd_snapshot(&self) -> EtcdSnapshot {
        EtcdSnapshot::new(self.items())
    }

    /// The newest revision; every one up to it is durable.
    pub fn durable(&self) -> Revision {
        *self.shared.durable.borrow()
    }

    /// A receiver that sees the durable revision grow.
    pub fn subscribe(&self) -> watch::Receiver<Revision> {
        self.shared.durable.clone()
    }

    /// The maximum size of an encoded command, in bytes.
    pub fn command_bytes(&self) -> usize {
        self.shared.config.command_bytes
    }

    /// Which cluster and member this is.
    pub fn identity(&self) -> Identity {
        self.shared.identity
    }

    /// The term of the group's leader.
    pub fn term(&self) -> u64 {
        match &self.shared.backend {
            Backend::Log(Log { group: Some(group), .. }) => group.borrow().term,
            _ => self.shared.term,
        }
    }

    /// The store's clock, in milliseconds since some fixed moment.
    pub fn now(&self) -> u64 {
        self.shared.clock.now()
    }

    /// Watches a range for changes after a revision.
    pub fn watch(&self, range: KeyRange, after: Revision) -> Watch {
        Watch::new(self.clone(), range, after, Arc::default(), 0)
    }

    /// As [`Store::watch`], for one of several watches that share a notifier: `bell` is notified
    /// with `token` when there are changes, and initially when the watch is polled
    /// ([`Watch::try_next`]).
    pub fn watch_with(
        &self,
        range: KeyRange,
        after: Revision,
        bell: &Arc<WatchNotifier>,
        token: u64,
    ) -> Watch {
        Watch::new(self.clone(), range, after, bell.clone(), token)
    }

    /// The version of the settings, reflecting every acknowledged command. Takes no lock.
    pub fn settings_version(&self) -> u64 {
        self.shared.hub.settings()
    }

    pub(crate) fn external(&self) -> Option<&External> {
        match &self.shared.backend {
            Backend::Log(_) => None,
            Backend::External(external) => Some(external),
        }
    }

    pub(crate) fn hub(&self) -> &Hub {
        &self.shared.hub
    }

    /// The full retained history. Its methods may read files, so call them on a thread that may
    /// block.
    pub fn past(&self) -> Past {
        let archive = match &self.shared.backend {
            Backend::Log(log) => log.archive.upgrade(),
            // There is no archive: only watches read older changes, from etcd.
            Backend::External(_) => None,
        };
        Past { keyspace: self.shared.keyspace.clone(), archive }
    }

    /// Answers a query as etcd does, from memory or from disk.
    ///
    /// # Errors
    /// [`PastError`]: the revision was compacted away, is no longer kept, or not there yet.
    pub async fn query(&self, query: Query) -> Result<RangeResult, PastError> {
        self.shared.measures.ranges.add(1);
        let (in_memory, compacted) =
            self.read(|keyspace, _| (keyspace.query(&query), keyspace.compacted()));

        match in_memory {
            Ok(result) => Ok(result),
            Err(ReadError::FutureRevision(current)) => Err(PastError::Future(current)),
            Err(ReadError::Compacted(_)) if query.at < compacted => {
                Err(PastError::Compacted(compacted))
            }
            Err(ReadError::Compacted(_)) => {
                let range = query.range.clone();
                let at = query.at;
                let state = self.read_blocking(move |past| past.state(&range, at)).await?;
                Ok(query.answer(state.kvs.iter()))
            }
        }
    }

    /// Runs a historical read on a thread that may block.
    ///
    /// # Errors
    /// Those of `read`.
    pub async fn read_blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Past) -> Result<T, PastError> + Send + 'static,
    ) -> Result<T, PastError> {
        let past = self.past();
        let panicked =
            |error| PastError::Io { file: "the archive".into(), why: format!("{error}") };
        tokio::task::spawn_blocking(move || read(&past)).await.map_err(panicked)?
    }

    pub(crate) fn config(&self) -> &StoreConfig {
        &self.shared.config
    }

    /// Metrics since the store was opened.
    pub fn metrics(&self) -> &Measures {
        &self.shared.measures
    }

    /// The disk failure that stopped writes, if any.
    pub fn failure(&self) -> Option<Arc<str>> {
        match &self.shared.backend {
            Backend::Log(log) => log.failure.get().cloned(),
            Backend::External(_) => None,
        }
    }

    /// The durable revision, if a write is waiting for the local log or its disk is full. Writes
    /// are stalled for as long as this returns the same revision.
    pub fn blocked_at(&self) -> Option<Revision> {
        let Backend::Log(log) = &self.shared.backend else { return None };
        let is_waiting =
            log.room.available_permits() < kib(self.shared.config.queue_bytes) as usize;
        (is_waiting || log.usage.disk_full()).then(|| self.durable())
    }

    /// How many watches there are.
    pub fn watchers(&self) -> usize {
        self.shared.hub.watchers()
    }

    /// The memory budget, and the usage of a local store.
    pub(crate) fn budget(&self) -> (usize, Option<&Usage>) {
        let usage = match &self.shared.backend {
            Backend::Log(log) => Some(&*log.usage),
            Backend::External(_) => None,
        };
        (self.shared.config.memory_bytes, usage)
    }

    /// Makes the writer look at the clock. Only simulated clocks need it, after they were moved.
    pub fn wake(&self) {
        if let Backend::Log(log) = &self.shared.backend {
            // A closed store has nothing to expire.
            let _ = log.queue.send(Message::Wake);
        }
    }

    /// Finishes the queued writes and releases the data directory. Dropping the last handle does
    /// the same at an unspecified time; only after this call may the directory be reopened.
    pub async fn close(&self) {
        match &self.shared.backend {
            Backend::Log(log) => log.close().await,
            Backend::External(external) => external.close().await,
        }
    }

    /// Runs `send`, which submits commands without awaiting them, so that they are logged as one
    /// batch. Returns `send`'s result (whether it did anything), and whether a lone command was
    /// committed by this thread ([`StoreConfig::senders_commit`]).
    pub fn together(&self, send: impl FnOnce() -> bool) -> (bool, bool) {
        match &self.shared.backend {
            Backend::Log(log) => log.together(send),
            Backend::External(_) => (send(), false),
        }
    }

    /// Runs a command; resolves once it is durable and readers see its effect.
    ///
    /// # Errors
    /// As [`Store::txn`].
    pub fn command(&self, command: Command) -> impl Future<Output = Result<Answer, StoreError>> {
        self.execute(command, Replaced::Return)
    }

    async fn execute(&self, command: Command, replaced: Replaced) -> Result<Answer, StoreError> {
        command.check().map_err(StoreError::Refused)?;
        let measures = &self.shared.measures;
        let _under_way = measures.begin();
        let result = match &self.shared.backend {
            Backend::Log(_) if self.is_corrupt() => Err(StoreError::Corrupt),
            Backend::Log(log) => log.submit(command, &self.shared.config).await,
            // Boxed, because its size would otherwise add to every local write's future.
            Backend::External(external) => Box::pin(external.submit(command, replaced)).await,
        };
        measures.note(&result);
        result
    }
}

impl Log {
    fn together(&self, send: impl FnOnce() -> bool) -> (bool, bool) {
        let sending = self.queue.begin();
        let did = send();
        let lone = self.queue.take_lone_write(did, || self.desk.as_ref()?.at_hand());
        drop(sending);
        (did, lone.map(|(job, writer)| writer.commit(job)).is_some())
    }

    async fn submit(&self, command: Command, config: &StoreConfig) -> Result<Answer, StoreError> {
        let bytes = command.encode();
        let limit = config.command_bytes;
        if bytes.len() > limit {
            return Err(StoreError::TooLarge(bytes.len(), limit));
        }

        let weight = kib(bytes.len()).min(kib(config.queue_bytes));
        let room = self.room.acquire_many(weight).await.map_err(|_| StoreError::Closed)?;
        // The writer returns the permits.
        room.forget();

        let (reply, answer) = oneshot::channel();
        let job = Job { command, bytes, reply, room: weight };
        self.queue.send(Message::Write(Box::new(job)))?;

        let outcome = answer.await.map_err(|_| StoreError::Closed)??;
        outcome.map_err(StoreError::Refused)
    }

    /// Sends a request to the member and awaits the response.
    async fn ask<T>(
        &self,
        question: impl FnOnce(ReplyChannel<T>) -> group::Input,
    ) -> Result<T, StoreError> {
        let (answer, answered) = oneshot::channel();
        self.queue.send(Message::Group(question(answer)))?;
        answered.await.map_err(|_| StoreError::Closed)?
    }

    async fn lease(&self, id: LeaseId, renew: bool) -> Result<Option<(u64, i64)>, StoreError> {
        let question = Question::Lease { id, renew };
        match self.ask(|asker| group::Input::Ask(question, asker)).await? {
            LeaderResponse::Lease(left) => Ok(left),
            other => unreachable!("a question about a lease was answered {other:?}"),
        }
    }

    async fn request_change(&self, question: Question) -> Result<(), StoreError> {
        match self.ask(|asker| group::Input::Ask(question, asker)).await? {
            LeaderResponse::Refused(why) => Err(StoreError::Group(why.into())),
            _ => Ok(()),
        }
    }

    async fn close(&self) {
        let (done, finished) = oneshot::channel();
        if self.queue.send(Message::Close(done)).is_ok() {
            // An error means that the writer has already stopped.
            let _ = finished.await;
        }
        let thread = self.writer.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(thread) = thread {
            // The thread has replied and is exiting, so this is brief. Panics abort the process.
            let _ = thread.join();
        }
    }
}

/// Dropping the last handle closes the store without waiting.
impl Drop for Log {
    fn drop(&mut self) {
        let (done, _) = oneshot::channel();
        // It may be closed already.
        let _ = self.queue.send(Message::Close(done));
    }
}

fn txn_response(answer: Answer) -> TxnResponse {
    match answer {
        Answer::Txn(response) => response,
        other => unreachable!("a transaction answered {other:?}"),
    }
}

fn kib(bytes: usize) -> u32 {
    u32::try_from(bytes / 1024 + 1).unwrap_or(u32::MAX)
}

pub(crate) fn read_lock(keyspace: &RwLock<Keyspace>) -> RwLockReadGuard<'_, Keyspace> {
    keyspace.read().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn write_lock(keyspace: &RwLock<Keyspace>) -> RwLockWriteGuard<'_, Keyspace> {
    keyspace.write().unwrap_or_else(PoisonError::into_inner)
}
