//! Makes snapshots and clones of the node's volumes. All of it blocks.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use knarr_copier::{Limits, NoWriters, Pause, Snapshot, Stage, copy_tree, snapshot, update_stages};
use knarr_cri::RuntimeService;
use knarr_kubelet_core::eviction::{DiskUse, Threshold};
use knarr_kubelet_core::kept_volumes::{eviction_reserve, reserve};
use knarr_kubelet_core::volume_plugins::LOCAL_VOLUMES;
use knarr_pod_api_core::local_volumes::{CloneSource, CreateVolume, Creation};
use knarr_pod_api_core::volume_snapshots::{
    DEFAULT_MAX_PAUSE, NewSnapshot, SnapshotInfo, is_snapshot_name,
};
use tracing::info;

use super::directories::{Origin, VolumeDirs, make_empty_volume};
use crate::agent::Node;
use crate::files::absent;
use crate::machine;

/// No pause is tried if the pass before it has taken this many times the limit.
const HOPELESS: u32 = 3;

/// The context of a copy on this node.
#[derive(Clone)]
pub(super) struct Copier {
    pub(super) dirs: VolumeDirs,
    /// The directory of the Pods' directories.
    pods: PathBuf,
    thresholds: Vec<Threshold>,
    runtime: Option<Arc<dyn RuntimeService>>,
}

/// A volume's directory, and the one to copy it to.
struct Tree<'a> {
    volume: &'a str,
    source: PathBuf,
    target: PathBuf,
    limits: Limits,
}

impl Copier {
    pub(super) fn of(node: &Node) -> Self {
        Self {
            dirs: super::dirs(&node.config),
            pods: node.config.pods_dir.join("pods"),
            thresholds: node.config.eviction.thresholds.clone(),
            runtime: Some(node.runtime.clone()),
        }
    }

    #[cfg(test)]
    pub(super) fn without_pods(dirs: VolumeDirs) -> Self {
        Self { pods: dirs.0.join("no-pods"), dirs, thresholds: Vec::new(), runtime: None }
    }

    /// The local volumes that each Pod has mounted.
    pub(super) fn mounts(&self) -> io::Result<Vec<BTreeSet<String>>> {
        mounted_volumes(&self.pods)
    }

    pub(super) fn is_mounted(&self, volume: &str) -> io::Result<bool> {
        Ok(self.mounts()?.iter().any(|volumes| volumes.contains(volume)))
    }

    /// Limits that keep a copy in `dir` from causing evictions. Kept volumes give way to it.
    pub(super) fn limits(&self, dir: &Path, cancel: Arc<AtomicBool>) -> io::Result<Limits> {
        let disk = machine::file_system(dir)?;
        let reserve = reserve(&self.thresholds, disk.bytes, disk.inodes);
        Ok(Limits { cancel, ..self.leaving(reserve, dir) })
    }

    /// Limits that leave `reserve` of the disk of `dir` free, counting its kept volumes as free.
    fn leaving(&self, reserve: DiskUse, dir: &Path) -> Limits {
        let kept = self.dirs.kept_usage(dir);
        let rest = |reserve: i64, kept: i64| reserve.saturating_sub(kept).max(0).unsigned_abs();
        Limits {
            reserved_bytes: rest(reserve.bytes, kept.bytes),
            reserved_inodes: rest(reserve.inodes, kept.inodes),
            ..Limits::default()
        }
    }

    /// Creates a volume: see [`VolumeDirs::create`].
    pub(super) fn create(&self, request: &CreateVolume, cancel: Arc<AtomicBool>) -> Creation {
        self.dirs.create(request, |path| {
            let Some(source) = &request.source else { return make_empty_volume(path) };
            let limits = self.limits_of_claim(path, request.size, cancel)?;
            self.clone_into(&request.name, path, source, limits).map_err(|error| {
                io::Error::other(format!("failed to copy {}: {error}", source.name))
            })
        })
    }

    /// A claim may use the space of kept volumes, as its Pod could. It must cause no evictions.
    fn limits_of_claim(
        &self,
        dir: &Path,
        size: u64,
        cancel: Arc<AtomicBool>,
    ) -> io::Result<Limits> {
        // A directory with a quota reports that as its disk.
        let parent = dir.parent().unwrap_or(dir);
        let disk = machine::file_system(parent)?;
        let reserve = eviction_reserve(&self.thresholds, disk.bytes, disk.inodes);
        Ok(Limits { cancel, max_bytes: Some(size), ..self.leaving(reserve, parent) })
    }

    fn clone_into(
        &self,
        name: &str,
        target: &Path,
        source: &CloneSource,
        limits: Limits,
    ) -> io::Result<()> {
        let Some(dir) = self.dirs.source(source)? else { return make_empty_volume(target) };
        if is_snapshot_name(&source.name) {
            // Its removal may have begun before a restart.
            self.dirs.origin(&source.name)?.ok_or(io::ErrorKind::NotFound)?;
            return copy_tree(&dir, target, &limits);
        }

        let tree = Tree { volume: &source.name, source: dir, target: target.to_owned(), limits };
        self.copy_at_once(&[tree], DEFAULT_MAX_PAUSE).map_err(|error| {
            explain_timeout(
                error,
                DEFAULT_MAX_PAUSE,
                "restore a VolumeSnapshot with a longer maxPause",
            )
        })?;

        let is_one_of_several = |it: &BTreeSet<String>| it.len() > 1 && it.contains(&source.name);
        if !self.mounts()?.iter().any(is_one_of_several) {
            return Ok(());
        }
        let why = "its Pods also use other local volumes, whose clones get other instants; \
            restore VolumeSnapshots that were created together instead";
        self.dirs.write_origin(name, &Origin::Torn(why.into()))
    }

    /// Takes snapshots of one instant. Each is incomplete until [`VolumeDirs::commit`].
    ///
    /// An error of the kind `StorageFull` has paused no Pod.
    pub(super) fn take(
        &self,
        snapshots: &[NewSnapshot],
        max_pause: Duration,
        cancel: &Arc<AtomicBool>,
    ) -> io::Result<()> {
        let taken = self.try_take(snapshots, max_pause, cancel);
        if taken.is_err() {
            // If this fails too, they are removed as abandoned.
            snapshots.iter().for_each(|snapshot| drop(self.dirs.remove(&snapshot.name)));
        }
        taken
    }

    fn try_take(
        &self,
        snapshots: &[NewSnapshot],
        max_pause: Duration,
        cancel: &Arc<AtomicBool>,
    ) -> io::Result<()> {
        fs::create_dir_all(&self.dirs.0)?;
        let mut trees = Vec::new();
        for NewSnapshot { name, source } in snapshots {
            let dir = self.dirs.source(source)?;
            // Beside its volume, so that they can share blocks.
            let parent = dir.as_deref().and_then(Path::parent).unwrap_or(&self.dirs.0);
            let limits = self.limits(parent, cancel.clone())?;

            self.dirs.remove(name)?;
            let target = self.dirs.begin(name, parent)?;
            match dir {
                Some(dir) => trees.push(Tree { volume: &source.name, source: dir, target, limits }),
                None => make_empty_volume(&target)?,
            }
        }

        let taken = self.copy_at_once(&trees, max_pause).map_err(|error| {
            explain_timeout(error, max_pause, "raise maxPause in the VolumeSnapshotClass")
        })?;
        let taken_at = jiff::Timestamp::try_from(taken.taken_at).map_err(io::Error::other)?;
        let volumes: Vec<String> = snapshots.iter().map(|it| it.source.name.clone()).collect();
        let pause_ms = u64::try_from(taken.pause.as_millis()).unwrap_or(u64::MAX);
        info!(?volumes, pause_ms, "took a snapshot");

        for NewSnapshot { name, source } in snapshots {
            let index = trees.iter().position(|tree| tree.volume == source.name);
            let info = SnapshotInfo {
                taken_at: taken_at.as_nanosecond().try_into().unwrap_or(i64::MAX),
                pause_ms,
                bytes: index.map_or(0, |index| taken.bytes[index]),
                volumes: volumes.clone(),
            };
            self.dirs.write_origin(name, &Origin::Snapshot(info)).map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn copy_at_once(&self, trees: &[Tree<'_>], max_pause: Duration) -> io::Result<Snapshot> {
        let volumes: Vec<String> = trees.iter().map(|tree| tree.volume.to_owned()).collect();
        let paths: Vec<_> = trees.iter().map(|it| (&*it.source, &*it.target, &it.limits)).collect();

        let has_paused = Cell::new(false);
        let taken = snapshot(&paths, |last_pass| {
            has_paused.set(true);
            self.pause(&volumes, max_pause, last_pass)
        });
        taken.map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull if has_paused.get() => io::Error::other(error),
            _ => error,
        })
    }

    /// Updates the snapshots from which standby copies are sent, and returns their instant.
    pub(super) fn update_stages(
        &self,
        volumes: &[String],
        stages: &[Stage],
        max_pause: Duration,
    ) -> io::Result<SystemTime> {
        let taken = update_stages(stages, |last_pass| self.pause(volumes, max_pause, last_pass));
        taken.map_err(|error| {
            explain_timeout(error, max_pause, "raise standbyMaxPause in the StorageClass")
        })
    }

    fn pause(
        &self,
        volumes: &[String],
        max_pause: Duration,
        last_pass: Duration,
    ) -> io::Result<Box<dyn Pause>> {
        let mounts = self.mounts()?;
        let is_in_use = volumes.iter().any(|name| mounts.iter().any(|it| it.contains(name)));
        if is_in_use && last_pass > max_pause * HOPELESS {
            return Err(io::ErrorKind::TimedOut.into());
        }

        match self.runtime.as_ref().and_then(|runtime| runtime.pause_writers(volumes, max_pause)) {
            Some(paused) => paused,
            None if is_in_use => Err(io::Error::other(
                "only the built-in container runtime can pause its Pods: stop them first",
            )),
            None => Ok(Box::new(NoWriters)),
        }
    }
}

fn explain_timeout(error: io::Error, max_pause: Duration, remedy: &str) -> io::Error {
    match error.kind() {
        io::ErrorKind::TimedOut => io::Error::other(format!(
            "the files that its Pods keep changing cannot be copied within a pause of \
             {max_pause:?}: {remedy}, or use XFS or Btrfs"
        )),
        _ => error,
    }
}

/// The local volumes that each Pod in the kubelet's directory `pods` has mounted.
///
/// # Errors
/// A directory cannot be listed.
pub fn mounted_volumes(pods: &Path) -> io::Result<Vec<BTreeSet<String>>> {
    let names_in = |dir: &Path| match fs::read_dir(dir) {
        Ok(entries) => {
            entries.map(|it| Ok(it?.file_name().to_string_lossy().into_owned())).collect()
        }
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(BTreeSet::new()),
        Err(error) => absent(error).map(|()| BTreeSet::<String>::new()),
    };
    names_in(pods)?.iter().map(|pod| names_in(&pods.join(pod).join(LOCAL_VOLUMES))).collect()
}
