//! Measures volumes in the background and caches the results.
//!
//! A call on a volume whose server is gone may never return. So each volume has at most one
//! measurement in progress, and a request waits only briefly before it takes the previous result.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use knarr_csi::wire::VolumeUsage;
use knarr_csi::wire::volume_usage::Unit;
use knarr_csi::{Drivers, PluginError};
use knarr_kubelet_core::stats::{FsStats, FsUsage, Measure};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use crate::agent::blocking;
use crate::stats::{dir_usage, file_system};

/// How long after the start of a measurement requests wait for it. Prometheus allows a scrape 10 s.
const WAIT: Duration = Duration::from_secs(2);

/// The threads that measurements may occupy. A Pod's volumes share one of them.
static THREADS: Semaphore = Semaphore::const_new(16);

type Measurement = (FsStats, FsUsage);

#[derive(Clone, Copy, Default)]
struct Cached {
    latest: Option<Measurement>,
    /// The start of the measurement in progress.
    started: Option<Instant>,
}

/// A volume that is set up for a Pod. Clones share the cache.
#[derive(Clone, Default)]
pub(crate) struct MountedVolume {
    path: PathBuf,
    /// The CSI driver's name, and the volume handle.
    csi: Option<(String, String)>,
    cache: watch::Sender<Cached>,
    /// Held while a volume of the Pod is measured on the node.
    pod_lock: Arc<Mutex<()>>,
}

impl MountedVolume {
    /// `sibling` is another volume of the same Pod, if it has one.
    pub(crate) fn new(
        path: PathBuf,
        csi: Option<(String, String)>,
        sibling: Option<&Self>,
    ) -> Self {
        let pod_lock = sibling.map(|other| other.pod_lock.clone()).unwrap_or_default();
        Self { path, csi, pod_lock, ..Self::default() }
    }

    /// The volume's current figures, or the last ones if they take too long.
    pub(crate) async fn stats(&self, drivers: &Drivers, method: Measure) -> Option<Measurement> {
        self.cached(self.clone().measure(drivers.clone(), method)).await
    }

    async fn cached(
        &self,
        measure: impl Future<Output = Option<Measurement>> + Send + 'static,
    ) -> Option<Measurement> {
        // Join the measurement in progress, or else start one.
        let mut started = Instant::now();
        let mut is_idle = false;
        self.cache.send_modify(|cached| {
            is_idle = cached.started.is_none();
            started = *cached.started.get_or_insert(started);
        });

        if is_idle {
            let cache = self.cache.clone();
            tokio::spawn(async move {
                let latest = measure.await;
                cache.send_replace(Cached { latest, started: None });
            });
        }

        // If it takes too long, the previous measurement is returned.
        let mut cache = self.cache.subscribe();
        timeout_at(started + WAIT, cache.wait_for(|it| it.started != Some(started))).await.ok();
        self.cache.borrow().latest
    }

    async fn measure(self, drivers: Drivers, method: Measure) -> Option<Measurement> {
        let Self { path, csi, pod_lock, .. } = self;
        if let Some((driver, handle)) = csi {
            let call = async { drivers.get(&driver)?.node_get_volume_stats(&handle, &path).await };
            match call.await {
                Ok(Some(usage)) => return of_driver(&usage),
                Ok(None) => {}
                Err(PluginError { message: error, .. }) => {
                    debug!(driver, handle, error, "failed to get a volume's statistics");
                    return None;
                }
            }
        }

        let _held = (pod_lock.lock().await, THREADS.acquire().await);
        blocking(move || {
            // A block device has no file system.
            let fs = path.is_dir().then(|| file_system(&path))?;
            Some((fs, if method == Measure::Files { dir_usage(&path) } else { fs.used() }))
        })
        .await
    }
}

/// Converts the answer to `NodeGetVolumeStats`. A unit that it omits counts as zero.
fn of_driver(usage: &[VolumeUsage]) -> Option<Measurement> {
    let total_available_used = |unit: Unit| {
        let entry = usage.iter().rfind(|it| it.unit() == unit);
        let numbers = entry.map_or([0; 3], |it| [it.total, it.available, it.used]);
        numbers.map(|number| u64::try_from(number).unwrap_or(0))
    };
    let [capacity, available, bytes] = total_available_used(Unit::Bytes);
    let [total_inodes, free_inodes, inodes] = total_available_used(Unit::Inodes);

    let fs = FsStats { capacity, available, reserved: 0, inodes: (total_inodes, free_inodes) };
    (!usage.is_empty()).then_some((fs, FsUsage { bytes, inodes }))
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn hung_volume_keeps_its_last_figures_and_is_not_measured_twice() {
        let volume = MountedVolume::default();
        let used = |bytes| Some((FsStats::default(), FsUsage { bytes, inodes: 0 }));
        let bytes = |stats: Option<Measurement>| stats.map(|(_, usage)| usage.bytes);
        assert_eq!(bytes(volume.cached(ready(used(1))).await), Some(1));
        let (answer, hung) = tokio::sync::oneshot::channel();
        assert_eq!(bytes(volume.cached(async { hung.await.unwrap() }).await), Some(1));
        assert_eq!(bytes(volume.cached(ready(used(2))).await), Some(1));
        answer.send(used(3)).unwrap();
        volume.cache.subscribe().wait_for(|it| it.started.is_none()).await.unwrap();
        assert_eq!(bytes(volume.cached(ready(used(4))).await), Some(4));
    }

    #[tokio::test]
    async fn volumes_of_a_pod_are_measured_one_at_a_time() {
        let hung = MountedVolume::default();
        let _measuring = hung.pod_lock.lock().await;
        let measure = async |sibling| {
            let volume = MountedVolume::new("/".into(), None, sibling);
            volume.stats(&Drivers::default(), Measure::FileSystem).await;
            volume
        };
        assert!(measure(Some(&hung)).await.cache.borrow().latest.is_none());
        let mut other = measure(None).await.cache.subscribe();
        assert!(other.wait_for(|it| it.started.is_none()).await.unwrap().latest.is_some());
    }

    #[test]
    fn driver_usage_is_converted_by_unit() {
        let usage = VolumeUsage { total: 10, available: 6, used: 3, unit: Unit::Bytes.into() };
        let (fs, used) = of_driver(&[usage]).unwrap();
        assert_eq!((fs.capacity, fs.available, used.bytes, fs.inodes), (10, 6, 3, (0, 0)));
        let (fs, used) = of_driver(&[VolumeUsage { unit: Unit::Inodes.into(), ..usage }]).unwrap();
        assert_eq!((fs.inodes, used.inodes, fs.capacity), ((10, 6), 3, 0));
        assert!(of_driver(&[]).is_none());
    }
}
