//! Enforces `ReadWriteOncePod` for PersistentVolumes that the kubelet mounts itself;
//! `knarr_csi::Volumes` does so for CSI volumes.
//!
//! The scheduler also enforces it, but not every Pod goes through the scheduler. A Pod's directory
//! records the volumes that it holds, so that a restarted kubelet gives them to no other Pod until
//! that one has terminated.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use knarr_kubelet_core::FailureReason::FailedMount;
use knarr_kubelet_core::OrFail;
use knarr_kubelet_core::StepError;
use knarr_mount::remove_dir_all;
use knarr_os::sync::lock;

use crate::files;

/// A subdirectory of a Pod's directory, with an entry for each volume that the Pod holds.
pub(crate) const DIR: &str = "single-pod-volumes";

/// Tracks which Pod holds each ReadWriteOncePod volume.
pub(crate) struct SinglePodVolumes {
    pods: PathBuf,
    /// Held while checking whether another Pod has a volume.
    acquiring: Mutex<()>,
}

impl SinglePodVolumes {
    /// `dir` is the kubelet's directory.
    pub(crate) fn new(dir: &Path) -> Self {
        Self { pods: dir.join("pods"), acquiring: Mutex::default() }
    }

    /// Acquires all of these volumes for a Pod, or none, so that two Pods cannot deadlock.
    /// Idempotent.
    ///
    /// # Errors
    /// Another Pod holds one of them; the message is upstream's.
    pub(crate) fn acquire(
        &self,
        pod_dir: &Path,
        volumes: &BTreeSet<String>,
    ) -> Result<(), StepError> {
        if volumes.is_empty() {
            return Ok(());
        }

        files::dir(pod_dir, 0o750).or_fail(FailedMount)?;
        let _acquiring = lock(&self.acquiring);
        let failed = |name: &str, cause: &dyn std::fmt::Display| {
            FailedMount.because(format!("MountVolume.SetUp failed for volume {name:?} : {cause}"))
        };

        for name in volumes {
            if self.is_used_elsewhere(pod_dir, name).map_err(|error| failed(name, &error))? {
                let cause = "volume uses the ReadWriteOncePod access mode and is already in use by \
                           another pod";
                return Err(failed(name, &cause));
            }
        }

        volumes.iter().try_for_each(|name| {
            files::dir(&pod_dir.join(DIR).join(name), 0o750).map_err(|error| failed(name, &error))
        })
    }

    fn is_used_elsewhere(&self, pod_dir: &Path, name: &str) -> io::Result<bool> {
        for pod in fs::read_dir(&self.pods)? {
            let other = pod?.path();
            if other != pod_dir && other.join(DIR).join(name).try_exists()? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Releases a terminated Pod's volumes.
pub(crate) fn release(pod_dir: &Path) -> io::Result<()> {
    remove_dir_all(pod_dir.join(DIR))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_write_once_pod_volume_is_refused_to_a_second_pod() {
        let dir = tempfile::tempdir().expect("a folder");
        let volumes = SinglePodVolumes::new(dir.path());
        let pod = |uid: &str| dir.path().join("pods").join(uid);
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        fs::create_dir_all(pod("other")).expect("a Pod without such volumes");

        volumes.acquire(&pod("a"), &names(&["one"])).expect("it is free");
        volumes.acquire(&pod("a"), &names(&["one"])).expect("its own again");
        let error = volumes.acquire(&pod("b"), &names(&["another", "one"])).expect_err("a has one");
        let expected = "MountVolume.SetUp failed for volume \"one\" : volume uses the \
                        ReadWriteOncePod access mode and is already in use by another pod";
        assert_eq!(error.message, expected);

        // A restarted agent still knows the holder, and a waiting Pod holds none of its volumes.
        let volumes = SinglePodVolumes::new(dir.path());
        volumes.acquire(&pod("b"), &names(&["one"])).expect_err("a has it still");
        volumes.acquire(&pod("c"), &names(&["another"])).expect("b has none");

        release(&pod("a")).expect("removed");
        release(&pod("a")).expect("safe to repeat");
        volumes.acquire(&pod("b"), &names(&["one"])).expect("it is free");
    }
}
