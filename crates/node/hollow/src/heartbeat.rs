//! Lease renewals and Node status updates.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_client::{ClientError, PatchType};
use knarr_informer::now;
use knarr_json_core::{Value, json};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use crate::HOLLOW;
use crate::api::Request;
use crate::node::{Node, find_condition};

const LEASES: Resource = Resource::new("coordination.k8s.io/v1", "leases");
const NAMESPACE: &str = "kube-node-lease";
const LEASE_SECONDS: u64 = 40;
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// Renewals between two periodic status updates: five minutes.
const STATUS_PERIOD: u32 = 30;
/// After this long without a renewal, the node lifecycle controller may have marked the node.
const LATE: Duration = Duration::from_secs(15);

/// Renews the Lease and keeps the Node's status current, forever.
pub(crate) async fn run(node: Arc<Node>) {
    let mut ticks = ticks(&node);
    let mut renewed = Instant::now();
    // The offset spreads the nodes' status updates over the period.
    let mut beat = node.index;

    loop {
        let sync = tokio::select! {
            _ = ticks.tick() => {
                beat += 1;
                if !Box::pin(renew_and_record(&node)).await {
                    continue;
                }

                let was_late = std::mem::replace(&mut renewed, Instant::now()).elapsed() > LATE;
                let is_in_doubt = was_late || node.kubelet.seems_not_ready.load(Relaxed);
                let is_due = beat.is_multiple_of(STATUS_PERIOD);
                if !is_due && !is_in_doubt {
                    continue;
                }
                if is_due && node.is_full() { StatusSync::Always } else { StatusSync::IfNotReady }
            }
            () = node.kubelet.status_changed.notified() => StatusSync::Always,
        };

        if let Err(error) = Box::pin(sync_status(&node, sync)).await {
            node.api.stats.fail("update a Node's status", &error);
        }
    }
}

/// The condition for writing the status after the Node has been read.
#[derive(PartialEq)]
enum StatusSync {
    Always,
    IfNotReady,
}

/// Renews the Lease and records the result. Returns whether it succeeded.
async fn renew_and_record(node: &Node) -> bool {
    let started = Instant::now();
    let stats = &node.api.stats;
    let renewed = renew(node).await;
    match &renewed {
        Ok(()) => stats.lease.record(started.elapsed()),
        Err(error) => {
            stats.lease_failures.increment();
            stats.fail("renew a Lease", error);
        }
    }
    renewed.is_ok()
}

/// Ticks in the node's own slot of the interval, so that all nodes' renewals are evenly spread.
fn ticks(node: &Node) -> Interval {
    let slot = node.fleet.started + RENEW_INTERVAL * node.index / node.fleet.config.nodes;
    let passed = slot.elapsed().as_nanos().div_ceil(RENEW_INTERVAL.as_nanos());
    let mut ticks = tokio::time::interval_at(slot + RENEW_INTERVAL * passed as u32, RENEW_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

async fn sync_status(node: &Node, sync: StatusSync) -> Result<(), ClientError> {
    let live = node.get().await?;
    if sync == StatusSync::Always || find_condition(&live, "Ready", "True").is_none() {
        node.update_status(&live).await?;
    }
    Ok(())
}

fn spec(node: &Node) -> Value {
    let time = now().strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string();
    json!({"holderIdentity": node.name, "leaseDurationSeconds": LEASE_SECONDS, "renewTime": time})
}

/// Renews the Lease with the same request as knarr's kubelet. It is not retried: the next renewal
/// replaces it.
async fn renew(node: &Node) -> Result<(), ClientError> {
    let target = LEASES.object_path(&ObjectKey::new(NAMESPACE, &node.name), "");
    let request = Request::patch(target, PatchType::Merge, &json!({"spec": spec(node)}));
    match node.api.send_untimed(&request).await {
        Err(error) if error.is(Reason::NotFound) => create_lease(node).await,
        result => result.map(drop),
    }
}

/// Creates the node's Lease, unless it exists.
pub(crate) async fn create_lease(node: &Node) -> Result<(), ClientError> {
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": {"name": node.name, "labels": {HOLLOW: "true"}}, "spec": spec(node)});
    match node.api.send(&Request::create(LEASES, NAMESPACE, &lease)).await {
        Err(error) if !error.is(Reason::AlreadyExists) => Err(error),
        _ => Ok(()),
    }
}
