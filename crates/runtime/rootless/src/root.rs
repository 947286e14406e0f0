//! Builds the root file system of the cluster's mount namespace.
//!
//! The node's root directory becomes `/`, so that charts find the kubelet's files at their usual
//! paths, and a `hostPath` such as `/data` can be created. The host's directories are mounted in it
//! at their own paths, except for those that a node writes to.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use knarr_net::Namespace;
use rustix::mount::{
    MountFlags, MountPropagationFlags as Propagation, UnmountFlags, mount, mount_bind_recursive,
    mount_change, unmount,
};

use crate::cgroups::Roots;
use crate::failed;

/// The node's network namespace.
pub(crate) const NETWORK: &str = "/run/knarr/netns";
/// Where the host's `/etc` is mounted. Its depth is the same, so relative links in it work.
const HOST_ETC: &str = "/.etc";
/// The machine's configuration file, and the start of the name of its directory of drop-ins.
const CONFIG: &[u8] = b"/etc/knarr/config.yaml";
/// The node's own directories that also get the host's entries.
const MERGED: [&str; 3] = ["/", "/opt", "/var"];
/// The node's own directories that get only the host's entries of [`SHARED`].
const PRIVATE: [&str; 3] = ["/run", "/var/lib", "/var/log"];
const SHARED: [&str; 4] =
    ["/run/current-system", "/run/media", "/run/user", "/var/lib/ca-certificates"];
/// The other paths that are not the host's.
const OWN: [&str; 15] = [
    "/etc",
    "/etc/cni",
    "/etc/knarr",
    "/etc/resolv.conf",
    "/opt/cni",
    "/proc",
    "/run/knarr",
    "/sys",
    "/var/lib/cni",
    "/var/lib/knarr",
    "/var/lib/kubelet",
    "/var/log/containers",
    "/var/log/knarr.log",
    "/var/log/pods",
    "/var/run",
];

/// A root file system under construction.
pub(crate) struct Root<'a>(&'a Path);

impl<'a> Root<'a> {
    /// Mounts the host's files in `dir`, in a new mount namespace. The `needed` paths stay visible
    /// even below a private directory.
    pub(crate) fn build(dir: &'a Path, needed: &[PathBuf]) -> io::Result<Self> {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)?;
        mount_change("/", Propagation::DOWNSTREAM | Propagation::REC)?;
        mount_bind_recursive(dir, dir)?;
        // Otherwise the mount of the directory that contains it would copy it.
        mount_change(dir, Propagation::UNBINDABLE)?;

        let root = Self(dir);
        root.mount_new("tmpfs", "/run", c"mode=755")?;
        root.mount_new("proc", "/proc", c"")?;
        for dir in MERGED.iter().chain(&PRIVATE).chain(&["/etc", "/run/knarr"]) {
            fs::create_dir_all(root.path(dir))?;
        }

        // For a needed path in a private directory, share that directory's entry that leads to it.
        let below_private = needed.iter().filter_map(|path| {
            path.ancestors().find(|it| it.parent().is_some_and(|it| is_among(&PRIVATE, it)))
        });
        let shared = SHARED.iter().map(Path::new).chain(below_private).map(Path::to_owned);
        for path in MERGED.into_iter().flat_map(entries).chain(shared).filter(|it| !is_own(it)) {
            if let Err(error) = root.share(&path) {
                tracing::warn!(path = %path.display(), %error, "failed to share a host directory");
            }
        }

        let is_own_dir = |dir: &Path| is_among(&PRIVATE, dir) || is_among(&MERGED, dir);
        for path in needed.iter().filter(|it| !it.is_dir() && it.parent().is_some_and(is_own_dir)) {
            if let Err(error) = root.share_file(path) {
                tracing::warn!(path = %path.display(), %error, "failed to share a host file");
            }
        }

        root.link_etc()?;
        root.link(Path::new("../run"), Path::new("/var/run"))?;
        root.mount_new("tmpfs", "/dev/shm", c"mode=1777")?;
        Ok(root)
    }

    /// Where a path of the new root is until [`Self::enter`].
    pub(crate) fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        self.0.join(path.as_ref().strip_prefix("/").unwrap_or(path.as_ref()))
    }

    fn mount_new(&self, kind: &str, point: &str, options: &std::ffi::CStr) -> io::Result<()> {
        fs::create_dir_all(self.path(point))?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV | atime_flags(point);
        mount(kind, self.path(point), kind, flags, options)
            .map_err(failed(format!("mount {point}")))
    }

    fn bind(&self, source: &Path, point: &Path) -> io::Result<()> {
        fs::create_dir_all(self.path(point))?;
        Ok(mount_bind_recursive(source, self.path(point))?)
    }

    /// Creates or replaces a symbolic link. Any other file there is the node's own, and stays.
    fn link(&self, target: &Path, link: &Path) -> io::Result<()> {
        let link = self.path(link);
        match link.symlink_metadata() {
            Ok(found) if !found.is_symlink() || fs::read_link(&link)? == target => return Ok(()),
            Ok(_) => fs::remove_file(&link)?,
            Err(_) => {}
        }
        symlink(target, link)
    }

    /// Makes a directory or link of the host visible, unless the node has files of its own there.
    fn share(&self, path: &Path) -> io::Result<()> {
        let is_used =
            fs::read_dir(self.path(path)).is_ok_and(|mut entries| entries.next().is_some());
        match path.symlink_metadata() {
            Ok(metadata) if metadata.is_symlink() => self.link(&fs::read_link(path)?, path),
            Ok(metadata) if metadata.is_dir() && !is_used => self.bind(path, path),
            _ => Ok(()),
        }
    }

    /// Makes a file or socket of the host visible, unless the node has its own. An empty file is
    /// the mount point of an earlier start.
    fn share_file(&self, path: &Path) -> io::Result<()> {
        let found = self.path(path).symlink_metadata();
        if is_own(path) || found.is_ok_and(|it| !it.is_file() || it.len() > 0) {
            return Ok(());
        }

        File::options().create(true).append(true).open(self.path(path))?;
        Ok(mount_bind_recursive(path, self.path(path))?)
    }

    /// Links follow files that the host replaces, which mounts would not.
    fn link_etc(&self) -> io::Result<()> {
        self.bind(Path::new("/etc"), Path::new(HOST_ETC))?;
        fs::create_dir_all(self.path("/etc/knarr"))?;

        // A user's command line reads the machine's configuration if it may use its data directory.
        let is_config = |path: &PathBuf| path.as_os_str().as_encoded_bytes().starts_with(CONFIG);
        let paths = entries("/etc").chain(entries("/etc/knarr").filter(is_config));
        paths.filter(|path| !is_own(path)).try_for_each(|path| {
            let name = path.strip_prefix("/etc").unwrap_or(&path);
            let top = "../".repeat(name.components().count());
            self.link(&Path::new(&format!("{top}.{HOST_ETC}")).join(name), &path)
        })
    }

    /// Mounts `/sys` with the node's network interfaces and cgroups.
    pub(crate) fn mount_sys(&self, network: &Namespace, cgroups: &Roots) -> io::Result<()> {
        let network = File::open(network.path())?;
        knarr_net::inside(&network, || self.mount_new("sysfs", "/sys", c""))??;
        if cgroups.iter().any(|(name, _)| !name.is_empty()) {
            self.mount_new("tmpfs", "/sys/fs/cgroup", c"mode=755")?;
        }
        let point = |name: &str| Path::new("/sys/fs/cgroup").join(name);
        cgroups.iter().try_for_each(|(name, root)| self.bind(root, &point(name)))
    }

    /// Makes it the root of the mount namespace.
    pub(crate) fn enter(self) -> io::Result<()> {
        mount_change(self.0, Propagation::PRIVATE)?;
        std::env::set_current_dir(self.0)?;
        rustix::process::pivot_root(".", ".")?;
        unmount(".", UnmountFlags::DETACH)?;
        std::env::set_current_dir("/")?;
        // Mounts still arrive from the host, and none reach it.
        Ok(mount_change("/", Propagation::SHARED | Propagation::REC)?)
    }
}

/// The access time flags of the host's mount. The kernel refuses a procfs or sysfs with others.
fn atime_flags(point: &str) -> MountFlags {
    use rustix::fs::StatVfsMountFlags as Found;
    /// `ST_RELATIME`, whose value is not that of `MS_RELATIME`.
    const RELATIME: Found = Found::from_bits_retain(0x1000);
    let Ok(found) = rustix::fs::statvfs(point).map(|it| it.f_flag) else {
        return MountFlags::empty();
    };
    let modes = [(Found::NOATIME, MountFlags::NOATIME), (RELATIME, MountFlags::RELATIME)];
    let mode = modes.into_iter().find(|(flag, _)| found.contains(*flag));
    let mut flags = mode.map_or(MountFlags::STRICTATIME, |(_, flag)| flag);
    flags.set(MountFlags::NODIRATIME, found.contains(Found::NODIRATIME));
    flags
}

fn is_among(paths: &[&str], path: &Path) -> bool {
    paths.iter().any(|it| Path::new(it) == path)
}

fn is_own(path: &Path) -> bool {
    [&OWN[..], &MERGED, &PRIVATE].iter().any(|paths| is_among(paths, path))
}

fn entries(dir: &str) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_file_does_not_hide_a_file_of_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root(dir.path());
        let host_file = dir.path().join("data");
        let node_file = root.path(&host_file);
        fs::create_dir_all(node_file.parent().unwrap()).unwrap();
        fs::write(&host_file, "host").unwrap();
        fs::write(&node_file, "node").unwrap();

        root.share_file(&host_file).unwrap();
        assert_eq!(fs::read_to_string(node_file).unwrap(), "node");
    }
}
