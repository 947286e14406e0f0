//! What kind's and k3d's files have in common: node counts, ports, mounts and the API's address.
//!
//! Nodes are numbered from 1, as `--per-node` does, with the control planes first.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

use knarr_api_core::KubernetesVersion;

use crate::Translation;
use crate::field::Field;

/// The maximum of `--nodes`.
pub(crate) const MAX_NODES: usize = 100;
/// Where kind and k3s keep provisioned volumes. A mount there is meant to outlive the cluster.
const VOLUME_DIRS: [&str; 2] = ["/var/local-path-provisioner", "/var/lib/rancher/k3s/storage"];
/// Directories that the programs in a node's container read.
const SYSTEM_DIRS: [&str; 8] = [
    "/etc/cni",
    "/etc/containerd",
    "/etc/rancher",
    "/etc/ssl",
    "/usr/local/share/ca-certificates",
    "/var/lib/containerd",
    "/var/lib/kubelet",
    "/var/lib/rancher",
];

/// A host path and its path in a node.
#[derive(Clone)]
pub(crate) struct Mount {
    pub(crate) host: String,
    pub(crate) node: String,
    pub(crate) is_read_only: bool,
}

/// The rest of `path` if it is `dir` or below it: empty, or beginning with a slash.
pub(crate) fn below<'a>(path: &'a str, dir: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(dir.trim_end_matches('/'))?;
    (rest.is_empty() || rest.starts_with('/')).then_some(rest)
}

pub(crate) fn absolute(path: &str, dir: &str) -> String {
    match path.starts_with('/') {
        true => path.into(),
        false => format!("{}/{}", dir.trim_end_matches('/'), path.trim_start_matches("./")),
    }
}

/// The host's path for a path in a node, by the innermost mount.
pub(crate) fn on_host(path: &str, mounts: &[Mount]) -> Option<String> {
    let found = mounts.iter().filter_map(|mount| Some((below(path, &mount.node)?, mount)));
    let (rest, mount) = found.min_by_key(|(rest, _)| rest.len())?;
    Some(format!("{}{rest}", mount.host.trim_end_matches('/')))
}

/// The Kubernetes version of a stock node image of kind or k3d.
///
/// # Errors
/// Why any other image has no effect.
pub fn image_version(image: &str) -> Result<KubernetesVersion, String> {
    let is_of = |version: &KubernetesVersion| {
        ["kindest/node", "rancher/k3s"]
            .iter()
            .any(|name| image.contains(&format!("{name}:v{version}.")))
    };

    KubernetesVersion::ALL.into_iter().find(is_of).ok_or_else(|| {
        let versions = KubernetesVersion::ALL.map(|version| version.to_string()).join(" and ");
        format!("knarr has no node images, and knows the stock ones of Kubernetes {versions}")
    })
}

impl Translation {
    /// Every control plane of kind and k3d is also a node.
    pub(crate) fn set_counts(&mut self, field: &Field<'_>, servers: usize, nodes: usize) {
        if servers == 0 || nodes > MAX_NODES {
            let reason =
                format!("expected at least one control plane and at most {MAX_NODES} nodes");
            return self.refuse(field, &reason);
        }

        // Rounds down to an odd number.
        let supported_servers = (servers - 1 + servers % 2).min(5);
        if supported_servers != servers {
            self.warn(
                field,
                &format!("running {supported_servers} of {servers} servers: knarr runs 1, 3 or 5"),
            );
        }

        for (flag, count) in [("nodes", nodes), ("servers", supported_servers)] {
            if count > 1 {
                self.set(flag, count);
            }
        }
    }

    pub(crate) fn image(&mut self, field: &Field<'_>) {
        match (image_version(&self.text(field).unwrap_or_default()), self.version) {
            (Err(why), _) => self.warn_if_set(field, &why),
            (Ok(version), None) => {
                self.version = Some(version);
                self.set("emulated-version", version);
            }
            (Ok(version), Some(first)) if version != first => {
                self.warn_if_set(field, &format!("all nodes run Kubernetes {first}"));
            }
            (Ok(_), Some(_)) => {}
        }
    }

    /// A node on the host's own address could not reach an API server on loopback from its Pods.
    pub(crate) fn api_address(&mut self, address: IpAddr) {
        self.set("bind-address", address);
        if address.is_loopback() {
            self.host_only_network();
        }
    }

    pub(crate) fn host_only_network(&mut self) {
        if !self.settings.iter().any(|(key, _)| key == "host-only-network") {
            self.set("host-only-network", true);
        }
    }

    pub(crate) fn per_node(&mut self, number: usize, flag: &str, value: &str) {
        self.set("per-node", format!("{number}:{flag}={value}"));
    }

    /// Publishes a node's TCP port; without an address, on loopback.
    pub(crate) fn publish(&mut self, address: Option<IpAddr>, (host, port): (u16, u16), n: usize) {
        let at = address.map_or(format!("{host}"), |ip| format!("{}", SocketAddr::new(ip, host)));
        self.set("publish", format!("{at}:{port}@{n}"));
    }

    /// Returns whether a mapping with this protocol and host port can be published.
    pub(crate) fn can_publish(&mut self, field: &Field<'_>, protocol: &str, host: u16) -> bool {
        let why = match protocol.to_uppercase().as_str() {
            "TCP" if host != 0 => return true,
            "TCP" => "knarr chooses no random host port; name one",
            "UDP" | "SCTP" => "only TCP is published; use the node's address",
            _ => {
                self.refuse(field, "expected the protocol TCP, UDP or SCTP");
                return false;
            }
        };
        self.warn_if_set(field, why);
        false
    }

    pub(crate) fn mount(&mut self, field: &Field<'_>, mount: &Mount, numbers: &[usize]) {
        let Mount { host, node, is_read_only } = mount;
        if !node.starts_with('/') || host.contains(':') || node.contains(':') {
            return self.refuse(field, "expected an absolute path in the node, and no colons");
        }
        if VOLUME_DIRS.iter().any(|dir| below(node, dir).is_some()) {
            let remedy = "provisioned volumes are deleted with the cluster; use a PersistentVolume \
                          with a hostPath";
            return self.unsupported(field, remedy);
        }

        let is_same_path = host.trim_end_matches('/') == node.trim_end_matches('/');
        let is_seen = is_same_path || node == "/var/lib/kubelet/config.json";
        if !is_seen && SYSTEM_DIRS.iter().any(|dir| below(node, dir).is_some()) {
            self.warn(field, &format!("only hostPath volumes see {node}, and knarr does not"));
        }

        let value = format!("{host}:{node}{}", if *is_read_only { ":ro" } else { "" });
        numbers.iter().for_each(|number| self.per_node(*number, "mount", &value));
    }

    /// A flag's value, with the host's path for a path in a node.
    pub(crate) fn host_value(
        &mut self,
        field: &Field<'_>,
        value: &str,
        mounts: &[Mount],
    ) -> String {
        if !value.starts_with('/') {
            return value.into();
        }
        on_host(value, mounts).unwrap_or_else(|| {
            self.warn(field, &format!("{value} is in no mount, so it is a path on the host"));
            value.into()
        })
    }
}

/// The numbers of all nodes.
pub(crate) fn all(count: usize) -> Vec<usize> {
    (1..=count.min(MAX_NODES)).collect()
}
