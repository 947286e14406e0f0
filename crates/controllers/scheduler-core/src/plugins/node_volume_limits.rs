//! NodeVolumeLimits: enforces each CSI driver's limit of attached volumes per node, and keeps Pods
//! from nodes that lack a driver with `preventPodSchedulingIfMissing`.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};

use knarr_api_core::{Feature, ObjectKey};

use crate::framework::{ClusterEvent, CycleState, Plugin, QueueingHint, Status};
use crate::listers::Listers;
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;

pub(super) const PLUGIN: Plugin = Plugin {
    cluster_filter: Some(filter),
    skips: |state| state.pod.claims.is_empty(),
    queueing_hint,
    ..Plugin::new("NodeVolumeLimits")
};

/// The driver and the handle of a claim's volume. An unbound claim counts as one future volume.
fn volume(listers: &Listers, key: &ObjectKey) -> Option<(String, String)> {
    let claim = listers.claims.get(key)?;
    if let Some(volume) = listers.volumes.get(&*claim.volume) {
        let csi = volume.csi.as_ref()?;
        return Some((csi.driver.to_string(), csi.volume_handle.to_string()));
    }
    let class = listers.classes.get(claim.class.as_deref().unwrap_or_default())?;
    Some((class.provisioner.to_string(), key.to_string()))
}

/// A driver of the Pod's volumes that must be registered on the node, and is not.
fn missing_driver(state: &CycleState<'_>, node: &NodeInfo) -> Option<String> {
    let listers = &state.cache.listers;
    let is_required = |name: &String| {
        listers.csi_drivers.get(name).is_some_and(|driver| driver.prevents_scheduling_if_missing)
    };
    let csi_node = listers.csi_nodes.get(&*node.node.name);
    let is_registered = |name: &String| csi_node.is_some_and(|node| node.drivers.contains(name));

    let volumes = state.pod.claim_keys().filter_map(|key| volume(listers, &key));
    let mut drivers = volumes.map(|(driver, _handle)| driver);
    drivers.find(|driver| is_required(driver) && !is_registered(driver))
}

fn filter(state: &CycleState<'_>, node: &NodeInfo) -> Result<(), Status> {
    if state.pod.claims.is_empty() {
        return Ok(());
    }
    if state.cache.features.has(Feature::VolumeLimitScaling)
        && let Some(driver) = missing_driver(state, node)
    {
        let message = format!("{driver} CSI driver is not installed on the node");
        return Err(Status::unschedulable(message));
    }

    let listers = &state.cache.listers;
    let limits = listers.csi_nodes.get(&*node.node.name).map(|node| &node.volume_limits);
    let Some(limits) = limits.filter(|limits| !limits.is_empty()) else { return Ok(()) };

    let in_use: BTreeSet<_> = node.claims.iter().filter_map(|key| volume(listers, key)).collect();
    let wanted = state.pod.claim_keys().filter_map(|key| volume(listers, &key));
    let new: BTreeSet<_> = wanted.filter(|volume| !in_use.contains(volume)).collect();

    // A volume stays attached for a while after its last Pod is gone.
    let mut attached = in_use;
    for (driver, name) in listers.attachments.on_node(&node.node.name) {
        if let Some(csi) = listers.volumes.get(name).and_then(|volume| volume.csi.as_ref()) {
            attached.insert((driver.to_string(), csi.volume_handle.to_string()));
        }
    }

    for (driver, limit) in limits {
        let added = count_of_driver(&new, driver);
        if added > 0 && count_of_driver(&attached, driver) + added > *limit {
            return Err(Status::unschedulable("node(s) exceed max volume count"));
        }
    }
    Ok(())
}

fn count_of_driver(volumes: &BTreeSet<(String, String)>, wanted: &str) -> usize {
    volumes.iter().filter(|(driver, _handle)| driver == wanted).count()
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    QueueingHint::queue_if(match event {
        ClusterEvent::AssignedPodDelete(other) => !other.claims.is_empty(),
        // The watch may show a CSINode before its Node.
        ClusterEvent::NodeAdd(_) => true,
        ClusterEvent::VolumeAttachmentDelete => true,
        ClusterEvent::VolumeUpdate(claim) => {
            claim.is_none_or(|claim| pod.claims.iter().any(|name| name == claim))
        }
        _ => false,
    })
}
