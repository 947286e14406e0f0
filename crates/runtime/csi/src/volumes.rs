//! Mounts and unmounts Pod volumes through CSI drivers, and records which may be mounted.
//!
//! `vol_data.json` is written to the Pod's directory before anything is mounted, and is removed
//! last, so everything can be undone after any kubelet crash. Operations on one volume are
//! serialised across all Pods of the node. The paths that a driver is given follow from the
//! records, so they stay the same for as long as a volume may be mounted.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use knarr_csi_core::{
    MountRequest, Volume, VolumeRecord, device_publish_dir, device_staging_path, pod_device_link,
    pod_volume_dir, pod_volumes_dir, staging_dir,
};
use knarr_mount::unmount_below;
use knarr_os::sync::lock;
use tokio::fs;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use crate::driver::{Driver, Drivers};
use crate::error::PluginError;
use crate::records::{absent, entries, io_failed, make_dir, read, write};

const RECORD: &str = "vol_data.json";
/// The temporary file of a record being written.
const NEXT: &str = "vol_data.next";

/// Whether a volume is known to be staged. After a restart it is staged again, which is idempotent.
type Staged = bool;
type Locks = BTreeMap<(String, String), Arc<AsyncMutex<Staged>>>;

/// The volumes of a node.
pub struct Volumes {
    /// The kubelet's directory.
    dir: PathBuf,
    drivers: Drivers,
    locks: Mutex<Locks>,
}

/// A volume that is to be mounted for a Pod.
pub struct Mount<'a> {
    /// The volume.
    pub volume: &'a Volume,
    /// The Pod's directory.
    pub pod_dir: &'a Path,
    /// The node's name.
    pub node: &'a str,
    /// The staging request, if the driver supports staging.
    pub stage: Option<MountRequest>,
    /// The publish request.
    pub publish: MountRequest,
}

/// Names the mount step that failed.
fn failed(step: &str, volume: &Volume) -> impl Fn(PluginError) -> PluginError {
    move |error| error.during(&format!("MountVolume.{step}"), &volume.spec_name)
}

async fn read_record(dir: &Path) -> io::Result<Option<VolumeRecord>> {
    read(&dir.join(RECORD)).await
}

/// Removes an empty mount point (a directory or a device's file) after the driver has unmounted it,
/// and unmounts what the driver left. Never removes contents: they may be data.
async fn remove_mount_point(dir: &Path) -> Result<(), PluginError> {
    let path = dir.to_owned();
    let removed = tokio::task::spawn_blocking(move || {
        unmount_below(&path)?;
        match std::fs::symlink_metadata(&path) {
            Ok(metadata) if !metadata.is_dir() && metadata.len() == 0 => {
                std::fs::remove_file(&path)
            }
            _ => std::fs::remove_dir(&path).or_else(absent),
        }
    });

    let removed = removed.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    removed.map_err(io_failed(dir))
}

/// Links a block volume in the Pod's directory to its target path.
async fn link_device(target: &Path, link: &Path) -> Result<(), PluginError> {
    make_dir(link.parent().unwrap_or(link)).await?;
    match fs::symlink(target, link).await {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        linked => linked.map_err(io_failed(link)),
    }
}

/// Writes a record and returns it. If one exists, its paths are kept.
async fn renew_record(dir: &Path, mut record: VolumeRecord) -> Result<VolumeRecord, PluginError> {
    if let Some(existing) = read_record(dir).await.map_err(io_failed(dir))? {
        record.device_name = existing.device_name;
    }
    make_dir(dir).await?;
    write(&dir.join(RECORD), &record).await?;
    Ok(record)
}

impl Volumes {
    /// Manages the volumes under a kubelet directory.
    pub fn new(dir: PathBuf, drivers: Drivers) -> Self {
        Self { dir, drivers, locks: Mutex::default() }
    }

    /// The target path of the volume that has its record in `dir`.
    fn target_path(&self, pod_dir: &Path, dir: &Path, record: &VolumeRecord) -> PathBuf {
        let uid = pod_dir.file_name().unwrap_or_default();
        match &record.device_name {
            Some(name) => self.dir.join(device_publish_dir(name)).join(uid),
            None => dir.join("mount"),
        }
    }

    /// A volume's staging path; `None` unless staging has begun.
    async fn staging_path(
        &self,
        driver: &str,
        handle: &str,
    ) -> Result<Option<PathBuf>, PluginError> {
        let dir = self.dir.join(staging_dir(driver, handle));
        let record = read_record(&dir).await.map_err(io_failed(&dir))?;
        Ok(record.map(|record| self.staging_path_in(&dir, &record)))
    }

    fn staging_path_in(&self, dir: &Path, record: &VolumeRecord) -> PathBuf {
        match &record.device_name {
            Some(name) => self.dir.join(device_staging_path(name)),
            None => dir.join("globalmount"),
        }
    }

    async fn lock(&self, driver: &str, handle: &str) -> OwnedMutexGuard<Staged> {
        let lock = {
            let mut locks = lock(&self.locks);
            // Drop entries that are neither staged nor in use.
            locks.retain(|_, lock| {
                Arc::strong_count(lock) > 1 || lock.try_lock().is_ok_and(|staged| *staged)
            });
            locks.entry((driver.to_owned(), handle.to_owned())).or_default().clone()
        };
        lock.lock_owned().await
    }

    /// Mounts a volume for a Pod and returns the mount path. Idempotent.
    ///
    /// # Errors
    /// The volume may be partly mounted.
    pub async fn mount(
        &self,
        mut driver: Driver,
        mount: &Mount<'_>,
    ) -> Result<PathBuf, PluginError> {
        let volume = mount.volume;
        let mut staged = self.lock(&volume.driver, &volume.handle).await;
        let dir = mount.pod_dir.join(pod_volume_dir(&volume.spec_name));
        let record = self.record_mount(mount, &dir).await.map_err(failed("SetUp", volume))?;

        let staging = match &mount.stage {
            Some(request) => {
                let path = self.stage(&mut driver, (volume, request), &mut staged).await;
                Some(path.map_err(failed("MountDevice", volume))?)
            }
            None => None,
        };

        let target = self.target_path(mount.pod_dir, &dir, &record);
        make_dir(target.parent().unwrap_or(&dir)).await.map_err(failed("SetUp", volume))?;
        let request = (&mount.publish, volume.read_only);
        let published = driver.publish(request, staging.as_deref(), &target).await;
        published.map_err(failed("SetUp", volume))?;

        if let Some(name) = &record.device_name {
            let link = mount.pod_dir.join(pod_device_link(name));
            link_device(&target, &link).await.map_err(failed("SetUp", volume))?;
        }
        Ok(target)
    }

    /// Expands the file system of a volume that is mounted for a Pod to the given size.
    ///
    /// # Errors
    /// The driver's error.
    pub async fn expand(
        &self,
        mut driver: Driver,
        (volume, pod_dir): (&Volume, &Path),
        request: &MountRequest,
        size: i64,
    ) -> Result<(), PluginError> {
        let staged = self.lock(&volume.driver, &volume.handle).await;
        let dir = pod_dir.join(pod_volume_dir(&volume.spec_name));
        let record = read_record(&dir).await.map_err(io_failed(&dir))?.unwrap_or_default();
        let target = self.target_path(pod_dir, &dir, &record);

        let staging = self.staging_path(&volume.driver, &volume.handle).await?;
        let staging = if *staged { staging } else { None };
        driver.expand(request, size, staging.as_deref(), &target).await
    }

    /// Checks that the Pod may use the volume, and records that it may be mounted.
    async fn record_mount(
        &self,
        mount: &Mount<'_>,
        dir: &Path,
    ) -> Result<VolumeRecord, PluginError> {
        let record = VolumeRecord::of_pod(mount.volume, mount.node);
        if mount.volume.is_for_one_pod() && self.is_used_elsewhere(&record, dir).await? {
            let why = "volume uses the ReadWriteOncePod access mode and is already in use by \
                       another pod";
            return Err(PluginError::spec(why));
        }
        renew_record(dir, record).await
    }

    /// Stages a volume for the node if needed, and returns the staging path.
    async fn stage(
        &self,
        driver: &mut Driver,
        (volume, request): (&Volume, &MountRequest),
        staged: &mut Staged,
    ) -> Result<PathBuf, PluginError> {
        let dir = self.dir.join(staging_dir(&volume.driver, &volume.handle));
        let record = renew_record(&dir, VolumeRecord::of_staging(volume)).await?;
        let target = self.staging_path_in(&dir, &record);

        if !*staged {
            make_dir(&target).await?;
            driver.stage(request, &target).await?;
            *staged = true;
        }
        Ok(target)
    }

    /// Unmounts all volumes of a Pod, including those of an earlier process. Idempotent.
    ///
    /// # Errors
    /// Some volumes may remain mounted.
    pub async fn unmount(&self, pod_dir: &Path) -> Result<(), PluginError> {
        let volumes = pod_dir.join(pod_volumes_dir());
        for dir in entries(&volumes).await.map_err(io_failed(&volumes))? {
            if let Some(record) = read_record(&dir).await.map_err(io_failed(&dir))? {
                self.unmount_one(pod_dir, &dir, &record).await?;
            }
            for name in [RECORD, NEXT] {
                fs::remove_file(dir.join(name)).await.or_else(absent).map_err(io_failed(&dir))?;
            }
            remove_mount_point(&dir.join("mount")).await?;
            remove_mount_point(&dir).await?;
        }
        fs::remove_dir(&volumes).await.or_else(absent).map_err(io_failed(&volumes))
    }

    async fn unmount_one(
        &self,
        pod_dir: &Path,
        dir: &Path,
        record: &VolumeRecord,
    ) -> Result<(), PluginError> {
        let VolumeRecord { driver_name, volume_handle: handle, spec_vol_id: name, .. } = record;
        let failed = |step: &'static str| move |error: PluginError| error.during(step, name);
        let mut staged = self.lock(driver_name, handle).await;
        let mut driver = self.drivers.get(driver_name).map_err(failed("UnmountVolume.TearDown"))?;

        let target = self.target_path(pod_dir, dir, record);
        let unpublished = driver.unpublish(handle, &target).await;
        unpublished.map_err(failed("UnmountVolume.TearDown"))?;
        remove_mount_point(&target).await?;

        if let Some(name) = &record.device_name {
            let link = pod_dir.join(pod_device_link(name));
            fs::remove_file(&link).await.or_else(absent).map_err(io_failed(&link))?;
            // This fails harmlessly while the directory has another Pod's target path.
            fs::remove_dir(self.dir.join(device_publish_dir(name))).await.ok();
        }

        if record.is_persistent() && !self.is_used_elsewhere(record, dir).await? {
            // Clear this before the call: a call that fails may still have taken effect.
            *staged = false;
            self.unstage(&mut driver, record).await.map_err(failed("UnmountDevice"))?;
        }

        // Remove the record last, so that a failure is retried.
        fs::remove_file(dir.join(RECORD)).await.or_else(absent).map_err(io_failed(dir))
    }

    /// Undoes [`Self::stage`], if that was ever begun.
    async fn unstage(&self, driver: &mut Driver, record: &VolumeRecord) -> Result<(), PluginError> {
        let dir = self.dir.join(staging_dir(&record.driver_name, &record.volume_handle));
        let Some(target) = self.staging_path(&record.driver_name, &record.volume_handle).await?
        else {
            // An earlier process may have exited between removing the record and its directory.
            fs::remove_dir(&dir).await.ok();
            return Ok(());
        };
        driver.unstage(&record.volume_handle, &target).await?;
        remove_mount_point(&target).await?;
        fs::remove_file(dir.join(RECORD)).await.or_else(absent).map_err(io_failed(&dir))?;
        remove_mount_point(&dir).await
    }

    /// The on-disk records of all Pods: each volume's directory and record.
    ///
    /// # Errors
    /// A record cannot be read, so the list would be incomplete.
    pub async fn records(&self) -> Result<Vec<(PathBuf, VolumeRecord)>, PluginError> {
        let mut found = Vec::new();
        let pods = self.dir.join("pods");
        for pod in entries(&pods).await.map_err(io_failed(&pods))? {
            let volumes = pod.join(pod_volumes_dir());
            for dir in entries(&volumes).await.map_err(io_failed(&volumes))? {
                let record = read_record(&dir).await.map_err(io_failed(&dir))?;
                found.extend(record.map(|record| (dir, record)));
            }
        }
        Ok(found)
    }

    /// Whether a volume is, or may be, mounted for a Pod other than the one in `dir`.
    async fn is_used_elsewhere(
        &self,
        record: &VolumeRecord,
        dir: &Path,
    ) -> Result<bool, PluginError> {
        let records = self.records().await?;
        Ok(records.iter().any(|(other, theirs)| other != dir && theirs.is_same_volume(record)))
    }
}
