//! Eviction signals and thresholds for memory, disk and PIDs.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::SignedDuration;
use knarr_api_core::quantity::Quantity;

use super::NodeConditionType;
use crate::error::ConfigError;

/// An eviction signal, with upstream's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// `memory.available`
    MemoryAvailable,
    /// `allocatableMemory.available`: the memory still available to all Pods together.
    AllocatableMemoryAvailable,
    /// `nodefs.available`: the disk with Pods' volumes and logs.
    NodeFsAvailable,
    /// `nodefs.inodesFree`
    NodeFsInodesFree,
    /// `imagefs.available`: the disk with images.
    ImageFsAvailable,
    /// `imagefs.inodesFree`
    ImageFsInodesFree,
    /// `containerfs.available`: the disk with containers' writable layers.
    ContainerFsAvailable,
    /// `containerfs.inodesFree`
    ContainerFsInodesFree,
    /// `pid.available`
    PidAvailable,
}

use NodeConditionType::{DiskPressure, MemoryPressure, PidPressure};

/// Each signal with its name, its condition, and the resource that the node is low on.
const SIGNALS: [(Signal, &str, NodeConditionType, &str); 9] = [
    (Signal::MemoryAvailable, "memory.available", MemoryPressure, "memory"),
    (Signal::AllocatableMemoryAvailable, "allocatableMemory.available", MemoryPressure, "memory"),
    (Signal::NodeFsAvailable, "nodefs.available", DiskPressure, "ephemeral-storage"),
    (Signal::NodeFsInodesFree, "nodefs.inodesFree", DiskPressure, "inodes"),
    (Signal::ImageFsAvailable, "imagefs.available", DiskPressure, "ephemeral-storage"),
    (Signal::ImageFsInodesFree, "imagefs.inodesFree", DiskPressure, "inodes"),
    (Signal::ContainerFsAvailable, "containerfs.available", DiskPressure, "ephemeral-storage"),
    (Signal::ContainerFsInodesFree, "containerfs.inodesFree", DiskPressure, "inodes"),
    (Signal::PidAvailable, "pid.available", PidPressure, "pids"),
];

impl Signal {
    fn row(self) -> &'static (Signal, &'static str, NodeConditionType, &'static str) {
        SIGNALS.iter().find(|row| row.0 == self).expect("each signal has a row")
    }

    /// The signal's name, such as `memory.available`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.row().1
    }

    /// The names of all signals.
    pub fn names() -> impl Iterator<Item = &'static str> {
        SIGNALS.iter().map(|row| row.1)
    }

    /// The node condition for pressure on this signal.
    #[must_use]
    pub fn condition(self) -> NodeConditionType {
        self.row().2
    }

    /// The name of the starved resource.
    #[must_use]
    pub fn resource(self) -> &'static str {
        self.row().3
    }

    /// Whether it is a signal of containerfs, whose thresholds are derived and not configured.
    pub(super) fn is_of_container_fs(self) -> bool {
        matches!(self, Signal::ContainerFsAvailable | Signal::ContainerFsInodesFree)
    }

    /// Finds a signal by name; `None` for one that upstream accepts but overrides.
    fn parse(name: &str) -> Result<Option<Signal>, String> {
        let Some(row) = SIGNALS.iter().find(|row| row.1 == name) else {
            let configurable = SIGNALS.iter().filter(|row| !row.0.is_of_container_fs());
            let known: Vec<&str> = configurable.map(|row| row.1).collect();
            return Err(format!("unsupported eviction signal {name:?}: use {}", known.join(", ")));
        };
        Ok((!row.0.is_of_container_fs()).then_some(row.0))
    }
}

/// An absolute quantity or a percentage of the capacity.
#[derive(Clone, Debug, PartialEq)]
pub enum ThresholdValue {
    /// Bytes, inodes or process ids.
    Quantity(Quantity),
    /// A fraction of the capacity, from 0 to 1.
    Percentage(f32),
    /// A fraction of the capacity, or of [`LARGE_DISK`] if that is less.
    CappedPercentage(f32),
}

/// The default thresholds of a larger disk are those of one with this many bytes. What a node needs
/// to keep working does not grow with its disk.
const LARGE_DISK: i64 = 100 << 30;

impl ThresholdValue {
    /// Reads `10%` or `1Gi`.
    fn parse(text: &str) -> Result<ThresholdValue, String> {
        let Some(percent) = text.strip_suffix('%') else {
            let quantity = text.parse().map_err(|why| format!("{text:?}: {why}"))?;
            return Ok(ThresholdValue::Quantity(quantity));
        };
        match percent.parse::<f32>() {
            Ok(percent) if percent.is_finite() => Ok(ThresholdValue::Percentage(percent / 100.0)),
            _ => Err(format!("{text:?} is not a percentage")),
        }
    }

    /// The absolute quantity for a given capacity.
    #[must_use]
    pub fn of(&self, capacity: i64) -> Quantity {
        match self {
            ThresholdValue::Quantity(quantity) => quantity.clone(),
            ThresholdValue::Percentage(part) => {
                Quantity::from_bytes((capacity as f64 * f64::from(*part)) as i64)
            }
            ThresholdValue::CappedPercentage(part) => {
                ThresholdValue::Percentage(*part).of(capacity.min(LARGE_DISK))
            }
        }
    }
}

/// An eviction threshold: the minimum that must stay available.
#[derive(Clone, Debug, PartialEq)]
pub struct Threshold {
    /// The eviction signal.
    pub signal: Signal,
    /// The amount that must stay available.
    pub value: ThresholdValue,
    /// How long the threshold may be crossed before eviction; zero for a hard threshold.
    pub grace_period: SignedDuration,
    /// The minimum to reclaim beyond the threshold once it was crossed.
    pub min_reclaim: Option<ThresholdValue>,
}

impl Threshold {
    /// Whether Pods are evicted at once.
    #[must_use]
    pub fn is_hard(&self) -> bool {
        self.grace_period.is_zero()
    }

    fn cap_bytes(&mut self) {
        if let ThresholdValue::Percentage(part) = self.value
            && matches!(self.signal, Signal::NodeFsAvailable | Signal::ImageFsAvailable)
        {
            self.value = ThresholdValue::CappedPercentage(part);
        }
    }

    /// The threshold that containerfs inherits from this one, if this one is of nodefs.
    pub(super) fn for_container_fs(&self) -> Option<Threshold> {
        let signal = match self.signal {
            Signal::NodeFsAvailable => Signal::ContainerFsAvailable,
            Signal::NodeFsInodesFree => Signal::ContainerFsInodesFree,
            _ => return None,
        };
        Some(Threshold { signal, ..self.clone() })
    }
}

/// The configured thresholds, as strings by signal name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ThresholdConfig {
    /// `evictionHard`
    pub hard: BTreeMap<String, String>,
    /// `evictionSoft`
    pub soft: BTreeMap<String, String>,
    /// `evictionSoftGracePeriod`
    pub soft_grace_period: BTreeMap<String, SignedDuration>,
    /// `evictionMinimumReclaim`
    pub minimum_reclaim: BTreeMap<String, String>,
}

/// The default hard eviction thresholds.
#[must_use]
pub fn default_hard() -> BTreeMap<String, String> {
    let rows = [
        ("memory.available", "100Mi"),
        ("nodefs.available", "10%"),
        ("nodefs.inodesFree", "5%"),
        ("imagefs.available", "15%"),
        ("imagefs.inodesFree", "5%"),
    ];
    rows.map(|(signal, value)| (signal.to_owned(), value.to_owned())).into()
}

impl ThresholdConfig {
    /// The configured signals that are ignored, because containerfs has derived thresholds.
    pub fn overridden(&self) -> impl Iterator<Item = &str> {
        let names = self.hard.keys().chain(self.soft.keys()).map(String::as_str);
        names.filter(|name| Signal::parse(name) == Ok(None))
    }

    /// Parses the thresholds. A hard threshold on node memory also applies to allocatable memory.
    ///
    /// # Errors
    /// If the input is invalid; the message is user-facing.
    pub fn thresholds(&self) -> Result<Vec<Threshold>, ConfigError> {
        let mut parsed = thresholds(&self.hard)?;
        if self.hard == default_hard() {
            parsed.iter_mut().for_each(Threshold::cap_bytes);
        }

        for signal in self.soft_grace_period.keys().chain(self.minimum_reclaim.keys()) {
            Signal::parse(signal)?;
        }

        for mut threshold in thresholds(&self.soft)? {
            let (_, name, ..) = *threshold.signal.row();
            let period = self.soft_grace_period.get(name).ok_or_else(|| {
                format!("grace period must be specified for the soft eviction threshold {name}")
            })?;
            threshold.grace_period = *period;
            parsed.push(threshold);
        }

        for threshold in &mut parsed {
            let (_, name, ..) = *threshold.signal.row();
            let reclaim = self.minimum_reclaim.get(name);
            threshold.min_reclaim = reclaim.map(|text| min_reclaim(text)).transpose()?;
        }

        let of_memory = parsed.iter().filter(|it| it.signal == Signal::MemoryAvailable);
        let of_pods = of_memory
            .filter(|it| it.is_hard())
            .map(|it| Threshold { signal: Signal::AllocatableMemoryAvailable, ..it.clone() });
        let of_pods: Vec<Threshold> = of_pods.collect();
        parsed.extend(of_pods);
        Ok(parsed)
    }
}

fn thresholds(statements: &BTreeMap<String, String>) -> Result<Vec<Threshold>, String> {
    let mut parsed = Vec::new();
    for (name, text) in statements {
        let signal = Signal::parse(name)?;
        // `0%` and `100%` disable a threshold.
        if ["0%", "100%"].contains(&text.as_str()) {
            continue;
        }

        let value = ThresholdValue::parse(text).map_err(|error| format!("{name}: {error}"))?;
        let is_valid = match &value {
            ThresholdValue::Quantity(quantity) => quantity.signum() > 0,
            ThresholdValue::Percentage(part) | ThresholdValue::CappedPercentage(part) => {
                (0.0..=1.0).contains(part)
            }
        };
        if !is_valid {
            let range = "a threshold must be a positive quantity, or from 0% to 100%";
            return Err(format!("{name}: {text:?}: {range}"));
        }

        parsed.extend(signal.map(|signal| Threshold {
            signal,
            value,
            grace_period: SignedDuration::ZERO,
            min_reclaim: None,
        }));
    }
    Ok(parsed)
}

fn min_reclaim(text: &str) -> Result<ThresholdValue, String> {
    let value = ThresholdValue::parse(text)?;
    match &value {
        ThresholdValue::Quantity(quantity) if quantity.signum() < 0 => {
            Err(format!("{text:?}: a minimum reclaim must not be negative"))
        }
        ThresholdValue::Percentage(part) if *part <= 0.0 => {
            Err(format!("{text:?}: a minimum reclaim in percent must be positive"))
        }
        _ => Ok(value),
    }
}
