//! The on-disk layout: paths below a control plane's data directory and below a node's root.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use knarr_gostd_core::fnv::fnv64a;

/// The size limit of a configuration file, in bytes.
const MAX_FILE: u64 = 16 << 20;

/// Reads a configuration file, and refuses one that is too large.
pub fn read_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(MAX_FILE + 1).read_to_end(&mut bytes)? as u64 > MAX_FILE {
        return Err(io::Error::other(format!("the file is larger than {} MiB", MAX_FILE >> 20)));
    }
    Ok(bytes)
}

/// The store's own directory.
pub fn store(data: &Path) -> PathBuf {
    data.join("store")
}

/// Keys and certificates.
pub fn pki(data: &Path) -> PathBuf {
    data.join("pki")
}

/// The administrator's kubeconfig.
pub fn kubeconfig(data: &Path) -> PathBuf {
    data.join("admin.kubeconfig")
}

/// The admin socket.
pub fn member_socket(data: &Path) -> PathBuf {
    data.join("member.sock")
}

/// The default token with which other servers join.
pub fn server_token(data: &Path) -> PathBuf {
    data.join("server-token")
}

/// The data directory of a child server of `up --servers`.
pub fn server(data: &Path, name: &str) -> PathBuf {
    data.join("servers").join(name)
}

/// The existing child servers' data directories, sorted.
pub fn servers(data: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(data.join("servers")).into_iter().flatten().flatten();
    let mut dirs: Vec<_> = entries.map(|entry| entry.path()).collect();
    dirs.sort();
    dirs
}

/// A witness's saved member list.
pub fn members(data: &Path) -> PathBuf {
    data.join("members.json")
}

/// Holds the time of a `knarr store purge-history`, until it has been passed on to the nodes.
pub fn history_purged(data: &Path) -> PathBuf {
    data.join("history-purged")
}

/// Marks a member as superseded by a newer epoch, which it joins at its next start.
pub fn superseded(data: &Path) -> PathBuf {
    data.join("superseded.json")
}

/// The default token with which nodes join.
pub fn token(data: &Path) -> PathBuf {
    data.join("token")
}

/// Holds an empty file for each image that was imported on a node, named after its ID.
pub fn imported_images(node_state: &Path) -> PathBuf {
    node_state.join("imported-images")
}

/// The paths of one node.
#[derive(Clone, Debug)]
pub struct NodePaths {
    /// knarr's own state: images, runtime, IP allocations, keys.
    pub state: PathBuf,
    /// The kubelet's root directory.
    pub pods: PathBuf,
    /// Pods' logs.
    pub logs: PathBuf,
    /// knarr's log when it runs in the background.
    pub log: PathBuf,
    /// Per-registry TLS and mirror configuration.
    pub certs: PathBuf,
    /// Container Device Interface (CDI) spec directories.
    pub cdi: Vec<PathBuf>,
    /// Image archives to import automatically.
    pub image_archives: PathBuf,
    /// Where the embedded container runtime serves CRI.
    pub cri: PathBuf,
    /// CNI configurations.
    pub cni: PathBuf,
    /// The parent of the child nodes' roots.
    pub nodes: PathBuf,
    /// Four characters that distinguish this node's interfaces and cgroups from other nodes' on the
    /// machine.
    pub instance: String,
}

impl NodePaths {
    /// The paths below a root.
    pub fn new(root: &Path) -> Self {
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

    /// The directory of the node's pid file. A server whose data directory is the node's state
    /// directory, as it is by default, has its own pid file there.
    pub fn pid_dir(&self) -> PathBuf {
        if pki(&self.state).exists() { self.state.join("node") } else { self.state.clone() }
    }

    /// The child nodes of `up --nodes`, by name.
    pub fn child_nodes(&self) -> BTreeMap<String, Self> {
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
    let mut hash = fnv64a(root.as_os_str().as_encoded_bytes());
    let letter = |digit: u64| b"0123456789abcdefghijklmnopqrstuvwxyz"[digit as usize] as char;
    let mut name = String::new();
    for _ in 0..4 {
        name.push(letter(hash % 36));
        hash /= 36;
    }
    name
}
