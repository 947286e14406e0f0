//! The resource metrics API (`metrics.k8s.io`), for `kubectl top` and autoscaling. Nodes are
//! scraped only on demand.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{GroupResource, LabelSelector, ObjectKey, Reason, Status};
use serde_json::{Value, json};

use crate::call::World;
use crate::exchange::Exchange;
use crate::meta::seconds;
use crate::object::{key_of, tree};
use crate::request::RequestInfo;
use crate::response::{ProxyMode, ProxyTarget, Response};
use crate::streams::server_of;

pub(crate) const GROUP: &str = "metrics.k8s.io";
const API_VERSION: &str = "metrics.k8s.io/v1beta1";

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

/// Serves the group's discovery document and its objects.
pub(crate) async fn serve(exchange: &Exchange, info: &RequestInfo) -> Result<Response, Status> {
    let kind = match info.resource.as_str() {
        "" if info.path.trim_matches('/') == "apis/metrics.k8s.io/v1beta1" => {
            return Ok(Response::json(200, &resource_list()));
        }
        "nodes" => "NodeMetrics",
        "pods" => "PodMetrics",
        _ => return Err(Status::no_such_path()),
    };
    if !matches!(info.verb, "get" | "list") || !info.subresource.is_empty() {
        let text = "the server does not allow this method on the requested resource";
        return Err(Status::new(Reason::MethodNotAllowed, text));
    }
    let targets = targets(&exchange.world());
    let metrics = exchange.resource_metrics(targets).await;
    let world = exchange.world();
    let mut items = objects(&world, info, &metrics)?;
    if info.verb == "get" {
        let resource = GroupResource { group: GROUP, resource: &info.resource };
        let missing = || Status::not_found(resource, &format!("{}", info.object));
        return items.pop().map(|found| Response::json(200, &found)).ok_or_else(missing);
    }
    let list = json!({"kind": format!("{kind}List"), "apiVersion": API_VERSION, "metadata": {},
        "items": items});
    Ok(Response::json(200, &list))
}

fn resource_list() -> Value {
    json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": API_VERSION,
        "resources": resources()})
}

/// The group's APIResources.
pub(crate) fn resources() -> Vec<Value> {
    let resource = |name: &str, kind: &str, namespaced: bool| {
        json!({"name": name, "singularName": "", "namespaced": namespaced, "kind": kind,
            "verbs": ["get", "list"]})
    };
    [resource("nodes", "NodeMetrics", false), resource("pods", "PodMetrics", true)].into()
}

/// Each node's resource metrics endpoint.
fn targets(world: &World) -> Vec<(String, ProxyTarget)> {
    let nodes = GroupResource { group: "", resource: "nodes" };
    let Some(kind) = world.catalog().preferred(nodes) else { return Vec::new() };
    let all = world.snapshot.prefix(&kind.prefix());
    let targets = all.iter().filter_map(|kv| {
        let node = key_of(kind, &kv.key).name;
        let (host, transport) = server_of(world, &node).ok()?;
        let target = "/metrics/resource".to_owned();
        Some((node, ProxyTarget { host, target, transport, mode: ProxyMode::Stream }))
    });
    targets.collect()
}

/// The requested metrics objects, with the labels of their Node or Pod.
fn objects(
    world: &World,
    info: &RequestInfo,
    metrics: &ResourceMetrics,
) -> Result<Vec<Value>, Status> {
    let resource = GroupResource { group: "", resource: &info.resource };
    let kind = world.catalog().preferred(resource).ok_or_else(Status::no_such_path)?;
    let selector = LabelSelector::parse(info.query.get("labelSelector"));
    let selector = selector.map_err(|why| Status::bad_request(format!("{why}")))?;
    let ObjectKey { namespace, name } = &info.object;
    let prefix = match &**namespace {
        "" => kind.prefix(),
        namespace => kind.namespace_prefix(namespace),
    };
    let mut objects = Vec::new();
    for kv in world.snapshot.prefix(&prefix) {
        let key = key_of(kind, &kv.key);
        if !name.is_empty() && key.name != *name {
            continue;
        }
        let (node, pod) = (metrics.nodes.get(&key.name), metrics.pods.get(&key));
        let mut object = match (&*info.resource, node, pod) {
            ("nodes", Some(usage), _) => json!({"kind": "NodeMetrics", "usage": shown(usage)}),
            ("pods", _, Some(containers)) => {
                let containers = containers.iter();
                let containers: Vec<Value> = containers
                    .map(|(name, usage)| json!({"name": name, "usage": shown(usage)}))
                    .collect();
                json!({"kind": "PodMetrics", "containers": containers})
            }
            _ => continue,
        };
        let labels = tree(&kv.value).map(|mut own| own["metadata"]["labels"].take());
        let labels = labels.unwrap_or_default();
        if !selector.matches(&labels) {
            continue;
        }
        object["apiVersion"] = API_VERSION.into();
        object["metadata"] = json!({"name": key.name, "labels": labels,
            "creationTimestamp": seconds(world.now)});
        if !key.namespace.is_empty() {
            object["metadata"]["namespace"] = key.namespace.into();
        }
        object["timestamp"] = seconds(metrics.timestamp).into();
        object["window"] = format!("{:.3}s", metrics.window).into();
        objects.push(object);
    }
    Ok(objects)
}

/// A ResourceList.
fn shown(usage: &Usage) -> Value {
    let Usage { cpu_nanocores, memory_bytes } = usage;
    json!({"cpu": format!("{cpu_nanocores}n"), "memory": format!("{}Ki", memory_bytes / 1024)})
}
