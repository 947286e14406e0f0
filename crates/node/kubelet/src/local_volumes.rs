//! The directories on this node that back local-path PersistentVolumes.
//! `knarr_controllers_core::local_path_provisioner` decides which exist and which are deleted.

mod claim_records;
mod copies;
mod directories;
mod export;
mod import;
mod jobs;
mod kept;
mod overgrown;
mod removal;
mod requests;
mod transfers;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jiff::Timestamp;
use knarr_api_core::{ObjectKey, Resource};
use knarr_csi_core::volume_size;
use knarr_json_core::{Value, json};
use knarr_kubelet_core::eviction::DiskUse;
use knarr_kubelet_core::kept_volumes::NODE_LOW_ON_SPACE;
use knarr_kubelet_core::volumes::Content;
use knarr_mount::quota;
use knarr_pod_api_core::local_volumes::{is_local_path, is_volume_name};
use knarr_pod_api_core::storage::{LOCAL_VOLUMES_AVAILABLE, LOCAL_VOLUMES_DIR};
use knarr_pod_api_core::volume_transfers::Ownership;
use knarr_views_core::PersistentVolume;
use rustix::fs::statvfs;
use tokio::time::Instant;
use tracing::warn;

pub use self::copies::mounted_volumes;
use self::directories::VolumeDirs;
pub use self::export::ExportRequest;
pub(crate) use self::jobs::Jobs;
pub use self::kept::{kept_volume_dirs, remove_kept_volumes};
pub(crate) use self::overgrown::{note_mounts, stop_overgrowth, tolerate_excess};
pub(crate) use self::requests::{serve, serves};
pub(crate) use self::transfers::Transfers;
pub use self::transfers::successor as volume_successor;
use crate::agent::{Node, NodeConfig, blocking};
use crate::csi;

const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");
/// The volume directory, in the state directory.
const DIR: &str = "volumes";

fn dirs(config: &NodeConfig) -> VolumeDirs {
    VolumeDirs(config.state_dir.join(DIR))
}

/// The Node's annotations about local volumes.
pub(crate) fn annotations(config: &NodeConfig) -> Value {
    let VolumeDirs(dir) = dirs(config);
    let disk = statvfs(&dir).or_else(|_| statvfs(&config.state_dir)).ok();
    // Kept volumes give way as the disk fills, so they are no reason to refuse a claim.
    let kept = dirs(config).kept_usage(&dir).bytes.unsigned_abs();
    let available = disk.map(|disk| coarse(disk.f_bavail * disk.f_frsize + kept).to_string());
    let is_low = kept::is_disk_low(config, &dir).then_some("true");
    json!({LOCAL_VOLUMES_DIR: dir, LOCAL_VOLUMES_AVAILABLE: available, NODE_LOW_ON_SPACE: is_low})
}

/// The space that kept volumes take on the file system of `dir`.
pub(crate) async fn kept_usage(config: &NodeConfig, dir: &Path) -> DiskUse {
    let volume_dirs = dirs(config);
    let dir = dir.to_owned();
    blocking(move || volume_dirs.kept_usage(&dir)).await
}

/// Rounds down to four significant bits, so that small changes cause no Node update.
fn coarse(number: u64) -> u64 {
    let small = number.checked_ilog2().unwrap_or(0).saturating_sub(3);
    number >> small << small
}

/// Removes, expands and exports the node's volumes as requested. Never returns.
pub(crate) async fn maintain(node: &Arc<Node>) {
    tokio::join!(
        removal::follow_requests(node),
        kept::monitor(node),
        clean_up_and_expand(node),
        export::serve_socket(node)
    );
}

/// Removes abandoned volumes, and raises the quotas of those whose claims were expanded.
async fn clean_up_and_expand(node: &Node) {
    loop {
        tokio::time::sleep(csi::GROWTH).await;
        let volumes = dirs(&node.config);
        node.volume_jobs.remove_abandoned(volumes.clone(), Instant::now()).await;
        node.volume_transfers.remove_abandoned(Instant::now());

        let limited = blocking(move || limited(&volumes)).await;
        for (name, folder) in limited {
            // A volume that no Pod uses gets its size at its next mount.
            let Ok(volume) = node.client.get(VOLUMES, &ObjectKey::new("", name)).await else {
                continue;
            };
            let size = volume_size(PersistentVolume(&volume)).unsigned_abs();
            if let Err(error) = blocking(move || quota::limit(&folder, size)).await {
                warn!(%error, "failed to expand a volume; will retry");
            }
        }
    }
}

/// The volumes that have a quota, with their directories.
fn limited(dirs: &VolumeDirs) -> Vec<(String, PathBuf)> {
    let volumes = dirs.names().map(|name| (name.clone(), dirs.path(&name)));
    volumes.filter(|(_, folder)| quota::is_limited(folder).unwrap_or(false)).collect()
}

/// Records the provisioned volumes among a Pod's, so that backups and removal find them.
pub(crate) fn adopt(config: &NodeConfig, contents: &[(String, Content)]) {
    for (_, content) in contents {
        if let Content::Local { path, limit: Some(_), .. } = content
            && let Err(error) = dirs(config).adopt(path.as_ref())
        {
            warn!(path, %error, "failed to link a volume in the node's volume directory");
        }
    }
}

/// The state of the provisioned volumes among these PersistentVolumes. One that cannot be parsed
/// lifts no fence.
pub(crate) fn ownerships<'a>(volumes: impl Iterator<Item = &'a Value>) -> Vec<Ownership> {
    let state = |volume: &Value| {
        let name = PersistentVolume(volume).metadata().name();
        let unknown = |_| Ownership { volume: name.to_owned(), ..Ownership::default() };
        (is_local_path(PersistentVolume(volume)) && is_volume_name(name))
            .then(|| Ownership::of(volume).unwrap_or_else(unknown))
    };
    volumes.filter_map(state).collect()
}

/// Checks that this node may mount volumes, and returns the message of a FailedMount Event if not.
pub(crate) fn check_owner(config: &NodeConfig, volumes: &[Ownership]) -> Result<(), String> {
    volumes.iter().try_for_each(|state| {
        transfers::check_mount(&dirs(config), state).map_err(|error| {
            format!("MountVolume.SetUp failed for volume {:?} : {error}", state.volume)
        })
    })
}

/// The time of each standby copy on this node; `None` until its first transfer is complete.
pub(crate) fn standby_times(config: &NodeConfig) -> io::Result<Vec<(String, Option<Timestamp>)>> {
    transfers::standby_times(&dirs(config))
}
