//! The watches that an agent keeps open besides that of its Pods.
//!
//! Thousands of nodes receive the same events of the cluster-wide ones, so a node only counts
//! those. It neither parses nor keeps their objects.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use jiff::Timestamp;
use knarr_api_core::Resource;
use knarr_client::EventType;
use knarr_informer::{Scope, now};
use knarr_kubelet_core::PodEndpoints;
use knarr_network_api_core::bgp_peer::BGP_PEERS;
use knarr_network_api_core::cluster_network_policy::CLUSTER_NETWORK_POLICIES;
use knarr_network_api_core::ip_pool::IP_POOLS;
use knarr_network_api_core::network_policy::NETWORK_POLICIES;
use knarr_os::sync::lock;
use tokio::task::JoinSet;

use crate::SENT_AT;
use crate::node::{NODES, Node, find_condition};
use crate::stats::ObjectCounts;
use crate::watcher::{Item, Watcher};

const SERVICES: Resource = Resource::new("v1", "services");
const SLICES: Resource = Resource::new("discovery.k8s.io/v1", "endpointslices");
const NAMESPACES: Resource = Resource::new("v1", "namespaces");
const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");

/// A watch reads this many bytes of events, and then waits for its next turn.
const BYTES_PER_TURN: usize = 256 << 10;

/// What a node does with the events of a watch.
#[derive(Clone, Copy)]
enum Consumer {
    Discard,
    OwnNode,
    Services,
    Slices,
}

/// The agent's watches.
fn table(node: &str) -> [(Scope, Consumer); 10] {
    [
        (Scope::with_field(NODES, "metadata.name", node), Consumer::OwnNode),
        (Scope::network_of_nodes(), Consumer::Discard),
        (Scope::all(SERVICES), Consumer::Services),
        (Scope::all(SLICES).coalescing_slices(), Consumer::Slices),
        (Scope::all(NAMESPACES), Consumer::Discard),
        (Scope::object(CONFIG_MAPS, "kube-system", "coredns-custom"), Consumer::Discard),
        (Scope::all(NETWORK_POLICIES), Consumer::Discard),
        (Scope::custom(CLUSTER_NETWORK_POLICIES), Consumer::Discard),
        (Scope::custom(IP_POOLS), Consumer::Discard),
        (Scope::custom(BGP_PEERS), Consumer::Discard),
    ]
}

/// Starts a node's watches.
pub(crate) fn spawn(node: &Arc<Node>, tasks: &mut JoinSet<()>) {
    for (scope, consumer) in table(&node.name) {
        tasks.spawn(drain(node.clone(), Watcher::new(node, scope), consumer));
    }
}

async fn drain(node: Arc<Node>, mut watcher: Watcher, consumer: Consumer) {
    let stats = &node.api.stats;
    let mut is_listing = false;
    let mut bytes_in_turn = 0;
    loop {
        if bytes_in_turn >= BYTES_PER_TURN {
            wait_for_turn(&node).await;
            bytes_in_turn = 0;
        }

        let Ok(item) = watcher.next().await else { continue };
        if let Item::Event(_, object, _) = &item {
            bytes_in_turn += object.len();
        }
        is_listing = match item {
            Item::Listing => true,
            Item::Synced(_) => false,
            Item::Event(..) => is_listing,
        };

        match consumer {
            Consumer::Discard => {}
            Consumer::OwnNode => record_readiness(&node, &item),
            Consumer::Services => count(&stats.services, &node, &item),
            Consumer::Slices => {
                count(&stats.endpoint_slices, &node, &item);
                if !is_listing {
                    record_arrival(&node, &item);
                }
                // The first node tracks which Pods receive traffic, on behalf of all nodes.
                if node.index == 0 {
                    node.fleet
                        .endpoints
                        .send_modify(|endpoints| track_endpoints(endpoints, &node, &item));
                }
            }
        }
    }
}

/// Real nodes have a CPU each. Here, a Lease's response would wait in the runtime's queue behind
/// the backlogs of all nodes, so those wait outside it.
async fn wait_for_turn(node: &Node) {
    let _turn = node.fleet.backlog_turns.acquire().await;
    tokio::task::yield_now().await;
}

fn record_readiness(node: &Node, item: &Item) {
    if let Item::Event(_, json, _) = item {
        let live = serde_json::from_slice(json).unwrap_or_default();
        let is_ready = find_condition(&live, "Ready", "True").is_some();
        node.kubelet.seems_not_ready.store(!is_ready, Relaxed);
    }
}

fn count(counts: &ObjectCounts, node: &Node, item: &Item) {
    match item {
        Item::Listing => counts.reset(node.index),
        Item::Event(EventType::Added, ..) => counts.add(node.index, 1),
        Item::Event(EventType::Deleted, ..) => counts.add(node.index, -1),
        Item::Event(EventType::Modified, ..) | Item::Synced(_) => {}
    }
}

fn record_arrival(node: &Node, item: &Item) {
    let now = now();
    let mut changes = lock(&node.api.stats.slice_changes);
    match item {
        Item::Event(EventType::Deleted, _, revision) => {
            changes.arrive(node.index, *revision, now, || None);
        }
        Item::Event(_, json, revision) => {
            changes.arrive(node.index, *revision, now, || sent_at(json));
        }
        Item::Synced(revision) => changes.advance(node.index, *revision, now),
        Item::Listing => {}
    }
}

/// The annotation [`SENT_AT`] of an object in compact JSON.
fn sent_at(json: &[u8]) -> Option<Timestamp> {
    let key = format!("\"{SENT_AT}\":\"");
    let value = &json[memchr::memmem::find(json, key.as_bytes())? + key.len()..];
    crate::parse_sent_at(str::from_utf8(&value[..memchr::memchr(b'"', value)?]).ok()?)
}

fn track_endpoints(endpoints: &mut PodEndpoints, node: &Node, item: &Item) {
    let tracked = match item {
        Item::Listing => return endpoints.restarted(),
        Item::Synced(_) => return endpoints.synced(now()),
        Item::Event(EventType::Deleted, json, _) => endpoints.remove(json, now()),
        Item::Event(_, json, _) => endpoints.put(json, now()),
    };
    if let Err(error) = tracked {
        node.api.stats.fail("decode an EndpointSlice", &error);
    }
}
