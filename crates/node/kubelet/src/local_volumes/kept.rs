//! Measures the kept volumes that the Node lists, and reports those whose space the node needs.
//!
//! A running node never removes one by itself, because it may be handed back at the same moment.
//! Each has a record of its size beside it, by which `knarr reset` also knows it.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use knarr_client::PatchType;
use knarr_informer::Scope;
use knarr_json_core::{Value, json};
use knarr_kubelet_core::eviction::DiskUse;
use knarr_kubelet_core::kept_volumes::{KeptVolume, Selector, deficit, is_low};
use knarr_mount::disk_usage;
use knarr_pod_api_core::kept_volumes::{NODE_GIVE_UP, NODE_KEPT, NODE_KEPT_HOLDERS, listed};
use knarr_pod_api_core::local_volumes::{is_volume_name, released_volumes};
use knarr_pod_api_core::volume_snapshots::is_snapshot_name;
use knarr_reconcile_core::Change;
use knarr_views_core as api;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tracing::warn;

use super::{DIR, VolumeDirs, dirs, tolerate_excess};
use crate::agent::{Node, NodeConfig, blocking};
use crate::files::absent;
use crate::machine::FileSystem;
use crate::node_status::own_key;
use crate::{NODES, machine, now};

/// The prefix of a volume's record, which holds `BYTES INODES`, or nothing if they are unknown.
const RECORD: &str = ".kept-";
/// The interval of checks while the Node lists a kept volume.
const PERIOD: Duration = Duration::from_secs(10);

/// The Node's lists of volumes.
#[derive(Clone, PartialEq)]
struct Lists {
    kept: Vec<String>,
    /// The holder of each. A server of an earlier release names none.
    holders: Vec<usize>,
    released: Vec<String>,
    /// The value of [`NODE_GIVE_UP`].
    given_up: Option<String>,
}

impl Lists {
    fn of(node: &Value) -> Self {
        let node = api::Node(node);
        let kept =
            listed(node, NODE_KEPT).filter(|name| is_volume_name(name) || is_snapshot_name(name));
        Self {
            kept: kept.map(str::to_owned).collect(),
            holders: listed(node, NODE_KEPT_HOLDERS).map_while(|it| it.parse().ok()).collect(),
            released: released_volumes(node).map(str::to_owned).collect(),
            given_up: node.metadata().annotation(NODE_GIVE_UP).map(str::to_owned),
        }
    }
}

/// Whether the disk of the volume directory `dir`, which may not exist yet, is known to be too full
/// to keep volumes.
pub(super) fn is_disk_low(config: &NodeConfig, dir: &Path) -> bool {
    let disk = machine::file_system(dir).or_else(|_| machine::file_system(&config.state_dir));
    disk.is_ok_and(|disk| is_low(deficit(&config.eviction.thresholds, disk.bytes, disk.inodes)))
}

/// Follows the Node, and checks the disks of its kept volumes.
pub(super) async fn monitor(node: &Node) {
    let (sender, mut changes) = mpsc::channel(1);
    let scope = Scope::with_field(NODES, "metadata.name", &node.config.name);
    let (publisher, mut latest) = watch::channel(None::<Lists>);

    let following = async {
        while let Some((_, change)) = changes.recv().await {
            let Change::Put(object, _) = change else { continue };
            let lists = serde_json::from_slice::<Value>(&object).ok().map(|it| Lists::of(&it));
            let has_changed = *publisher.borrow() != lists;
            if has_changed {
                publisher.send_replace(lists);
            }
        }
    };

    let checking = async {
        let mut selector = Selector::default();
        loop {
            let lists = latest.borrow_and_update().clone();
            let has_volumes = lists.as_ref().is_some_and(|lists| !lists.kept.is_empty());
            if let Some(lists) = lists {
                check(node, lists, &mut selector).await;
            }

            tokio::select! {
                changed = latest.changed() => if changed.is_err() { return },
                () = sleep(PERIOD), if has_volumes => {}
            }
        }
    };
    tokio::join!(node.informers.subscribe(scope, sender), following, checking);
}

async fn check(node: &Node, lists: Lists, selector: &mut Selector) {
    let reported = lists.given_up.clone();
    let has_volumes = !lists.kept.is_empty();
    let volume_dirs = dirs(&node.config);
    let surveyed = blocking(move || volume_dirs.survey(&lists)).await;

    let with_deficit = |(volume, mut disk): (KeptVolume, FileSystem)| {
        tolerate_excess(node, &mut disk);
        let deficit = deficit(&node.config.eviction.thresholds, disk.bytes, disk.inodes);
        KeptVolume { deficit, ..volume }
    };
    let volumes: Vec<KeptVolume> = surveyed.into_iter().map(with_deficit).collect();

    // Even an empty list tells the provisioner that this kubelet watches its disks.
    let given_up = has_volumes.then_some(selector.select(&volumes, now()).join(","));
    if given_up == reported {
        return;
    }

    let patch = json!({"metadata": {"annotations": {NODE_GIVE_UP: given_up}}});
    let patched = node.client.patch(NODES, &own_key(node), "", PatchType::Merge, &patch).await;
    if let Err(error) = patched {
        warn!(%error, "failed to report which kept volumes to give up");
    }
}

impl VolumeDirs {
    fn record(&self, name: &str) -> PathBuf {
        self.0.join(format!("{RECORD}{name}"))
    }

    pub(super) fn is_kept(&self, name: &str) -> bool {
        self.record(name).exists()
    }

    /// The file system of a volume that has a directory.
    pub(super) fn disk_of(&self, name: &str) -> io::Result<FileSystem> {
        // A directory with a quota reports that as its disk.
        machine::file_system(&self.path(name).join(".."))
    }

    fn recorded_usage(&self, name: &str) -> Option<DiskUse> {
        let text = fs::read_to_string(self.record(name)).ok()?;
        let (bytes, inodes) = text.split_once(' ')?;
        Some(DiskUse { bytes: bytes.parse().ok()?, inodes: inodes.parse().ok()? })
    }

    /// Stops counting a volume as kept.
    pub(super) fn remove_record(&self, name: &str) {
        if let Err(error) = fs::remove_file(self.record(name)).or_else(absent) {
            warn!(name, %error, "failed to remove the record of a kept volume");
        }
    }

    fn write_record(&self, name: &str) -> io::Result<()> {
        let usage = disk_usage(&self.path(name))?;
        let text = match usage.bytes {
            // The tree cannot be measured, and must not count as unlimited free space.
            i64::MAX => String::new(),
            bytes => format!("{bytes} {}", usage.inodes),
        };
        fs::write(self.record(name), text)
    }

    /// Updates the records, and returns the volumes whose removal would free space, each with its
    /// disk and without a deficit.
    fn survey(&self, lists: &Lists) -> Vec<(KeptVolume, FileSystem)> {
        for name in self.names_after(RECORD).filter(|name| !lists.kept.contains(name)) {
            self.remove_record(&name);
        }

        let mut volumes = Vec::new();
        for (index, name) in lists.kept.iter().enumerate() {
            let has_record = self.is_kept(name);
            // Its removal has been tried. If that failed, it must not hold up the others.
            if !has_record && lists.released.contains(name) {
                continue;
            }

            let disk = match self.disk_of(name) {
                Ok(disk) => disk,
                // No Pod has used it, or its disk is not mounted.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => {
                    warn!(name, %error, "failed to check the disk of a kept volume; will retry");
                    continue;
                }
            };
            if !has_record && let Err(error) = self.write_record(name) {
                warn!(name, %error, "failed to record the size of a kept volume");
            }

            let volume = KeptVolume {
                name: name.clone(),
                holder: lists.holders.get(index).copied().unwrap_or_default(),
                device: disk.device,
                deficit: DiskUse::default(),
                usage: self.recorded_usage(name),
            };
            volumes.push((volume, disk));
        }
        volumes
    }

    /// The space that kept volumes are known to take on the file system of `dir`.
    pub(super) fn kept_usage(&self, dir: &Path) -> DiskUse {
        let device_of = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
        let Some(device) = device_of(dir) else { return DiskUse::default() };

        self.names_after(RECORD)
            .filter(|name| device_of(&self.path(name)) == Some(device))
            .filter_map(|name| self.recorded_usage(&name))
            .fold(DiskUse::default(), DiskUse::plus)
    }
}

/// The directories of the volumes that a node last knew as kept.
pub fn kept_volume_dirs(state_dir: &Path) -> Vec<PathBuf> {
    let dirs = VolumeDirs(state_dir.join(DIR));
    dirs.names_after(RECORD).map(|name| dirs.path(&name)).collect()
}

/// Removes the [`kept_volume_dirs`] of a stopped node, and warns of those that stay.
pub fn remove_kept_volumes(state_dir: &Path) {
    let dirs = VolumeDirs(state_dir.join(DIR));
    for name in dirs.names_after(RECORD) {
        if let Err(error) = dirs.remove(&name) {
            warn!(path = %dirs.path(&name).display(), %error, "failed to remove a kept volume");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_that_was_handed_back_is_neither_free_space_nor_removed() {
        let state = tempfile::tempdir().unwrap();
        let dirs = VolumeDirs(state.path().join(DIR));
        for name in ["pvc-a", "pvc-b"] {
            fs::create_dir_all(dirs.path(name).join("data")).unwrap();
        }
        let inodes_with = |kept: &str| {
            dirs.survey(&Lists::of(&json!({"metadata": {"annotations": {NODE_KEPT: kept}}})));
            dirs.kept_usage(state.path()).inodes
        };

        let of_both = inodes_with("pvc-a,pvc-b,pvc-unused,..");
        assert!(of_both > 0);
        assert_eq!(inodes_with("pvc-b") * 2, of_both);

        remove_kept_volumes(state.path());
        assert_eq!(dirs.names().collect::<Vec<_>>(), ["pvc-a"]);
    }
}
