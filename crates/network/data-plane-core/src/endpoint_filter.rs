//! Removes the endpoints whose address this node has since given to another Pod.
//!
//! EndpointSlices do not change while the API is away, but the kubelet still replaces sandboxes and
//! starts static Pods. Pods are compared by name, because a static Pod's mirror has another UID.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use bytes::Bytes;
use knarr_json_core::Value;
use knarr_reconcile_core::{Change, or_default};
use serde::Deserialize;

use crate::LocalPods;

#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default)]
struct Name {
    namespace: String,
    name: String,
}

#[derive(Deserialize)]
struct Named {
    metadata: Name,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawSlice {
    #[serde(deserialize_with = "or_default")]
    endpoints: Vec<RawEndpoint>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RawEndpoint {
    addresses: Vec<String>,
    node_name: Option<String>,
    target_ref: Option<Target>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Target {
    kind: String,
    namespace: String,
    name: String,
}

/// A slice with endpoints on this node.
#[derive(Debug)]
struct LocalSlice {
    object: Bytes,
    revision: u64,
    /// Each with its position in the slice.
    endpoints: Vec<(usize, IpAddr, Name)>,
    /// The positions that are removed, in ascending order.
    removed: Vec<usize>,
}

/// Sits between a watch of EndpointSlices and its cache.
#[derive(Debug)]
pub struct EndpointFilter {
    node_name: String,
    owners: BTreeMap<IpAddr, Name>,
    slices: BTreeMap<Name, LocalSlice>,
}

impl EndpointFilter {
    /// A filter that knows no Pods yet.
    pub fn new(node_name: &str) -> Self {
        Self { node_name: node_name.into(), owners: BTreeMap::new(), slices: BTreeMap::new() }
    }

    /// Filters a watch event. An object that cannot be decoded is left for the cache to report.
    pub fn handle(&mut self, change: Change) -> Change {
        let (Change::Put(object, revision) | Change::Deleted(object, revision)) = &change else {
            if matches!(change, Change::Restarted(_)) {
                self.slices.clear();
            }
            return change;
        };
        let Ok(Named { metadata }) = serde_json::from_slice(object) else { return change };
        self.slices.remove(&metadata);

        let endpoints = self.local_endpoints(object);
        if endpoints.is_empty() || matches!(change, Change::Deleted(..)) {
            return change;
        }

        // A received object is a slice of a read buffer, and would keep all of it alive.
        let object = Bytes::copy_from_slice(object);
        let slice = LocalSlice { object, revision: *revision, endpoints, removed: Vec::new() };
        self.slices.entry(metadata).or_insert(slice).review(&self.owners).unwrap_or(change)
    }

    /// Returns the events for the slices that now lose or regain an endpoint.
    pub fn set_pods(&mut self, pods: &LocalPods) -> Vec<Change> {
        // A kubelet that has just started knows only some of its Pods.
        let reused: Vec<IpAddr> = self.slices.values().flat_map(LocalSlice::reused).collect();
        self.owners.retain(|address, _| reused.contains(address));

        for pod in pods.0.values() {
            let name = || Name { namespace: pod.namespace.clone(), name: pod.name.clone() };
            self.owners.extend(pod.addresses.iter().map(|address| (*address, name())));
        }

        self.slices.values_mut().filter_map(|slice| slice.review(&self.owners)).collect()
    }

    fn local_endpoints(&self, object: &[u8]) -> Vec<(usize, IpAddr, Name)> {
        // In a large cluster, most slices need not be decoded.
        if memchr::memmem::find(object, format!("\"{}\"", self.node_name).as_bytes()).is_none() {
            return Vec::new();
        }

        let local = |(position, endpoint): (usize, RawEndpoint)| {
            if endpoint.node_name? != self.node_name {
                return None;
            }
            let address = endpoint.addresses.first()?.parse().ok()?;
            let Target { kind, namespace, name } = endpoint.target_ref?;
            let is_pod = kind == "Pod" && !namespace.is_empty();
            is_pod.then_some((position, address, Name { namespace, name }))
        };

        let slice: RawSlice = serde_json::from_slice(object).unwrap_or_default();
        slice.endpoints.into_iter().enumerate().filter_map(local).collect()
    }
}

impl LocalSlice {
    fn reused(&self) -> impl Iterator<Item = IpAddr> {
        let removed =
            self.endpoints.iter().filter(|(position, ..)| self.removed.contains(position));
        removed.map(|(_, address, _)| *address)
    }

    /// The filtered slice, if other endpoints are removed than before.
    fn review(&mut self, owners: &BTreeMap<IpAddr, Name>) -> Option<Change> {
        let is_reused = |address, pod| owners.get(address).is_some_and(|owner| owner != pod);
        let reused = self.endpoints.iter().filter(|(_, address, pod)| is_reused(address, pod));
        let removed: Vec<usize> = reused.map(|(position, ..)| *position).collect();
        if removed == self.removed {
            return None;
        }

        let mut slice: Value = serde_json::from_slice(&self.object).ok()?;
        for position in removed.iter().rev() {
            slice["endpoints"].as_array_mut()?.remove(*position);
        }
        self.removed = removed;
        Some(Change::Put(serde_json::to_vec(&slice).ok()?.into(), self.revision))
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString as _;
    use alloc::vec;

    use knarr_json_core::json;

    use super::*;
    use crate::LocalPod;

    fn slice() -> Bytes {
        let endpoint = |address: &str, node: &str, pod: &str| {
            json!({"addresses": [address], "nodeName": node,
                "targetRef": {"kind": "Pod", "namespace": "shop", "name": pod}})
        };
        let endpoints = [
            endpoint("10.42.0.2", "here", "a"),
            endpoint("10.42.1.2", "there", "b"),
            endpoint("10.42.0.3", "here", "c"),
        ];
        let slice =
            json!({"metadata": {"namespace": "shop", "name": "web"}, "endpoints": endpoints});
        slice.to_string().into()
    }

    fn pods(assignments: &[(&str, &str)]) -> LocalPods {
        let mut pods = LocalPods::default();
        for &(name, address) in assignments {
            let pod = LocalPod { namespace: "shop".into(), name: name.into(), ..<_>::default() };
            pods.assign(name, vec![address.parse().unwrap()], || pod);
        }
        pods
    }

    fn targets(change: &Change) -> Vec<String> {
        let Change::Put(object, _) = change else { panic!("{change:?}") };
        let slice: RawSlice = serde_json::from_slice(object).unwrap();
        slice.endpoints.into_iter().map(|it| it.target_ref.unwrap().name).collect()
    }

    #[test]
    fn endpoint_is_removed_while_another_pod_has_its_address() {
        let mut filter = EndpointFilter::new("here");
        assert_eq!(targets(&filter.handle(Change::Put(slice(), 1))), ["a", "b", "c"]);
        assert!(filter.set_pods(&pods(&[("a", "10.42.0.2"), ("c", "10.42.0.3")])).is_empty());

        let reused = pods(&[("c", "10.42.0.3"), ("another", "10.42.0.3")]);
        assert_eq!(targets(&filter.set_pods(&reused)[0]), ["a", "b"]);
        assert_eq!(targets(&filter.handle(Change::Put(slice(), 2))), ["a", "b"]);
        assert!(filter.set_pods(&LocalPods::default()).is_empty(), "the kubelet has restarted");

        assert_eq!(targets(&filter.set_pods(&pods(&[("c", "10.42.0.3")]))[0]), ["a", "b", "c"]);
    }

    #[test]
    fn slice_that_is_gone_does_not_come_back() {
        for end in [Change::Deleted(slice(), 2), Change::Restarted(0)] {
            let mut filter = EndpointFilter::new("here");
            filter.handle(Change::Put(slice(), 1));
            filter.handle(end);

            assert!(filter.set_pods(&pods(&[("another", "10.42.0.3")])).is_empty());
        }
    }
}
