//! Measures the volumes of disks that are low, and stops the writers of those that exceed their
//! claims: see [`knarr_kubelet_core::overgrown_volumes`].

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::ObjectKey;
use knarr_csi_core::volume_size;
use knarr_kubelet_core::eviction::Signal;
use knarr_kubelet_core::kept_volumes::deficit;
use knarr_kubelet_core::overgrown_volumes::{Claim, Disk, MeasuredVolume};
use knarr_kubelet_core::volume_plugins::LOCAL_VOLUMES;
use knarr_kubelet_core::volumes::Content;
use knarr_metrics::{count, kubelet};
use knarr_mount::disk_usage;
use knarr_os::sync::lock;
use knarr_pod_api_core::local_volumes::is_volume_name;
use knarr_typed_core::has_ended;
use knarr_views_core::PersistentVolume;
use tokio::sync::mpsc;
use tracing::{debug, warn};

use super::claim_records::ClaimRecords;
use super::{VOLUMES, dirs};
use crate::agent::{Node, blocking};
use crate::machine::{self, FileSystem};
use crate::pod_workers::{PodsRequest, local_pods};
use crate::{image_gc, key, node_status};

const PERIOD: Duration = Duration::from_secs(10);

/// Errors are only logged.
type Error = Box<dyn std::error::Error + Send + Sync>;

/// A disk, and the names of its volumes that are not kept.
struct VolumeDisk {
    is_low: bool,
    names: Vec<String>,
}

/// Counts the tolerated excess of a disk's volumes as free.
pub(crate) fn tolerate_excess(node: &Node, disk: &mut FileSystem) {
    let thresholds = &node.config.eviction.thresholds;
    disk.bytes = lock(&node.overgrowth).tolerate(thresholds, disk.device, disk.bytes);
}

/// Records the disks of the provisioned volumes among a Pod's. It blocks.
pub(crate) fn note_mounts(node: &Node, contents: &[(String, Content)]) {
    for (_, content) in contents {
        if let Content::Local { path, limit: Some(_), .. } = content
            && let Ok(disk) = machine::file_system(path.as_ref())
        {
            lock(&node.overgrowth).note_mount(disk.device);
        }
    }
}

/// Surveys the disks for as long as the node runs. That is no part of the eviction manager's loop,
/// where a walk of large volumes would delay the evictions for memory.
pub(crate) async fn stop_overgrowth(node: Arc<Node>, pods: mpsc::Sender<PodsRequest>) {
    let mut claims = ClaimRecords::load(&node.config.state_dir);
    loop {
        let mut disks = volume_disks(&node).await;
        if disks.values().any(|disk| disk.is_low) {
            match remove_images_from_low_disk(&node, &disks).await {
                Ok(()) => disks = volume_disks(&node).await,
                Err(error) => warn!(%error, "failed to remove unused images"),
            }
        }

        let mut survey = BTreeMap::new();
        for (device, disk) in disks {
            survey.insert(device, measure(&node, disk).await);
        }
        (claims, survey) = blocking(move || {
            claims.complete(&mut survey);
            (claims, survey)
        })
        .await;

        let is_low = survey.values().any(|disk| matches!(disk, Disk::Low { .. }));
        lock(&node.overgrowth).update(survey);

        if is_low {
            evict_writers(&node, &pods).await;
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// The disks that have volumes, by device number.
async fn volume_disks(node: &Node) -> BTreeMap<u64, VolumeDisk> {
    let dirs = dirs(&node.config);
    let thresholds = node.config.eviction.thresholds.clone();

    blocking(move || {
        let mut disks = BTreeMap::new();
        for name in dirs.names().filter(|name| is_volume_name(name) && !dirs.is_kept(name)) {
            match dirs.disk_of(&name) {
                Ok(disk) => {
                    let is_low = deficit(&thresholds, disk.bytes, None).bytes > 0;
                    let new = VolumeDisk { is_low, names: Vec::new() };
                    disks.entry(disk.device).or_insert(new).names.push(name);
                }
                // Its disk is not mounted.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => warn!(name, %error, "failed to check the disk of a volume"),
            }
        }
        disks
    })
    .await
}

/// Unused images go before any Pod does.
async fn remove_images_from_low_disk(
    node: &Node,
    disks: &BTreeMap<u64, VolumeDisk>,
) -> Result<(), Error> {
    let images = machine::file_system(node.images.image_fs_info().await?.images_dir())?;
    if disks.get(&images.device).is_some_and(|disk| disk.is_low) {
        image_gc::delete_unused(node).await?;
    }
    Ok(())
}

async fn measure(node: &Node, disk: VolumeDisk) -> Disk {
    let Some(first) = disk.names.first().filter(|_| disk.is_low) else { return Disk::Roomy };
    let kept = super::kept_usage(&node.config, &dirs(&node.config).path(first)).await.bytes;

    let mut volumes = Vec::new();
    for name in disk.names {
        let path = dirs(&node.config).path(&name);
        let usage = blocking(move || disk_usage(&path)).await;
        let usage = usage.inspect_err(|error| warn!(name, %error, "failed to measure a volume"));

        let claim = claim_of(node, &name).await;
        volumes.push(MeasuredVolume { name, claim, used: usage.ok().map(|it| it.bytes) });
    }
    Disk::Low { volumes, kept }
}

async fn claim_of(node: &Node, name: &str) -> Option<Claim> {
    let volume = node.client.get(VOLUMES, &ObjectKey::new("", name)).await;
    let volume = volume.inspect_err(|error| debug!(name, %error, "failed to get a volume")).ok()?;

    let volume = PersistentVolume(&volume);
    Some(Claim { name: volume.spec().claim_ref().name().to_owned(), size: volume_size(volume) })
}

async fn evict_writers(node: &Node, pods: &mpsc::Sender<PodsRequest>) {
    for local in local_pods(pods).await.unwrap_or_default() {
        let pod = local.pod();
        if local.is_evicted() || has_ended(&pod) {
            continue;
        }

        let mounts = Path::new(&node.paths(&pod).pod).join(LOCAL_VOLUMES);
        let eviction = lock(&node.overgrowth).eviction(&pod, |name| mounts.join(name).exists());
        let Some(eviction) = eviction else { continue };

        warn!(pod = %key(&pod), message = eviction.message, "evicting a Pod");
        count(kubelet::kubelet_evictions, &[Signal::NodeFsAvailable.name()]);
        node_status::event(node, &pod, true, "Evicted", &eviction.message);
        local.evict(eviction);
    }
}
