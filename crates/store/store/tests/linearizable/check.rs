//! Checks a concurrent history for linearizability: is there an order of its calls, each between
//! its start and its end, in which the reference model gives the same responses and watch events?
//! (Wing and Gong's search, with Lowe's memoization.)
//!
//! Revisions make this cheap. An acknowledged write has a known position, and watchers report the
//! changes of each revision, so only the calls without a response have to be guessed.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use knarr_store::mvcc::*;

use super::naive::{Model, within};
use super::room;

/// Bounds the search. A linearizable history needs far fewer steps; another could take forever.
const MOST_TRIED: usize = 20_000;

/// A time that never comes.
pub const FOREVER: u64 = u64::MAX;

/// A call, or something a client learned.
#[derive(Clone, Debug)]
pub struct Call {
    /// The invocation time.
    pub called: u64,
    /// The response time. For a write without a response, the last time at which it could take
    /// effect.
    pub until: u64,
    pub what: What,
}

#[derive(Clone, Debug)]
pub enum What {
    /// A command and what it answered; `None` is unknown: it may have happened or not.
    Write(Command, Option<Outcome>),
    /// A query, its result, and the revision that the store reported.
    Read(Query, Result<RangeResult, ReadError>, Revision),
    /// A historical read of a range, which ignores compaction.
    Old(KeyRange, Revision, Vec<KeyValue>),
    /// A read at the first revision failed, because history begins at the second.
    Lost(Revision, Revision),
    /// A possible auto-compaction to this revision, once the store was this many revisions further.
    Auto(Revision, Option<u64>),
    /// The existing leases, with their TTLs.
    Leases(Vec<(LeaseId, i64)>),
    /// A keep-alive, and whether the lease existed.
    Alive(LeaseId, bool),
    /// A watcher has seen everything up to this revision.
    Saw(Revision),
    /// A watch after the first revision failed as compacted; the second is still readable.
    Gone(Revision, Revision),
    /// A command exceeded this budget, given the state and the history from this revision on.
    NoRoom(Command, usize, Revision),
}

/// The events that the watcher of a range received.
#[derive(Clone, Debug)]
pub struct WatchRecord {
    pub range: KeyRange,
    /// It began to watch after this revision.
    pub after: Revision,
    pub events: Vec<Event>,
    /// The revision of its last progress notification.
    pub upto: Revision,
}

impl WatchRecord {
    pub fn new(range: KeyRange, after: Revision) -> Self {
        Self { range, after, events: Vec::new(), upto: after }
    }

    /// Records the next batch, and checks that its events are in order and within its revision
    /// range.
    pub fn batch(&mut self, batch: EventBatch) -> Result<(), String> {
        for event in batch.events {
            let newest = self.events.last().map_or(self.after, |event| event.revision);
            if event.revision <= self.upto || event.revision < newest {
                return Err(format!("told again, late or in two pieces: {event:?}"));
            }
            if event.revision > batch.next {
                return Err(format!("told ahead of {:?}: {event:?}", batch.next));
            }
            self.events.push(event);
        }
        self.progress(batch.next)
    }

    pub fn progress(&mut self, upto: Revision) -> Result<(), String> {
        if upto < self.upto {
            return Err(format!("progress went back from {:?} to {upto:?}", self.upto));
        }
        self.upto = upto;
        Ok(())
    }

    /// Whether the received events of a revision equal `events` within the watched range.
    fn agrees(&self, revision: Revision, events: &[Event]) -> bool {
        let received = self.events.iter().filter(|event| event.revision == revision);
        revision <= self.after
            || revision > self.upto
            || events.iter().filter(|event| self.range.contains(&event.key)).eq(received)
    }
}

/// How strict a history is about compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Past {
    /// Only compacted history is lost.
    Kept,
    /// History evicted from memory is on disk. Only transactions are limited to memory.
    OnDisk,
    /// Any history may be lost.
    Short,
}

/// Finds a linearization, and returns the final state.
pub fn check(calls: &[Call], watch_logs: &[WatchRecord], past: Past) -> Result<Model, String> {
    check_from(Model::new(), calls, watch_logs, past)
}

/// The same, for a history that begins with a state.
pub fn check_from(
    model: Model,
    calls: &[Call],
    watch_logs: &[WatchRecord],
    past: Past,
) -> Result<Model, String> {
    let done = vec![false; calls.len()];
    let tried = HashSet::new();
    let best = (0, String::new());
    let mut search =
        Search { calls, watch_records: watch_logs, past, model, done, begun: 0, tried, best };
    if search.go() { Ok(search.model) } else { Err(search.best.1) }
}

struct Search<'a> {
    calls: &'a [Call],
    watch_records: &'a [WatchRecord],
    past: Past,
    model: Model,
    done: Vec<bool>,
    /// The latest invocation time of the calls linearized so far.
    begun: u64,
    tried: HashSet<(Vec<bool>, u64)>,
    /// The longest linearized prefix, and why it could not be extended.
    best: (usize, String),
}

/// The result of trying a call as the next one.
enum Step {
    /// It cannot be next.
    No,
    /// It can be next, and leaves the model unchanged.
    Idle,
    /// It can be next, and changes the model.
    Moved,
}

impl Search<'_> {
    fn go(&mut self) -> bool {
        let done = self.done.clone();
        let begun = self.begun;
        if self.settle() && (self.finished() || self.branch()) {
            return true;
        }
        (self.done, self.begun) = (done, begun);
        false
    }

    /// Linearizes every call that fits here and changes nothing. Deferring one never helps, unless
    /// it would exclude a call with an unknown outcome. Returns false if a call is overdue.
    fn settle(&mut self) -> bool {
        let horizon = self.horizon();
        for at in 0..self.calls.len() {
            if self.open(at, horizon) && self.must(at) && !self.closes(at) && self.idle(at) {
                self.put(at);
                return self.settle();
            }
        }
        let late = self.late();
        if let Some(late) = late {
            self.stuck(late);
        }
        late.is_none()
    }

    /// Tries each call that may come next, starting with those whose revision says so.
    fn branch(&mut self) -> bool {
        let tried = (self.done.clone(), self.fingerprint());
        if self.tried.len() == MOST_TRIED || !self.tried.insert(tried) {
            return false;
        }

        let horizon = self.horizon();
        let (certain, doubtful): (Vec<usize>, Vec<usize>) = (0..self.calls.len())
            .filter(|&index| self.open(index, horizon))
            .partition(|&index| self.must(index));

        for index in certain.iter().copied().chain(doubtful) {
            let mark = self.model.mark();
            let begun = self.begun;
            let step = self.linearize(index);
            if matches!(step, Step::Moved) || matches!(step, Step::Idle) && self.must(index) {
                self.put(index);
                if self.go() {
                    return true;
                }
                self.done[index] = false;
                self.begun = begun;
                self.model.rewind(&mark);
            }
        }

        if let Some(&first) = certain.first() {
            self.stuck(first);
        }
        false
    }

    /// Whether a call may come next and changes nothing.
    fn idle(&mut self, at: usize) -> bool {
        let mark = self.model.mark();
        match self.linearize(at) {
            Step::Idle => true,
            Step::Moved => {
                self.model.rewind(&mark);
                false
            }
            Step::No => false,
        }
    }

    fn put(&mut self, at: usize) {
        self.done[at] = true;
        self.begun = self.begun.max(self.calls[at].called);
    }

    fn finished(&self) -> bool {
        (0..self.calls.len()).all(|at| self.done[at] || !self.must(at))
    }

    /// Whether a call is known to have happened.
    fn must(&self, at: usize) -> bool {
        !matches!(self.calls[at].what, What::Write(_, None) | What::Auto(..))
    }

    /// The next call must have been invoked before this time.
    fn horizon(&self) -> u64 {
        let waiting = (0..self.calls.len()).filter(|&at| !self.done[at] && self.must(at));
        waiting.map(|at| self.calls[at].until).min().unwrap_or(FOREVER)
    }

    fn open(&self, at: usize, horizon: u64) -> bool {
        let call = &self.calls[at];
        !self.done[at] && call.called < horizon && call.until > self.begun
    }

    /// Whether taking this call would exclude a call with an unknown outcome.
    fn closes(&self, at: usize) -> bool {
        let called = self.calls[at].called;
        let mut calls = self.calls.iter().enumerate();
        calls.any(|(other, call)| {
            call.until <= called && self.open(other, FOREVER) && !self.must(other)
        })
    }

    /// A pending call whose response names a revision that has already passed.
    fn late(&self) -> Option<usize> {
        let (now, _) = self.model.now();
        let passed = |what: &What| match what {
            What::Write(_, Some(Ok(Answer::Txn(response)))) => response.revision < now,
            What::Write(_, Some(Ok(Answer::Compact(at) | Answer::LeaseRevoke(at)))) => *at < now,
            What::Read(_, _, at) => *at < now,
            _ => false,
        };
        let late = |at: &usize| !self.done[*at] && passed(&self.calls[*at].what);
        (0..self.calls.len()).find(late)
    }

    /// Linearizes a call next, if its response matches the model.
    fn linearize(&mut self, at: usize) -> Step {
        let (now, _) = self.model.now();
        let aside = &self.model.aside;

        let fits = match &self.calls[at].what {
            What::Write(command, outcome) => return self.write(command, outcome.as_ref()),
            What::Auto(revision, kept) => {
                let due = kept.is_none_or(|kept| revision.0 + kept == now.0);
                let compact = Command::Compact { revision: *revision };
                return if due { self.write(&compact, None) } else { Step::No };
            }
            What::Old(range, at, kvs) => *at <= now && within(self.model.at(*at), range) == *kvs,
            What::Lost(at, oldest) => {
                self.past == Past::Short && at < oldest && *oldest <= now.next()
            }
            What::Read(query, answer, revision) => *revision == now && self.reads(query, answer),
            What::Leases(leases) => leases.iter().copied().eq(aside.leases.clone()),
            What::Alive(id, alive) => aside.leases.contains_key(id) == *alive,
            What::Saw(revision) => *revision <= now,
            What::NoRoom(command, budget, floor) => {
                !room::fits(&self.model, command, *budget, *floor)
            }
            What::Gone(after, oldest) => {
                after.0 + 1 < oldest.0
                    && match self.past {
                        Past::Kept | Past::OnDisk => *oldest == aside.compacted,
                        Past::Short => *oldest >= aside.compacted && *oldest <= now.next(),
                    }
            }
        };

        if fits { Step::Idle } else { Step::No }
    }

    fn reads(&self, query: &Query, answer: &Result<RangeResult, ReadError>) -> bool {
        match (answer, self.past) {
            (Err(ReadError::Compacted(oldest)), Past::Short) => {
                query.at < *oldest && *oldest >= self.model.aside.compacted
            }
            _ => *answer == self.model.query(query),
        }
    }

    fn write(&mut self, command: &Command, outcome: Option<&Outcome>) -> Step {
        let mark = self.model.mark();
        let (now, _) = self.model.now();
        if let Some(Ok(Answer::Txn(response))) = outcome
            && response.revision.0.saturating_sub(now.0) > 1
        {
            return Step::No;
        }

        let is_correct = outcome.is_none_or(|outcome| self.right(command, outcome));
        if outcome.is_none() {
            let _ = self.model.apply(command);
        }
        let moved = self.model.mark() != mark;

        match is_correct && self.seen(now) {
            true if moved => Step::Moved,
            true => Step::Idle,
            false => {
                self.model.rewind(&mark);
                Step::No
            }
        }
    }

    /// Whether a command has this outcome in the model. A read of a trimmed revision may also be
    /// refused.
    fn right(&mut self, command: &Command, outcome: &Outcome) -> bool {
        match outcome {
            Err(Refusal::Compacted(oldest)) if self.past != Past::Kept => {
                *oldest >= self.model.aside.compacted
            }
            _ => self.model.apply(command) == *outcome,
        }
    }

    /// Whether the watchers' events agree with the changes after a revision.
    fn seen(&self, before: Revision) -> bool {
        let (now, _) = self.model.now();
        let first = self.model.events.partition_point(|event| event.revision <= before);
        now == before
            || self.watch_records.iter().all(|log| log.agrees(now, &self.model.events[first..]))
    }

    fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        let (now, state) = self.model.now();
        (now, format!("{:?}", self.model.aside)).hash(&mut hasher);
        self.model.events.iter().for_each(|event| event.weight().hash(&mut hasher));
        for kv in state.values() {
            (&kv.key, &kv.value, kv.mod_revision, kv.create_revision, kv.version, kv.lease)
                .hash(&mut hasher);
        }
        hasher.finish()
    }

    fn stuck(&mut self, index: usize) {
        let done = self.done.iter().filter(|done| **done).count();
        if done >= self.best.0 {
            let call = &self.calls[index];
            let (now, state) = self.model.now();
            let state: Vec<_> = state.values().map(|kv| (&kv.key, kv.mod_revision)).collect();
            let aside = &self.model.aside;
            self.best = (
                done,
                format!(
                    "after {done} calls, at {now:?}, {aside:?}, {state:?}: no place for {call:?}"
                ),
            );
        }
    }
}
