//! The resource usage of nodes and Pods, as the resource metrics API serves it.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};

/// The group of the resource metrics API.
pub const GROUP: &str = "metrics.k8s.io";

/// A resource usage sample.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// Billionths of a processor, on average over the window.
    pub cpu_nanocores: u64,
    /// Bytes.
    pub memory_bytes: u64,
}

/// The resource usage of the nodes that responded.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ResourceMetrics {
    /// When it was measured.
    pub timestamp: Timestamp,
    /// Over how many seconds.
    pub window: f64,
    /// By node.
    pub nodes: BTreeMap<String, Usage>,
    /// By Pod and container.
    pub pods: BTreeMap<ObjectKey, BTreeMap<String, Usage>>,
}

/// The group's APIResources.
pub fn resources() -> Vec<Value> {
    let resource = |name: &str, kind: &str, namespaced: bool| {
        json!({"name": name, "singularName": "", "namespaced": namespaced, "kind": kind,
            "verbs": ["get", "list"]})
    };
    [resource("nodes", "NodeMetrics", false), resource("pods", "PodMetrics", true)].into()
}
