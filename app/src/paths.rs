//! Where things lie: below a data directory (control plane) and below a root (node).

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::process::Fatal;

/// The store's own directory.
pub(crate) fn store(data: &Path) -> PathBuf {
    data.join("store")
}

/// Keys and certificates.
pub(crate) fn pki(data: &Path) -> PathBuf {
    data.join("pki")
}

/// The administrator's kubeconfig.
pub(crate) fn kubeconfig(data: &Path) -> PathBuf {
    data.join("admin.kubeconfig")
}

/// Where a member of a group says how that stands.
pub(crate) fn member_socket(data: &Path) -> PathBuf {
    data.join("member.sock")
}

/// The token by which another server joins this one's control plane.
pub(crate) fn server_token(data: &Path) -> PathBuf {
    data.join("server-token")
}

/// The data directory of a further server of `up --servers`.
pub(crate) fn server(data: &Path, name: &str) -> PathBuf {
    data.join("servers").join(name)
}

/// Those that there are, in order.
pub(crate) fn servers(data: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(data.join("servers")).into_iter().flatten().flatten();
    let mut dirs: Vec<_> = entries.map(|entry| entry.path()).collect();
    dirs.sort();
    dirs
}

/// Where the members of a witness's group are.
pub(crate) fn members(data: &Path) -> PathBuf {
    data.join("members.json")
}

/// Says that a member's group goes on elsewhere, which it joins at its next start.
pub(crate) fn superseded(data: &Path) -> PathBuf {
    data.join("superseded.json")
}

/// The join token.
pub(crate) fn token(data: &Path) -> PathBuf {
    data.join("token")
}

/// The paths of one node.
#[derive(Clone, Debug)]
pub(crate) struct NodePaths {
    /// Own state: images, runtime, addresses, keys.
    pub(crate) state: PathBuf,
    /// Pods' folders.
    pub(crate) pods: PathBuf,
    /// Pods' logs.
    pub(crate) logs: PathBuf,
    /// What knarr itself logs in the background.
    pub(crate) log: PathBuf,
    /// How registries are spoken to.
    pub(crate) certs: PathBuf,
    /// Devices as their vendors describe them (CDI).
    pub(crate) cdi: Vec<PathBuf>,
    /// Archives of images that the node is to have.
    pub(crate) image_archives: PathBuf,
    /// Where the embedded container runtime serves CRI.
    pub(crate) cri: PathBuf,
    /// CNI configurations.
    pub(crate) cni: PathBuf,
    /// Roots of this machine's further nodes.
    pub(crate) nodes: PathBuf,
    /// Four letters that tell this node's links and groups from others' on the machine.
    pub(crate) instance: String,
}

impl NodePaths {
    /// The paths below a root.
    pub(crate) fn new(root: &Path) -> Self {
        let root = std::path::absolute(root).unwrap_or_else(|_| root.to_owned());
        Self {
            state: root.join("var/lib/knarr"),
            pods: root.join("var/lib/kubelet"),
            logs: root.join("var/log/pods"),
            log: root.join("var/log/knarr.log"),
            certs: root.join("etc/knarr/certs.d"),
            cdi: ["etc/cdi", "var/run/cdi"].map(|dir| root.join(dir)).into(),
            image_archives: root.join("var/lib/knarr/image-archives"),
            cri: root.join("var/lib/knarr/cri.sock"),
            cni: root.join("etc/cni/net.d"),
            nodes: root.join("var/lib/knarr/nodes"),
            instance: instance(&root),
        }
    }

    /// Creates the state directory, private to root: it holds container environments, writable
    /// layers and volumes. An existing one is made private too.
    pub(crate) fn create_state(&self) -> Result<(), Fatal> {
        crate::upgrade::format::check(&self.state)?;
        let private = || std::fs::set_permissions(&self.state, Permissions::from_mode(0o700));
        let created = std::fs::create_dir_all(&self.state).and_then(|()| private());
        created.map_err(|error| Fatal(format!("cannot make {}: {error}", self.state.display())))
    }

    /// The directory of the node's pid file. A server whose data directory is the node's state
    /// directory, as it is by default, has its own pid file there.
    pub(crate) fn pid_dir(&self) -> PathBuf {
        if pki(&self.state).exists() { self.state.join("node") } else { self.state.clone() }
    }

    /// The further nodes of this machine, by name.
    pub(crate) fn further(&self) -> BTreeMap<String, Self> {
        let entries = std::fs::read_dir(&self.nodes).into_iter().flatten().flatten();
        let roots = entries.map(|entry| entry.path()).filter(|path| path.is_dir());
        let named = roots.filter_map(|root| {
            Some((root.file_name()?.to_string_lossy().into_owned(), Self::new(&root)))
        });
        named.collect()
    }
}

/// FNV-1a of the path in base 36: the same root has the same name at every start.
fn instance(root: &Path) -> String {
    let bytes = root.as_os_str().as_encoded_bytes().iter();
    let mut hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    let letter = |digit: u64| b"0123456789abcdefghijklmnopqrstuvwxyz"[digit as usize] as char;
    let mut name = String::new();
    for _ in 0..4 {
        name.push(letter(hash % 36));
        hash /= 36;
    }
    name
}
