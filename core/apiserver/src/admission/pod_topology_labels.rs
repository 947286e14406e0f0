//! The PodTopologyLabels admission plugin: copies a node's zone and region labels to its Pods.

use knarr_api_core::Status;
use serde_json::Value;

use super::{Attributes, Operation, find_labels};
use crate::call::World;
use crate::object::{set, text};

const LABELS: [&str; 2] = ["topology.kubernetes.io/zone", "topology.kubernetes.io/region"];

pub(super) fn admit(
    world: &World,
    attributes: &Attributes<'_>,
    object: &mut Value,
) -> Result<(), Status> {
    let new = attributes.operation == Operation::Create;
    let node = match attributes.target() {
        ("", "pods", "") if new => text(object, "/spec/nodeName"),
        // The labels of a Binding become the Pod's.
        ("", "pods", "binding") if text(object, "/target/kind") == "Node" => {
            text(object, "/target/name")
        }
        _ => "",
    };
    if node.is_empty() {
        return Ok(());
    }
    let labels = find_labels(world, "nodes", node);
    for label in LABELS {
        if let Some(value) = labels.get(label) {
            set(object, &["metadata", "labels", label], value.clone());
        }
    }
    Ok(())
}
