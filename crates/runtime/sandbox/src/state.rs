//! The layout of the state directory, and crash-safe atomic writes.
//!
//! ```text
//! <state>/sandboxes/<sandbox id>/
//!     sandbox.json            configuration; written before anything else exists
//!     shim.sock               the shim listens here
//!     resolv.conf             only if the sandbox has a DNS configuration
//!     shm/                    tmpfs of the Pod's /dev/shm
//!     proc/                   processes of the namespace that the Pod's containers share
//!     containers/<container id>/
//!         container.json      configuration and specification
//!         user.json           the IDs of the first process, written by it before it runs
//!         config.json         the OCI configuration, only for a container with hooks
//!         poststop.json       the `poststop` hooks, until they have run
//!         running.json        written by the shim when the process runs
//!         exit.json           written by the shim when it has ended
//!         oom.json            the last OOM kill of this container or an earlier attempt
//!         rootfs/ upper/ work/  mount point and writable layer
//!         image-N/            mount point of an image that it mounts
//!         volumes/N/          a volume that its image declares
//! <state>/damaged/<sandbox id>/   stopped sandboxes whose records cannot be read
//! ```

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub(crate) use knarr_mount::remove_dir_all as remove_dir;
use knarr_os::files::{Durability, replace_file};
pub(crate) use knarr_sandbox_core::record::{ContainerRecord, SandboxRecord};
use knarr_sandbox_core::spec::{ContainerSpec, MountKind};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The part of `sandbox.json` that every version can read: enough to find a sandbox's processes.
#[derive(Debug, Deserialize)]
pub(crate) struct SandboxGroups {
    pub(crate) spec: Groups,
}

/// Control groups of a sandbox, as in its specification.
#[derive(Debug, Deserialize)]
pub(crate) struct Groups {
    pub(crate) cgroup_parent: String,
    pub(crate) cgroup: String,
}

/// All that a shim reads of `container.json`, so that the rest can change while it runs.
#[derive(Debug, Deserialize)]
pub(crate) struct SpecOnly {
    pub(crate) spec: ContainerSpec,
}

/// `user.json`. Shims of earlier releases do not write it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UserRecord {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
}

/// `oom.json`: a cgroup's memory after an OOM kill, in bytes. Earlier releases do not write it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OomRecord {
    /// Nanoseconds since the epoch; 0 if the container survived the kill and still runs.
    pub time: i64,
    /// The highest usage.
    pub peak: Option<u64>,
    /// The limit.
    pub limit: Option<u64>,
    /// The usage of tmpfs and shared memory.
    pub shared: Option<u64>,
}

#[derive(Clone, Debug)]
pub(crate) struct SandboxDir(pub(crate) PathBuf);

impl SandboxDir {
    pub(crate) fn new(state: &Path, id: &str) -> SandboxDir {
        SandboxDir(state.join("sandboxes").join(id))
    }

    pub(crate) fn record(&self) -> PathBuf {
        self.0.join("sandbox.json")
    }

    pub(crate) fn resolv_conf(&self) -> PathBuf {
        self.0.join("resolv.conf")
    }

    pub(crate) fn shm(&self) -> PathBuf {
        self.0.join("shm")
    }

    pub(crate) fn proc(&self) -> PathBuf {
        self.0.join("proc")
    }

    pub(crate) fn container(&self, id: &str) -> ContainerDir {
        ContainerDir(self.0.join("containers").join(id))
    }

    pub(crate) fn container_ids(&self) -> io::Result<Vec<String>> {
        folder_names(&self.0.join("containers"))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct ContainerDir(pub(crate) PathBuf);

impl ContainerDir {
    pub(crate) fn sandbox(&self) -> SandboxDir {
        let above = self.0.ancestors().nth(2);
        SandboxDir(above.expect("it is in `containers` of a sandbox").to_path_buf())
    }

    pub(crate) fn record(&self) -> PathBuf {
        self.0.join("container.json")
    }

    pub(crate) fn id(&self) -> String {
        self.0.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    pub(crate) fn oci_config(&self) -> PathBuf {
        self.0.join("config.json")
    }

    pub(crate) fn poststop(&self) -> PathBuf {
        self.0.join("poststop.json")
    }

    pub(crate) fn rootfs(&self) -> PathBuf {
        self.0.join("rootfs")
    }

    pub(crate) fn user(&self) -> PathBuf {
        self.0.join("user.json")
    }

    pub(crate) fn volumes(&self) -> PathBuf {
        self.0.join("volumes")
    }

    pub(crate) fn running(&self) -> PathBuf {
        self.0.join("running.json")
    }

    pub(crate) fn oom(&self) -> PathBuf {
        self.0.join("oom.json")
    }

    pub(crate) fn exit(&self) -> PathBuf {
        self.0.join("exit.json")
    }
}

/// The sorted names of a directory's subdirectories; empty if it is missing.
pub(crate) fn folder_names(dir: &Path) -> io::Result<Vec<String>> {
    let list = || -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir()
                && let Ok(name) = entry.file_name().into_string()
            {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    };

    match list() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(|error| crate::named(dir, error)),
    }
}

pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    let parsed = fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    parsed.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

/// Reads a record of any version, if it has been written.
pub(crate) fn read_record<T>(
    path: &Path,
    parse: fn(knarr_json_core::Value) -> Result<T, String>,
) -> io::Result<Option<T>> {
    let invalid = |why| crate::named(path, io::Error::new(io::ErrorKind::InvalidData, why));
    match read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        tree => parse(tree?).map(Some).map_err(invalid),
    }
}

/// Whether an error means that a file is corrupt, which a process crash never causes.
pub(crate) fn is_corrupt(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// Reads every sandbox and container record in a state directory.
///
/// # Errors
/// The first record that this version cannot read.
pub fn check_records(state_dir: &Path) -> io::Result<()> {
    for id in folder_names(&state_dir.join("sandboxes"))? {
        let path = SandboxDir::new(state_dir, &id).record();
        read_record(&path, knarr_sandbox_core::record::SandboxRecord::from_json)?;
    }
    layers_in_use(state_dir).map(drop)
}

/// Image layers of the containers in a state directory, whether or not a runtime has it open.
///
/// # Errors
/// A directory or a container's record cannot be read.
pub fn layers_in_use(state_dir: &Path) -> io::Result<std::collections::BTreeSet<String>> {
    let mut layers = std::collections::BTreeSet::new();
    for id in folder_names(&state_dir.join("sandboxes"))? {
        let sandbox = SandboxDir::new(state_dir, &id);
        for container in sandbox.container_ids()? {
            let path = sandbox.container(&container).record();
            let record = read_record(&path, ContainerRecord::from_json)?;
            layers.extend(record.iter().flat_map(|record| layers_of(&record.spec)));
        }
    }
    Ok(layers)
}

/// A container's layers, and those of the images that it mounts.
pub(crate) fn layers_of(spec: &ContainerSpec) -> Vec<String> {
    let mounted = spec.mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Image { rootfs, .. } => Some(rootfs),
        _ => None,
    });
    [&spec.rootfs].into_iter().chain(mounted).flat_map(|rootfs| rootfs.lower.clone()).collect()
}

/// Writes a JSON file atomically.
///
/// It is not synced: nothing that it describes survives a power failure either.
pub(crate) fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    replace_file(path, &serde_json::to_vec(value)?, Durability::Volatile)
}

/// Nanoseconds since the Unix epoch.
pub(crate) fn now() -> i64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    i64::try_from(since.map_or(0, |since| since.as_nanos())).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_record_error_names_its_path() {
        let state = tempfile::tempdir().unwrap();
        let folder = SandboxDir::new(state.path(), "pod").container("main");
        fs::create_dir_all(&folder.0).unwrap();
        fs::write(folder.record(), "").unwrap();
        let error = layers_in_use(state.path()).unwrap_err();
        assert!(is_corrupt(&error), "{error:?}");
        assert!(error.to_string().contains("pod/containers/main/container.json"), "{error}");
    }

    #[test]
    fn unreadable_directory_does_not_mean_that_no_layer_is_in_use() {
        let state = tempfile::tempdir().unwrap();
        assert!(layers_in_use(state.path()).unwrap().is_empty());

        std::os::unix::fs::symlink("sandboxes", state.path().join("sandboxes")).unwrap();
        layers_in_use(state.path()).unwrap_err();
    }
}
