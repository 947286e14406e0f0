//! A node's Events. As in the kubelet, they are correlated, written one at a time and not retried.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use knarr_api_core::{ApiRequest, Reason};
use knarr_client::ClientError;
use knarr_informer::now;
use knarr_json_core::{Value, json};
use knarr_kubelet_core::PodEvent;
use knarr_os::sync::lock;
use knarr_reconcile_core::{Event, EventKind, EventSource, Recording};
use knarr_typed_core::Pod;
use tokio::sync::Notify;

use super::worker::key;
use crate::api::Request;
use crate::node::Node;

const MAX_QUEUED: usize = 1024;

/// The Events that a node has yet to write.
#[derive(Default)]
pub(crate) struct Queue {
    recordings: Mutex<VecDeque<Recording>>,
    added: Notify,
}

/// Writes the node's Events forever.
pub(crate) async fn run(node: Arc<Node>) {
    let queue = &node.kubelet.events;
    loop {
        let Some(recording) = lock(&queue.recordings).pop_front() else {
            queue.added.notified().await;
            continue;
        };

        let mut written = Box::pin(send(&node, recording.request())).await;
        if recording.patch.is_some() && written.as_ref().is_err_and(|it| it.is(Reason::NotFound)) {
            written = Box::pin(send(&node, recording.creation())).await;
        }

        // The namespace of a deleted Pod may be terminating or gone.
        if let Err(error) = written
            && !error.is(Reason::NotFound)
        {
            node.api.stats.fail("write an Event", &error);
        }
    }
}

async fn send(node: &Node, request: ApiRequest) -> Result<(), ClientError> {
    node.api.send_once(&Request::of(request)).await.map(drop)
}

pub(super) fn normal(reason: &'static str, message: &str) -> PodEvent {
    PodEvent::normal(reason, message)
}

pub(super) fn record_for_pod(node: &Node, pod: &Pod, event: &PodEvent) {
    let key = key(pod);
    let about = json!({"apiVersion": "v1", "kind": "Pod", "name": key.name,
        "namespace": key.namespace, "uid": pod.metadata.uid});
    record(node, about, event.clone());
}

/// Records that a pressure condition has changed to this reason.
pub(crate) fn record_transition(node: &Node, reason: &str) {
    let name = &node.name;
    let reason = reason.replace("Kubelet", "Node");
    let about = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": name});
    let message = format!("Node {name} status is now: {reason}");
    let event = PodEvent::normal(reason, message);
    record(node, about, event);
}

fn record(node: &Node, regarding: Value, event: PodEvent) {
    let kind = if event.warning { EventKind::Warning } else { EventKind::Normal };
    let event = Event { kind, reason: event.reason, message: event.message, regarding };
    let source = EventSource { component: "kubelet", host: node.name.clone() };
    let recording = lock(&node.fleet.correlator).correlate(&source, &event, now());
    let (Some(recording), queue) = (recording, &node.kubelet.events) else { return };
    let mut recordings = lock(&queue.recordings);
    if recordings.len() >= MAX_QUEUED {
        return node.api.stats.fail("queue an Event", &"the queue is full");
    }
    recordings.push_back(recording);
    queue.added.notify_one();
}
