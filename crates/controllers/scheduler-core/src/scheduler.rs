//! The scheduling cycle: takes a Pod from the queue to its binding.
//!
//! Invariant: an assumed Pod counts on its node until a watch confirms the binding or the binding
//! fails. A Pod whose binding has an unknown outcome is not sent to another node.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::IoError;
use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use serde::Deserialize;

use crate::algorithm::{SchedulingAlgorithm, Unplaced};
use crate::cache::{Cache, CachedPod, NodeChange, NodeIndex, PodChange};
use crate::configuration::Configuration;
use crate::diagnosis::FitError;
use crate::extender::{self, ExtenderCall, ExtenderResponses, Interruption, field};
use crate::framework::{Candidate, ClusterEvent, Nomination};
use crate::listers::Kind;
use crate::pod_info::{
    PREEMPTION_BY_SCHEDULER, Pod, PodCondition, PodInfo, PodInfos, SchedulingState, Termination,
};
use crate::pre_bind::{PreBindRequest, PreBindWait};
use crate::profile::Profiles;
use crate::queue::{ATTEMPT_FAILURE, IncomingPods, PendingPods, QueuedPodInfo, SchedulingQueue};
use crate::timing::Interval;

/// Identifies a Pod, as distinct from a later one of the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodRef {
    /// Namespace and name.
    pub key: ObjectKey,
    /// Uid.
    pub uid: String,
    /// The revision that the decision was made on.
    pub revision: u64,
}

const BIND: &str = "Bind plugin \"DefaultBinder\"";
/// How often an unchanged FailedScheduling Event is repeated, so that it does not expire. Repeats
/// after every attempt would use up the Pod's allowance of Events, and suppress a new message.
const EVENT_REPEAT_INTERVAL: SignedDuration = SignedDuration::from_mins(5);

/// Normal or Warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are the values that go over the wire")]
pub enum EventKind {
    Normal,
    Warning,
}

/// An Event to record about a Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are an Event's")]
pub struct Event {
    pub pod: PodRef,
    pub kind: EventKind,
    pub reason: &'static str,
    pub message: String,
}

/// An action for the caller to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Post this Binding, and report to [`Scheduler::handle_binding`].
    Bind(PodRef, Value),
    /// Send these requests in order, to bind the Pod's volumes and devices. At the first failure,
    /// stop and call [`Scheduler::handle_pre_bind_failed`].
    PreBind(PodRef, Vec<PreBindRequest>),
    /// Get the Pod, retrying until there is a response, and call [`Scheduler::handle_read`].
    Read(PodRef),
    /// Apply this strategic merge patch to the Pod's status, and call
    /// [`Scheduler::handle_status_lost`] if that fails.
    PatchStatus(PodRef, Value),
    /// Apply this strategic merge patch to the Pod's status and delete the Pod, then call
    /// [`Scheduler::handle_preempted`] or [`Scheduler::handle_preemption_failed`].
    Preempt(PodRef, Value),
    /// Call an extender, and report to [`Scheduler::handle_extender`].
    Extend(ExtenderCall),
    /// Record an Event.
    Record(Event),
}

/// The result of a binding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BindingOutcome {
    /// The Pod is on its node.
    Bound,
    /// The API server rejected it with this message.
    Refused(String),
    /// There was no answer.
    Unknown,
}

/// The number of scheduling attempts, by upstream's result labels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are upstream's label values")]
pub struct Attempts {
    pub scheduled: u64,
    pub unschedulable: u64,
    pub error: u64,
}

/// A binding that was sent.
pub(crate) struct BindingCycle {
    pub(crate) pod: QueuedPodInfo,
    pub(crate) node: String,
    /// A rejection received after an unknown outcome. It may only mean that the first binding
    /// succeeded.
    refusal: Option<String>,
    /// Whether an earlier request for this binding had an unknown outcome.
    uncertain: bool,
}

/// A pending eviction of a preemption victim.
struct Eviction {
    preemptor: Arc<ObjectKey>,
    /// The preemptor's profile.
    profile: usize,
    message: String,
}

/// The sync state of one kind's watch.
#[derive(Default)]
struct Progress {
    synced: bool,
    /// The objects that the current relist has not delivered yet.
    stale: BTreeSet<ObjectKey>,
}

/// An attempt that waits for an extender.
struct Interrupted {
    pod: QueuedPodInfo,
    conversation: ExtenderResponses,
    call: Box<ExtenderCall>,
    is_answered: bool,
}

/// The scheduler, for one or more profiles.
pub struct Scheduler {
    pub(crate) infos: PodInfos,
    pub(crate) cache: Cache,
    pub(crate) queue: SchedulingQueue,
    pub(crate) algorithm: SchedulingAlgorithm,
    bindings: BTreeMap<ObjectKey, BindingCycle>,
    pub(crate) pre_bind_waits: BTreeMap<ObjectKey, PreBindWait>,
    /// Keyed by victim.
    evictions: BTreeMap<ObjectKey, Eviction>,
    pub(crate) actions: VecDeque<Action>,
    watches: BTreeMap<Kind, Progress>,
    attempts: Attempts,
    pub(crate) intervals: Vec<(Interval, Timestamp)>,
    interrupted: Option<Interrupted>,
}

#[derive(Deserialize)]
struct Named {
    metadata: ObjectName,
}

#[derive(Deserialize)]
struct ObjectName {
    #[serde(default)]
    namespace: String,
    name: String,
}

fn key_of(bytes: &[u8]) -> Option<ObjectKey> {
    let Named { metadata } = serde_json::from_slice(bytes).ok()?;
    Some(ObjectKey { namespace: metadata.namespace, name: metadata.name })
}

/// Formats a time as the API does, in whole seconds.
pub(crate) fn seconds(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

impl Scheduler {
    /// A scheduler for a configuration's profiles. The seed breaks ties between nodes.
    pub fn new(configuration: Configuration, seed: u64) -> Self {
        let Configuration { profiles, extenders, backoff, features } = configuration;
        let mut cache = Cache::default();
        let mut queue = SchedulingQueue::default();
        cache.extenders = extenders;
        cache.features = features;
        cache.listers.devices.features = features;
        queue.backoffs = backoff;
        if !profiles.is_empty() {
            cache.profiles = Profiles::new(profiles, &mut cache.resources);
        }

        Self {
            infos: PodInfos::default(),
            cache,
            queue,
            algorithm: SchedulingAlgorithm::new(seed),
            bindings: BTreeMap::new(),
            pre_bind_waits: BTreeMap::new(),
            evictions: BTreeMap::new(),
            actions: VecDeque::new(),
            watches: Kind::watched(features).map(|kind| (kind, Progress::default())).collect(),
            attempts: Attempts::default(),
            intervals: Vec::new(),
            interrupted: None,
        }
    }

    /// The number of pending Pods in each queue.
    pub fn pending(&self) -> PendingPods {
        self.queue.pending()
    }

    /// The Pods that have entered each queue since the last call.
    pub fn take_incoming_pods(&mut self) -> IncomingPods {
        core::mem::take(&mut self.queue.incoming)
    }

    /// The number of scheduling attempts, by upstream's result labels.
    pub fn attempts(&self) -> Attempts {
        self.attempts
    }

    /// A relist begins: objects not seen before [`Scheduler::handle_synced`] are removed.
    pub fn handle_restarted(&mut self, kind: Kind) {
        if kind == Kind::Pod {
            // The relist delivers the Pod again if it still exists.
            self.interrupted = None;
        }
        let stale = match kind {
            Kind::Pod => self.cache.pods().chain(self.queue.pods()).cloned().collect(),
            Kind::Node => self.cache.node_names().map(|name| ObjectKey::new("", &**name)).collect(),
            kind => self.cache.listers.keys(kind),
        };
        self.watches.insert(kind, Progress { synced: false, stale });
    }

    /// The relist is complete.
    pub fn handle_synced(&mut self, kind: Kind) {
        let progress = self.watches.entry(kind).or_default();
        progress.synced = true;
        for key in core::mem::take(&mut progress.stale) {
            self.remove(kind, &key);
        }
    }

    /// An object was added or updated.
    pub fn handle_put(&mut self, kind: Kind, bytes: &[u8], revision: u64) {
        let key = match kind {
            Kind::Pod => self.put_pod(bytes, revision),
            Kind::Node => self.put_node(bytes),
            kind => {
                let key = self.cache.listers.put(kind, bytes, revision);
                key.iter().for_each(|key| self.listers_changed(kind, key));
                key
            }
        };

        if let Some(key) = key {
            self.mark_seen(kind, &key);
        }
    }

    /// An object was deleted; its last version.
    pub fn handle_deleted(&mut self, kind: Kind, bytes: &[u8]) {
        if let Some(key) = key_of(bytes) {
            self.mark_seen(kind, &key);
            self.remove(kind, &key);
        }
    }

    fn mark_seen(&mut self, kind: Kind, key: &ObjectKey) {
        if let Some(progress) = self.watches.get_mut(&kind) {
            progress.stale.remove(key);
        }
    }

    fn remove(&mut self, kind: Kind, key: &ObjectKey) {
        match kind {
            Kind::Pod => self.forget(key),
            Kind::Node => {
                if let Some(old) = self.cache.remove_node(&key.name) {
                    self.queue.move_all_to_active_or_backoff(&ClusterEvent::NodeDelete(&old));
                }
            }
            kind => {
                self.cache.listers.remove(kind, key);
                self.listers_changed(kind, key);
            }
        }
    }

    fn put_node(&mut self, bytes: &[u8]) -> Option<ObjectKey> {
        let (index, change) = self.cache.update_node(bytes)?;
        let new = &*self.cache.node(index).node;

        match &change {
            NodeChange::Added => {
                self.queue.move_all_to_active_or_backoff(&ClusterEvent::NodeAdd(new));
            }
            NodeChange::Updated(old) => {
                let event = ClusterEvent::NodeUpdate { old, new };
                self.queue.move_all_to_active_or_backoff(&event);
            }
            NodeChange::Unchanged => {}
        }
        Some(ObjectKey::new("", &*new.name))
    }

    fn put_pod(&mut self, bytes: &[u8], revision: u64) -> Option<ObjectKey> {
        let cache = &mut self.cache;
        let names = &mut cache.resources;
        let mut pod = Pod::read(bytes, revision, &cache.profiles, &mut self.infos, names)?;
        let key = pod.key.clone();

        let known_uid = self.cache.uid_of(&key).or_else(|| self.queue.uid_of(&key));
        // The Pod was recreated under the same name.
        if known_uid.is_some_and(|uid| uid != pod.uid) {
            self.forget(&key);
        }

        match core::mem::replace(&mut pod.state, SchedulingState::Ignored) {
            // The watch lags behind this scheduler's own binding.
            SchedulingState::Unscheduled if self.cache.uid_of(&key).is_some() => {}
            SchedulingState::Unscheduled => self.put_unscheduled(pod),
            SchedulingState::Assigned(node) => {
                self.queue.take(&key);
                self.withdraw(&key);
                self.put_assigned(pod, &node);
            }
            SchedulingState::Ignored | SchedulingState::Terminated => self.forget(&key),
        }
        Some(key)
    }

    fn put_unscheduled(&mut self, pod: Pod) {
        // The Pod has changed or was relisted, so drop its interrupted attempt.
        self.interrupted.take_if(|attempt| *attempt.pod.key == pod.key);

        let key = pod.key.clone();
        let info = pod.info.clone();
        let node = pod.nominated_node.clone();
        let old = self.queue.get(&key).map_or("", |old| &old.nominated_node);
        // The watch may lag behind a nomination, so its value counts only when it changes.
        let changed = old != node;

        self.queue.update(pod);
        match &*node {
            _ if !changed => {}
            "" => self.withdraw(&key),
            node => self.nominate(Arc::new(key), info, node),
        }
    }

    fn put_assigned(&mut self, pod: Pod, node: &str) {
        let info = pod.info.clone();
        match self.cache.add_pod(pod, node) {
            PodChange::Placed(old) => {
                if let Some(old) = old {
                    let event = ClusterEvent::AssignedPodDelete(&old);
                    self.queue.move_all_to_active_or_backoff(&event);
                }
                self.queue.move_all_to_active_or_backoff(&ClusterEvent::AssignedPodAdd(&info));
            }
            PodChange::Terminating => {
                let event = ClusterEvent::AssignedPodTerminating(&info);
                self.queue.move_all_to_active_or_backoff(&event);
            }
            PodChange::Unchanged => {}
        }
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.interrupted.take_if(|attempt| *attempt.pod.key == *key);
        self.queue.take(key);
        self.bindings.remove(key);
        self.end_pre_bind(key);
        self.withdraw(key);
        self.free(key);
    }

    /// Nominates a node for a Pod. Leaving another node requeues the Pods that this may help.
    fn nominate(&mut self, key: Arc<ObjectKey>, info: Arc<PodInfo>, node: &str) {
        if self.cache.nominated_node(&key) != self.cache.find(node) {
            self.withdraw(&key);
        }
        self.cache.nominate(key, info, node);
    }

    /// Removes a Pod's nomination, and requeues the Pods that this may help.
    fn withdraw(&mut self, key: &ObjectKey) {
        if let Some((_, info)) = self.cache.withdraw(key) {
            let event = ClusterEvent::AssignedPodDelete(&info);
            self.queue.move_all_to_active_or_backoff(&event);
        }
    }

    /// Removes a Pod from the cache, and requeues the Pods that this may help.
    fn free(&mut self, key: &ObjectKey) {
        if let Some(freed) = self.cache.remove_pod(key) {
            let event = ClusterEvent::AssignedPodDelete(&freed);
            self.queue.move_all_to_active_or_backoff(&event);
        }
    }

    /// Handles the outcome of a binding.
    pub fn handle_binding(&mut self, pod: &PodRef, outcome: BindingOutcome, now: Timestamp) {
        let Some(mut binding) = self.take_binding(pod) else { return };
        match outcome {
            BindingOutcome::Bound => self.bound(binding),
            BindingOutcome::Refused(message) if !binding.uncertain => {
                self.handle_binding_failure(binding, (BIND, message), now)
            }
            BindingOutcome::Refused(message) => {
                binding.refusal = Some(message);
                self.read(binding);
            }
            BindingOutcome::Unknown => {
                binding.uncertain = true;
                self.read(binding);
            }
        }
    }

    fn take_binding(&mut self, pod: &PodRef) -> Option<BindingCycle> {
        let same = self.bindings.get(&pod.key).is_some_and(|binding| binding.pod.uid == pod.uid);
        if same { self.bindings.remove(&pod.key) } else { None }
    }

    fn read(&mut self, binding: BindingCycle) {
        self.actions.push_back(Action::Read(binding.pod.reference()));
        self.bindings.insert((*binding.pod.key).clone(), binding);
    }

    /// Handles the Pod read after a binding with an unknown outcome; `None` if it no longer exists.
    ///
    /// If it has no node yet, the first binding may still be on its way. So the Pod stays where it
    /// is assumed, and the same binding is sent again: the API server lets only one succeed.
    pub fn handle_read(&mut self, pod: &PodRef, answer: Option<(&[u8], u64)>, now: Timestamp) {
        let Some(mut binding) = self.take_binding(pod) else { return };
        let names = &mut self.cache.resources;
        let profiles = &self.cache.profiles;
        let mut read =
            |(bytes, revision)| Pod::read(bytes, revision, profiles, &mut self.infos, names);
        let live = answer.and_then(&mut read).filter(|live| live.uid == pod.uid);

        match (live.map(|live| live.state), binding.refusal.take()) {
            (None | Some(SchedulingState::Ignored), _) => self.forget(&pod.key),
            (Some(SchedulingState::Unscheduled), Some(message)) => {
                self.handle_binding_failure(binding, (BIND, message), now)
            }
            (Some(SchedulingState::Unscheduled), None) => self.bind(binding),
            (Some(SchedulingState::Assigned(node)), _) if node == binding.node => {
                self.bound(binding);
            }
            (Some(SchedulingState::Assigned(_) | SchedulingState::Terminated), _) => {
                let (bytes, revision) = answer.expect("it was found in there");
                self.put_pod(bytes, revision);
            }
        }
    }

    fn bound(&mut self, binding: BindingCycle) {
        self.attempts.scheduled += 1;
        self.end_attempt(&binding.pod, "scheduled");
        self.intervals.push((Interval::Pod(binding.pod.attempts), binding.pod.began.0));
        let message = format!("Successfully assigned {} to {}", binding.pod.key, binding.node);
        self.record(binding.pod.reference(), EventKind::Normal, "Scheduled", message);
    }

    /// Forgets an assumed Pod after a failed binding, and requeues it with the plugin's error.
    pub(crate) fn handle_binding_failure(
        &mut self,
        binding: BindingCycle,
        (plugin, message): (&str, String),
        now: Timestamp,
    ) {
        self.attempts.error += 1;
        self.end_attempt(&binding.pod, "error");

        let BindingCycle { mut pod, .. } = binding;
        // The watch has already shown the Pod as bound.
        if !self.cache.is_assumed(&pod.key) {
            return;
        }

        self.free(&pod.key);
        let message = format!("running {plugin}: {message}");
        self.explain(&mut pod, "SchedulerError", &message, Some(String::new()), now);
        self.queue.add_after_error(pod, now);
    }

    /// The next action for the caller.
    pub fn poll(&mut self, now: Timestamp) -> Option<Action> {
        loop {
            if let Some(action) = self.actions.pop_front() {
                return Some(action);
            }
            if !self.watches.values().all(|watch| watch.synced) {
                return None;
            }

            self.check_pre_bind(now);
            if !self.actions.is_empty() {
                continue;
            }

            self.cache.refresh_order();
            if self.interrupted.as_ref().is_some_and(|attempt| !attempt.is_answered) {
                return None;
            }

            let (pod, responses) = match self.interrupted.take() {
                Some(attempt) => (attempt.pod, attempt.conversation),
                None => {
                    let pod = self.queue.pop(now)?;
                    let responses = ExtenderResponses::new(&pod.uid);
                    (pod, responses)
                }
            };
            self.schedule_one(pod, responses, now);
        }
    }

    /// When to call [`Scheduler::poll`] next, if no event arrives first.
    pub fn deadline(&self) -> Option<Timestamp> {
        let waits = self.pre_bind_waits.values().map(PreBindWait::deadline);
        let retries = [self.queue.deadline(), self.cache.listers.devices.deadline()];
        waits.chain(retries).flatten().min()
    }

    /// An extender has answered, or failed.
    pub fn handle_extender(
        &mut self,
        call: &ExtenderCall,
        answer: Result<Value, IoError>,
        now: Timestamp,
    ) {
        let answer = answer.map_err(String::from);
        if call.is_binding() {
            return self.handle_extender_binding(call, answer, now);
        }

        if let Some(attempt) = self.interrupted.as_mut().filter(|attempt| *attempt.call == *call) {
            attempt.conversation.answered(call, answer);
            attempt.is_answered = true;
        }
    }

    fn handle_extender_binding(
        &mut self,
        call: &ExtenderCall,
        answer: Result<Value, String>,
        now: Timestamp,
    ) {
        let bindings = self.bindings.values().map(|binding| &binding.pod);
        let found =
            bindings.map(QueuedPodInfo::reference).find(|pod| call.is_about(&pod.key, &pod.uid));
        let Some(pod) = found else { return };

        let error =
            answer.as_ref().map(|answer| field(answer, "Error").as_str().unwrap_or_default());
        let is_ignorable = self.cache.extenders[call.extender].is_ignorable();
        let outcome = match error {
            Ok("") => BindingOutcome::Bound,
            Ok(_) | Err(_) if is_ignorable => {
                if let Some(binding) = self.take_binding(&pod) {
                    self.bind_directly(binding);
                }
                return;
            }
            Ok(message) => BindingOutcome::Refused(message.into()),
            Err(_) => BindingOutcome::Unknown,
        };
        self.handle_binding(&pod, outcome, now);
    }

    fn schedule_one(
        &mut self,
        mut pod: QueuedPodInfo,
        mut responses: ExtenderResponses,
        now: Timestamp,
    ) {
        let key = pod.key.clone();
        let result = self.algorithm.schedule(&key, &pod.info, &self.cache, &responses);
        let has_cache_changed =
            responses.since.is_some_and(|since| since != self.cache.generation());
        let awaits_extender =
            matches!(result, Err(Unplaced::Interrupted(Interruption::Question(_))));
        if !awaits_extender {
            self.intervals.push((Interval::Algorithm, pod.began.1));
        }

        match result {
            Ok(node) => self.assume(pod, node, now),
            Err(Unplaced::Interrupted(Interruption::Question(call))) => {
                responses.since.get_or_insert(self.cache.generation());
                self.actions.push_back(Action::Extend((*call).clone()));
                let attempt =
                    Interrupted { pod, conversation: responses, call, is_answered: false };
                self.interrupted = Some(attempt);
            }
            Err(Unplaced::Interrupted(Interruption::Failure(message))) => {
                self.attempts.error += 1;
                self.end_attempt(&pod, "error");
                self.explain(&mut pod, "SchedulerError", &message, None, now);
                self.queue.add_after_error(pod, now);
            }
            Err(Unplaced::Unfit(error)) => {
                self.handle_unschedulable(pod, &error, now);
                if has_cache_changed {
                    // Events during the extender calls may have made it schedulable.
                    self.queue.move_to_backoff(&key, ATTEMPT_FAILURE);
                }
            }
        }
    }

    /// Acts on the PostFilter result, reports the Pod as unschedulable, and queues it.
    fn handle_unschedulable(&mut self, mut pod: QueuedPodInfo, error: &FitError, now: Timestamp) {
        self.attempts.unschedulable += 1;
        self.end_attempt(&pod, "unschedulable");
        if !error.deallocation.is_empty() {
            let requests = error.deallocation.clone();
            self.actions.push_back(Action::PreBind(pod.reference(), requests));
        }

        let nominated = match &error.nomination {
            Nomination::Unchanged => None,
            Nomination::None => {
                self.withdraw(&pod.key);
                Some(String::new())
            }
            Nomination::Candidate(candidate) => Some(self.preempt(&pod, candidate, now)),
        };

        self.explain(&mut pod, "Unschedulable", &error.message, nominated, now);
        self.queue.add_unschedulable(pod, error.plugins, now);
    }

    /// Assumes the Pod on its node, and starts PreBind or the binding.
    fn assume(&mut self, pod: QueuedPodInfo, node: NodeIndex, now: Timestamp) {
        let name = self.cache.node(node).node.name.to_string();
        self.withdraw(&pod.key);
        self.cache.assume_pod(pod.key.clone(), pod.uid.clone(), pod.info.clone(), node);
        self.queue.move_all_to_active_or_backoff(&ClusterEvent::AssignedPodAdd(&pod.info));
        let binding = BindingCycle { pod, node: name, refusal: None, uncertain: false };
        self.pre_bind(binding, now);
    }

    /// Evicts the victims and nominates their node, whose name it returns. The nomination keeps
    /// Pods of lower priority from taking the room.
    fn preempt(&mut self, pod: &QueuedPodInfo, candidate: &Candidate, now: Timestamp) -> String {
        self.intervals.push((Interval::Preemption(candidate.victims.len()), pod.began.1));

        let node = self.cache.node(candidate.node).node.name.to_string();
        for key in &candidate.victims {
            let message = format!("Preempted by pod {} on node {node}", pod.uid);
            let profile = pod.info.meta.profile;
            self.evict(key, Eviction { preemptor: pod.key.clone(), profile, message }, now);
        }

        // Pods of lower priority lose their nomination for this node: they may no longer fit.
        let lower_priority = self.cache.nominator.on_node(candidate.node);
        let lower_priority =
            lower_priority.filter(|(_, info)| info.meta.priority < pod.info.meta.priority);
        let lower_priority: Vec<_> = lower_priority.map(|(key, _)| key.clone()).collect();
        for key in lower_priority {
            self.withdraw(&key);
            if let Some(other) = self.queue.get(&key) {
                let status = json!({"nominatedNodeName": null});
                let body = json!({"metadata": {"uid": other.uid}, "status": status});
                self.actions.push_back(Action::PatchStatus(other.reference(), body));
            }
        }

        self.nominate(pod.key.clone(), pod.info.clone(), &node);
        node
    }

    /// Marks a victim as terminating and evicts it, unless it is already terminating. A victim that
    /// still waits for its volumes or devices is requeued instead.
    fn evict(&mut self, key: &ObjectKey, eviction: Eviction, now: Timestamp) {
        let Some(CachedPod { uid, revision, generation, info, termination, .. }) =
            self.cache.pod(key)
        else {
            return;
        };
        if *termination != Termination::None {
            return;
        }

        let victim = PodRef { key: key.clone(), uid: uid.clone(), revision: *revision };
        if self.cache.is_assumed(key)
            && let Some(wait) = self.pre_bind_waits.get_mut(key)
        {
            wait.is_preempted = true;
            let message = format!("{} (in kube-scheduler memory).", eviction.message);
            return self.record(victim, EventKind::Normal, "Preempted", message);
        }

        let scheduler = &self.cache.profiles.get(eviction.profile).name;
        let message = format!("{scheduler}: preempting to accommodate a higher priority pod");
        let mut condition = json!({"type": "DisruptionTarget", "status": "True",
            "lastProbeTime": null, "lastTransitionTime": seconds(now),
            "reason": PREEMPTION_BY_SCHEDULER, "message": message});
        if let Some(generation) = generation {
            condition["observedGeneration"] = (*generation).into();
        }
        let body = json!({"metadata": {"uid": uid}, "status": {"conditions": [condition]}});
        self.actions.push_back(Action::Preempt(victim, body));

        let info = info.clone();
        self.cache.set_termination(key, Termination::Preempted);
        self.evictions.insert(key.clone(), eviction);
        self.queue.move_all_to_active_or_backoff(&ClusterEvent::AssignedPodTerminating(&info));
    }

    /// A preemption victim is deleted or terminating.
    pub fn handle_preempted(&mut self, victim: &PodRef) {
        if let Some(Eviction { message, .. }) = self.evictions.remove(&victim.key) {
            self.record(victim.clone(), EventKind::Normal, "Preempted", message);
        }
    }

    /// A preemption victim could not be deleted. The Pod that waits for it is rescheduled.
    pub fn handle_preemption_failed(&mut self, victim: &PodRef, now: Timestamp) {
        if let Some(Eviction { preemptor, .. }) = self.evictions.remove(&victim.key) {
            if self.cache.uid_of(&victim.key) == Some(&*victim.uid) {
                self.cache.set_termination(&victim.key, Termination::None);
            }
            if let Some(pod) = self.queue.take(&preemptor) {
                self.queue.add_after_error(pod, now);
            }
        }
    }

    /// Binds a Pod, or has an extender do so.
    pub(crate) fn bind(&mut self, binding: BindingCycle) {
        let pod = &binding.pod;
        let call =
            extender::binding(&self.cache, (&*pod.key, &*pod.uid, &*pod.info), &binding.node);
        let Some(call) = call else { return self.bind_directly(binding) };
        self.actions.push_back(Action::Extend(call));
        self.bindings.insert((*binding.pod.key).clone(), binding);
    }

    fn bind_directly(&mut self, binding: BindingCycle) {
        let key = &binding.pod.key;
        let uid = &binding.pod.uid;
        let body = json!({"apiVersion": "v1", "kind": "Binding",
            "metadata": {"name": key.name, "namespace": key.namespace, "uid": uid},
            "target": {"apiVersion": "v1", "kind": "Node", "name": binding.node}});
        self.actions.push_back(Action::Bind(binding.pod.reference(), body));
        self.bindings.insert((**key).clone(), binding);
    }

    pub(crate) fn record(
        &mut self,
        pod: PodRef,
        kind: EventKind,
        reason: &'static str,
        message: String,
    ) {
        self.actions.push_back(Action::Record(Event { pod, kind, reason, message }));
    }

    /// Patches the Pod's `PodScheduled` condition and nominated node if they have changed, and
    /// records an Event.
    fn explain(
        &mut self,
        pod: &mut QueuedPodInfo,
        reason: &str,
        message: &str,
        nominated: Option<String>,
        now: Timestamp,
    ) {
        let mut status = json!({});
        if let Some(node) = nominated.filter(|node| *node != pod.nominated_node) {
            status["nominatedNodeName"] = if node.is_empty() { Value::Null } else { node.into() };
        }

        let old = pod.condition.as_ref();
        let is_up_to_date = old.is_some_and(|old| old.reason == reason && old.message == message);
        if !is_up_to_date {
            let since = old.and_then(|old| old.last_transition_time.clone());
            let since = since.unwrap_or_else(|| seconds(now));
            let mut condition = json!({"type": "PodScheduled", "status": "False",
                "lastProbeTime": null, "lastTransitionTime": since, "reason": reason,
                "message": message});
            if let Some(generation) = pod.generation {
                condition["observedGeneration"] = generation.into();
            }
            pod.condition = Some(PodCondition::waiting(reason, message, since));
            status["conditions"] = json!([condition]);
        }

        if status != json!({}) {
            let body = json!({"metadata": {"uid": pod.uid}, "status": status});
            self.actions.push_back(Action::PatchStatus(pod.reference(), body));
        }

        let is_recent = |at: Timestamp| now.duration_since(at) < EVENT_REPEAT_INTERVAL;
        if !is_up_to_date || !pod.reported_at.is_some_and(is_recent) {
            pod.reported_at = Some(now);
            self.record(pod.reference(), EventKind::Warning, "FailedScheduling", message.into());
        }
    }

    /// A Pod's condition could not be written. It is written again after the next failed attempt.
    pub fn handle_status_lost(&mut self, pod: &PodRef) {
        if self.queue.uid_of(&pod.key) == Some(&*pod.uid)
            && let Some(condition) = self.queue.condition_of(&pod.key)
        {
            *condition = None;
        }
    }
}

impl QueuedPodInfo {
    pub(crate) fn reference(&self) -> PodRef {
        PodRef { key: (*self.key).clone(), uid: self.uid.clone(), revision: self.revision }
    }
}
