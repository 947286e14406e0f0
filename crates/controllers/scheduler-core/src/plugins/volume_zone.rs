//! VolumeZone: filters nodes by the zone and region labels of a Pod's PersistentVolumes.

use alloc::format;

use knarr_pod_api_core::storage::PersistentVolume;

use crate::framework::{ClusterEvent, CycleState, Plugin, QueueingHint, Status};
use crate::node_info::{Node, NodeInfo};
use crate::pod_info::PodInfo;

pub(super) const PLUGIN: Plugin = Plugin {
    pre_filter: Some(|state| check(state).map(|()| None)),
    cluster_filter: Some(filter),
    skips: |state| state.pod.claims.is_empty(),
    queueing_hint,
    ..Plugin::new("VolumeZone")
};

/// The topology labels of volumes, each with the equivalent node label.
const LABELS: [(&str, &str); 4] = [
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("topology.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("topology.kubernetes.io/region", "topology.kubernetes.io/region"),
];

/// The names of the PersistentVolumes that the Pod's claims are bound to.
fn volumes<'a>(state: &CycleState<'a>) -> impl Iterator<Item = &'a str> {
    let claims = &state.cache.listers.claims;
    let claims = state.pod.claim_keys().filter_map(|key| claims.get(&key));
    claims.map(|claim| &*claim.volume).filter(|volume| !volume.is_empty())
}

fn check(state: &CycleState<'_>) -> Result<(), Status> {
    match volumes(state).find(|volume| state.cache.listers.volumes.get(*volume).is_none()) {
        Some(volume) => Err(Status::unresolvable(format!("persistentvolume {volume:?} not found"))),
        None => Ok(()),
    }
}

/// Whether a volume's topology matches a node. A label may have several values, separated by `__`.
/// As upstream, a label with an empty value among them does not count.
fn matches_topology(volume: &PersistentVolume, node: &Node) -> bool {
    LABELS.into_iter().all(|(label, of_node)| {
        let values =
            volume.labels.get(label).filter(|values| !values.split("__").any(str::is_empty));
        let value = node.label(label).or_else(|| node.label(of_node));
        values.is_none_or(|values| {
            value.is_some_and(|value| values.split("__").any(|one| one.trim() == value))
        })
    })
}

fn filter(state: &CycleState<'_>, node: &NodeInfo) -> Result<(), Status> {
    let node = &*node.node;
    let mut found = volumes(state).filter_map(|name| state.cache.listers.volumes.get(name));
    // A node without zone labels passes, as in a cluster without zones.
    if state.pod.claims.is_empty()
        || LABELS.into_iter().all(|(label, _)| node.label(label).is_none())
        || found.all(|volume| matches_topology(volume, node))
    {
        return Ok(());
    }
    Err(Status::unresolvable("node(s) had no available volume zone"))
}

fn queueing_hint(pod: &PodInfo, event: &ClusterEvent<'_>) -> QueueingHint {
    QueueingHint::queue_if(match event {
        ClusterEvent::NodeAdd(_) => true,
        ClusterEvent::NodeUpdate { old, new } => !old.labels().eq(new.labels()),
        ClusterEvent::VolumeUpdate(claim) => {
            claim.is_none_or(|claim| pod.claims.iter().any(|name| name == claim))
        }
        _ => false,
    })
}
