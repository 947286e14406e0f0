//! DRA device health: drivers stream it while they are registered, and it appears in the status of
//! the Pods that use the devices.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use knarr_csi::DraDriver;
use knarr_csi::dra_health_wire::{DeviceHealth as WireHealth, HealthStatus as WireStatus};
use knarr_dra_core::{DeviceHealth, HealthStatus};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::Code;
use tracing::debug;

use crate::agent::Node;
use crate::pod_workers::Resync;

/// The delay before reopening a driver's health stream.
const RETRY: Duration = Duration::from_secs(5);

/// Follows the health streams of all drivers.
pub(crate) async fn follow(node: Arc<Node>, resyncs: mpsc::Sender<Resync>) {
    let mut drivers = node.dra.drivers.subscribe();
    let mut followed: BTreeMap<String, JoinSet<()>> = BTreeMap::new();
    loop {
        let registered = drivers.borrow_and_update().clone();
        followed.retain(|name, _| registered.contains_key(name));
        for (name, driver) in registered {
            let task = || {
                let mut task = JoinSet::new();
                task.spawn(follow_one(node.clone(), resyncs.clone(), name.clone(), driver));
                task
            };
            followed.entry(name.clone()).or_insert_with(task);
        }

        if drivers.changed().await.is_err() {
            return;
        }
    }
}

fn health(wire: WireHealth) -> ((String, String), DeviceHealth) {
    let health = match wire.health() {
        WireStatus::Unknown => HealthStatus::Unknown,
        WireStatus::Healthy => HealthStatus::Healthy,
        WireStatus::Unhealthy => HealthStatus::Unhealthy,
    };

    let timeout =
        u64::try_from(wire.health_check_timeout_seconds).ok().filter(|seconds| *seconds > 0);
    let device = wire.device.unwrap_or_default();
    let timeout = timeout.map(Duration::from_secs);
    (
        (device.pool_name, device.device_name),
        DeviceHealth { health, timeout, message: wire.message },
    )
}

async fn follow_one(
    node: Arc<Node>,
    resyncs: mpsc::Sender<Resync>,
    name: String,
    mut driver: DraDriver,
) {
    loop {
        match driver.watch_health().await {
            Ok(mut stream) => {
                while let Ok(Some(response)) = stream.message().await {
                    let devices = response.devices.into_iter().map(health);
                    let changed = node.dra.health().update(&name, devices, node.dra.now());
                    wake_users(&node, &resyncs, &name, &changed).await;
                }
            }
            // The driver does not report health.
            Err(error) if error.code() == Code::Unimplemented => return,
            Err(error) => debug!(driver = name, %error, "failed to watch device health"),
        }

        let changed = node.dra.health().clear(&name);
        wake_users(&node, &resyncs, &name, &changed).await;
        tokio::time::sleep(RETRY).await;
    }
}

/// Wakes the workers of the Pods that use any of these devices.
async fn wake_users(
    node: &Node,
    resyncs: &mpsc::Sender<Resync>,
    driver: &str,
    changed: &BTreeSet<(String, String)>,
) {
    for uid in node.dra.users(driver, changed) {
        // The receiver is gone at shutdown.
        resyncs.send(Resync::Pod(uid)).await.ok();
    }
}
