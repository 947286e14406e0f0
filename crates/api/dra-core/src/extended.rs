//! Extended resources backed by DRA: a Pod that requests `example.com/gpu: 1` gets a claim for a
//! device of the DeviceClass with that extended resource name.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;

use knarr_json_core::{Value, json};
use serde::Serialize;

use crate::allocator::Classes;
use crate::claim::DeviceClass;

/// Marks the claim that was made for a Pod's extended resources.
pub const EXTENDED_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// The prefix of a DeviceClass's implicit extended resource name.
const CLASS_PREFIX: &str = "deviceclass.resource.kubernetes.io/";

/// Whether a name is an extended resource that a class can back.
pub fn is_extended_resource(name: &str) -> bool {
    let is_own = !name.contains("kubernetes.io/") && !name.starts_with("requests.");
    name.starts_with(CLASS_PREFIX) || name.contains('/') && is_own
}

/// The class that backs a resource; the newest if there are several.
pub fn class_of_resource<'a>(classes: &'a Classes, resource: &str) -> Option<&'a DeviceClass> {
    if let Some(name) = resource.strip_prefix(CLASS_PREFIX) {
        return classes.get(name);
    }
    let named = classes.values();
    let named = named.filter(|class| class.extended_resource.as_deref() == Some(resource));
    named.max_by_key(|class| (&class.created, Reverse(&class.name)))
}

/// A container that requests extended resources.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ExtendedRequests {
    /// Its name.
    pub container: String,
    /// Its place among the Pod's init containers and containers.
    pub index: usize,
    /// Whether it exits before the next container starts.
    pub is_short_lived: bool,
    /// For each resource, its index among the container's requests sorted by name, and the count.
    pub resources: BTreeMap<String, (usize, i64)>,
}

/// The content of a claim for extended resources.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExtendedClaim {
    /// Its `spec.devices.requests`.
    pub requests: Vec<Value>,
    /// `status.extendedResourceClaimStatus.requestMappings` of the Pod.
    pub mappings: Vec<Value>,
}

impl ExtendedClaim {
    /// Builds a claim for the containers' requests; `resources` maps each resource to its class. An
    /// init container reuses the devices of later containers, and requests more only if those are
    /// too few.
    pub fn new(containers: &[ExtendedRequests], resources: &BTreeMap<&str, &str>) -> Self {
        let mut claim = Self::default();
        for (resource, class) in resources {
            claim.add(containers, resource, class);
        }
        let name = |request: &Value| request["name"].as_str().map(String::from);
        claim.requests.sort_by_key(name);
        claim
    }

    fn add(&mut self, containers: &[ExtendedRequests], resource: &str, class: &str) {
        let mut short_lived = Vec::new();
        let mut long_lived = Vec::new();
        for container in containers {
            let Some(request) = ContainerRequest::new(container, resource) else { continue };
            if container.is_short_lived {
                short_lived.push(request);
            } else {
                long_lived.push(request);
            }
        }

        // Pairs of container and request name. `None` stands for the extra request.
        let mut uses: Vec<(&str, Option<&str>)> = Vec::new();
        for request in &long_lived {
            uses.push((request.container_name, Some(request.name.as_str())));
        }

        // An init container first reuses the devices of long-running containers that start after
        // it. If those are too few, the init containers share one extra request.
        let mut extra_name = None;
        let mut extra_count = 0;
        for request in &short_lived {
            let mut missing = request.count;
            for other in &long_lived {
                if missing > 0 && other.container_index >= request.container_index {
                    uses.push((request.container_name, Some(other.name.as_str())));
                    missing -= other.count;
                }
            }

            if missing > 0 {
                uses.push((request.container_name, None));
            }
            if missing > extra_count {
                extra_name = Some(request.name.as_str());
                extra_count = missing;
            }
        }

        if let Some(name) = extra_name {
            self.requests.push(exact_count_request(name, class, extra_count));
        }
        for request in &long_lived {
            self.requests.push(exact_count_request(&request.name, class, request.count));
        }

        for (container_name, request_name) in uses {
            self.mappings.push(json!({
                "containerName": container_name,
                "resourceName": resource,
                "requestName": request_name.or(extra_name),
            }));
        }
    }
}

/// One container's request for one extended resource.
struct ContainerRequest<'a> {
    container_name: &'a str,
    container_index: usize,
    name: String,
    count: i64,
}

impl<'a> ContainerRequest<'a> {
    /// `None` if the container requests none of `resource`.
    fn new(container: &'a ExtendedRequests, resource: &str) -> Option<Self> {
        let (position, count) =
            container.resources.get(resource).filter(|(_, count)| *count > 0)?;
        Some(Self {
            container_name: &container.container,
            container_index: container.index,
            name: format!("container-{}-request-{position}", container.index),
            count: *count,
        })
    }
}

fn exact_count_request(name: &str, class: &str, count: i64) -> Value {
    json!({
        "name": name,
        "exactly": {"deviceClassName": class, "allocationMode": "ExactCount", "count": count},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(name: &str, index: usize, is_short_lived: bool, count: i64) -> ExtendedRequests {
        let resources = [("example.com/gpu".into(), (1, count))].into();
        ExtendedRequests { container: name.into(), index, is_short_lived, resources }
    }

    /// The expected values follow upstream's `createRequestsAndMappings`.
    #[test]
    fn init_containers_reuse_devices_of_later_containers() {
        let containers = [
            container("small", 0, true, 1),
            container("large", 1, true, 5),
            container("larger", 2, true, 6),
            container("a", 3, false, 1),
            container("b", 4, false, 2),
        ];
        let claim = ExtendedClaim::new(&containers, &[("example.com/gpu", "gpu")].into());

        let count =
            |request: &Value| (request["name"].clone(), request["exactly"]["count"].clone());
        let requests: Vec<_> = claim.requests.iter().map(count).collect();
        assert_eq!(
            json!(requests),
            json!([
                ["container-2-request-1", 3],
                ["container-3-request-1", 1],
                ["container-4-request-1", 2]
            ])
        );

        let used = |name: &str| -> Vec<&str> {
            let mappings = claim.mappings.iter().filter(|mapping| mapping["containerName"] == name);
            mappings.filter_map(|mapping| mapping["requestName"].as_str()).collect()
        };
        assert_eq!(used("small"), ["container-3-request-1"]);
        let all_requests =
            ["container-3-request-1", "container-4-request-1", "container-2-request-1"];
        assert_eq!(used("large"), all_requests);
        assert_eq!(used("larger"), all_requests);
        assert_eq!(used("b"), ["container-4-request-1"]);
    }

    #[test]
    fn newest_device_class_serves_an_extended_resource() {
        let class = |name: &str, created: &str, resource: &str| {
            let class = json!({"metadata": {"name": name, "creationTimestamp": created},
                "spec": {"extendedResourceName": resource}});
            (name.into(), knarr_json_core::from_value(class).unwrap())
        };
        let classes: Classes = [
            class("a", "2026-01-01T00:00:00Z", "example.com/gpu"),
            class("b", "2026-01-02T00:00:00Z", "example.com/gpu"),
            class("c", "2026-01-02T00:00:00Z", "example.com/gpu"),
        ]
        .into();

        let class_of = |resource| class_of_resource(&classes, resource).map(|class| &*class.name);
        assert_eq!(class_of("example.com/gpu"), Some("b"));
        assert_eq!(class_of("deviceclass.resource.kubernetes.io/a"), Some("a"));
        assert_eq!(class_of("example.com/nic"), None);
        assert!(!is_extended_resource("cpu") && !is_extended_resource("kubernetes.io/x"));
    }
}
