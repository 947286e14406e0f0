//! Node-pressure eviction for memory, disk and PIDs: upstream's eviction manager.
//!
//! The shell samples the node every ten seconds and calls [`Manager::synchronize`]. Under pressure
//! it first reclaims unused resources, where that may help, and calls [`Manager::is_resolved`]. If
//! the pressure remains, [`Shortage::evict`] picks one Pod to evict. Unlike upstream, it picks
//! none for a full disk if that would not help.
//!
//! Invariant: the dead containers and unused images on a full disk are removed before a Pod is
//! evicted for it, and no Pod is evicted while the previous victim is still being cleaned up.

mod condition;
mod file_systems;
mod rank;
mod threshold;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::quantity::Quantity;
use knarr_typed_core::Pod;

use self::file_systems::Contents;
use crate::pod::static_pods::is_static;

pub use condition::{
    DISK_PRESSURE_TAINT, NodeCondition, NodeConditionType, admit, is_cleanup_pod, node_conditions,
};
pub use file_systems::FileSystems;
pub use rank::{Candidate, ContainerUsage, DiskUse, PodStats};
pub use threshold::{Signal, Threshold, ThresholdConfig, ThresholdValue, default_hard};

/// The reason of evicted Pods.
pub const REASON: &str = "Evicted";
/// The reason of Pods terminated by a node shutdown.
const SHUTDOWN_REASON: &str = "Terminated";
/// The grace period, in seconds, of an immediate eviction.
pub const IMMEDIATE_GRACE_SECONDS: u64 = 1;
/// From this priority on a Pod is never evicted: upstream's `SystemCriticalPriority`.
pub const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// A Pod's eviction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Eviction {
    /// The eviction message.
    pub message: String,
    /// The maximum grace period, in seconds.
    pub grace_seconds: u64,
    /// The cause of the eviction.
    pub cause: Cause,
}

/// Why a Pod is evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The Pod exceeds an ephemeral storage limit.
    StorageLimit,
    /// The node is under resource pressure.
    NodePressure,
    /// The node is shutting down.
    NodeShutdown,
    /// A shutdown without `--shutdown-grace-period`: a Pod that can restart is only stopped.
    Reboot,
}

impl Cause {
    /// The reason in the Pod's status.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Cause::StorageLimit | Cause::NodePressure => REASON,
            Cause::NodeShutdown | Cause::Reboot => SHUTDOWN_REASON,
        }
    }
}

/// The eviction settings.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The eviction thresholds.
    pub thresholds: Vec<Threshold>,
    /// How long a pressure condition stays set after the pressure has ended.
    pub pressure_transition_period: SignedDuration,
    /// The maximum grace period for soft evictions, in seconds.
    pub max_pod_grace_seconds: u64,
}

/// The observed value of one eviction signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The available amount.
    pub available: i64,
    /// All of it.
    pub capacity: i64,
}

/// One sample of the node's eviction signals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observations {
    /// The signals that could be measured.
    pub signals: BTreeMap<Signal, Observation>,
    /// Which of the file systems are the same.
    pub file_systems: FileSystems,
}

/// A starved resource that requires action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The eviction signal.
    pub signal: Signal,
    /// What is on the full disk.
    contents: Contents,
    /// The threshold, and the available amount.
    threshold: Quantity,
    available: Quantity,
    grace_seconds: Option<u64>,
}

/// The eviction manager: tracks crossed thresholds.
#[derive(Clone, Debug)]
pub struct Manager {
    config: Config,
    /// When each threshold was first crossed, by its index in the configuration.
    crossed: BTreeMap<usize, Timestamp>,
    /// Thresholds that caused an eviction, until the minimum reclaim is met.
    unresolved: BTreeSet<usize>,
    /// When each condition was last observed.
    seen: BTreeMap<NodeConditionType, Timestamp>,
}

/// How a threshold is compared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Measure {
    Threshold,
    /// Adds `evictionMinimumReclaim` to the threshold.
    Reclaim,
}

impl Threshold {
    fn is_crossed(&self, observations: &Observations, measure: Measure) -> bool {
        if self.signal.is_of_container_fs() && !observations.file_systems.has_own_container_fs() {
            return false;
        }

        let Some(seen) = observations.signals.get(&self.signal) else { return false };
        let mut wanted = self.value.of(seen.capacity);
        if let Some(more) = self.min_reclaim.as_ref().filter(|_| measure == Measure::Reclaim) {
            wanted = &wanted + &more.of(seen.capacity);
        }
        wanted > Quantity::from_units(seen.available)
    }
}

impl Manager {
    /// Creates a manager without observations.
    #[must_use]
    pub fn new(mut config: Config) -> Manager {
        let derived: Vec<Threshold> =
            config.thresholds.iter().filter_map(Threshold::for_container_fs).collect();
        config.thresholds.extend(derived);

        Manager {
            config,
            crossed: BTreeMap::new(),
            unresolved: BTreeSet::new(),
            seen: BTreeMap::new(),
        }
    }

    /// Processes a sample. Returns the shortage to act on, if any.
    pub fn synchronize(&mut self, observed: &Observations, now: Timestamp) -> Option<Shortage> {
        let mut crossed_since = BTreeMap::new();
        let mut due = Vec::new();
        for (index, threshold) in self.config.thresholds.iter().enumerate() {
            // An unresolved threshold stays crossed until its minimum reclaim is met.
            let is_reclaiming = self.unresolved.contains(&index)
                && threshold.is_crossed(observed, Measure::Reclaim);
            if !is_reclaiming && !threshold.is_crossed(observed, Measure::Threshold) {
                continue;
            }

            self.seen.insert(threshold.signal.condition(), now);
            let since = self.crossed.get(&index).copied().unwrap_or(now);
            crossed_since.insert(index, since);
            if now.duration_since(since) >= threshold.grace_period {
                due.push((index, threshold));
            }
        }
        self.crossed = crossed_since;
        self.unresolved = due.iter().map(|(index, _)| *index).collect();

        // Memory pressure is handled first.
        let (_, first) =
            due.into_iter().min_by_key(|(_, threshold)| threshold.signal.resource() != "memory")?;
        Some(self.shortage(first, observed))
    }

    fn shortage(&self, threshold: &Threshold, observed: &Observations) -> Shortage {
        let signal = threshold.signal;
        let Observation { available, capacity } = observed.signals[&signal];
        let in_bytes = matches!(signal.resource(), "memory" | "ephemeral-storage");
        let amount = if in_bytes { Quantity::from_bytes } else { Quantity::from_units };
        Shortage {
            signal,
            contents: observed.file_systems.contents(signal),
            threshold: threshold.value.of(capacity),
            available: amount(available),
            grace_seconds: (!threshold.is_hard()).then_some(self.config.max_pod_grace_seconds),
        }
    }

    /// Whether all thresholds are satisfied again after reclaiming.
    #[must_use]
    pub fn is_resolved(&self, observed: &Observations) -> bool {
        !self.config.thresholds.iter().any(|one| one.is_crossed(observed, Measure::Reclaim))
    }

    /// The node's pressure conditions: those observed within the transition period.
    #[must_use]
    pub fn conditions(&self, now: Timestamp) -> BTreeSet<NodeConditionType> {
        let lately =
            |at: Timestamp| now.duration_since(at) < self.config.pressure_transition_period;
        self.seen.iter().filter(|(_, at)| lately(**at)).map(|(kind, _)| *kind).collect()
    }
}

impl Shortage {
    /// Whether dead containers are reclaimed first, because they are on the full disk.
    #[must_use]
    pub fn is_of_containers(&self) -> bool {
        self.contents.has_writable_layers
    }

    /// Whether unused images are reclaimed first, because they are on the full disk.
    #[must_use]
    pub fn is_of_images(&self) -> bool {
        self.contents.has_images
    }

    /// Whether Pods are ranked by disk usage.
    #[must_use]
    pub fn is_of_disk(&self) -> bool {
        self.signal.condition() == NodeConditionType::DiskPressure
    }

    /// Chooses the Pod to evict: the highest ranked that is not critical, and whose eviction helps.
    #[must_use]
    pub fn evict(&self, mut candidates: Vec<Candidate>) -> Option<Victim> {
        candidates.retain(|candidate| !is_critical(&candidate.pod));
        if self.is_of_disk() {
            self.retain_helpful(&mut candidates);
        }
        self.rank(&mut candidates);

        let victim = candidates.into_iter().next()?;
        let (message, annotations) = self.message(&victim);

        let pod_grace = victim.pod.spec.as_ref()?.termination_grace_period_seconds;
        let grace_seconds = self.grace_seconds.map_or(IMMEDIATE_GRACE_SECONDS, |max_grace| {
            pod_grace
                .map_or(max_grace, |pod_grace| max_grace.min(pod_grace.max(0).unsigned_abs()))
                .max(1)
        });
        let eviction = Eviction { message, grace_seconds, cause: Cause::NodePressure };
        Some(Victim { candidate: victim, eviction, annotations })
    }
}

/// The Pod chosen for eviction.
#[derive(Clone, Debug)]
pub struct Victim {
    /// The Pod.
    pub candidate: Candidate,
    /// The eviction's message and grace period.
    pub eviction: Eviction,
    /// The annotations of the eviction Event.
    pub annotations: BTreeMap<String, String>,
}

/// Whether a Pod is a critical Pod.
#[must_use]
pub fn is_critical(pod: &Pod) -> bool {
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority);
    priority.is_some_and(|priority| priority >= CRITICAL_PRIORITY) || is_static(pod)
}
