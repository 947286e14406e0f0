//! The directories of a Pod's volumes on disk, and the bind mounts of local volumes there.
//!
//! Such a bind mount is for node agents. Containers mount the volume's own path.
//!
//! Invariant: a bind mount is only ever unmounted. Nothing is removed or unmounted through it.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use knarr_kubelet_core::config::Paths;
use knarr_kubelet_core::volume_plugins::{
    Directories, LOCAL_DEVICES, LOCAL_VOLUMES, with_existing,
};
use knarr_mount::{remove_dir_all, unmount_below};
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};

use crate::files;

const VOLUMES: &str = "volumes";
/// The bind mounts of subPaths, which only an external runtime needs.
const SUBPATHS: &str = "volume-subpaths";

/// The absolute directories of a Pod's volumes, by name.
///
/// # Errors
/// The existing ones cannot be listed. A guess could give a Pod a second, empty emptyDir.
pub(crate) fn resolve(
    paths: &Paths,
    directories: Directories,
) -> io::Result<BTreeMap<String, PathBuf>> {
    let pod = Path::new(&paths.pod);
    let existing = files::entry_names(&pod.join(VOLUMES))?;
    let relative = with_existing(directories, &existing).into_iter();
    Ok(relative.map(|(name, directory)| (name, pod.join(directory))).collect())
}

/// Whether a Pod has a directory of volumes.
pub(crate) fn exist(paths: &Paths) -> bool {
    Path::new(&paths.pod).join(VOLUMES).exists()
}

/// Removes a Pod's volumes, and the mounts of their subPaths. Safe to repeat.
pub(crate) fn remove(paths: &Paths) -> io::Result<()> {
    [SUBPATHS, VOLUMES].into_iter().try_for_each(|name| {
        let dir = Path::new(&paths.pod).join(name);
        // The removal fails at a mount that is left, and never enters it.
        unmount_below(&dir)?;
        remove_dir_all(dir)
    })
}

/// Bind-mounts a local volume, unless it is mounted there already.
pub(crate) fn bind_local(volume: &Path, target: &Path) -> io::Result<()> {
    let identity = |path| fs::metadata(path).map(|found| (found.dev(), found.ino()));
    files::dir(target, 0o750)?;
    if identity(target)? != identity(volume)? {
        // The volume's directory may have been replaced since an earlier mount.
        unmount_below(target)?;
        mount_bind(volume, target)?;
    }
    // Make it a slave mount: as a peer, it would propagate unmounts to disks inside the volume.
    Ok(mount_change(target, MountPropagationFlags::DOWNSTREAM)?)
}

/// Links local block volumes in the Pod's directory to their devices, for node agents.
pub(crate) fn link_local_devices(
    pod_dir: &Path,
    devices: &BTreeMap<String, String>,
) -> io::Result<()> {
    let dir = pod_dir.join(LOCAL_DEVICES);
    for (name, device) in devices {
        let link = dir.join(name);
        let device = fs::canonicalize(device)?;
        // A device may have another name after a reboot.
        if !fs::read_link(&link).is_ok_and(|target| target == device) {
            files::dir(&dir, 0o750)?;
            fs::remove_file(&link).or_else(files::absent)?;
            std::os::unix::fs::symlink(device, link)?;
        }
    }
    Ok(())
}

/// Unmounts a terminated Pod's local volumes, and removes its device links without following them.
/// Safe to repeat.
pub(crate) fn unbind_local(pod_dir: &Path) -> io::Result<()> {
    let dir = pod_dir.join(LOCAL_VOLUMES);
    unmount_below(&dir)?;
    remove_dir_all(dir)?;
    remove_dir_all(pod_dir.join(LOCAL_DEVICES))
}

#[cfg(test)]
mod tests {
    use rustix::mount::MountFlags;
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

    use super::*;

    /// A volume with a file, bound in a Pod's directory, on a shared mount as under systemd.
    struct Bound {
        dir: tempfile::TempDir,
        paths: Paths,
        volume: PathBuf,
        target: PathBuf,
    }

    fn tmpfs(at: &Path) {
        fs::create_dir_all(at).unwrap();
        rustix::mount::mount("tmpfs", at, "tmpfs", MountFlags::empty(), None).unwrap();
    }

    impl Bound {
        fn new() -> Self {
            assert!(rustix::process::geteuid().is_root(), "this test needs root");
            let dir = tempfile::tempdir().unwrap();
            tmpfs(dir.path());
            mount_change(dir.path(), MountPropagationFlags::SHARED).unwrap();
            let [pod, logs, volume] = ["pod", "logs", "volume"].map(|name| dir.path().join(name));
            let target = pod.join(LOCAL_VOLUMES).join("pv");
            fs::create_dir(&volume).unwrap();
            fs::write(volume.join("file"), "").unwrap();
            bind_local(&volume, &target).unwrap();
            assert!(target.join("file").exists());
            let [pod, logs] = [pod, logs].map(|path| path.display().to_string());
            Self { dir, paths: Paths { pod, logs, ..Paths::default() }, volume, target }
        }

        fn mounts(&self) -> usize {
            let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
            table.matches(&format!(" {} ", self.target.display())).count()
        }
    }

    impl Drop for Bound {
        fn drop(&mut self) {
            unmount_below(self.dir.path()).unwrap();
        }
    }

    #[test]
    fn local_volume_is_bound_once_and_again_if_its_directory_was_replaced() {
        let bound = Bound::new();
        bind_local(&bound.volume, &bound.target).unwrap();
        assert_eq!(bound.mounts(), 1);
        fs::rename(&bound.volume, bound.dir.path().join("former")).unwrap();
        fs::create_dir_all(bound.volume.join("restored")).unwrap();
        bind_local(&bound.volume, &bound.target).unwrap();
        assert!(bound.target.join("restored").exists());
        assert_eq!(bound.mounts(), 1);
    }

    #[test]
    fn failed_unmount_removes_nothing_from_a_local_volume() {
        let bound = Bound::new();
        let without_mount_permission = || {
            let mut sets = capabilities(None).unwrap();
            sets.effective.remove(CapabilitySet::SYS_ADMIN);
            set_capabilities(None, sets).unwrap();
            unbind_local(Path::new(&bound.paths.pod)).unwrap_err();
            files::remove_pod(&bound.paths).unwrap_err();
        };

        std::thread::scope(|scope| scope.spawn(without_mount_permission).join().unwrap());
        assert!(bound.target.join("file").exists());
        files::remove_pod(&bound.paths).unwrap();
        assert!(bound.volume.join("file").exists() && !Path::new(&bound.paths.pod).exists());
    }

    #[test]
    fn removing_volumes_keeps_a_local_volumes_data_and_the_pods_other_files() {
        let bound = Bound::new();
        let pod = Path::new(&bound.paths.pod);
        tmpfs(&pod.join("volumes/kubernetes.io~secret/s"));
        fs::write(pod.join("etc-hosts"), "").unwrap();
        remove(&bound.paths).unwrap();
        assert!(!exist(&bound.paths));
        assert!(bound.volume.join("file").exists() && pod.join("etc-hosts").exists());
    }

    #[test]
    fn disk_inside_a_local_volume_stays_mounted_when_the_pod_is_removed() {
        let bound = Bound::new();
        tmpfs(&bound.volume.join("disk"));
        fs::write(bound.volume.join("disk/file"), "").unwrap();
        assert!(bound.target.join("disk/file").exists());
        files::remove_pod(&bound.paths).unwrap();
        assert!(bound.volume.join("disk/file").exists());
    }

    #[test]
    fn device_link_is_renewed_and_removed_without_touching_its_target() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let [pod, logs] = ["pod", "logs"].map(|name| root.join(name).display().to_string());
        let paths = Paths { pod, logs, ..Paths::default() };
        let pod = Path::new(&paths.pod);
        let link = root.join("pod").join(LOCAL_DEVICES).join("pv");

        // Directories stand in for devices: a removal that followed the link would empty them.
        let link_to = |name: &str| {
            fs::create_dir_all(root.join(name).join("data")).unwrap();
            let devices = [("pv".to_owned(), root.join(name).display().to_string())];
            link_local_devices(pod, &devices.into()).unwrap();
            assert_eq!(fs::read_link(&link).unwrap(), root.join(name));
        };

        ["sda", "sda", "sdb"].into_iter().for_each(link_to);
        unbind_local(pod).unwrap();
        assert!(!link.is_symlink() && root.join("sdb/data").exists());

        link_to("sda");
        files::remove_pod(&paths).unwrap();
        assert!(!pod.exists() && root.join("sda/data").exists());
    }

    #[test]
    fn unreadable_volumes_directory_is_not_taken_for_a_new_pod() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths { pod: dir.path().display().to_string(), ..Paths::default() };
        assert!(resolve(&paths, Directories::new()).is_ok());
        std::os::unix::fs::symlink("volumes", dir.path().join("volumes")).unwrap();
        assert!(resolve(&paths, Directories::new()).is_err());
    }
}
