//! Flags that replace built-in add-ons, and the manifests directory that installs others.

use std::path::{Path, PathBuf};

use clap::Args;
use knarr_apiserver_core::bootstrap::AddOn;
use tracing::warn;

/// The manifests directory below a root.
pub const MANIFESTS: &str = "etc/knarr/manifests";
/// Names in k3s's `--disable` for what knarr does not have.
const ABSENT: [&str; 3] = ["ccm", "gateway-api-crd", "runtimes"];

/// Add-on flags.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Add-ons")]
pub struct AddOnFlags {
    /// Built-in add-ons to switch off in the whole cluster; the same on all servers.
    ///
    /// gateway (or traefik), load-balancer (servicelb), local-storage, metrics (metrics-server),
    /// dns (coredns), network-policy, kube-proxy, pod-network (flannel), helm-controller.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', value_parser = add_on)]
    disable: Vec<Named>,
    /// Directory of manifests to apply at start and on change [default: ROOT/etc/knarr/manifests].
    ///
    /// `knarr server` has a default only with the default --data-dir. Write access to the
    /// directory gives control of the cluster.
    #[arg(long, value_name = "DIR")]
    manifests_dir: Option<PathBuf>,
}

/// `None` for a name in [`ABSENT`].
#[derive(Clone, Copy, Debug)]
struct Named(Option<AddOn>);

fn add_on(name: &str) -> Result<Named, String> {
    match AddOn::named(name.trim()) {
        None if !ABSENT.contains(&name.trim()) => {
            Err(format!("expected one of {}", AddOn::NAMES.map(|entry| entry.1).join(", ")))
        }
        add_on => Ok(Named(add_on)),
    }
}

impl AddOnFlags {
    /// Sorted, without duplicates.
    pub fn disabled(&self) -> Vec<AddOn> {
        let mut add_ons: Vec<AddOn> = self.disable.iter().filter_map(|named| named.0).collect();
        add_ons.sort();
        add_ons.dedup();
        add_ons
    }

    /// The entries that `--disable` adds to `--controllers`.
    pub fn controllers(&self) -> impl Iterator<Item = String> {
        let names = self.disabled().into_iter().flat_map(|add_on| match add_on {
            AddOn::LoadBalancer => &["service-lb-controller"][..],
            AddOn::Helm => &["helm-controller"],
            AddOn::LocalStorage => &[
                "local-path-provisioner",
                "local-snapshot-controller",
                "local-volume-transfer-controller",
            ],
            AddOn::NetworkPolicy => {
                &["network-policy-controller", "cluster-network-policy-controller"]
            }
            _ => &[],
        });
        names.map(|name| format!("-{name}"))
    }

    /// Whether `--manifests-dir` is set.
    pub fn names_manifests(&self) -> bool {
        self.manifests_dir.is_some()
    }

    /// `root` is that of the server's node. Without a node, only the machine's default cluster
    /// gets the machine's manifests.
    pub fn manifests(&self, root: Option<&Path>, data_dir: &Path) -> Option<PathBuf> {
        let machine = Path::new("/");
        let root = root.or((data_dir == Path::new("/var/lib/knarr")).then_some(machine));
        let dir = self.manifests_dir.clone().or(root.map(|root| root.join(MANIFESTS)));
        if let Some(dir) = self.manifests_dir.as_ref().filter(|dir| !dir.exists()) {
            warn!(dir = %dir.display(), "--manifests-dir does not exist yet");
        }
        if dir.is_none() && machine.join(MANIFESTS).exists() {
            warn!(
                "not applying /{MANIFESTS} with another --data-dir; set --manifests-dir to do so"
            );
        }
        dir
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn custom_data_dir_does_not_use_the_default_manifests_dir() {
        let flags = AddOnFlags { disable: Vec::new(), manifests_dir: None };
        let dir = |root: Option<&str>, data| flags.manifests(root.map(Path::new), Path::new(data));
        assert_eq!(dir(None, "/var/lib/knarr"), Some("/etc/knarr/manifests".into()));
        assert_eq!(dir(Some("/r"), "/other"), Some("/r/etc/knarr/manifests".into()));
        assert_eq!(dir(None, "/other"), None);
    }
}
