//! Finds clusters and nodes by kind's names, for `kind get` and the other commands.

use std::collections::BTreeMap;
use std::env;
use std::path::PathBuf;

use knarr_cluster_config_core::as_kind::DEFAULT_NAME;
use knarr_config::named_clusters::{Cluster, Owner, is_valid_name};
use knarr_node_identity::stored_name;
use knarr_os::paths::NodePaths;
use knarr_process::pid_file;

use super::flags::NameFlag;
use super::{Kind, Program};

pub(super) fn root_dir(cluster: &Cluster) -> PathBuf {
    match (&cluster.name, cluster.home.owner) {
        (None, Owner::Root) => "/".into(),
        _ => cluster.dir().join("root"),
    }
}

/// A cluster's nodes on this machine, with their names.
pub(super) fn nodes(cluster: &Cluster) -> Vec<(String, NodePaths)> {
    let first = NodePaths::new(&root_dir(cluster));
    let children = first.child_nodes();
    stored_name(&first.state).map(|name| (name, first)).into_iter().chain(children).collect()
}

impl Kind {
    /// The name in the flag or the variable. `knarr create cluster` does not read the variable.
    pub(super) fn given_name(&self, flag: &NameFlag) -> Option<String> {
        let variable = env::var("KIND_CLUSTER_NAME").ok().filter(|_| self.program == Program::Kind);
        // In kind, an empty flag overrides the variable too.
        flag.name.clone().or(variable).filter(|name| !name.is_empty())
    }

    pub(super) fn name(&self, flag: &NameFlag) -> String {
        self.given_name(flag).unwrap_or_else(|| DEFAULT_NAME.to_owned())
    }

    /// The clusters that the program may act on. To `knarr`, the default cluster has kind's default
    /// name, unless another cluster has that.
    pub(super) fn clusters(&self) -> BTreeMap<String, Cluster> {
        let named = self.caller.home.clusters().into_iter().filter_map(|cluster| {
            let name = match self.program {
                Program::Kind => cluster.kind_name()?,
                Program::Knarr => cluster.name.as_deref().unwrap_or(DEFAULT_NAME),
            };
            Some((name.to_owned(), cluster))
        });
        named.collect()
    }

    /// The clusters of `get clusters` and `delete clusters --all`. Reports each skipped directory.
    pub(super) fn clusters_without_copies(&self) -> BTreeMap<String, Cluster> {
        let mut clusters = self.clusters();
        clusters.retain(|_, cluster| {
            let reason = match cluster.is_copy() {
                Ok(false) => return true,
                Ok(true) => "it is a copy of another cluster's directory".to_owned(),
                Err(error) => format!("failed to read its admin.kubeconfig: {error}"),
            };
            self.log(format!("knarr: skipping {}: {reason}", cluster.dir().display()));
            false
        });
        clusters
    }

    pub(super) fn find(&self, name: &str) -> Option<Cluster> {
        self.clusters().remove(name)
    }

    /// Whether `knarr delete cluster --name NAME` certainly has nothing to delete.
    pub(super) fn is_absent(&self, name: &str) -> bool {
        let has_dir =
            ["KNARR_DATA_DIR", "KNARR_ROOT_DIR"].iter().any(|it| env::var_os(it).is_some());
        let mut homes = [&self.caller.home].into_iter().chain(&self.caller.other_home);
        let exists = homes.any(|home| home.cluster(Some(name)).exists());
        is_valid_name(name) && !has_dir && !exists && self.find(name).is_none()
    }

    pub(super) fn print_clusters(&self) {
        let clusters = self.clusters_without_copies();
        if clusters.is_empty() {
            self.log("No kind clusters found.");
        }

        for (name, cluster) in clusters {
            println!("{name}");

            // Docker would have restarted the nodes after a reboot.
            if self.program == Program::Kind && pid_file::running(&cluster.dir()).is_none() {
                let label = cluster.label();
                self.log(format!("knarr: {name} is stopped: run `knarr start -d --name {label}`"));
            }
        }
    }

    /// Without a name, prints those of all clusters.
    pub(super) fn print_nodes(&self, name: Option<String>) {
        let mut clusters = self.clusters();
        clusters.retain(|other, _| name.as_ref().is_none_or(|name| name == other));

        let nodes: Vec<_> = clusters.values().flat_map(nodes).collect();
        match name {
            _ if !nodes.is_empty() => nodes.iter().for_each(|(name, _)| println!("{name}")),
            Some(name) => self.log(format!("No kind nodes found for cluster {name:?}.")),
            None => self.log("No kind nodes for any cluster."),
        }
    }
}
