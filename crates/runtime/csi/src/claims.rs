//! Prepares and unprepares ResourceClaims through DRA drivers, and records which may be prepared.
//!
//! A record is written to the Pod's directory before a driver is called, and is removed last, so
//! everything can be undone after any kubelet crash. Operations on one claim are serialised across
//! all Pods of the node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use knarr_dra_core::PreparedDevice;
use knarr_os::sync::lock;
use serde::{Deserialize, Serialize};
use tokio::fs;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use crate::dra::DraDriver;
use crate::driver::Drivers;
use crate::error::PluginError;
use crate::records::{absent, entries, io_failed, make_dir, read, write};

/// The subdirectory of a Pod's directory that holds the records.
pub const CLAIMS_DIR: &str = "resource-claims";
const KIND: &str = "json";

/// A claim whose devices may be prepared for a Pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimRecord {
    /// The claim's namespace.
    pub namespace: String,
    /// The claim's name.
    pub name: String,
    /// The claim's uid.
    pub uid: String,
    /// The drivers of its devices.
    pub drivers: Vec<String>,
}

/// The claims of a node.
pub struct Claims {
    /// The kubelet's directory.
    dir: PathBuf,
    drivers: Drivers<DraDriver>,
    locks: Mutex<BTreeMap<String, Arc<AsyncMutex<()>>>>,
}

impl Claims {
    /// Manages the claims under a kubelet directory.
    pub fn new(dir: PathBuf, drivers: Drivers<DraDriver>) -> Self {
        Self { dir, drivers, locks: Mutex::default() }
    }

    async fn lock(&self, uid: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = lock(&self.locks);
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            locks.entry(uid.to_owned()).or_default().clone()
        };
        lock.lock_owned().await
    }

    /// Prepares a claim's devices for a Pod. Idempotent.
    ///
    /// # Errors
    /// Some devices may have been prepared.
    pub async fn prepare(
        &self,
        pod_dir: &Path,
        claim: &ClaimRecord,
    ) -> Result<Vec<PreparedDevice>, PluginError> {
        // Look up all drivers before writing the record: a record for a missing driver would block
        // the Pod's termination.
        let drivers = claim.drivers.iter().map(|name| Ok((name, self.drivers.get(name)?)));
        let drivers = drivers.collect::<Result<Vec<(&String, DraDriver)>, PluginError>>()?;

        let _lock = self.lock(&claim.uid).await;
        let dir = pod_dir.join(CLAIMS_DIR);
        make_dir(&dir).await?;
        let file = dir.join(&claim.uid);
        write(&file.with_extension(KIND), claim).await?;

        let mut devices = Vec::new();
        for (name, mut driver) in drivers {
            devices.extend(driver.prepare(name, claim).await?);
        }
        Ok(devices)
    }

    /// Unprepares those of a Pod's claims that no other Pod uses. Idempotent.
    ///
    /// # Errors
    /// Some devices may remain prepared.
    pub async fn unprepare(&self, pod_dir: &Path) -> Result<(), PluginError> {
        let dir = pod_dir.join(CLAIMS_DIR);
        for file in entries(&dir).await.map_err(io_failed(&dir))? {
            let is_record = file.extension().is_some_and(|kind| kind == KIND);
            let record =
                if is_record { read(&file).await.map_err(io_failed(&file))? } else { None };
            if let Some(record) = record {
                self.unprepare_one(&file, &record).await?;
            }
            fs::remove_file(&file).await.or_else(absent).map_err(io_failed(&file))?;
        }
        fs::remove_dir(&dir).await.or_else(absent).map_err(io_failed(&dir))
    }

    async fn unprepare_one(&self, file: &Path, claim: &ClaimRecord) -> Result<(), PluginError> {
        let _lock = self.lock(&claim.uid).await;
        if !self.is_used_elsewhere(file).await? {
            for driver in &claim.drivers {
                self.drivers.get(driver)?.unprepare(claim).await?;
            }
        }
        // Remove the record last, so that a failure is retried.
        fs::remove_file(file).await.or_else(absent).map_err(io_failed(file))
    }

    /// Whether there is a record of the same claim for another Pod.
    async fn is_used_elsewhere(&self, file: &Path) -> Result<bool, PluginError> {
        let pods = self.dir.join("pods");
        let name = file.file_name().unwrap_or_default();
        for pod in entries(&pods).await.map_err(io_failed(&pods))? {
            let other = pod.join(CLAIMS_DIR).join(name);
            if other != file && fs::try_exists(&other).await.map_err(io_failed(&other))? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
