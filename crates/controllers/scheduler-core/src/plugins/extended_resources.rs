//! Extended resource support for the DynamicResources plugin.
//!
//! If a DeviceClass backs the resource and no device plugin on the node provides it, a claim is
//! created for the Pod once its node is chosen.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_dra_core::{
    EXTENDED_CLAIM_ANNOTATION, ExtendedClaim, FINALIZER, ResourceClaim, class_of_resource,
};
use knarr_json_core::json;

use crate::dra_manager::DraManager;
use crate::listers::Kind;
use crate::node_info::Node;
use crate::pod_info::PodInfo;
use crate::pre_bind::{PreBindRequest, Verb};
use crate::resources::ResourceNames;

/// The maximum length of a claim's name before its random suffix.
const MAX_BASE_NAME: usize = 58;

/// The extended resource claim that a Pod would get on a node.
pub(super) struct NewClaim {
    pub(super) key: ObjectKey,
    pub(super) claim: ResourceClaim,
    written: ExtendedClaim,
}

/// Whether the Pod requests an extended resource that a DeviceClass provides.
pub(super) fn is_concerned(devices: &DraManager, pod: &PodInfo) -> bool {
    let mut resources = pod.extended_requests.iter().flat_map(|one| &one.resources);
    resources.any(|(name, (_, count))| *count > 0 && devices.has_class_of(name))
}

/// The claim for the requested resources that no device plugin of the node provides. `suffix` makes
/// its name unique.
pub(super) fn new_claim(
    devices: &DraManager,
    names: &ResourceNames,
    (pod, info): (&ObjectKey, &PodInfo),
    node: &Node,
    suffix: &str,
) -> Option<NewClaim> {
    let wanted = info.extended_requests.iter().flat_map(|it| it.resources.keys());
    let wanted = wanted.filter(|name| names.amount(&node.allocatable, name) == 0);
    let classes = wanted
        .filter_map(|name| Some((&**name, &*class_of_resource(&devices.classes, name)?.name)));
    let written = ExtendedClaim::new(&info.extended_requests, &classes.collect::<BTreeMap<_, _>>());
    if written.requests.is_empty() {
        return None;
    }

    let base = alloc::format!("{}-extended-resources-", pod.name);
    let base: String = base.chars().take(MAX_BASE_NAME).collect();
    let key = ObjectKey::new(&*pod.namespace, alloc::format!("{base}{suffix}"));

    let claim = json!({"metadata": {"name": key.name, "namespace": key.namespace},
        "spec": {"devices": {"requests": written.requests}}});
    let claim = knarr_json_core::from_value(claim).ok()?;
    Some(NewClaim { key, claim, written })
}

impl NewClaim {
    /// The requests that create the claim and record it in the Pod's status.
    pub(super) fn requests(&self, (pod, uid): (&ObjectKey, &str)) -> [PreBindRequest; 2] {
        let Self { key, written: ExtendedClaim { requests, mappings }, .. } = self;
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": pod.name, "uid": uid,
            "controller": true});
        let claim = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim",
            "metadata": {"name": key.name, "namespace": key.namespace, "ownerReferences": [owner],
                "annotations": {EXTENDED_CLAIM_ANNOTATION: "true"}, "finalizers": [FINALIZER]},
            "spec": {"devices": {"requests": requests}}});

        let status = json!({"resourceClaimName": key.name, "requestMappings": mappings});
        let status = json!({"metadata": {"uid": uid},
            "status": {"extendedResourceClaimStatus": status}});

        let request = |verb, kind, key: &ObjectKey, subresource, body| PreBindRequest {
            verb,
            kind,
            key: key.clone(),
            subresource,
            body,
        };
        [
            request(Verb::Create, Kind::ResourceClaim, key, "", claim),
            request(Verb::Patch, Kind::Pod, pod, "status", status),
        ]
    }
}

/// The requests that deallocate and delete the claim of a Pod that was not bound.
pub(super) fn removal(deallocation: PreBindRequest) -> Vec<PreBindRequest> {
    let body = json!({"preconditions": {"uid": deallocation.body["metadata"]["uid"]}});
    let delete = PreBindRequest {
        verb: Verb::Delete,
        subresource: "",
        key: deallocation.key.clone(),
        body,
        ..deallocation
    };
    Vec::from([deallocation, delete])
}
