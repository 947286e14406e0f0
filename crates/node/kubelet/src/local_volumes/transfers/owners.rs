//! The record beside a volume that says whether this node may mount it.
//!
//! A PersistentVolume can be stale in a cache, or come back from a backup. The record then wins. A
//! volume that was never sent has none.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{fs, io};

use knarr_os::files::{Durability, replace_file};
use knarr_os::sync::lock;
use knarr_pod_api_core::volume_transfers::Ownership;
use knarr_pod_api_core::volume_transfers::requests::Demotion;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::{VolumeDirs, Worker, copies_name, refusal, sending};
use crate::files::absent;

/// How long a job waits for the kubelet to unmount a stopped Pod's volumes.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);
const UNMOUNT_POLL: Duration = Duration::from_millis(20);

/// Held while a record is replaced, so that a mount lifts only the fence that it has read.
static UPDATING: Mutex<()> = Mutex::new(());

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub(super) struct OwnerRecord {
    pub(super) epoch: u64,
    pub(super) role: Role,
}

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum Role {
    Owner,
    /// The owner, which mounts nothing until the move of this ID has failed.
    Fenced(i64),
    /// Another node is the owner, and the directory has yet to be set aside.
    Leaving {
        successor: String,
    },
    Former {
        successor: String,
        kept_as: String,
    },
}

fn file(dirs: &VolumeDirs, volume: &str) -> PathBuf {
    dirs.0.join(format!(".owner-{volume}"))
}

pub(super) fn read(dirs: &VolumeDirs, volume: &str) -> io::Result<Option<OwnerRecord>> {
    let path = file(dirs, volume);
    match fs::read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map_err(|error| io::Error::other(format!("failed to parse {path:?}: {error}"))),
        Err(error) => absent(error).map(|()| None),
    }
}

/// The node that a volume was handed to, and the file that records it. `entry` is the volume's path
/// in a node's volume directory.
///
/// # Errors
/// The record cannot be read.
pub fn successor(entry: &Path) -> io::Result<Option<(String, PathBuf)>> {
    let dirs = VolumeDirs(entry.parent().unwrap_or(entry).to_owned());
    let volume = entry.file_name().unwrap_or_default().to_string_lossy();
    Ok(match read(&dirs, &volume)?.map(|record| record.role) {
        Some(Role::Former { successor, .. }) => Some((successor, file(&dirs, &volume))),
        _ => None,
    })
}

fn write_locked(dirs: &VolumeDirs, volume: &str, record: &OwnerRecord) -> io::Result<()> {
    replace_file(&file(dirs, volume), &serde_json::to_vec(record)?, Durability::Durable)
}

pub(super) fn write(dirs: &VolumeDirs, volume: &str, epoch: u64, role: Role) -> io::Result<()> {
    fs::create_dir_all(&dirs.0)?;
    let _updating = lock(&UPDATING);
    write_locked(dirs, volume, &OwnerRecord { epoch, role })
}

/// Removes the record of a volume whose directory is gone.
pub(super) fn forget(dirs: &VolumeDirs, volume: &str) -> io::Result<()> {
    fs::remove_file(file(dirs, volume)).or_else(absent)
}

impl OwnerRecord {
    /// Fails if this node has handed the volume over.
    pub(super) fn require_owner(&self, volume: &str) -> io::Result<()> {
        let (Role::Leaving { successor } | Role::Former { successor, .. }) = &self.role else {
            return Ok(());
        };
        Err(refusal(format!(
            "volume {volume} was handed to node {successor} in epoch {}. If its PersistentVolume \
             names another node since a restore, run `knarr volumes move CLAIM --to {successor}`",
            self.epoch
        )))
    }
}

/// Checks that a Pod may mount a volume, and lifts the fence of a move that has failed.
pub(in crate::local_volumes) fn check_mount(
    dirs: &VolumeDirs,
    ownership: &Ownership,
) -> io::Result<()> {
    let volume = &ownership.volume;
    let _updating = lock(&UPDATING);
    let Some(record) = read(dirs, volume)? else { return Ok(()) };
    record.require_owner(volume)?;
    let Role::Fenced(id) = record.role else { return Ok(()) };

    if ownership.lifted_fence < id {
        return Err(refusal(format!(
            "volume {volume} is being moved. If `knarr volumes list` shows no move, it was \
             interrupted by a restore: repeat it with `knarr volumes move`"
        )));
    }
    write_locked(
        dirs,
        volume,
        &OwnerRecord { epoch: record.epoch.max(ownership.epoch), role: Role::Owner },
    )
}

/// Waits until no Pod has a volume mounted. Its record must refuse new mounts by then.
pub(super) fn wait_until_unmounted(worker: &Worker, volume: &str) -> io::Result<()> {
    let deadline = Instant::now() + UNMOUNT_TIMEOUT;
    while worker.copier.is_mounted(volume)? {
        worker.check_cancelled()?;
        if Instant::now() >= deadline {
            return Err(io::Error::other(format!("a Pod still has volume {volume} mounted")));
        }
        std::thread::sleep(UNMOUNT_POLL);
    }
    Ok(())
}

/// Ends this node's ownership, and gives the directory the name of its KeptVolume.
pub(super) fn demote(worker: &Worker, demotion: &Demotion) -> io::Result<()> {
    let Demotion { volume, kept_as, successor, epoch, .. } = demotion.clone();
    let dirs = worker.dirs();
    let is_outdated = |record: OwnerRecord| {
        record.epoch > epoch
            || (record.epoch == epoch && !matches!(record.role, Role::Leaving { .. }))
    };
    if read(dirs, &volume)?.is_some_and(is_outdated) {
        return Ok(());
    }

    write(dirs, &volume, epoch, Role::Leaving { successor: successor.clone() })?;
    wait_until_unmounted(worker, &volume)?;
    dirs.rename(&volume, &kept_as)?;
    sending::remove_state(&dirs.path(&copies_name(&volume)))?;

    info!(volume, successor, kept_as, "another node owns a volume; keeping its former data");
    write(dirs, &volume, epoch, Role::Former { successor, kept_as })
}
