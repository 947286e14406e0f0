//! The controller engine: decides when each key is reconciled.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::Resource;
use knarr_json_core::Value;

use crate::controller::{Config, Controller, Ctx, Key, KindInfo, Wake};
use crate::definitions::{CUSTOM_KINDS, DEFINITIONS, Definitions};
use crate::gate::{Gate, Written};
use crate::plan::{Event, EventKind, Plan, Write};
use crate::queue::{Phase, Queue, QueueStats, State};
use crate::resync::Resync;
use crate::view::{Change, Delta, FirstList, Index, InformerCache};

/// The first retry delay of a failed key. It doubles, as in upstream's work queues.
const FIRST_RETRY: Duration = Duration::from_millis(5);
const LAST_RETRY: Duration = Duration::from_secs(1000);
/// The shortest back-off that a failed plan's own timer can cause.
const SHORTEST_TIMER: Duration = Duration::from_secs(1);
/// The maximum backoff after a plan without progress, as in the CSI sidecars.
const LONGEST_BACK_OFF: Duration = Duration::from_secs(300);
/// The initial back-off after a no-op write.
const FUTILE_WRITE: Duration = Duration::from_secs(1);
/// How many rounds of queries a key may make in a row before it backs off.
const FREE_ROUNDS: u32 = 4;
/// A panic counts as this many failures, which gives an initial back-off of ten seconds.
const PANIC_FAILURES: u32 = 12;
/// How long the first list of an optional watch is awaited, as by upstream's garbage collector.
const FIRST_LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a controller's function and returns false if it panicked. Only the shell can catch a panic.
pub type Guard = fn(&mut dyn FnMut()) -> bool;

/// Receives the engine's activity, for the debug log.
pub type Observer = fn(&[Controller], &InformerCache, Activity<'_>);

/// An input or a decision of the engine.
#[derive(Clone, Copy)]
pub enum Activity<'a> {
    /// A watch event changed the cache.
    Changed {
        /// The object before and after.
        delta: &'a Delta<'a>,
        /// The keys that it enqueued, each with the index of its controller.
        keys: &'a [(usize, Key)],
    },
    /// A controller reconciled a key.
    Planned {
        /// Index of the controller.
        controller: usize,
        /// The reconciled key.
        key: &'a Key,
        /// The result, which may be empty.
        plan: &'a Plan,
    },
}

/// A plan to be carried out.
#[derive(Clone, Debug)]
pub struct WorkItem {
    /// Index of the controller.
    pub controller: usize,
    /// The reconciled key.
    pub key: Key,
    /// The plan to execute.
    pub plan: Plan,
}

/// The outcome of executing a plan.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The results of the plan's queries, in order.
    Answered(Vec<Value>),
    /// Every write succeeded.
    Done(Vec<Written>),
    /// A write was rejected: the writes before it, and the error message (`None` for a conflict).
    Failed(Vec<Written>, Option<String>),
    /// The outcome is unknown: the confirmed writes, and the resources to relist before the key
    /// runs again.
    Unknown(Vec<Written>, Vec<Resource>),
}

/// Runs all controllers of one process over a shared cache.
pub struct Engine {
    controllers: Vec<Controller>,
    queues: Vec<Queue>,
    /// The controllers to wake for each resource, by index.
    wakes: BTreeMap<Resource, Vec<(usize, Wake)>>,
    /// For each controller, whether all resources that it watches have synced.
    synced: Vec<bool>,
    cache: InformerCache,
    config: Config,
    definitions: Definitions,
    /// The indexes of watches of custom kinds.
    custom_indexes: Vec<Index>,
    since: Option<Timestamp>,
    turn: usize,
    guard: Guard,
    observer: Option<Observer>,
    /// `None` if the periodic resync is off.
    resync: Option<Resync>,
}

impl Engine {
    /// Creates an engine. No controller runs before the resources that it watches have synced.
    pub fn new(controllers: Vec<Controller>, mut config: Config) -> Self {
        let mut cache = InformerCache::default();
        let mut wakes = BTreeMap::<_, Vec<_>>::new();
        let mut custom_indexes = Vec::new();

        for (index, controller) in controllers.iter().enumerate() {
            for watch in &controller.watches {
                if watch.resource == CUSTOM_KINDS {
                    cache.watch(DEFINITIONS, &[]);
                    wakes.entry(DEFINITIONS).or_default();
                    custom_indexes.extend(watch.indexes);
                } else {
                    cache.watch(watch.resource, watch.indexes);
                }
                wakes.entry(watch.resource).or_default().push((index, watch.wake));
            }
        }

        if wakes.contains_key(&CUSTOM_KINDS) {
            for kind in &config.predefined_kinds {
                cache.watch(kind.resource, &custom_indexes);
                config.kinds.push(kind.clone());
            }
        }

        let queues = controllers.iter().map(|_| Queue::default()).collect();
        // The default guard catches no panic.
        let guard: Guard = |function| {
            function();
            true
        };

        Self {
            synced: controllers.iter().map(|controller| controller.watches.is_empty()).collect(),
            controllers,
            queues,
            wakes,
            cache,
            definitions: Definitions::new(&config.predefined_kinds),
            config,
            custom_indexes,
            since: None,
            turn: 0,
            guard,
            observer: None,
            resync: None,
        }
    }

    /// Sets the guard that lets the engine survive a controller's panic.
    #[must_use]
    pub fn with_guard(self, guard: Guard) -> Self {
        Self { guard, ..self }
    }

    /// Sets the observer of watch events and plans.
    #[must_use]
    pub fn with_observer(self, observer: Option<Observer>) -> Self {
        Self { observer, ..self }
    }

    /// Turns on the periodic resync. Tests leave it off, because it hides missed wake-ups.
    #[must_use]
    pub fn with_resync(self) -> Self {
        Self { resync: Some(Resync::default()), ..self }
    }

    /// The resources to watch. The set changes with [`DEFINITIONS`].
    pub fn resources(&self) -> BTreeSet<Resource> {
        self.cache.resources().collect()
    }

    /// The informer cache.
    pub fn cache(&self) -> &InformerCache {
        &self.cache
    }

    /// The registered controllers.
    pub fn controllers(&self) -> &[Controller] {
        &self.controllers
    }

    /// Applies a watch event.
    pub fn handle(&mut self, resource: Resource, change: &Change) {
        if !self.cache.watches(resource) {
            return;
        }

        for (old, new) in self.cache.apply(resource, change) {
            let delta = Delta { resource, old: old.as_deref(), new: new.as_deref() };
            if resource == DEFINITIONS {
                self.define(&delta);
            }
            self.wake(&delta);
        }

        if matches!(change, Change::Restarted(_) | Change::Synced(_)) {
            self.update_synced();
        }
        self.queues.iter_mut().for_each(|queue| queue.seen(resource, &self.cache));
    }

    /// The keys that a change enqueues, each with the index of its controller.
    fn keys_of(&self, delta: &Delta<'_>) -> Vec<(usize, Key)> {
        // A watched resource that no controller names is custom.
        let wakes = self.wakes.get(&delta.resource).or_else(|| self.wakes.get(&CUSTOM_KINDS));
        let mut keys = Vec::new();
        for (controller, wake) in wakes.into_iter().flatten() {
            // The panic hook logs a panic here; the next change tries again.
            (self.guard)(&mut || {
                keys.extend(
                    wake.keys(&self.cache, delta).into_iter().map(|key| (*controller, key)),
                );
            });
        }
        keys
    }

    fn wake(&mut self, delta: &Delta<'_>) {
        let keys = self.keys_of(delta);
        if let Some(observe) = self.observer {
            observe(&self.controllers, &self.cache, Activity::Changed { delta, keys: &keys });
        }

        for (controller, key) in keys {
            let queue = &mut self.queues[controller];
            if queue.state(&key).phase == Phase::BackingOff && changes_spec(delta, &key) {
                queue.state(&key).phase = Phase::Idle;
            }
            queue.wake(key, &self.cache);
        }
    }

    /// Enqueues every key of every controller at once. In a quiet cluster this must plan no write.
    pub fn resync_all(&mut self) {
        let objects = self.cache.objects_after(None);
        let objects = objects.map(|(resource, object)| Key::new(resource, object.key.clone()));
        self.replay(&objects.collect::<Vec<_>>(), &mut Resync::default());
    }

    fn resync_due_objects(&mut self, now: Timestamp) {
        let Some(mut resync) = self.resync.take() else { return };
        let batch = resync.next_batch(&self.cache, now);
        self.replay(&batch, &mut resync);
        self.resync = Some(resync);
    }

    /// Enqueues the keys that these objects would enqueue if they were new.
    fn replay(&mut self, objects: &[Key], resync: &mut Resync) {
        for source in objects {
            let Some(object) = self.cache.get(source.resource, &source.object) else { continue };
            let delta = Delta { resource: source.resource, old: None, new: Some(object) };
            for (controller, key) in self.keys_of(&delta) {
                if resync.admits(controller, &key, source) {
                    self.queues[controller].resync(key, &self.cache);
                }
            }
        }
    }

    fn update_synced(&mut self) {
        for (controller, synced) in self.controllers.iter().zip(&mut self.synced) {
            *synced = controller.watches.iter().all(|watch| match watch.resource {
                // A custom kind whose objects cannot be read must not stop the rest.
                CUSTOM_KINDS => self.cache.synced(DEFINITIONS),
                resource => {
                    let is_overdue = self.cache.first_list(resource) == Some(FirstList::Overdue);
                    self.cache.synced(resource) || watch.is_optional && is_overdue
                }
            });
        }
    }

    /// The resources of optional watches whose first list is still awaited.
    fn awaited_lists(&self) -> impl Iterator<Item = Resource> {
        let waiting = self.controllers.iter().zip(&self.synced).filter(|(_, synced)| !**synced);
        let watches = waiting.flat_map(|(controller, _)| &controller.watches);
        let optional = watches.filter(|watch| watch.is_optional).map(|watch| watch.resource);
        optional.filter(|resource| self.cache.first_list(*resource) == Some(FirstList::Awaited))
    }

    fn first_list_deadline(&self) -> Option<Timestamp> {
        self.awaited_lists().next()?;
        Some(later(self.since?, FIRST_LIST_TIMEOUT))
    }

    fn stop_awaiting_lists(&mut self) {
        for resource in Vec::from_iter(self.awaited_lists()) {
            self.cache.mark_overdue(resource);
        }
        self.update_synced();
    }

    /// Starts or stops watching a CRD's kind.
    fn define(&mut self, definition: &Delta<'_>) {
        if !self.watches_every_kind() {
            return;
        }

        let (old, new) = self.definitions.put(&definition.latest().key, definition.new);
        let old_resource = old.as_ref().map(|kind| kind.resource);
        let new_resource = new.as_ref().map(|kind| kind.resource);

        if old_resource != new_resource {
            // Drop the cached objects of the previous kind.
            if let Some(resource) = old_resource {
                self.cache.unwatch(resource);
                self.queues.iter_mut().for_each(|queue| queue.seen(resource, &self.cache));
            }
            if let Some(resource) = new_resource {
                self.cache.watch(resource, &self.custom_indexes);
            }
        }

        // A CRD replaces an aggregated API's resource.
        self.definitions.aggregated.retain(|kind| Some(kind.resource) != new_resource);
        let kinds = &mut self.config.kinds;
        kinds.retain(|kind| ![old_resource, new_resource].contains(&Some(kind.resource)));
        kinds.extend(new);
    }

    /// Whether a controller works on every kind, and so needs [`Engine::discover`].
    pub fn watches_every_kind(&self) -> bool {
        self.wakes.contains_key(&CUSTOM_KINDS)
    }

    /// Sets the aggregated APIs, each a `group/version` with its APIResourceList, preferred ones
    /// first. A resource is watched at one version.
    pub fn discover(&mut self, apis: &[(String, Value)]) {
        let old_kinds = core::mem::take(&mut self.definitions.aggregated);
        let kinds = &mut self.config.kinds;
        let definitions = &mut self.definitions;
        kinds.retain(|kind| !old_kinds.iter().any(|old| old.resource == kind.resource));

        let name = |kind: &KindInfo| (kind.resource.group(), kind.resource.plural);
        // The first version of a resource wins, and a CRD wins over all.
        for (version, list) in apis {
            for discovered in definitions.discovered(version, list) {
                if !kinds.iter().any(|kind| name(kind) == name(&discovered)) {
                    definitions.aggregated.push(discovered.clone());
                    kinds.push(discovered);
                }
            }
        }

        for KindInfo { resource, .. } in old_kinds {
            if !kinds.iter().any(|kind| kind.resource == resource) {
                self.cache.unwatch(resource);
                self.queues.iter_mut().for_each(|queue| queue.seen(resource, &self.cache));
            }
        }

        for KindInfo { resource, .. } in &definitions.aggregated {
            if !self.cache.watches(*resource) {
                self.cache.watch(*resource, &self.custom_indexes);
            }
        }
    }

    /// Marks a resource stale after a write with an unknown outcome. Its cache is trusted again
    /// once relist number `asked` has completed.
    pub fn distrust(&mut self, resource: Resource, asked: u64) {
        self.cache.distrust(resource, asked);
        self.update_synced();
    }

    /// The next plan to carry out, if a key is ready.
    pub fn poll(&mut self, now: Timestamp, seed: u64) -> Option<WorkItem> {
        self.queues.iter_mut().for_each(|queue| queue.wake_due(now, &self.cache));
        self.resync_due_objects(now);
        if self.first_list_deadline().is_some_and(|deadline| deadline <= now) {
            self.stop_awaiting_lists();
        }

        for _ in 0..self.controllers.len() {
            self.turn = (self.turn + 1) % self.controllers.len();
            if self.synced[self.turn]
                && let Some(job) = self.poll_controller(self.turn, now, seed)
            {
                return Some(job);
            }
        }
        None
    }

    fn poll_controller(&mut self, index: usize, now: Timestamp, seed: u64) -> Option<WorkItem> {
        let controller = &self.controllers[index];
        let queue = &mut self.queues[index];
        let since = *self.since.get_or_insert(now);

        while let Some(key) = queue.pop() {
            let state = queue.state(&key);
            let answers = core::mem::take(&mut state.answers);
            // The answers to queries may predate a change that woke the key since.
            if answers.is_empty() {
                state.has_changed = false;
            }
            let has_stale_answers = state.has_changed;

            let ctx = Ctx {
                now,
                since,
                seed,
                config: &self.config,
                refused: state.refused.as_deref(),
                setbacks: state.setbacks,
                answers: &answers,
                soft_state: state.soft_state.as_ref(),
            };
            let (mut plan, has_panicked) =
                run_guarded(self.guard, || (controller.reconcile)(&self.cache, &key, &ctx));
            state.soft_state = plan.soft_state.take();

            // A resync that finds nothing to do does not repeat the key's Events.
            state.is_resync &= plan.stages.is_empty();
            if state.is_resync {
                plan.events.clear();
            }

            if has_panicked {
                plan = panic_report(controller.name, &self.cache, &key);
                state.failures = (state.failures + 1).max(PANIC_FAILURES);
                let failures = state.failures;
                back_off(queue, &key, failures, now);
            } else if plan.has_requests() {
                state.phase = Phase::Running;
            } else if let Some(initial_delay) = plan.back_off {
                let retry_at = later(now, set_back(state, initial_delay));
                queue.retry(&key, retry_at, &self.cache);
            } else {
                queue.make_idle(&key, plan.retry_after.map(|wait| later(now, wait)));
                if has_stale_answers {
                    queue.wake(key.clone(), &self.cache);
                }
            }

            if let Some(observe) = self.observer {
                let activity = Activity::Planned { controller: index, key: &key, plan: &plan };
                observe(&self.controllers, &self.cache, activity);
            }
            if plan.has_requests() || !plan.events.is_empty() {
                return Some(WorkItem { controller: index, key, plan });
            }
        }
        None
    }

    /// Records a work item's outcome. Its key may run again once the cache shows its writes.
    pub fn finish(&mut self, job: &WorkItem, outcome: Outcome, now: Timestamp) {
        if !job.plan.has_requests() {
            return;
        }

        let queue = &mut self.queues[job.controller];
        let state = queue.state(&job.key);
        note_conflict(state, &job.plan, &outcome);
        let (written, has_failed, refused) = match outcome {
            Outcome::Answered(answers) => {
                state.answers = job.plan.asks.iter().cloned().zip(answers).collect();
                state.rounds += 1;
                // Back off a key that keeps making queries.
                return match state.rounds.checked_sub(FREE_ROUNDS) {
                    None | Some(0) => queue.run_when_seen(job.key.clone(), &self.cache),
                    Some(excess_rounds) => back_off(queue, &job.key, excess_rounds, now),
                };
            }
            Outcome::Done(written) => (written, false, None),
            Outcome::Failed(written, refusal) => (written, true, refusal),
            // The driver relists those resources, and this controller waits for that.
            Outcome::Unknown(written, _) => (written, true, None),
        };

        for write in &written {
            if let Written::At(resource, revision) = write {
                self.cache.note_write(*resource, *revision);
            }
        }
        // Unchanged revisions mean a no-op: the server drops or reverts what the plan writes.
        let is_futile = !written.is_empty() && state.written == written;
        record_writes(state, written, refused);

        if has_failed {
            state.failures += 1;
            // A write that keeps failing does not postpone the key's other work, such as a
            // CronJob's next run.
            let timer = job.plan.retry_after.map_or(LAST_RETRY, |wait| wait.max(SHORTEST_TIMER));
            let wait = retry_delay(state.failures).min(timer);
            return queue.back_off(&job.key, now, later(now, wait));
        }
        state.failures = 0;

        if let Some(initial_delay) = job.plan.back_off {
            let retry_at = later(now, set_back(state, initial_delay));
            return queue.retry(&job.key, retry_at, &self.cache);
        }
        if is_futile {
            let wait =
                set_back(state, FUTILE_WRITE).min(job.plan.retry_after.unwrap_or(LAST_RETRY));
            return queue.retry(&job.key, later(now, wait), &self.cache);
        }

        // Reconcile again once the cache shows the writes: plans proceed in steps.
        queue.run_when_seen(job.key.clone(), &self.cache);
        queue.set_timer(&job.key, job.plan.retry_after.map(|wait| later(now, wait)));
    }

    /// When to call [`Engine::poll`] next, if no event arrives first.
    pub fn deadline(&self) -> Option<Timestamp> {
        let resync = self.resync.as_ref().and_then(|resync| resync.deadline);
        let timers = self.queues.iter().filter_map(Queue::deadline);
        timers.chain(resync).chain(self.first_list_deadline()).min()
    }

    /// The counters of each controller's work queue.
    pub fn queue_stats(&self) -> Vec<QueueStats> {
        self.controllers.iter().zip(&self.queues).map(|(c, q)| q.stats(c.name)).collect()
    }
}

/// The plan of `reconcile`, and whether it panicked. The plan is then empty.
fn run_guarded(guard: Guard, reconcile: impl Fn() -> Plan) -> (Plan, bool) {
    let mut plan = Plan::none();
    let has_returned = guard(&mut || plan = reconcile());
    (plan, !has_returned)
}

/// Restarts the back-off of a key that has lost another race, and not the same one again. Keys that
/// compete for one object would otherwise double their delays together, with one winner per round.
fn note_conflict(state: &mut State, plan: &Plan, outcome: &Outcome) {
    let versions: Vec<u64> = match outcome {
        Outcome::Answered(_) => return,
        // After a write of its own, a key could be the cause of the new versions.
        Outcome::Failed(written, None) if written.is_empty() => {
            plan.stages.iter().flatten().filter_map(Write::required_version).collect()
        }
        _ => Vec::new(),
    };

    if !versions.is_empty() && !state.conflicted.is_empty() && versions != state.conflicted {
        state.failures = 0;
    }
    state.conflicted = versions;
}

/// Makes the key's next run wait until the cache shows `written`.
fn record_writes(state: &mut State, written: Vec<Written>, refusal: Option<String>) {
    state.refused = refusal;
    state.written.clone_from(&written);
    state.gate = Gate::new(written);

    // Also after a failure: otherwise a retry would back off between its queries and its
    // writes, and act on old answers.
    state.rounds = 0;
}

/// Whether the key's own object has a new generation. This ends a back-off: the new spec may
/// succeed, and clients may wait for its `observedGeneration`.
fn changes_spec(delta: &Delta<'_>, key: &Key) -> bool {
    let is_same_object = delta.resource == key.resource && delta.latest().key == key.object;
    is_same_object && delta.differs(|object| object.field(&["metadata", "generation"]))
}

/// An Event that reports a panic. It omits the panic message, which may hold secrets.
fn panic_report(controller: &str, cache: &InformerCache, key: &Key) -> Plan {
    let Some(object) = cache.get(key.resource, &key.object) else { return Plan::none() };
    let tree = object.tree();
    let word = |name: &str| tree[name].as_str().unwrap_or_default();
    let text = alloc::format!("{controller} failed on this object and will try again later");
    let version = word("apiVersion");
    let kind = word("kind");
    let event = Event::about(object, version, kind, EventKind::Warning, "InternalError", text);
    Plan::none().with_event(event)
}

/// Delays a key with exponential backoff.
fn back_off(queue: &mut Queue, key: &Key, times: u32, now: Timestamp) {
    queue.back_off(key, now, later(now, retry_delay(times)));
}

fn retry_delay(failures: u32) -> Duration {
    FIRST_RETRY.saturating_mul(1 << (failures - 1).min(20)).min(LAST_RETRY)
}

/// Counts a plan without progress, and returns the key's delay.
fn set_back(state: &mut State, first: Duration) -> Duration {
    let wait = first.saturating_mul(1 << state.setbacks.min(20));
    state.setbacks += 1;
    wait.min(LONGEST_BACK_OFF)
}

fn later(now: Timestamp, wait: Duration) -> Timestamp {
    let wait = SignedDuration::try_from(wait).unwrap_or(SignedDuration::MAX);
    now.saturating_add(wait).unwrap_or(Timestamp::MAX)
}
