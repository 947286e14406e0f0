//! The writer (group commit): takes all pending commands as one batch, commits it, and replies.
//!
//! It has its own thread. On a fast disk, a lone command is committed by the sending thread,
//! because two thread wake-ups take longer than the sync. Only one thread at a time may touch the
//! log. A panic aborts the process: a half-applied batch must not be served, and the log has
//! everything that a restart needs.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process;
use std::sync::mpsc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use knarr_mvcc_core::{Command, Compactor, Outcome, Revision};
use tokio::sync::{Semaphore, oneshot, watch};

use crate::clock::Clock;
use crate::engine::{Engine, Entry};
use crate::error::StoreError;
use crate::group::{self, Member};
use crate::queue::Queue;
use crate::spawn::{JobKind, Spawn};
use crate::store::read_lock;
use crate::usage::Usage;
use crate::watch::Hub;

/// The back-off after a failed write of lease revocations, in milliseconds.
const EXPIRY_RETRY: u64 = 5_000;
/// The interval at which a full disk is probed for space, in milliseconds.
const PROBE_EVERY: u64 = 5_000;
/// The interval between time marks, in milliseconds.
pub(crate) const MARK_EVERY: u64 = 1_000;
/// How long a closing leader waits for its successor, in milliseconds.
const HANDOVER: u64 = 1_000;
/// The maximum number of lease revocations per sync.
const EXPIRY_BATCH: usize = 256;
/// Senders may commit their own commands after `PROMPT_STREAK` consecutive batches that each took
/// at most this long.
const PROMPT: Duration = Duration::from_millis(1);
const PROMPT_STREAK: u32 = 8;

/// A message to the writer.
#[derive(Debug)]
pub(crate) enum Message {
    /// A command to commit.
    Write(Box<Job>),
    /// A timer may be due.
    Wake,
    /// The background job with this number has finished.
    Done(JobKind, u64),
    /// An input for a member of a group.
    Group(group::Input),
    /// Shut down, and then reply.
    Close(oneshot::Sender<()>),
}

/// A queued command.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) command: Command,
    pub(crate) bytes: Vec<u8>,
    pub(crate) reply: Reply,
    /// Its share of the queue's capacity, released when it is answered.
    pub(crate) room: u32,
}

pub(crate) struct Writer {
    pub(crate) engine: Engine,
    pub(crate) queue: Arc<Queue>,
    /// The queue's free capacity.
    pub(crate) room: Arc<Semaphore>,
    pub(crate) announce: watch::Sender<Revision>,
    pub(crate) hub: Arc<Hub>,
    pub(crate) clock: Arc<dyn Clock>,
    /// The message that did not fit into the last batch.
    pub(crate) held: Option<Message>,
    pub(crate) workers: Arc<dyn Spawn>,
    /// The running background jobs: each one's number, and a closure that awaits and handles its
    /// result.
    pub(crate) background_jobs: BTreeMap<JobKind, (u64, End)>,
    /// The number of background jobs started so far.
    pub(crate) jobs_started: u64,
    pub(crate) compactor: Compactor,
    /// The time of the next time mark.
    pub(crate) mark_at: u64,
    /// Whether history is due for trimming.
    pub(crate) needs_cleanup: bool,
    pub(crate) usage: Arc<Usage>,
    /// Revoking expired leases is not retried before this time.
    pub(crate) retry_at: u64,
    /// The next time to probe a full disk.
    pub(crate) probe_at: u64,
    /// The number of consecutive fast syncs.
    pub(crate) fast_commits: u32,
    /// The Raft member, if the store is replicated.
    pub(crate) group: Option<Member>,
    /// The free capacity for frames from other members.
    pub(crate) frames: Arc<Semaphore>,
    /// The waiter of a shutdown, and the deadline of the leadership transfer.
    pub(crate) leaving: Option<(oneshot::Sender<()>, u64)>,
}

/// The writer, shared between its thread and senders that commit a lone command.
pub(crate) struct SharedWriter(Mutex<Option<Writer>>);

impl SharedWriter {
    /// Starts the writer's thread.
    pub(crate) fn open(writer: Writer) -> (Arc<Self>, thread::JoinHandle<()>) {
        let queue = writer.queue.clone();
        let desk = Arc::new(Self(Mutex::new(Some(writer))));
        let builder = thread::Builder::new().name("knarr-log".into());
        let body = desk.clone();
        let thread = builder.spawn(move || or_abort(|| body.run(&queue)));
        (desk, thread.expect("a process that starts can start one thread"))
    }

    fn run(&self, queue: &Queue) {
        loop {
            let mut guard = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(writer) = guard.as_mut() else { return };

            match writer.poll() {
                Some(message) => {
                    if let Some(done) = writer.run_once(message)
                        && let Some(writer) = guard.take()
                    {
                        return writer.close(done);
                    }
                }
                None if writer.needs_cleanup => {}
                None => {
                    let wake_at = writer.wake_at();
                    let timeout_ms =
                        wake_at.map(|deadline| deadline.saturating_sub(writer.clock.now()));
                    drop(guard);
                    queue.wait(timeout_ms.map(Duration::from_millis));
                }
            }
        }
    }

    /// Locks the writer, if it is free and the disk has been fast.
    pub(crate) fn at_hand(&self) -> Option<LockedWriter<'_>> {
        let held = self.0.try_lock().ok()?;
        held.as_ref().is_some_and(Writer::is_prompt).then_some(LockedWriter(held))
    }
}

/// The writer, locked by a sender.
pub(crate) struct LockedWriter<'a>(MutexGuard<'a, Option<Writer>>);

impl LockedWriter<'_> {
    /// Commits a job, and wakes the writer's thread if that leaves it work to do.
    pub(crate) fn commit(mut self, job: Box<Job>) {
        let writer = self.0.as_mut().expect("it was there");
        let sleeps_until = writer.wake_at();
        or_abort(|| writer.run_once(Message::Write(job)));
        writer.needs_cleanup = writer.engine.forget();
        if writer.held.is_some() || writer.needs_cleanup || writer.wake_at() != sleeps_until {
            // A closed queue has no thread to wake.
            let _ = writer.queue.send(Message::Wake);
        }
    }
}

impl fmt::Debug for SharedWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Desk").finish_non_exhaustive()
    }
}

/// Runs `work`, and aborts the process if it panics.
fn or_abort<R>(work: impl FnOnce() -> R) -> R {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| {
        tracing::error!("the log writer panicked; aborting, a restart recovers from the log");
        process::abort();
    })
}

impl Writer {
    /// Handles one message and the due timers. Returns the waiter of a shutdown.
    pub(crate) fn run_once(&mut self, message: Message) -> Option<oneshot::Sender<()>> {
        match message {
            Message::Write(job) if self.group.is_some() => self.submit(*job),
            Message::Write(job) => self.commit(*job),
            Message::Wake => {}
            Message::Done(kind, number) => self.finish_job(kind, number),
            Message::Group(input) => self.handle_input(input),
            Message::Close(done) if self.resigns() => {
                self.leaving = Some((done, self.clock.now() + HANDOVER));
            }
            Message::Close(done) => return Some(done),
        }

        self.needs_cleanup = true;
        self.probe();
        self.hub.catch_up.expire(self.clock.now());

        if self.group.is_some() {
            self.step_raft();
            self.start_due_jobs();
            return self.leave();
        }

        self.expire();
        self.compact();
        self.start_due_jobs();
        self.apply_backpressure();
        None
    }

    fn is_prompt(&self) -> bool {
        self.fast_commits >= PROMPT_STREAK
    }

    /// Starts the background jobs that are due.
    fn start_due_jobs(&mut self) {
        if let Some(job) = self.engine.begin_checkpoint() {
            self.spawn_job(JobKind::Checkpoint, || job.run(), Engine::end_checkpoint);
        }
        if let Some(job) = self.engine.begin_archive() {
            self.spawn_job(JobKind::Archive, || job.run(), Engine::end_archive);
        }
        if let Some(job) = self.engine.begin_hash() {
            self.spawn_job(JobKind::Hash, || Ok(job.run()), Engine::end_hash);
        }
        if let Some(job) = self.engine.begin_segment() {
            self.spawn_job(JobKind::Segment, || job.run(), Engine::end_segment);
        }
    }

    /// Runs a background job; `end` handles its result on the writer.
    fn spawn_job<T: Send + 'static>(
        &mut self,
        kind: JobKind,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
        end: fn(&mut Engine, io::Result<T>),
    ) {
        self.jobs_started += 1;
        let queue = self.queue.clone();
        let (sender, result) = mpsc::channel();
        let number = self.jobs_started;

        let work = move || {
            // A closing writer waits for the result directly, and a stopped one needs none.
            let _ = sender.send(job());
            let _ = queue.send(Message::Done(kind, number));
        };
        if let Err(error) = self.workers.spawn(kind, Box::new(work)) {
            return end(&mut self.engine, Err(error));
        }

        let join_job = move |engine: &mut Engine| {
            let panicked = || Err(io::Error::other("the thread panicked"));
            end(engine, result.recv().unwrap_or_else(|_| panicked()));
        };
        self.background_jobs.insert(kind, (number, Box::new(join_job)));
    }

    /// Handles a finished job, unless the writer has already waited for it.
    fn finish_job(&mut self, what: JobKind, number: u64) {
        if self.background_jobs.get(&what).is_some_and(|(begun, _)| *begun == number) {
            self.end(what);
        }
    }

    fn end(&mut self, what: JobKind) {
        if let Some((_, end)) = self.background_jobs.remove(&what) {
            end(&mut self.engine);
        }
    }

    /// Backpressure: waits for background jobs while history grows faster than they release it.
    fn apply_backpressure(&mut self) {
        while let Some(what) =
            self.engine.blocking_job().filter(|what| self.background_jobs.contains_key(what))
        {
            self.workers.awaited();
            self.end(what);
            while self.engine.forget() {}
            self.start_due_jobs();
        }
    }

    /// Releases everything, including the directory lock, before it replies.
    pub(crate) fn close(mut self, done: oneshot::Sender<()>) {
        self.engine.hurry();
        self.workers.awaited();
        for (_, end) in std::mem::take(&mut self.background_jobs).into_values() {
            end(&mut self.engine);
        }
        if let Err(error) = self.engine.seal() {
            tracing::warn!(%error, "failed to seal the log on close");
        }
        drop(self);
        // The caller may have been cancelled.
        let _ = done.send(());
    }

    /// The next message, without waiting. If there is none, trims a batch of history.
    pub(crate) fn poll(&mut self) -> Option<Message> {
        let sent = self.held.take().or_else(|| self.queue.take());
        if sent.is_none() && self.needs_cleanup {
            self.needs_cleanup = self.engine.forget();
        }
        sent.or_else(|| (self.wake_at()? <= self.clock.now()).then_some(Message::Wake))
    }

    /// The next timer deadline.
    fn wake_at(&self) -> Option<u64> {
        if self.group.is_some() {
            return self.wakes_member_at();
        }
        let expiry = read_lock(&self.engine.keyspace()).next_expiry();
        let expiry = expiry.map(|deadline| deadline.max(self.retry_at));
        let probe = self.usage.disk_full().then_some(self.probe_at);
        expiry.into_iter().chain(self.compactor.deadline()).chain(probe).min()
    }

    /// Commits a job together with the queued ones that fit into its batch.
    fn commit(&mut self, first: Job) {
        let jobs = self.batch(first);
        let permits = jobs.iter().map(|job| job.room as usize).sum();

        let mut entries = Vec::with_capacity(jobs.len());
        let mut replies = Vec::new();
        for job in jobs {
            if let Err(refusal) = self.engine.check_in_memory(&job.command) {
                // A caller that no longer waits is no error.
                let _ = job.reply.send(Ok(Err(refusal)));
            } else {
                replies.push(job.reply);
                entries.push(Entry { command: job.command, bytes: job.bytes });
            }
        }

        if !entries.is_empty() {
            let started_at = Instant::now();
            let results = self.log(entries);
            self.fast_commits = if started_at.elapsed() <= PROMPT {
                self.fast_commits.saturating_add(1)
            } else {
                0
            };
            self.publish();
            answer(replies, results);
        }

        self.room.add_permits(permits);
    }

    /// Collects a batch that starts with `first`. A job that exceeds the memory budget only with
    /// the pending ones is not refused, because they may free memory: it starts the next batch.
    fn batch(&mut self, first: Job) -> Vec<Job> {
        let mut room = self.engine.batch_bytes();
        let mut pending = 0;
        let mut jobs = Vec::new();
        let mut next = self.admitted(first, &mut pending);
        while let Some(job) = next.take() {
            room = room.saturating_sub(Engine::cost(&job.bytes));
            jobs.push(job);
            next = self.next_fitting(room, &mut pending);
        }
        jobs
    }

    /// Returns the job, or refuses it if it would exceed the memory budget.
    pub(crate) fn admitted(&self, job: Job, pending: &mut usize) -> Option<Job> {
        if self.engine.admits(&job.command, pending) {
            return Some(job);
        }
        self.usage.refuse(read_lock(&self.engine.keyspace()).held_bytes());
        self.room.add_permits(job.room as usize);
        let _ = job.reply.send(Err(StoreError::NoSpace));
        None
    }

    /// Commits entries, preceded by a time mark at most once a second.
    fn log(&mut self, mut entries: Vec<Entry>) -> Result<Vec<Outcome>, StoreError> {
        let now = self.clock.now();
        if now < self.mark_at {
            return self.append(&entries);
        }
        entries.insert(0, Entry::new(Command::Time { wall_ms: self.clock.wall() }));
        let mut outcomes = self.append(&entries)?;
        self.mark_at = now + MARK_EVERY;
        let _ = outcomes.remove(0);
        Ok(outcomes)
    }

    fn append(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, StoreError> {
        let result = self.engine.commit(entries);
        self.record_disk_space(!matches!(result, Err(StoreError::Full(_))));
        result
    }

    pub(crate) fn record_disk_space(&mut self, has_space: bool) {
        let was_full = self.usage.set_disk_full(!has_space);
        if !has_space {
            self.probe_at = self.clock.now() + PROBE_EVERY;
        }

        let dir = self.engine.disk().path().display();
        let has_become_full = !was_full && !has_space;
        if has_become_full && self.group.is_some() {
            tracing::error!(
                "no space left on {dir}: this member pauses until space is freed, and the \
                         others continue without it"
            );
        } else if has_become_full {
            tracing::error!("no space left on {dir}: writes are rejected");
        } else if was_full && has_space {
            tracing::info!("{dir} has free space again: writes resume");
        }
    }

    /// Whether the disk has space. A full one is probed again.
    pub(crate) fn has_room(&mut self) -> bool {
        if self.usage.disk_full() {
            let found = self.engine.finds_room(self.clock.now());
            self.record_disk_space(found);
        }
        !self.usage.disk_full()
    }

    /// Probes a full disk periodically, because clients that were refused may stop writing.
    fn probe(&mut self) {
        if self.clock.now() >= self.probe_at {
            self.has_room();
        }
    }

    /// Runs auto-compaction if it is due.
    fn compact(&mut self) {
        let now = self.clock.now();
        let Some(revision) = self.compactor.tick(now, self.engine.revision()) else { return };
        match self.log(vec![Entry::new(Command::Compact { revision })]) {
            // A refusal means that a client has already compacted as far.
            Ok(_) => {
                self.compactor.done(now, revision);
                tracing::info!(revision = revision.0, "compacted the store");
            }
            Err(error) => tracing::warn!(%error, "failed to compact; will retry"),
        }
    }

    fn next_fitting(&mut self, room: usize, pending: &mut usize) -> Option<Job> {
        match self.queue.take()? {
            Message::Write(job)
                if Engine::cost(&job.bytes) <= room
                    && self.engine.admits(&job.command, pending) =>
            {
                Some(*job)
            }
            other => {
                self.held = Some(other);
                None
            }
        }
    }

    /// Revokes the expired leases.
    fn expire(&mut self) {
        let now = self.clock.now();
        let expired = read_lock(&self.engine.keyspace()).expired(now);
        if expired.is_empty() || now < self.retry_at {
            return;
        }

        let revoke = |id| Entry::new(Command::LeaseRevoke { id });
        for chunk in expired.chunks(EXPIRY_BATCH) {
            let entries: Vec<Entry> = chunk.iter().copied().map(revoke).collect();
            if let Err(error) = self.log(entries) {
                tracing::error!(%error, "failed to revoke expired leases");
                self.retry_at = now + EXPIRY_RETRY;
                return;
            }
        }

        self.publish();
    }

    pub(crate) fn publish(&self) {
        self.hub.publish(&read_lock(&self.engine.keyspace()), &self.announce);
    }
}

/// Releases all waiters, however the thread ends.
impl Drop for Writer {
    fn drop(&mut self) {
        self.hub.close();
        self.queue.close();
    }
}

type End = Box<dyn FnOnce(&mut Engine) + Send>;
pub(crate) type Reply = oneshot::Sender<Result<Outcome, StoreError>>;

/// Sends each result to its caller, if that still waits.
fn answer(replies: Vec<Reply>, results: Result<Vec<Outcome>, StoreError>) {
    match results {
        Ok(outcomes) => {
            for (reply, outcome) in replies.into_iter().zip(outcomes) {
                let _ = reply.send(Ok(outcome));
            }
        }
        Err(error) => {
            for reply in replies {
                let _ = reply.send(Err(error.clone()));
            }
        }
    }
}
