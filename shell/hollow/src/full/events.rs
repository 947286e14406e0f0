//! A node's Events. As in the kubelet, they are queued, written one at a time and not retried.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_informer::now;
use knarr_kubelet_core::PodEvent;
use knarr_sync::lock;
use knarr_typed_core::Pod;
use serde_json::{Value, json};
use tokio::sync::Notify;

use super::worker::key;
use crate::api::Request;
use crate::node::Node;
use crate::rfc3339;

const EVENTS: Resource = Resource::new("v1", "events");
const MAX_QUEUED: usize = 1024;

/// The Events that a node has yet to write.
#[derive(Default)]
pub(crate) struct Queue {
    requests: Mutex<VecDeque<Request>>,
    added: Notify,
}

/// Writes the node's Events forever.
pub(crate) async fn run(node: Arc<Node>) {
    let queue = &node.kubelet.events;
    loop {
        let Some(request) = lock(&queue.requests).pop_front() else {
            queue.added.notified().await;
            continue;
        };
        // The namespace of a deleted Pod may be terminating or gone.
        if let Err(error) = Box::pin(node.api.send_once(&request)).await
            && !error.is(Reason::NotFound)
        {
            node.api.stats.fail("write an Event", &error);
        }
    }
}

pub(super) fn normal(reason: &'static str, message: &str) -> PodEvent {
    PodEvent::normal(reason, message)
}

pub(super) fn record_for_pod(node: &Node, pod: &Pod, event: &PodEvent) {
    let key = key(pod);
    let about = json!({"apiVersion": "v1", "kind": "Pod", "name": key.name,
        "namespace": key.namespace, "uid": pod.metadata.uid});
    record(node, &key, &about, event);
}

/// Records that a pressure condition has changed to this reason.
pub(crate) fn record_transition(node: &Node, reason: &str) {
    let (name, reason) = (&node.name, reason.replace("Kubelet", "Node"));
    let about = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": name});
    let message = format!("Node {name} status is now: {reason}");
    let event = PodEvent::normal(reason, message);
    record(node, &ObjectKey::new("default", name), &about, &event);
}

fn record(node: &Node, key: &ObjectKey, about: &Value, event: &PodEvent) {
    let at = now();
    let object = json!({
        "apiVersion": "v1", "kind": "Event",
        "metadata": {"name": format!("{}.{:x}", key.name, at.as_nanosecond()),
            "namespace": key.namespace},
        "involvedObject": about,
        "type": if event.warning { "Warning" } else { "Normal" },
        "reason": event.reason, "message": event.message, "count": 1,
        "source": {"component": "kubelet", "host": node.name},
        "reportingComponent": "kubelet", "reportingInstance": node.name,
        "firstTimestamp": rfc3339(at), "lastTimestamp": rfc3339(at),
    });
    let queue = &node.kubelet.events;
    let mut requests = lock(&queue.requests);
    if requests.len() >= MAX_QUEUED {
        return node.api.stats.fail("queue an Event", &"the queue is full");
    }
    requests.push_back(Request::create(EVENTS, &key.namespace, &object));
    queue.added.notify_one();
}
