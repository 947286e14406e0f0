//! The scheduling queue.
//!
//! A Pod is in exactly one of: `activeQ`, ordered by priority, then by waiting time; `backoffQ`,
//! for 1 to 10 s after a failed attempt; or the unschedulable pool, for 5 minutes or until an event
//! relevant to the plugin that rejected it. An idle scheduler skips the back-off after a plugin's
//! rejection, but not after an error.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use core::cmp::Reverse;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::ObjectKey;

use crate::configuration::Backoff;
use crate::framework::{ClusterEvent, PluginSet, QueueingHint};
use crate::plugins::PLUGINS;
use crate::pod_info::{Pod, PodCondition, PodInfo};

const MAX_IN_UNSCHEDULABLE_PODS: SignedDuration = SignedDuration::from_mins(5);
/// The `event` label of a Pod that returns to the queue after an attempt.
pub(crate) const ATTEMPT_FAILURE: &str = "ScheduleAttemptFailure";

/// The number of Pods that entered a sub-queue, by upstream's labels `event` and `queue`.
pub type IncomingPods = BTreeMap<[&'static str; 2], u64>;

/// The order of `activeQ`; no two Pods are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Order {
    priority: Reverse<i64>,
    /// A sequence number, assigned each time that a Pod enters the queue.
    entered: u64,
}

/// The sub-queue that a Pod is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Active,
    Backoff(Timestamp),
    ErrorBackoff(Timestamp),
    /// Unschedulable since this time.
    Unschedulable(Timestamp),
    /// A PreEnqueue plugin keeps it out.
    Gated,
}

/// A queued Pod and the results of its scheduling attempts.
pub(crate) struct QueuedPodInfo {
    pub(crate) key: Arc<ObjectKey>,
    pub(crate) uid: String,
    pub(crate) revision: u64,
    pub(crate) generation: Option<i64>,
    pub(crate) info: Arc<PodInfo>,
    /// Its `PodScheduled` condition, as last seen or written.
    pub(crate) condition: Option<PodCondition>,
    /// Its `nominatedNodeName`, as last seen by the watch or written for PreBind.
    pub(crate) nominated_node: String,
    /// When its last FailedScheduling Event was recorded.
    pub(crate) reported_at: Option<Timestamp>,
    order: Order,
    place: Place,
    /// The plugins that rejected it in the last attempt.
    rejected_by: PluginSet,
    unschedulable_count: u32,
    consecutive_errors: u32,
    /// The time of the last attempt.
    tried: Timestamp,
    /// Number of scheduling attempts.
    pub(crate) attempts: u32,
    /// When its first and its current attempt began.
    pub(crate) began: (Timestamp, Timestamp),
}

impl QueuedPodInfo {
    /// The end of its back-off, in whole seconds so that Pods with similar times pop by priority.
    fn backoff(&self, Backoff { initial, max }: Backoff) -> Timestamp {
        let count = match self.consecutive_errors {
            0 => self.unschedulable_count,
            errors => errors,
        };
        if count == 0 {
            return Timestamp::MIN;
        }
        let doublings = (count - 1).min(8);
        let seconds = initial.saturating_mul(1 << doublings).min(max);
        let end = self.tried.as_second().saturating_add(seconds + 1);
        Timestamp::from_second(end).unwrap_or(Timestamp::MAX)
    }
}

/// Unschedulable Pods that the same events may help.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    info: u64,
    rejected_by: PluginSet,
}

/// The number of pending Pods per queue, with upstream's names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are upstream's label values")]
pub struct PendingPods {
    pub active: usize,
    pub backoff: usize,
    pub unschedulable: usize,
    pub gated: usize,
}

#[derive(Default)]
pub(crate) struct SchedulingQueue {
    pods: BTreeMap<Arc<ObjectKey>, QueuedPodInfo>,
    active: BTreeMap<Order, Arc<ObjectKey>>,
    backoff: BTreeMap<(Timestamp, Order), Arc<ObjectKey>>,
    error_backoff: BTreeMap<(Timestamp, Order), Arc<ObjectKey>>,
    unschedulable: BTreeMap<Group, BTreeSet<Arc<ObjectKey>>>,
    /// The unschedulable Pods, ordered by when they became so.
    unschedulable_since: BTreeMap<(Timestamp, Order), Arc<ObjectKey>>,
    gated: usize,
    entered: u64,
    pub(crate) backoffs: Backoff,
    pub(crate) incoming: IncomingPods,
}

impl SchedulingQueue {
    pub(crate) fn pending(&self) -> PendingPods {
        PendingPods {
            active: self.active.len(),
            backoff: self.backoff.len() + self.error_backoff.len(),
            unschedulable: self.unschedulable_since.len(),
            gated: self.gated,
        }
    }

    pub(crate) fn pods(&self) -> impl Iterator<Item = &ObjectKey> {
        self.pods.keys().map(|key| &**key)
    }

    pub(crate) fn uid_of(&self, pod: &ObjectKey) -> Option<&str> {
        self.pods.get(pod).map(|pod| &*pod.uid)
    }

    pub(crate) fn condition_of(&mut self, pod: &ObjectKey) -> Option<&mut Option<PodCondition>> {
        self.pods.get_mut(pod).map(|pod| &mut pod.condition)
    }

    pub(crate) fn get(&self, pod: &ObjectKey) -> Option<&QueuedPodInfo> {
        self.pods.get(pod)
    }

    fn order(&mut self, priority: i64) -> Order {
        self.entered += 1;
        Order { priority: Reverse(priority), entered: self.entered }
    }

    /// Adds or updates an unscheduled Pod.
    pub(crate) fn update(&mut self, pod: Pod) {
        let is_gated =
            PLUGINS.iter().filter_map(|plugin| plugin.pre_enqueue).any(|allows| !allows(&pod));
        let Pod { key, uid, revision, generation, condition, nominated_node, info, .. } = pod;
        let priority = info.meta.priority;

        let Some(mut queued) = self.take(&key) else {
            let key = Arc::new(key);
            let order = self.order(priority);
            let place = if is_gated { Place::Gated } else { Place::Active };
            self.count_incoming("UnschedulablePodAdd", place);
            return self.insert(QueuedPodInfo {
                key,
                uid,
                revision,
                generation,
                info,
                condition,
                nominated_node,
                reported_at: None,
                order,
                place,
                rejected_by: PluginSet::default(),
                unschedulable_count: 0,
                consecutive_errors: 0,
                tried: Timestamp::MIN,
                attempts: 0,
                began: (Timestamp::MIN, Timestamp::MIN),
            });
        };

        let old = core::mem::replace(&mut queued.info, info);
        queued.revision = revision;
        queued.generation = generation;
        queued.condition = condition;
        queued.order.priority = Reverse(priority);
        queued.nominated_node = nominated_node;

        let place = match queued.place {
            _ if is_gated => Place::Gated,
            Place::Gated => Place::Active,
            Place::Unschedulable(_) if old.id != queued.info.id => {
                let event = ClusterEvent::UnscheduledPodUpdate { old: &old };
                match hint(queued.rejected_by, &queued.info, &event) {
                    QueueingHint::Queue => Place::Backoff(queued.backoff(self.backoffs)),
                    QueueingHint::Skip => queued.place,
                }
            }
            place => place,
        };
        if place != queued.place {
            self.count_incoming("UnschedulablePodUpdate", place);
        }
        queued.place = place;
        self.insert(queued);
    }

    /// The next Pod to schedule.
    pub(crate) fn pop(&mut self, now: Timestamp) -> Option<QueuedPodInfo> {
        self.flush(now);
        let next = self.active.values().next().or_else(|| self.backoff.values().next());
        let key = next?.clone();
        let mut pod = self.take(&key)?;
        if pod.place != Place::Active {
            self.count_incoming("PopFromBackoffQ", Place::Active);
        }

        pod.began = (if pod.attempts == 0 { now } else { pod.began.0 }, now);
        pod.attempts = pod.attempts.saturating_add(1);
        Some(pod)
    }

    /// Moves Pods whose back-off or unschedulable timeout has expired to `activeQ`.
    fn flush(&mut self, now: Timestamp) {
        let long_ago = now.saturating_sub(MAX_IN_UNSCHEDULABLE_PODS).unwrap_or(Timestamp::MIN);
        let due = |queue: &BTreeMap<(Timestamp, Order), Arc<ObjectKey>>, until| {
            let first = queue.first_key_value().filter(|((at, _), _)| *at <= until);
            first.map(|(_, key)| key.clone())
        };

        while let Some(key) = due(&self.backoff, now).or_else(|| due(&self.error_backoff, now)) {
            self.move_to(&key, "BackoffComplete", |_| Place::Active);
        }
        while let Some(key) = due(&self.unschedulable_since, long_ago) {
            self.move_to(&key, "UnschedulableTimeout", |_| Place::Active);
        }
    }

    /// The next time at which [`SchedulingQueue::pop`] may return a Pod without any event.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        let error = self.error_backoff.first_key_value().map(|((at, _), _)| *at);
        let oldest = self.unschedulable_since.first_key_value().map(|((at, _), _)| *at);
        let oldest = oldest.and_then(|at| at.checked_add(MAX_IN_UNSCHEDULABLE_PODS).ok());
        error.into_iter().chain(oldest).min()
    }

    /// Requeues a Pod that plugins rejected.
    pub(crate) fn add_unschedulable(
        &mut self,
        mut pod: QueuedPodInfo,
        rejected_by: PluginSet,
        now: Timestamp,
    ) {
        pod.order = self.order(pod.order.priority.0);
        (pod.rejected_by, pod.tried, pod.place) = (rejected_by, now, Place::Unschedulable(now));
        (pod.unschedulable_count, pod.consecutive_errors) = (pod.unschedulable_count + 1, 0);
        self.count_incoming(ATTEMPT_FAILURE, pod.place);
        self.insert(pod);
    }

    /// Requeues a Pod whose binding failed.
    pub(crate) fn add_after_error(&mut self, mut pod: QueuedPodInfo, now: Timestamp) {
        pod.order = self.order(pod.order.priority.0);
        (pod.rejected_by, pod.tried) = (PluginSet::default(), now);
        pod.consecutive_errors += 1;
        pod.place = Place::ErrorBackoff(pod.backoff(self.backoffs));
        self.count_incoming(ATTEMPT_FAILURE, pod.place);
        self.insert(pod);
    }

    /// Requeues the unschedulable Pods that the event may help.
    pub(crate) fn move_all_to_active_or_backoff(&mut self, event: &ClusterEvent<'_>) {
        let helped = self.unschedulable.iter().filter(|(group, pods)| {
            let first = pods.first().and_then(|key| self.pods.get(key));
            let helps = |pod: &QueuedPodInfo| hint(group.rejected_by, &pod.info, event);
            first.map(helps) == Some(QueueingHint::Queue)
        });
        let helped: alloc::vec::Vec<_> =
            helped.flat_map(|(_, pods)| pods.iter().cloned()).collect();
        helped.iter().for_each(|key| self.move_to_backoff(key, event.label()));
    }

    pub(crate) fn move_to_backoff(&mut self, key: &ObjectKey, event: &'static str) {
        let backoffs = self.backoffs;
        self.move_to(key, event, |pod| Place::Backoff(pod.backoff(backoffs)));
    }

    fn move_to(
        &mut self,
        key: &ObjectKey,
        event: &'static str,
        place: impl Fn(&QueuedPodInfo) -> Place,
    ) {
        if let Some(mut pod) = self.take(key) {
            pod.place = place(&pod);
            self.count_incoming(event, pod.place);
            self.insert(pod);
        }
    }

    fn count_incoming(&mut self, event: &'static str, place: Place) {
        let queue = match place {
            Place::Active => "active",
            Place::Backoff(_) | Place::ErrorBackoff(_) => "backoff",
            Place::Unschedulable(_) | Place::Gated => "unschedulable",
        };
        *self.incoming.entry([event, queue]).or_default() += 1;
    }

    fn insert(&mut self, pod: QueuedPodInfo) {
        let key = pod.key.clone();
        match pod.place {
            Place::Active => drop(self.active.insert(pod.order, key)),
            Place::Backoff(until) => drop(self.backoff.insert((until, pod.order), key)),
            Place::ErrorBackoff(until) => drop(self.error_backoff.insert((until, pod.order), key)),
            Place::Unschedulable(since) => {
                self.unschedulable.entry(group(&pod)).or_default().insert(key.clone());
                self.unschedulable_since.insert((since, pod.order), key);
            }
            Place::Gated => self.gated += 1,
        }
        self.pods.insert(pod.key.clone(), pod);
    }

    /// Takes a Pod out of the queue.
    pub(crate) fn take(&mut self, key: &ObjectKey) -> Option<QueuedPodInfo> {
        let pod = self.pods.remove(key)?;
        match pod.place {
            Place::Active => drop(self.active.remove(&pod.order)),
            Place::Backoff(until) => drop(self.backoff.remove(&(until, pod.order))),
            Place::ErrorBackoff(until) => drop(self.error_backoff.remove(&(until, pod.order))),
            Place::Unschedulable(since) => {
                let group = group(&pod);
                if let Some(pods) = self.unschedulable.get_mut(&group) {
                    pods.remove(key);
                    if pods.is_empty() {
                        self.unschedulable.remove(&group);
                    }
                }
                self.unschedulable_since.remove(&(since, pod.order));
            }
            Place::Gated => self.gated -= 1,
        }
        Some(pod)
    }
}

fn group(pod: &QueuedPodInfo) -> Group {
    Group { info: pod.info.id, rejected_by: pod.rejected_by }
}

/// Whether the event may change the result of a plugin that rejected the Pod.
fn hint(rejected_by: PluginSet, pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    let rejectors = PLUGINS.iter().enumerate().filter(|(at, _)| rejected_by.contains(*at));
    let mut hints = rejectors.map(|(_, plugin)| (plugin.queueing_hint)(pod, event));
    QueueingHint::queue_if(hints.any(|hint| hint == QueueingHint::Queue))
}
