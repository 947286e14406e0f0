//! Watches a node's Pods, assigns their IP addresses and counts those that are running.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_client::EventType;
use knarr_informer::{Scope, now};
use knarr_json_core::json;
use serde::Deserialize;

use crate::addresses::IpPool;
use crate::api::Request;
use crate::full::worker;
use crate::node::Node;
use crate::stats::GaugeGuard;
use crate::watcher::{Item, Watcher};
use crate::{light, parse_sent_at};

pub(crate) const PODS: Resource = Resource::new("v1", "pods");

/// The fields that are read from every Pod event. The rest is skipped without allocation.
#[derive(Deserialize)]
pub(crate) struct PodSummary {
    pub(crate) metadata: Metadata,
    pub(crate) spec: Spec,
    #[serde(default)]
    status: Status,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Metadata {
    namespace: String,
    name: String,
    pub(crate) uid: String,
    /// Set together with `deletionTimestamp`.
    pub(crate) deletion_grace_period_seconds: Option<i64>,
    creation_timestamp: Option<String>,
    #[serde(default)]
    annotations: Annotations,
}

#[derive(Default, Deserialize)]
struct Annotations {
    /// [`crate::SENT_AT`].
    #[serde(rename = "knarr.io/sent-at")]
    sent_at: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Spec {
    #[serde(default)]
    host_network: bool,
    pub(crate) containers: Vec<Container>,
}

#[derive(Deserialize)]
pub(crate) struct Container {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) image: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    phase: String,
    #[serde(rename = "podIP")]
    pod_ip: String,
    conditions: Vec<Condition>,
}

#[derive(Deserialize)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

impl PodSummary {
    pub(crate) fn key(&self) -> ObjectKey {
        ObjectKey::new(&self.metadata.namespace, &self.metadata.name)
    }

    pub(crate) fn is_ready(&self) -> bool {
        let is_ready = |it: &Condition| it.kind == "Ready" && it.status == "True";
        self.status.phase == "Running" && self.status.conditions.iter().any(is_ready)
    }

    /// The Pod's creation time. Without the annotation this is up to a second too early.
    fn created(&self) -> Option<Timestamp> {
        let Metadata { annotations, creation_timestamp, .. } = &self.metadata;
        let sent = annotations.sent_at.as_deref().and_then(parse_sent_at);
        sent.or_else(|| creation_timestamp.as_ref()?.parse().ok())
    }

    /// Whether the Pod is neither being deleted nor in a terminal phase.
    pub(crate) fn is_active(&self) -> bool {
        self.metadata.deletion_grace_period_seconds.is_none()
            && !matches!(&*self.status.phase, "Succeeded" | "Failed")
    }
}

#[derive(Default)]
struct Entry {
    ip: Option<IpAddr>,
    running: Option<GaugeGuard>,
    /// Whether the Pod was last seen Pending.
    is_pending: bool,
    /// The Pod's worker, in full mode only.
    worker: Option<worker::Handle>,
}

struct Pods {
    node: Arc<Node>,
    by_uid: BTreeMap<String, Entry>,
    pool: IpPool,
}

/// Runs the node's Pods forever.
pub(crate) async fn run(node: Arc<Node>) {
    let mut watcher = Watcher::new(&node, Scope::with_field(PODS, "spec.nodeName", &node.name));
    let pool = IpPool::new(node.pod_cidr);
    let mut pods = Pods { node: node.clone(), by_uid: BTreeMap::new(), pool };

    // No address is assigned during a list: a later Pod of the list may have it.
    let mut listing: Option<Vec<Bytes>> = None;
    loop {
        let Ok(item) = watcher.next().await else { continue };
        match (item, &mut listing) {
            (Item::Listing, _) => listing = Some(Vec::new()),
            (Item::Event(EventType::Deleted, json, _), _) => pods.remove(&json),
            (Item::Event(_, json, _), Some(list)) => list.push(json),
            (Item::Event(_, json, _), None) => {
                if let Some(pod) = pods.parse(&json) {
                    pods.update(&pod, &json).await;
                }
            }
            (Item::Synced(_), _) => pods.replace(listing.take().unwrap_or_default()).await,
        }
    }
}

impl Pods {
    fn parse(&self, json: &[u8]) -> Option<PodSummary> {
        let parsed = serde_json::from_slice(json);
        parsed.inspect_err(|error| self.node.api.stats.fail("decode a Pod", error)).ok()
    }

    fn remove(&mut self, json: &[u8]) {
        if let Some(pod) = self.parse(json) {
            self.by_uid.remove(&pod.metadata.uid);
        }
    }

    /// Applies a complete list. Pods keep the addresses that an earlier run gave them.
    async fn replace(&mut self, list: Vec<Bytes>) {
        let pods: Vec<_> = list.iter().filter_map(|json| Some((self.parse(json)?, json))).collect();
        let uids: BTreeSet<&String> = pods.iter().map(|(pod, _)| &pod.metadata.uid).collect();
        self.by_uid.retain(|uid, _| uids.contains(uid));
        for (pod, _) in &pods {
            let entry = self.by_uid.entry(pod.metadata.uid.clone()).or_default();
            entry.ip = entry.ip.or(pod.status.pod_ip.parse().ok());
        }
        for (pod, json) in &pods {
            self.update(pod, json).await;
        }
    }

    async fn update(&mut self, pod: &PodSummary, json: &[u8]) {
        let assigned = self.by_uid.get(&pod.metadata.uid).and_then(|entry| entry.ip);
        let ip = assigned.or_else(|| self.allocate(pod));
        let entry = self.by_uid.entry(pod.metadata.uid.clone()).or_default();
        entry.ip = ip;

        entry.running = pod.is_ready().then(|| self.node.api.stats.pods_running.track());
        let was_pending = std::mem::replace(&mut entry.is_pending, pod.status.phase == "Pending");
        if was_pending
            && pod.status.phase == "Running"
            && let Some(created) = pod.created()
        {
            self.node.api.stats.pod_start.record_between(created, now());
        }

        if ip.is_none() && pod.is_active() {
            let error = format!("no free address in {}", self.node.pod_cidr);
            return self.node.api.stats.fail(&format!("start Pod {}", pod.key()), &error);
        }

        match &entry.worker {
            Some(worker) => worker.update(json),
            None if self.node.is_full() => {
                entry.worker = Some(worker::Handle::spawn(&self.node, ip, json));
            }
            None => Box::pin(light::sync(&self.node, pod, ip)).await,
        }
    }

    fn allocate(&mut self, pod: &PodSummary) -> Option<IpAddr> {
        match (pod.is_active(), pod.spec.host_network) {
            (false, _) => None,
            (true, true) => Some(self.node.ip),
            (true, false) => {
                self.pool.allocate(|ip| self.by_uid.values().any(|entry| entry.ip == Some(ip)))
            }
        }
    }
}

/// Deletes a terminated Pod's object.
pub(crate) async fn delete(node: &Node, key: &ObjectKey, uid: &str) {
    let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": uid}});
    if let Err(error) = node.api.send(&Request::delete(PODS, key, &options)).await
        && !error.is(Reason::NotFound)
        && !error.is(Reason::Conflict)
    {
        node.api.stats.fail(&format!("delete Pod {key}"), &error);
    }
}
