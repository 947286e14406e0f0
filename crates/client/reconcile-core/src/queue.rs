//! A controller's work queue: keys that are ready, waiting for the cache, or delayed.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::Resource;
use knarr_json_core::Value;

use crate::controller::Key;
use crate::gate::{Gate, Pending, Written};
use crate::plan::Ask;
use crate::view::InformerCache;

/// The longest back-off of a failed key that was woken: the change may need other writes than the
/// one that fails.
const LONGEST_WAIT_AFTER_CHANGE: SignedDuration = SignedDuration::from_secs(15);

/// A key's place in the work queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Not queued.
    #[default]
    Idle,
    Ready,
    /// Waiting for the cache to show its writes.
    Gated,
    /// Its plan is being executed. A wake-up meanwhile is handled afterwards.
    Running,
    /// Backing off after a failure, until the timer fires or its object gets a new generation.
    BackingOff,
}

/// The state of a key that is not idle, or has a timer.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) phase: Phase,
    pub(crate) gate: Gate,
    pub(crate) failures: u32,
    pub(crate) refused: Option<String>,
    /// The versions that the key's last plan required, if it wrote nothing because of a conflict.
    pub(crate) conflicted: Vec<u64>,
    pub(crate) answers: Vec<(Ask, Value)>,
    pub(crate) soft_state: Option<Value>,
    /// Consecutive rounds of queries.
    pub(crate) rounds: u32,
    /// The number of plans without progress since the key was last idle.
    pub(crate) setbacks: u32,
    /// The writes of the key's last plan.
    pub(crate) written: Vec<Written>,
    /// Whether the key was enqueued while its plan was being executed.
    is_awake: bool,
    /// Whether the key was enqueued since its reconcile began, counting all rounds of queries.
    pub(crate) has_changed: bool,
    /// Whether only the resync enqueued the key.
    pub(crate) is_resync: bool,
    /// When the current back-off began.
    failed_at: Timestamp,
    timer: Option<Timestamp>,
}

/// The counters of a work queue, for metrics. Keys are taken in the order of their addition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueStats {
    /// The controller's name.
    pub controller: &'static str,
    /// How many keys wait for their turn or for the cache.
    pub depth: usize,
    /// Total number of keys added.
    pub added: u64,
    /// Total number of keys dequeued.
    pub taken: u64,
}

#[derive(Default)]
pub(crate) struct Queue {
    ready: VecDeque<Key>,
    added: u64,
    gated: BTreeMap<Pending, Vec<Key>>,
    timers: BTreeSet<(Timestamp, Key)>,
    states: BTreeMap<Key, State>,
}

impl Queue {
    /// Marks a key for reconciliation.
    pub(crate) fn wake(&mut self, key: Key, cache: &InformerCache) {
        let state = self.state(&key);
        state.has_changed = true;
        state.is_resync = false;
        match state.phase {
            Phase::Idle => self.run_when_seen(key, cache),
            Phase::Running => state.is_awake = true,
            Phase::BackingOff => self.shorten_back_off(&key),
            Phase::Ready | Phase::Gated => {}
        }
    }

    /// Queues a key although nothing changed, unless it is busy or backing off.
    pub(crate) fn resync(&mut self, key: Key, cache: &InformerCache) {
        let state = self.state(&key);
        if state.phase == Phase::Idle && state.setbacks == 0 {
            state.is_resync = true;
            self.run_when_seen(key, cache);
        }
    }

    /// Delays a failed key until `retry_at`.
    pub(crate) fn back_off(&mut self, key: &Key, now: Timestamp, retry_at: Timestamp) {
        self.set_timer(key, Some(retry_at));

        let state = self.state(key);
        state.phase = Phase::BackingOff;
        state.failed_at = now;
        if state.has_changed {
            self.shorten_back_off(key);
        }
    }

    fn shorten_back_off(&mut self, key: &Key) {
        let state = self.state(key);
        let latest = state.failed_at.saturating_add(LONGEST_WAIT_AFTER_CHANGE).ok();
        if latest < state.timer {
            self.set_timer(key, latest);
        }
    }

    /// Queues a key as soon as the cache shows the key's writes.
    pub(crate) fn run_when_seen(&mut self, key: Key, cache: &InformerCache) {
        let state = self.state(&key);
        match state.gate.pending(cache) {
            None => {
                state.phase = Phase::Ready;
                self.ready.push_back(key);
                self.added += 1;
            }
            Some(pending) => {
                state.phase = Phase::Gated;
                self.gated.entry(pending).or_default().push(key);
            }
        }
    }

    /// Rechecks the keys that waited for this resource's current revision.
    pub(crate) fn seen(&mut self, resource: Resource, cache: &InformerCache) {
        if self.gated.is_empty() {
            return;
        }
        let upto = if cache.watches(resource) { cache.revision(resource) } else { u64::MAX };
        let range = Pending { resource, revision: 0 }..=Pending { resource, revision: upto };
        let due: Vec<Pending> = self.gated.range(range).map(|(pending, _)| *pending).collect();
        // A key may be gated again.
        let keys = due.iter().filter_map(|pending| self.gated.remove(pending)).flatten();
        for key in keys.collect::<Vec<_>>() {
            self.run_when_seen(key, cache);
        }
    }

    /// A key's state, created if absent.
    pub(crate) fn state(&mut self, key: &Key) -> &mut State {
        self.states.entry(key.clone()).or_default()
    }

    /// Takes the next ready key.
    pub(crate) fn pop(&mut self) -> Option<Key> {
        let key = self.ready.pop_front()?;
        self.state(&key).is_awake = false;
        Some(key)
    }

    /// Sets or clears a key's timer, replacing any earlier one.
    pub(crate) fn set_timer(&mut self, key: &Key, at: Option<Timestamp>) {
        let state = self.state(key);
        let old = core::mem::replace(&mut state.timer, at);
        if let Some(old) = old {
            self.timers.remove(&(old, key.clone()));
        }
        if let Some(at) = at {
            self.timers.insert((at, key.clone()));
        }
    }

    /// Wakes the keys whose timers are due.
    pub(crate) fn wake_due(&mut self, now: Timestamp, cache: &InformerCache) {
        while self.timers.first().is_some_and(|(at, _)| *at <= now) {
            let Some((_, key)) = self.timers.pop_first() else { return };
            let state = self.state(&key);
            state.timer = None;
            state.is_resync = false;
            if matches!(state.phase, Phase::Idle | Phase::BackingOff) {
                self.run_when_seen(key, cache);
            }
        }
    }

    /// Makes a key idle. It is forgotten unless it has a timer or soft state.
    pub(crate) fn make_idle(&mut self, key: &Key, timer: Option<Timestamp>) {
        self.set_timer(key, timer);
        match (timer, self.state(key).soft_state.take()) {
            (None, None) => drop(self.states.remove(key)),
            (_, soft_state) => *self.state(key) = State { timer, soft_state, ..State::default() },
        }
    }

    /// Retries a key that made no progress: at `at`, or earlier if it is woken.
    pub(crate) fn retry(&mut self, key: &Key, at: Timestamp, cache: &InformerCache) {
        self.set_timer(key, Some(at));
        let state = self.state(key);
        (state.phase, state.rounds) = (Phase::Idle, 0);
        if core::mem::take(&mut state.is_awake) {
            self.run_when_seen(key.clone(), cache);
        }
    }

    /// When the next timer is due.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub(crate) fn stats(&self, controller: &'static str) -> QueueStats {
        let depth = self.ready.len() + self.gated.values().map(Vec::len).sum::<usize>();
        let taken = self.added - self.ready.len() as u64;
        QueueStats { controller, depth, added: self.added, taken }
    }
}
