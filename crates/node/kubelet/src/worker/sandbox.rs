//! Creates and stops a Pod's sandbox.

use std::sync::Arc;
use std::time::Duration;

use knarr_cri_core::PodSandboxConfig;
use knarr_kubelet_core::SpecError;
use knarr_kubelet_core::config;
use knarr_kubelet_core::{FailureReason, OrFail, StepError, dns_config, huge_pages, nvidia};
use knarr_network_policy::{NewPod, SandboxEvent};
use knarr_typed_core::Pod;
use tokio::sync::oneshot;

use crate::agent::Node;
use crate::etc_files::NodeFiles;
use crate::metrics::count_sandbox_start;
use crate::pod_status;
use crate::runtime_class::runtime_handler;
use crate::{files, host_ports, networks};

/// How long a new Pod waits for its network policies before that is an error.
const POLICY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the sandbox's ID, once its network policies are in force.
pub(super) async fn run_sandbox(node: &Node, pod: &Pod, attempt: u32) -> Result<String, StepError> {
    let created = create(node, pod, attempt).await;
    count_sandbox_start(created.is_ok());
    let created = created.map_err(|error| format!("Failed to create pod sandbox: {error}"));
    created.or_fail(FailureReason::FailedCreatePodSandBox)
}

pub(super) async fn stop_sandbox(node: &Node, uid: &str, id: &str) -> Result<(), StepError> {
    node.runtime.stop_pod_sandbox(id).await.or_fail(FailureReason::FailedKillPod)?;
    node.notify_stopped(uid).await;
    Ok(())
}

async fn create(
    node: &Node,
    pod: &Pod,
    attempt: u32,
) -> Result<String, Box<dyn std::error::Error + Send + Sync>> {
    let node_files = NodeFiles::read(&node.config)?;
    let mut wanted = sandbox_config(node, &node_files, pod, attempt)?;
    if config::forwards_host_ports(pod) {
        let reserved = crate::pod_workers::reserved_ports(node).await?;
        config::drop_reserved_ports(&mut wanted, &reserved);
        host_ports::check(node, &wanted).await?;
    }
    wanted.networks = networks::of(node, pod).await?;
    let handler = runtime_handler(node, pod).await?;
    nvidia::mark_sandbox(&mut wanted, &handler);
    node_files.report_dns_limits(node, pod);

    let id = node.runtime.run_pod_sandbox(&wanted, &handler).await?;
    let addresses = pod_status::addresses(&node.runtime.pod_sandbox_status(&id).await?);
    let names = node_files.of_pod(&node.config, pod, &addresses);
    files::write_names(&node.paths(pod), &names)?;

    wait_for_policies(node, pod, &addresses).await?;
    Ok(id)
}

/// Waits until the network policies of a new Pod are in force.
pub(super) async fn wait_for_policies(
    node: &Node,
    pod: &Pod,
    addresses: &[String],
) -> Result<(), &'static str> {
    let Some(events) = &node.config.sandbox_events else { return Ok(()) };
    if config::host_network(pod) {
        return Ok(());
    }

    let addresses = addresses.iter().filter_map(|address| address.parse().ok()).collect();
    let (ready, is_ready) = oneshot::channel();
    let new = NewPod { pod: Arc::new(pod.clone()), addresses, ready };

    let unknown = "network policies are not in force yet; see `knarr why node/NAME`";
    events.send(SandboxEvent::Started(new)).await.map_err(|_| unknown)?;
    let in_force = tokio::time::timeout(POLICY_TIMEOUT, is_ready).await;
    in_force.ok().and_then(Result::ok).ok_or(unknown)
}

/// The sandbox's CRI configuration. An error is the fault of the Pod's spec.
pub(super) fn sandbox_config(
    node: &Node,
    node_files: &NodeFiles,
    pod: &Pod,
    attempt: u32,
) -> Result<PodSandboxConfig, SpecError> {
    let mut wanted = config::sandbox(pod, &node.paths(pod), attempt);
    wanted.dns_config = Some(node_files.sandbox_dns(&node.config, pod));
    wanted.linux.resources = wanted.linux.resources.map(|it| node.config.swap.of_pod(it));
    let resources = wanted.linux.resources.get_or_insert_default();
    let page_sizes = huge_pages::resources(node.capacity.keys());
    resources.hugepage_limits = huge_pages::pod_limits(pod, &page_sizes);
    if let Some(limit) = node.config.pod_pids_limit {
        resources.pids_limit = limit.into();
    }
    if node.config.is_private {
        config::bind_host_ports(&mut wanted, &Vec::from_iter(node.config.addresses()));
    }

    config::check_runtime(pod, &node.runtime_version.runtime_name)?;
    if !config::host_network(pod) {
        wanted.hostname = dns_config::kernel_hostname(pod, &node.config.cluster_dns)?;
    }
    Ok(wanted)
}
