//! Local volumes that hold more than their claims request, on a disk below its eviction threshold.
//!
//! Most file systems do not enforce a claim's size, and an eviction frees nothing of a volume. So
//! the Pods that can write to such a volume are stopped, and its excess is *tolerated*: it counts
//! as free for everyone else, up to half of the threshold. Below that, the node protects itself as
//! from any other shortage.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;
use knarr_typed_core::Pod;

use crate::node::eviction::{
    Cause, DISK_PRESSURE_TAINT, Eviction, IMMEDIATE_GRACE_SECONDS, Observation, Threshold,
    is_cleanup_pod, is_critical,
};
use crate::pod::used_volumes;
use crate::storage::kept_volumes::eviction_reserve;

/// An excess or a growth of up to this many bytes does not count.
const SLACK: i64 = 1 << 20;
/// While kept volumes take this many times a volume's excess, they give way instead.
const KEPT_FACTOR: i64 = 10;

/// The excess of a disk that was not measured. If it runs low, nobody pays for that before the next
/// survey has found the cause.
const UNKNOWN: i64 = i64::MAX;

/// A volume's claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// Its name.
    pub name: String,
    /// The volume's capacity, in bytes.
    pub size: i64,
}

/// A volume on a disk that is low.
#[derive(Clone, Debug)]
pub struct MeasuredVolume {
    /// The PersistentVolume's name.
    pub name: String,
    /// `None` if it is unknown. A node can read only the volumes of its Pods.
    pub claim: Option<Claim>,
    /// The bytes that it holds; `None` if measuring them has failed.
    pub used: Option<i64>,
}

/// A disk with local volumes.
#[derive(Clone, Debug)]
pub enum Disk {
    /// It is above its threshold, so its volumes are not measured.
    Roomy,
    /// It is below its threshold.
    Low {
        /// Those that are not kept.
        volumes: Vec<MeasuredVolume>,
        /// The bytes of the kept ones.
        kept: i64,
    },
}

#[derive(Clone, Debug)]
struct Overgrown {
    claim: Claim,
    used: i64,
    /// Its least size since its writers were stopped; `None` while they are stopping.
    least: Option<i64>,
    has_grown: bool,
}

/// The result of the last survey of the node's disks.
#[derive(Clone, Debug, Default)]
pub struct Overgrowth {
    /// The excess of each disk that has volumes, by device number; `None` before the first survey.
    excess: Option<BTreeMap<u64, i64>>,
    volumes: BTreeMap<String, Overgrown>,
    /// The disks on which a volume was mounted since the last survey, which may have missed them.
    mounted: BTreeSet<u64>,
}

impl Overgrowth {
    /// Records that a Pod gets a volume on a disk, which may be that disk's first.
    pub fn note_mount(&mut self, device: u64) {
        self.mounted.insert(device);
        if let Some(excess) = &mut self.excess {
            excess.entry(device).or_insert(UNKNOWN);
        }
    }

    /// Replaces the survey. `disks` are by device number.
    pub fn update(&mut self, disks: BTreeMap<u64, Disk>) {
        let earlier = core::mem::take(&mut self.volumes);
        let mounted = core::mem::take(&mut self.mounted);
        let mut excess = BTreeMap::from_iter(mounted.into_iter().map(|device| (device, UNKNOWN)));

        for (device, disk) in disks {
            let Disk::Low { volumes, kept } = disk else {
                excess.insert(device, UNKNOWN);
                continue;
            };

            let mut total = 0_i64;
            for volume in volumes {
                let found = Overgrown::of(&volume, earlier.get(&volume.name));
                if found.is_none() && volume.used.is_none() {
                    total = UNKNOWN;
                }
                if let Some(found) = found.filter(|it| it.excess() > SLACK.max(kept / KEPT_FACTOR))
                {
                    total = total.saturating_add(found.excess());
                    self.volumes.insert(volume.name, found);
                }
            }
            excess.insert(device, total);
        }
        self.excess = Some(excess);
    }

    /// A disk's bytes, with the tolerated excess counted as free.
    pub fn tolerate(
        &self,
        thresholds: &[Threshold],
        device: u64,
        seen: Observation,
    ) -> Observation {
        let threshold = eviction_reserve(thresholds, seen, None).bytes;
        if seen.available >= threshold {
            return seen;
        }

        let of_disk = |excess: &BTreeMap<u64, i64>| excess.get(&device).copied().unwrap_or(0);
        let excess = self.excess.as_ref().map_or(UNKNOWN, of_disk);
        Observation { available: seen.available + excess.min(threshold / 2), ..seen }
    }

    /// Why a Pod may not mount a PersistentVolume, as the message of a FailedMount Event.
    pub fn refusal(&self, pod: &Pod, volume: &str) -> Option<String> {
        let overgrown = self.volumes.get(volume)?;
        (overgrown.is_writer(pod) && !is_cleanup_pod(pod)).then(|| {
            format!("MountVolume.SetUp failed for volume {volume:?} : {}", overgrown.message())
        })
    }

    /// A Pod's eviction, if it can write to an overgrown volume. `has_mounted` takes the name of a
    /// PersistentVolume. A cleanup Pod stays while the volume does not grow.
    pub fn eviction(&self, pod: &Pod, has_mounted: impl Fn(&str) -> bool) -> Option<Eviction> {
        let (_, overgrown) = self.volumes.iter().find(|(name, volume)| {
            has_mounted(name) && volume.is_writer(pod) && (volume.has_grown || !is_cleanup_pod(pod))
        })?;
        Some(Eviction {
            message: overgrown.message(),
            grace_seconds: IMMEDIATE_GRACE_SECONDS,
            cause: Cause::NodePressure,
        })
    }
}

impl Overgrown {
    /// `None` if its claim or its size is unknown.
    fn of(volume: &MeasuredVolume, earlier: Option<&Self>) -> Option<Self> {
        let claim = volume.claim.clone()?;
        let used = volume.used.or(earlier.map(|it| it.used))?;

        let least = earlier.map(|it| it.least.map_or(used, |least| least.min(used)));
        let has_grown = least.is_some_and(|least| used - least > SLACK);
        Some(Self { claim, used, least: least.filter(|_| !has_grown), has_grown })
    }

    fn excess(&self) -> i64 {
        self.used.saturating_sub(self.claim.size)
    }

    /// Whether a Pod that has this volume may be stopped for it.
    fn is_writer(&self, pod: &Pod) -> bool {
        let claims = used_volumes(pod).filter_map(|volume| volume.persistent_volume_claim.as_ref());
        let of_claim = claims.filter(|source| source.claim_name == self.claim.name);
        let is_read_only = of_claim.map(|source| source.read_only == Some(true)).min();
        is_read_only != Some(true) && !is_critical(pod)
    }

    fn message(&self) -> String {
        format!(
            "The node's disk is low, and a volume exceeds its claim: {} requests {} and holds \
             {}Mi; expand the claim, or delete files in a Pod that has no controller and \
             tolerates {DISK_PRESSURE_TAINT}",
            self.claim.name,
            Quantity::from_bytes(self.claim.size),
            self.used >> 20,
        )
    }
}

#[cfg(test)]
mod tests {
    use knarr_json_core::{Value, from_value, json};

    use super::*;
    use crate::node::eviction::{NodeConditionType, ThresholdConfig, admit};

    const DEVICE: u64 = 1;
    const MI: i64 = 1 << 20;

    /// A survey that finds the volume `pv` of the claim `data`, which requests 10Mi.
    fn survey(state: &mut Overgrowth, used: i64, kept: i64) {
        let claim = Some(Claim { name: "data".into(), size: 10 * MI });
        let volumes = [MeasuredVolume { name: "pv".into(), claim, used: Some(used * MI) }].into();
        state.update([(DEVICE, Disk::Low { volumes, kept: kept * MI })].into());
    }

    fn pod(edit: impl FnOnce(&mut Value)) -> Pod {
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
            "containers": [{"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]}});
        edit(&mut pod);
        from_value(pod).unwrap()
    }

    fn add_toleration(pod: &mut Value) {
        pod["spec"]["tolerations"] = json!([{"key": DISK_PRESSURE_TAINT, "operator": "Exists"}]);
    }

    fn is_stopped(state: &Overgrowth, pod: &Pod) -> bool {
        state.eviction(pod, |name| name == "pv").is_some()
    }

    #[test]
    fn only_the_writers_of_an_overgrown_volume_are_stopped_and_held() {
        let mut state = Overgrowth::default();
        let writer = pod(|_| {});
        survey(&mut state, 11, 0);
        assert!(!is_stopped(&state, &writer) && state.refusal(&writer, "pv").is_none());

        survey(&mut state, 50, 0);
        assert!(is_stopped(&state, &writer));
        assert!(
            state.refusal(&writer, "pv").unwrap().contains("data requests 10Mi and holds 50Mi")
        );
        assert!(state.eviction(&writer, |_| false).is_none());
        assert!(state.refusal(&writer, "other").is_none());

        let reader =
            pod(|it| it["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = true.into());
        assert!(!is_stopped(&state, &reader) && state.refusal(&reader, "pv").is_none());

        state.update([(DEVICE, Disk::Roomy)].into());
        assert!(state.refusal(&writer, "pv").is_none());
    }

    #[test]
    fn failed_measurement_frees_no_writer_and_costs_nobody_else() {
        let fail = |state: &mut Overgrowth| {
            let claim = Some(Claim { name: "data".into(), size: 10 * MI });
            let volumes = [MeasuredVolume { name: "pv".into(), claim, used: None }].into();
            state.update([(DEVICE, Disk::Low { volumes, kept: 0 })].into());
        };

        let mut state = Overgrowth::default();
        fail(&mut state);
        assert_eq!(state.excess, Some([(DEVICE, UNKNOWN)].into()));
        assert!(!is_stopped(&state, &pod(|_| {})));

        survey(&mut state, 50, 0);
        fail(&mut state);
        assert!(is_stopped(&state, &pod(|_| {})));
    }

    #[test]
    fn far_larger_kept_volumes_give_way_first() {
        let mut state = Overgrowth::default();
        let stopped = [399, 400].map(|kept| {
            survey(&mut state, 50, kept);
            is_stopped(&state, &pod(|_| {}))
        });
        assert_eq!(stopped, [true, false]);
    }

    #[test]
    fn cleanup_pod_runs_until_the_volume_grows() {
        let mut state = Overgrowth::default();
        let cleanup = pod(add_toleration);
        // The writer adds 10Mi before it has stopped.
        let stopped = [50, 60, 40, 41, 42].map(|used| {
            survey(&mut state, used, 0);
            is_stopped(&state, &cleanup)
        });
        assert_eq!(stopped, [false, false, false, false, true]);

        let replica = pod(|it| {
            add_toleration(it);
            it["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1",
                "kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true}]);
        });
        let pressure = BTreeSet::from([NodeConditionType::DiskPressure]);
        assert!(state.refusal(&cleanup, "pv").is_none() && admit(&cleanup, &pressure).is_ok());
        assert!(state.refusal(&replica, "pv").is_some() && admit(&replica, &pressure).is_err());
    }

    #[test]
    fn excess_counts_as_free_up_to_half_of_the_threshold() {
        let hard = [("nodefs.available".into(), "100Mi".into())].into();
        let thresholds = ThresholdConfig { hard, ..Default::default() }.thresholds().unwrap();
        let free = |state: &Overgrowth, device, available: i64| {
            let seen = Observation { available: available * MI, capacity: 1000 * MI };
            state.tolerate(&thresholds, device, seen).available / MI
        };

        let mut state = Overgrowth::default();
        assert_eq!([free(&state, DEVICE, 100), free(&state, DEVICE, 90)], [100, 140]);
        survey(&mut state, 30, 0);
        assert_eq!([free(&state, DEVICE, 90), free(&state, 2, 90)], [110, 90]);
        survey(&mut state, 800, 0);
        assert_eq!(free(&state, DEVICE, 40), 90);

        // The first survey has begun before the disk got its volume.
        state.note_mount(2);
        let after_surveys = [(); 3].map(|()| {
            let tolerated = free(&state, 2, 90);
            survey(&mut state, 800, 0);
            tolerated
        });
        assert_eq!(after_surveys, [140, 140, 90]);
    }
}
