//! When a node gives up the local volumes that are kept after their claims' deletion.
//!
//! They go at the eviction thresholds: each time the oldest of the namespace that holds the most.
//! Until then their space counts as free, so no claim or snapshot is refused because of them, and a
//! mere request purges nothing.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;

use jiff::{SignedDuration, Timestamp};

use crate::node::eviction::{DiskUse, Observation, Signal, Threshold};

/// Volumes are spared while they would together free at most this percentage of a deficit.
const NEGLIGIBLE_PERCENT: i64 = 1;
/// A Node's annotation, from its kubelet: `true` while the disk of its volume directory
/// [is low](is_low), so that all but tiny volumes are given up as soon as they are kept.
pub const NODE_LOW_ON_SPACE: &str = "local-path.knarr.io/low-on-space";
/// How long evictions wait for kept volumes to go, which needs the control plane.
const EVICTION_DELAY: SignedDuration = SignedDuration::from_secs(90);
/// How long a file system may take to report the space of removed files, as Btrfs does.
const SETTLING: SignedDuration = SignedDuration::from_secs(30);

/// A kept volume that has a directory.
#[derive(Clone, Debug)]
pub struct KeptVolume {
    /// The PersistentVolume's name.
    pub name: String,
    /// Equal for the volumes of one namespace.
    pub holder: usize,
    /// The device number of its file system.
    pub device: u64,
    /// The [`deficit`] of that file system.
    pub deficit: DiskUse,
    /// `None` if it cannot be measured.
    pub usage: Option<DiskUse>,
}

/// The free bytes and inodes below which a disk causes evictions.
pub fn eviction_reserve(
    thresholds: &[Threshold],
    bytes: Observation,
    inodes: Option<Observation>,
) -> DiskUse {
    let highest = |seen: Observation, signals: [Signal; 2]| {
        let relevant = thresholds.iter().filter(|threshold| signals.contains(&threshold.signal));
        relevant.map(|threshold| threshold.value.of(seen.capacity).value()).max().unwrap_or(0)
    };

    let inode_signals = [Signal::NodeFsInodesFree, Signal::ImageFsInodesFree];
    DiskUse {
        bytes: highest(bytes, [Signal::NodeFsAvailable, Signal::ImageFsAvailable]),
        inodes: inodes.map_or(0, |seen| highest(seen, inode_signals)),
    }
}

/// The bytes and inodes that a file system lacks to be clear of the thresholds.
pub fn deficit(
    thresholds: &[Threshold],
    bytes: Observation,
    inodes: Option<Observation>,
) -> DiskUse {
    let least = eviction_reserve(thresholds, bytes, inodes);
    DiskUse {
        bytes: least.bytes.saturating_sub(bytes.available).max(0),
        inodes: inodes.map_or(0, |seen| least.inodes.saturating_sub(seen.available).max(0)),
    }
}

/// The bytes and inodes that a copy must leave free, so that it causes no [`deficit`].
pub fn reserve(
    thresholds: &[Threshold],
    bytes: Observation,
    inodes: Option<Observation>,
) -> DiskUse {
    // Pods keep writing while the copy exists.
    let margin =
        DiskUse { bytes: bytes.capacity / 100, inodes: inodes.map_or(0, |it| it.capacity / 100) };
    eviction_reserve(thresholds, bytes, inodes).plus(margin)
}

/// Whether a [`deficit`] calls for giving up volumes.
pub fn is_low(deficit: DiskUse) -> bool {
    deficit.bytes > 0 || deficit.inodes > 0
}

/// Selects the volumes to give up.
#[derive(Debug, Default)]
pub struct Selector {
    selected: Vec<String>,
    /// When a selected volume was last found to be gone.
    removed_at: Option<Timestamp>,
}

impl Selector {
    /// The volumes of each file system that cover its deficit. `volumes` are oldest first.
    pub fn select(&mut self, volumes: &[KeptVolume], now: Timestamp) -> &[String] {
        let exists = |name: &String| volumes.iter().any(|volume| volume.name == *name);
        if !self.selected.iter().all(exists) {
            self.removed_at = Some(now);
        }

        let mut selected = covering(&largest_holder_first(volumes));
        if self.removed_at.is_some_and(|at| now.duration_since(at).abs() < SETTLING) {
            selected.retain(|name| self.selected.contains(name));
        }
        self.selected = selected;
        &self.selected
    }
}

/// The order in which volumes go, if each is the oldest of the holder that then has the most.
fn largest_holder_first(volumes: &[KeptVolume]) -> Vec<KeptVolume> {
    let mut held = BTreeMap::new();
    let mut ranked = Vec::new();

    // When a volume's turn comes, its holder has it and the newer ones.
    for (index, volume) in volumes.iter().enumerate().rev() {
        let lacks_bytes = volume.deficit.bytes > 0;
        let size = volume.usage.map(|usage| if lacks_bytes { usage.bytes } else { usage.inodes });
        let total: &mut i64 = held.entry((volume.device, volume.holder)).or_default();
        *total = total.saturating_add(size.unwrap_or(i64::MAX));
        ranked.push((Reverse(*total), index));
    }

    ranked.sort_unstable();
    ranked.into_iter().map(|(_, index)| volumes[index].clone()).collect()
}

/// What is left to free on one disk.
struct Shortfall {
    deficit: DiskUse,
    /// The small volumes that were passed over, and their usage.
    spared: Vec<String>,
    spared_usage: DiskUse,
}

fn covering(volumes: &[KeptVolume]) -> Vec<String> {
    let mut disks = BTreeMap::new();
    let mut names = Vec::new();

    for volume in volumes {
        let disk = disks.entry(volume.device).or_insert_with(|| Shortfall {
            deficit: volume.deficit,
            spared: Vec::new(),
            spared_usage: DiskUse::default(),
        });
        if !is_low(disk.deficit) {
            continue;
        }

        let with_this = volume.usage.map(|usage| usage.plus(disk.spared_usage));
        if let Some(total) = with_this.filter(|total| is_negligible(*total, volume.deficit)) {
            disk.spared.push(volume.name.clone());
            disk.spared_usage = total;
        } else if !is_low(remaining(disk.deficit, disk.spared_usage)) {
            // The earlier ones are enough after all, so this one stays.
            names.append(&mut disk.spared);
            disk.deficit = DiskUse::default();
        } else {
            // A volume of unknown size may be enough, so later ones wait until it is gone.
            disk.deficit = remaining(disk.deficit, volume.usage.unwrap_or(disk.deficit));
            names.push(volume.name.clone());
        }
    }
    names
}

fn remaining(deficit: DiskUse, freed: DiskUse) -> DiskUse {
    DiskUse {
        bytes: deficit.bytes.saturating_sub(freed.bytes),
        inodes: deficit.inodes.saturating_sub(freed.inodes),
    }
}

/// Whether freeing `usage` would help with neither the bytes nor the inodes that are lacking.
fn is_negligible(usage: DiskUse, deficit: DiskUse) -> bool {
    let is_small =
        |used: i64, lacking: i64| lacking == 0 || used <= lacking / 100 * NEGLIGIBLE_PERCENT;
    is_small(usage.bytes, deficit.bytes) && is_small(usage.inodes, deficit.inodes)
}

/// Limits the time for which the eviction manager counts kept volumes as free space.
#[derive(Debug, Default)]
pub struct EvictionDelay {
    low_since: Option<Timestamp>,
}

impl EvictionDelay {
    /// Whether they count now, given the [`deficit`] of the eviction manager's file systems.
    pub fn applies(&mut self, deficit: DiskUse, now: Timestamp) -> bool {
        self.low_since = is_low(deficit).then_some(self.low_since.unwrap_or(now));
        self.low_since.is_some_and(|since| now.duration_since(since).abs() < EVICTION_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::eviction::{ThresholdConfig, default_hard};

    fn bytes(bytes: i64) -> DiskUse {
        DiskUse { bytes, inodes: 0 }
    }

    fn volume(name: &str, device: u64, deficit: i64, usage: Option<i64>) -> KeptVolume {
        let usage = usage.map(bytes);
        KeptVolume { name: name.into(), holder: 0, device, deficit: bytes(deficit), usage }
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn disk_is_low_at_the_highest_threshold() {
        let config = ThresholdConfig { hard: default_hard(), ..ThresholdConfig::default() };
        let thresholds = config.thresholds().unwrap();
        let free = |available| Observation { available, capacity: 1000 };
        let check = |bytes, inodes| is_low(deficit(&thresholds, free(bytes), Some(free(inodes))));

        assert_eq!([check(150, 50), check(149, 50), check(150, 49)], [false, true, true]);
    }

    #[test]
    fn only_the_default_thresholds_are_capped_on_a_large_disk() {
        let gibibytes = |hard| {
            let thresholds = ThresholdConfig { hard, ..ThresholdConfig::default() }.thresholds();
            let disk = Observation { available: 0, capacity: 2000 << 30 };
            eviction_reserve(&thresholds.unwrap(), disk, None).bytes >> 30
        };
        assert_eq!(gibibytes(default_hard()), 15);
        assert_eq!(gibibytes([("nodefs.available".into(), "10%".into())].into()), 200);
    }

    #[test]
    fn largest_holder_gives_way_first() {
        let selected = |deficit| {
            let sizes = [("a1", 0, 30), ("b1", 1, 20), ("b2", 1, 20), ("b3", 1, 20)];
            let volumes = sizes.map(|(name, holder, size)| KeptVolume {
                holder,
                ..volume(name, 1, deficit, Some(size))
            });
            Selector::default().select(&volumes, at(0)).join(" ")
        };
        assert_eq!([20, 40, 41].map(selected), ["b1", "b1 b2", "b1 b2 a1"]);
    }

    #[test]
    fn only_the_oldest_volumes_of_a_low_disk_are_given_up() {
        let volumes = [
            volume("roomy", 1, 0, Some(9)),
            volume("oldest", 2, 10, Some(6)),
            volume("unmeasured", 3, 10, None),
            volume("older", 2, 10, Some(6)),
            volume("new", 2, 10, Some(6)),
            volume("newest", 3, 10, Some(6)),
        ];
        assert_eq!(covering(&volumes), ["oldest", "unmeasured", "older"]);
    }

    #[test]
    fn volumes_whose_removal_cannot_help_are_spared() {
        let sized = |name, usage| volume(name, 1, 1000, Some(usage));
        assert!(covering(&[sized("a", 4), sized("b", 6)]).is_empty());

        let volumes = [sized("a", 6), sized("large", 500), sized("b", 6), sized("c", 4)];
        assert_eq!(covering(&volumes), ["large", "b"]);

        let volumes = [sized("a", 10), sized("large", 995), sized("newest", 50_000)];
        assert_eq!(covering(&volumes), ["large", "a"]);

        let many_files = KeptVolume {
            deficit: DiskUse { bytes: 1000, inodes: 100 },
            usage: Some(DiskUse { bytes: 1, inodes: 50 }),
            ..sized("files", 1)
        };
        assert_eq!(covering(&[many_files]), ["files"]);
    }

    #[test]
    fn next_volume_waits_until_freed_space_is_reported() {
        let volumes = [volume("a", 1, 5, Some(6)), volume("b", 1, 5, Some(6))];
        let mut selector = Selector::default();

        assert_eq!(selector.select(&volumes, at(0)), ["a"]);
        assert!(selector.select(&volumes[1..], at(1)).is_empty());
        assert_eq!(selector.select(&volumes[1..], at(31)), ["b"]);
    }

    #[test]
    fn evictions_wait_only_at_the_start_of_a_shortage() {
        let mut delay = EvictionDelay::default();
        let rounds = [(1, 0), (1, 80), (1, 90), (0, 100), (1, 110)];
        let applies = rounds.map(|(deficit, second)| delay.applies(bytes(deficit), at(second)));
        assert_eq!(applies, [true, true, false, false, true]);
    }
}
