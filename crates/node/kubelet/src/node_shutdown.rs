//! Graceful node shutdown: stops Pods in the order given by [`knarr_kubelet_core::node_shutdown`].
//! With `--shutdown-grace-period` it holds a logind inhibitor lock; otherwise it runs when the
//! service manager stops the process.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use knarr_cri_core::PodSandboxState;
use knarr_csi_core::pod_volumes_dir;
use knarr_kubelet_core::grace;
use knarr_kubelet_core::node_shutdown::{
    GracePeriod, LOGIND_DROP_IN, logind_drop_in, period_of, reboot_periods, stop_for_reboot,
    termination,
};
use knarr_os::files::{Durability, parent, replace_file};
use rustix::process::Signal;
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};
use zbus::OwnedFd;

use crate::agent::Node;
use crate::node_status;
use crate::pod_status::PodStatus;
use crate::pod_workers::{LocalPod, PodsRequest, local_pods};
use knarr_typed_core::has_ended;

/// The delay before reconnecting when logind is unavailable.
const RECONNECT: Duration = Duration::from_secs(10);
/// The interval of checks for whether a Pod has terminated.
const PERIOD: Duration = Duration::from_millis(100);
/// How often logind is asked for its limit after a reload, at intervals of [`PERIOD`].
const RELOAD_CHECKS: usize = 20;
/// Time to remove a Pod's network and unmount its volumes after its containers were killed.
const TEARDOWN: Duration = Duration::from_secs(10);

/// <https://www.freedesktop.org/software/systemd/man/org.freedesktop.login1.html>
#[zbus::proxy(
    interface = "org.freedesktop.login1.Manager",
    default_service = "org.freedesktop.login1",
    default_path = "/org/freedesktop/login1"
)]
trait Logind {
    fn inhibit(&self, what: &str, who: &str, why: &str, mode: &str) -> zbus::Result<OwnedFd>;
    #[zbus(signal)]
    fn prepare_for_shutdown(&self, start: bool) -> zbus::Result<()>;
    #[zbus(property(emits_changed_signal = "false"), name = "InhibitDelayMaxUSec")]
    fn inhibit_delay_max(&self) -> zbus::Result<u64>;
}

/// <https://www.freedesktop.org/software/systemd/man/org.freedesktop.systemd1.html>
#[zbus::proxy(
    interface = "org.freedesktop.systemd1.Manager",
    default_service = "org.freedesktop.systemd1",
    default_path = "/org/freedesktop/systemd1"
)]
trait Systemd {
    fn kill_unit(&self, name: &str, whom: &str, signal: i32) -> zbus::Result<()>;
}

/// Terminates Pods in priority order at each shutdown of the machine, if a grace period is set.
pub(crate) async fn run(node: Arc<Node>, pods: mpsc::Sender<PodsRequest>) {
    while !node.config.shutdown_grace_periods.is_empty() {
        if let Err(error) = follow(&node, &pods).await {
            warn!(%error, "failed to watch logind; graceful node shutdown is unavailable");
        }
        tokio::time::sleep(RECONNECT).await;
    }
}

async fn follow(node: &Node, pods: &mpsc::Sender<PodsRequest>) -> zbus::Result<()> {
    let bus = zbus::Connection::system().await?;
    let logind = LogindProxy::new(&bus).await?;

    let seconds: u64 = node.config.shutdown_grace_periods.iter().map(|period| period.seconds).sum();
    if let Err(error) = raise_inhibit_delay(&bus, &logind, seconds).await {
        let message = format!(
            "failed to raise logind's InhibitDelayMaxSec to the grace period of {seconds}s: {error}"
        );
        warn!("{message}");
        node_status::node_event(node, true, "ShutdownDelayLimited", &message);
    }

    let mut signals = logind.receive_prepare_for_shutdown().await?;
    let inhibit = || {
        let reason = "Kubelet needs time to handle node shutdown";
        logind.inhibit("shutdown", "kubelet", reason, "delay")
    };
    let mut lock = Some(inhibit().await?);

    while let Some(signal) = signals.next().await {
        let begins = *signal.args()?.start();
        node.shuts_down.send_replace(begins);
        let what = if begins { "event" } else { "cancellation" };
        let text = format!("Shutdown manager detected shutdown {what}");
        node_status::node_event(node, false, "NodeShutdown", &text);

        if begins {
            end_pods(node, pods).await;
            lock = None;
        } else if lock.is_none() {
            lock = Some(inhibit().await?);
        }
    }
    Ok(())
}

/// Makes logind wait for `seconds`, if its limit is lower.
async fn raise_inhibit_delay(
    bus: &zbus::Connection,
    logind: &LogindProxy<'_>,
    seconds: u64,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let wanted = Duration::from_secs(seconds);
    if Duration::from_micros(logind.inhibit_delay_max().await?) >= wanted {
        return Ok(());
    }

    let file = Path::new(LOGIND_DROP_IN);
    std::fs::create_dir_all(parent(file))
        .and_then(|()| replace_file(file, logind_drop_in(seconds).as_bytes(), Durability::Volatile))
        .map_err(|error| format!("{LOGIND_DROP_IN}: {error}"))?;
    let systemd = SystemdProxy::new(bus).await?;
    systemd.kill_unit("systemd-logind.service", "main", Signal::HUP.as_raw()).await?;

    // logind does not announce that it has reloaded.
    for _ in 0..RELOAD_CHECKS {
        if Duration::from_micros(logind.inhibit_delay_max().await?) >= wanted {
            info!(seconds, file = LOGIND_DROP_IN, "raised logind's InhibitDelayMaxSec");
            return Ok(());
        }
        tokio::time::sleep(PERIOD).await;
    }
    let remedy = "find it with `systemd-analyze cat-config systemd/logind.conf`";
    Err(format!("another file overrides {LOGIND_DROP_IN}; {remedy}").into())
}

async fn end_pods(node: &Node, pods: &mpsc::Sender<PodsRequest>) {
    let periods = &node.config.shutdown_grace_periods;
    let mut pods = local_pods(pods).await.unwrap_or_default();
    pods.retain(|local| !has_ended(&local.pod()));

    for (number, period) in periods.iter().enumerate() {
        let group = pods.iter().filter(|local| period_of(&local.pod(), periods) == number);
        let group: Vec<&LocalPod> = group.collect();
        end_group(node, *period, &group).await;
    }
}

async fn end_group(node: &Node, period: GracePeriod, pods: &[&LocalPod]) {
    let GracePeriod { priority, seconds } = period;
    info!(priority, seconds, count = pods.len(), "stopping Pods for node shutdown");
    pods.iter().for_each(|local| local.evict(termination(period)));
    let all_ended = join_all(pods.iter().map(|local| ended(node, local)));
    if tokio::time::timeout(Duration::from_secs(seconds), all_ended).await.is_err() {
        warn!(priority, seconds, "timed out stopping Pods for node shutdown");
    }
}

/// Waits until a Pod has ended and no driver has a volume mounted for it.
async fn ended(node: &Node, local: &LocalPod) {
    let dir = Path::new(&node.paths(&local.pod()).pod).join(pod_volumes_dir());
    while !has_ended(&local.pod()) || dir.exists() {
        tokio::time::sleep(PERIOD).await;
    }
}

/// Stops all Pods when `request` becomes true, and then drops it.
pub(crate) async fn stop_on_request(
    node: Arc<Node>,
    pods: mpsc::Sender<PodsRequest>,
    mut request: watch::Receiver<bool>,
) {
    if request.wait_for(|stop| *stop).await.is_err() {
        return;
    }

    let periods = reboot_periods();
    node.reboot.get_or_init(|| stop_for_reboot(periods[0]));
    let Ok(Some(pods)) = tokio::time::timeout(TEARDOWN, local_pods(&pods)).await else {
        return warn!("failed to list the Pods to stop");
    };
    info!(count = pods.len(), "the node is shutting down; stopping Pods");

    for (number, period) in periods.iter().enumerate() {
        let group = pods.iter().filter(|local| period_of(&local.pod(), &periods) == number);
        let group: Vec<&LocalPod> = group.collect();
        let running = group.iter().filter(|local| !local.is_evicted() && !has_ended(&local.pod()));
        running.for_each(|local| local.evict(stop_for_reboot(*period)));

        let all_stopped = join_all(group.iter().map(|local| stopped(&node, local)));
        let longest = group.iter().map(|local| grace(&local.pod())).max().unwrap_or(0);
        let limit = Duration::from_secs(longest.min(period.seconds)) + TEARDOWN;
        if tokio::time::timeout(limit, all_stopped).await.is_err() {
            warn!(priority = period.priority, ?limit, "timed out stopping Pods");
        }
    }
}

/// Waits until a Pod has no ready sandbox and no volume of a CSI driver.
async fn stopped(node: &Node, local: &LocalPod) {
    let pod = local.pod();
    let volumes = Path::new(&node.paths(&pod).pod).join(pod_volumes_dir());
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let is_stopped = |status: PodStatus| {
        status.sandboxes.iter().all(|sandbox| sandbox.state != PodSandboxState::Ready)
    };
    while volumes.exists() || !PodStatus::of(&*node.runtime, uid).await.is_ok_and(is_stopped) {
        tokio::time::sleep(PERIOD).await;
    }
}
