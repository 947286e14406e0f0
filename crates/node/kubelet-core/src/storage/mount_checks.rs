//! The checks of a PersistentVolume before a Pod first mounts it.
//!
//! A Pod with `nodeName` bypasses the scheduler, so the node has to refuse a volume that is
//! elsewhere: the same path here has other data.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_cri_core::{ContainerStatus, PodSandboxStatus};
use knarr_json_core::{Value, from_value};
use knarr_pod_api_core::storage;
use knarr_typed_core::Pod;
use knarr_views_core::{Node, PersistentVolume};

use crate::error::SpecError;
use crate::pod::{containers, used_volumes};
use crate::storage::sources::Sources;
use crate::storage::volumes::{claimed_volume, mount_options};

/// The names of the volumes that a Pod got earlier, perhaps from another kubelet. They are not
/// checked again: a failure would end the Pod's probes and restarts.
pub fn mounted_before(
    pod: &Pod,
    sandboxes: &[PodSandboxStatus],
    created: &[ContainerStatus],
) -> BTreeSet<String> {
    // A sandbox is created after the volumes are set up. An ephemeral container can add one later.
    let Some(spec) = pod.spec.as_ref().filter(|_| !sandboxes.is_empty()) else {
        return BTreeSet::new();
    };
    let is_new = |name: &str| {
        spec.ephemeral_containers.iter().flatten().any(|container| container.name == name)
            && !created.iter().any(|container| container.metadata.name == name)
    };

    let mut names = BTreeSet::new();
    for container in containers(pod).filter(|container| !is_new(&container.name)) {
        names.extend(container.volume_mounts.iter().flatten().map(|it| it.name.clone()));
        names.extend(container.volume_devices.iter().flatten().map(|it| it.name.clone()));
    }
    names
}

/// The PersistentVolumes that a Pod is about to mount for the first time, by its names for them.
pub struct NewVolumes<'a>(BTreeMap<&'a str, PersistentVolume<'a>>);

impl<'a> NewVolumes<'a> {
    /// Leaves out the volumes in `mounted`, and claims whose volume is not known yet.
    pub fn new(pod: &'a Pod, sources: &'a Sources, mounted: &BTreeSet<String>) -> Self {
        let new = used_volumes(pod).filter(|volume| !mounted.contains(&volume.name));
        let claimed = new.filter_map(|volume| {
            Some((volume.name.as_str(), claimed_volume(pod, volume, sources)?))
        });
        Self(claimed.collect())
    }

    /// Whether the Pod's volume of this name is one of them.
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// The names of their PersistentVolumes.
    pub fn names(&self) -> impl Iterator<Item = &'a str> {
        self.0.values().map(|volume| volume.metadata().name())
    }

    /// Whether [`Self::check`] reads the Node.
    pub fn needs_node(&self) -> bool {
        self.0.values().any(|volume| volume.spec().node_affinity().required().is_set())
    }

    /// Checks that each can be mounted on a Node.
    ///
    /// # Errors
    /// Upstream's message for a FailedMount Event.
    pub fn check(&self, node: &Value) -> Result<(), SpecError> {
        self.0
            .values()
            .try_for_each(|volume| check_volume(*volume, Node(node)))
            .map_err(SpecError::from)
    }

    /// A warning for each `local` volume with mount options that have no effect.
    pub fn warnings(&self) -> Vec<String> {
        let local = self.0.values().copied().filter(|volume| volume.spec().local().is_set());
        let warning = |volume: PersistentVolume<'_>| {
            let ignored = Vec::from_iter(mount_options(volume).filter(|option| *option != "ro"));
            let (name, options) = (volume.metadata().name(), ignored.join(","));
            (!ignored.is_empty()).then(|| {
                format!(
                    "PersistentVolume {name} has the mount options {options}, but a local volume \
                     supports only ro; set the others on the node's mount of its disk"
                )
            })
        };
        local.filter_map(warning).collect()
    }
}

fn check_volume(volume: PersistentVolume<'_>, node: Node<'_>) -> Result<(), String> {
    let is_block = volume.is_block();
    let operation = if is_block { "MapVolume" } else { "MountVolume" };
    let failure = |check: &str, cause: &str| {
        format!(
            "{operation}.{check} check failed for volume {:?} : {cause}",
            volume.metadata().name()
        )
    };

    let parsed: storage::PersistentVolume = from_value(volume.json().clone())
        .map_err(|error| failure("NodeAffinity", &format!("invalid volume: {error}")))?;
    let label = |key: &str| node.metadata().label(key);
    if !parsed.node_affinity.matches(node.metadata().name(), label) {
        return Err(failure("NodeAffinity", "no matching NodeSelectorTerms"));
    }

    if !is_block && volume.spec().host_path().is_set() && mount_options(volume).next().is_some() {
        let cause = "mount options are not supported for this volume type";
        return Err(failure("MountOptionSupport", cause));
    }
    Ok(())
}
