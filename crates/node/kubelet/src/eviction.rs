//! The eviction manager: checks every ten seconds for memory, disk and PID pressure, and takes the
//! actions that `knarr_kubelet_core` decides.
//!
//! A failed read is no observation: it ends the round without an eviction.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use knarr_cri_core::{ContainerState, PodSandboxFilter, PodSandboxStats};
use knarr_kubelet_core::config::CONTAINER_NAME_LABEL;
use knarr_kubelet_core::eviction::{
    Candidate, ContainerUsage, DiskUse, FileSystems, Manager, Observations, PodStats, Shortage,
    Signal,
};
use knarr_kubelet_core::huge_pages::usable_memory;
use knarr_kubelet_core::kept_volumes::{EvictionDelay, deficit};
use knarr_metrics::{add, count, kubelet};
use knarr_mount::{DiskUsage, disk_usage};
use knarr_typed_core::Pod;
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::agent::{Node, blocking};
use crate::container_lifecycle::{Logs, remove};
use crate::disk_usage::has_no_stats;
use crate::machine::{self, FileSystem};
use crate::pod_status::PodStatus;
use crate::pod_workers::{LocalPod, PodsRequest, local_pods};
use crate::{cgroups, image_gc, key, local_volumes, node_status, now};
use knarr_typed_core::has_ended;

/// How often the node is observed.
const PERIOD: Duration = Duration::from_secs(10);
/// How long to wait for an evicted Pod's cleanup before evicting the next.
const CLEANUP: Duration = Duration::from_secs(30);
/// The poll interval of that wait.
const CLEANUP_PERIOD: Duration = Duration::from_secs(1);
/// How many rounds in a row may end because a Pod's disk usage is unknown. After that such a Pod
/// is evicted first, so that none escapes eviction by being unmeasurable.
const MAX_UNMEASURED_ROUNDS: u32 = 2;

/// Errors are only logged.
type Error = Box<dyn std::error::Error + Send + Sync>;

/// Evicts Pods for as long as the node runs.
pub(crate) async fn run(node: Arc<Node>, pods: mpsc::Sender<PodsRequest>) {
    let mut manager = Manager::new(node.config.eviction.clone());
    Signal::names().for_each(|name| add(kubelet::kubelet_evictions, &[name], 0));
    let mut unmeasured_rounds = 0;
    let mut delay = EvictionDelay::default();

    loop {
        match synchronize(&node, &pods, &mut manager, &mut delay, &mut unmeasured_rounds).await {
            Ok(Some(evicted)) => {
                unmeasured_rounds = 0;
                // Wait, so that the next decision sees the reclaimed resources.
                tokio::time::timeout(CLEANUP, wait_for_cleanup(&node, evicted)).await.ok();
                continue;
            }
            Ok(None) => unmeasured_rounds = 0,
            Err(error) => warn!(%error, "failed to observe eviction signals"),
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// Checks the node's thresholds, and returns the Pod that was evicted, if any.
async fn synchronize(
    node: &Node,
    pods: &mpsc::Sender<PodsRequest>,
    manager: &mut Manager,
    delay: &mut EvictionDelay,
    unmeasured_rounds: &mut u32,
) -> Result<Option<LocalPod>, Error> {
    let shortage = manager.synchronize(&observe(node, delay).await?, now());
    let conditions = manager.conditions(now());
    node.pressure.send_if_modified(|current| {
        let has_changed = *current != conditions;
        *current = conditions;
        has_changed
    });

    let Some(shortage) = shortage else { return Ok(None) };
    let resource = shortage.signal.resource();
    let text = format!("Attempting to reclaim {resource}");
    node_status::node_event(node, true, "EvictionThresholdMet", &text);

    let pods = local_pods(pods).await.unwrap_or_default();
    let (ended, active): (Vec<LocalPod>, Vec<LocalPod>) =
        pods.into_iter().partition(|local| has_ended(&local.pod()));

    // Dead containers also hold their images.
    let has_reclaimed = shortage.is_of_containers() || shortage.is_of_images();
    if has_reclaimed {
        delete_dead_containers(node, &ended).await;
    }
    if shortage.is_of_images()
        && let Err(error) = image_gc::delete_unused(node).await
    {
        warn!(error = error.to_string(), "failed to remove unused images");
    }

    if has_reclaimed && manager.is_resolved(&observe(node, delay).await?) {
        info!(resource, "relieved node pressure without evicting Pods");
        return Ok(None);
    }

    evict(node, &shortage, active, unmeasured_rounds).await
}

async fn observe(node: &Node, delay: &mut EvictionDelay) -> Result<Observations, Error> {
    let runtime = node.images.image_fs_info().await?;
    let read = |dir: &Path| {
        machine::file_system(dir)
            .map_err(|error| format!("file system of {}: {error}", dir.display()))
    };
    let mut node_fs = read(&node.config.pods_dir)?;
    let mut image_fs = read(runtime.images_dir())?;
    let mut container_fs = read(runtime.containers_dir())?;
    let file_systems = FileSystems {
        node: node_fs.device,
        images: image_fs.device,
        containers: container_fs.device,
    };

    for disk in [&mut node_fs, &mut image_fs, &mut container_fs] {
        local_volumes::tolerate_excess(node, disk);
    }

    // No Pod is evicted for space that kept volumes are about to free.
    let deficit_of =
        |fs: &FileSystem| deficit(&node.config.eviction.thresholds, fs.bytes, fs.inodes);
    let lacking = deficit_of(&node_fs).plus(deficit_of(&image_fs)).plus(deficit_of(&container_fs));
    if delay.applies(lacking, now()) {
        count_kept_as_free(node, &node.config.pods_dir, &mut node_fs).await;
        count_kept_as_free(node, runtime.images_dir(), &mut image_fs).await;
        count_kept_as_free(node, runtime.containers_dir(), &mut container_fs).await;
    }

    let mut memory = machine::memory()?;
    memory.available = usable_memory(memory.available, &node.capacity, node.config.features);

    let mut signals = BTreeMap::from([(Signal::MemoryAvailable, memory)]);
    let of_pods = cgroups::allocatable_memory(node);
    signals.extend(of_pods.map(|seen| (Signal::AllocatableMemoryAvailable, seen)));
    signals.extend(machine::pids().map(|pids| (Signal::PidAvailable, pids)));

    let mut add_file_system = |fs: FileSystem, bytes, inodes| {
        signals.insert(bytes, fs.bytes);
        signals.extend(fs.inodes.map(|seen| (inodes, seen)));
    };
    add_file_system(node_fs, Signal::NodeFsAvailable, Signal::NodeFsInodesFree);
    add_file_system(image_fs, Signal::ImageFsAvailable, Signal::ImageFsInodesFree);
    add_file_system(container_fs, Signal::ContainerFsAvailable, Signal::ContainerFsInodesFree);
    Ok(Observations { signals, file_systems })
}

async fn count_kept_as_free(node: &Node, dir: &Path, fs: &mut FileSystem) {
    let kept = local_volumes::kept_usage(&node.config, dir).await;
    fs.bytes.available = fs.bytes.available.saturating_add(kept.bytes);
    if let Some(inodes) = &mut fs.inodes {
        inodes.available = inodes.available.saturating_add(kept.inodes);
    }
}

/// Removes terminated Pods' containers.
async fn delete_dead_containers(node: &Node, ended: &[LocalPod]) {
    for pod in ended.iter().map(LocalPod::pod) {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let containers = match PodStatus::of(&*node.runtime, uid).await {
            Ok(status) => status.containers,
            Err(error) => {
                warn!(pod = %key(&pod), %error, "failed to list a terminated Pod's containers");
                continue;
            }
        };
        for run in containers.iter().filter(|run| run.state != ContainerState::Running) {
            match remove(node, &run.id, Logs::Remove).await {
                Ok(()) => info!(pod = %key(&pod), id = run.id, "dead container removed"),
                Err(error) => warn!(pod = %key(&pod), %error, "failed to remove a dead container"),
            }
        }
    }
}

/// The active Pods with their usage.
async fn candidates(
    node: &Node,
    shortage: &Shortage,
    active: &[LocalPod],
    unmeasured_rounds: &mut u32,
) -> Result<Vec<Candidate>, Error> {
    let sandboxes = node.runtime.list_pod_sandbox_stats(&PodSandboxFilter::default()).await?;
    let mut candidates = Vec::new();

    for local in active {
        let pod = local.pod();
        let sandbox = sandboxes
            .iter()
            .find(|stats| Some(&stats.attributes.metadata.uid) == pod.metadata.uid.as_ref());
        if sandbox.is_none() && local.is_evicted() {
            // The Pod has stopped, but its terminal status is not reported yet.
            continue;
        }

        // The files of a Pod without a sandbox can be measured too.
        let mut stats = sandbox.map(used).or_else(|| shortage.is_of_disk().then(PodStats::default));
        if shortage.is_of_disk()
            && let Some(usage) = &mut stats
            && let Err(error) = measure(node, &pod, usage).await
        {
            // A Pod without statistics is evicted first, so retry for some rounds before that.
            if *unmeasured_rounds < MAX_UNMEASURED_ROUNDS {
                *unmeasured_rounds += 1;
                return Err(format!("disk usage of Pod {}: {error}", key(&pod)).into());
            }
            warn!(pod = %key(&pod), %error, "failed to measure a Pod's disk usage");
            stats = None;
        }
        candidates.push(Candidate { pod, stats });
    }
    Ok(candidates)
}

/// Evicts one Pod.
async fn evict(
    node: &Node,
    shortage: &Shortage,
    active: Vec<LocalPod>,
    unmeasured_rounds: &mut u32,
) -> Result<Option<LocalPod>, Error> {
    let candidates = candidates(node, shortage, &active, unmeasured_rounds).await?;
    let resource = shortage.signal.resource();
    let Some(victim) = shortage.evict(candidates) else {
        warn!(resource, "no Pod can be evicted, or no eviction would help");
        return Ok(None);
    };

    let pod = victim.candidate.pod;
    let message = &victim.eviction.message;
    warn!(pod = %key(&pod), resource, message, "evicting a Pod");
    count(kubelet::kubelet_evictions, &[shortage.signal.name()]);
    node_status::annotated_event(node, &pod, "Evicted", message, victim.annotations);

    let evicted = active.into_iter().find(|local| local.pod().metadata.uid == pod.metadata.uid);
    evicted.iter().for_each(|local| local.evict(victim.eviction.clone()));
    Ok(evicted)
}

fn used(stats: &PodSandboxStats) -> PodStats {
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let containers = stats.containers.iter().filter_map(|container| {
        let memory = Some(number(container.memory.working_set_bytes));
        let usage = ContainerUsage { memory, ..ContainerUsage::default() };
        Some((container.attributes.labels.get(CONTAINER_NAME_LABEL)?.clone(), usage))
    });

    PodStats {
        memory: number(stats.memory.working_set_bytes),
        processes: number(stats.process_count),
        containers: containers.collect(),
        volumes: DiskUse::default(),
    }
}

/// Adds a Pod's disk usage to its statistics.
async fn measure(node: &Node, pod: &Pod, stats: &mut PodStats) -> Result<(), Error> {
    let paths = node.paths(pod);
    let disk_use = |usage: DiskUsage| DiskUse { bytes: usage.bytes, inodes: usage.inodes };
    let folder = paths.pod.clone();
    stats.volumes = disk_use(blocking(move || disk_usage(Path::new(&folder))).await?);

    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    for run in PodStatus::of(&*node.runtime, uid).await?.containers {
        let usage = stats.containers.entry(run.metadata.name.clone()).or_default();
        let logs = Path::new(&paths.logs).join(&run.metadata.name);
        // All instances of a container share one log directory.
        usage.logs = disk_use(blocking(move || disk_usage(&logs)).await?);

        let container_stats = match node.runtime.container_stats(&run.id).await {
            Err(error) if has_no_stats(&run, &error) => continue,
            container_stats => container_stats?,
        };
        let number = |value: Option<u64>| i64::try_from(value.unwrap_or(0)).unwrap_or(i64::MAX);
        let layer = container_stats.writable_layer;
        let bytes = number(layer.used_bytes);
        let inodes = number(layer.inodes_used);
        usage.writable_layer = usage.writable_layer.plus(DiskUse { bytes, inodes });
    }
    Ok(())
}

/// Waits until a Pod is removed from the node and its status is reported.
async fn wait_for_cleanup(node: &Node, evicted: LocalPod) {
    let uid = evicted.pod().metadata.uid.clone().unwrap_or_default();
    let is_empty = async || {
        PodStatus::of(&*node.runtime, &uid).await.is_ok_and(|status| status.sandboxes.is_empty())
    };
    while !has_ended(&evicted.pod()) || !is_empty().await {
        tokio::time::sleep(CLEANUP_PERIOD).await;
    }
}
