//! Flags of `knarr up`, which the `local` layer also reads.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use knarr_api_core::ip::Cidr;
use knarr_cluster_config_core::as_kind;
use knarr_process::parse::duration;

use crate::child_node::{GivenArguments, Inherited};
use crate::kubelet::NodeFlags;
use crate::per_node::PerNode;
use crate::registry::RegistryFlags;
use crate::remembered::{ForgetFlags, Remembered};
use crate::server::ServerFlags;

/// Flags for running in the background.
#[derive(Clone, Debug, Args)]
pub struct DetachFlags {
    /// Run in the background, and return when the nodes are Ready.
    #[arg(long, short)]
    pub detach: bool,
    /// Timeout for --detach.
    ///
    /// After it, the command reports what is not ready and fails.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "2m")]
    pub wait: Duration,
    /// Log to this file [default with --detach: ROOT/var/log/knarr.log].
    ///
    /// It is rotated at 10 MiB, and three old files are kept.
    #[arg(long, value_name = "FILE")]
    pub log_file: Option<PathBuf>,
    /// Marks the detached process.
    #[arg(long, hide = true)]
    pub background: bool,
}

/// Flags of `knarr up`.
#[derive(Clone, Debug, Args)]
pub struct UpFlags {
    #[command(flatten)]
    pub given: GivenArguments,
    /// The flags that the additional nodes get.
    #[arg(skip)]
    pub inherited: Inherited,
    #[command(flatten)]
    pub detach: DetachFlags,
    /// Number of nodes to run on this machine.
    ///
    /// Each additional node is a process in its own network namespace, with its state in
    /// ROOT/var/lib/knarr/nodes/NAME.
    #[arg(long, default_value_t = 1, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=100))]
    pub nodes: u16,
    /// Number of servers to run on this machine.
    ///
    /// Each additional server is a process in its own network namespace, with its data in
    /// DATA_DIR/servers. Three servers tolerate one failure, and five tolerate two.
    #[arg(long, default_value_t = 1, value_name = "1|3|5", value_parser = server_count)]
    #[arg(conflicts_with_all = ["virtual_ip", "etcd_servers", "join", "site", "initial_cluster"])]
    #[arg(conflicts_with_all = ["listen_peer_urls", "initial_advertise_peer_urls", "witness"])]
    #[arg(conflicts_with_all = ["follower", "force_new_cluster", "audit_log_path"])]
    pub servers: u16,
    /// Number of a child server of `--servers`.
    #[arg(long, hide = true)]
    pub server_number: Option<u16>,
    /// CIDR ranges of the network between local nodes, one per IP family.
    ///
    /// With several nodes or servers, the default is the first free range of the form 10.44.X.0/24
    /// and fd44:0:0:X::/64.
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub node_cidr: Vec<Cidr>,
    /// Ports of the host's loopback that the Pods of a rootless cluster may reach.
    ///
    /// Connections to these ports of host.knarr.internal go to 127.0.0.1 on the host.
    #[arg(long, value_name = "PORT", value_delimiter = ',')]
    pub allow_host_loopback: Vec<u16>,
    #[command(flatten)]
    pub registry: RegistryFlags,
    /// Set a flag for one node, as NUMBER:FLAG=VALUE. May be repeated.
    ///
    /// FLAG is node-labels, register-with-taints or mount, and adds to that flag's values; or site.
    /// Nodes are numbered from 1.
    #[arg(long, value_name = "SETTING", value_parser = PerNode::parse)]
    pub(crate) per_node: Vec<PerNode>,
    /// Give a single node a private address on a local bridge, instead of the host's address.
    #[arg(long)]
    pub host_only_network: bool,
    /// More StorageClasses for local volumes, such as standard.
    ///
    /// Each is created as a copy of local-path, unless it exists.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub storage_classes: Vec<String>,
    #[command(flatten)]
    pub forget: ForgetFlags,
    /// Create a cluster of this user's own, although root has one of the same name.
    #[arg(long)]
    pub rootless: bool,
    /// Marks `knarr create cluster`.
    #[arg(long, hide = true)]
    pub kind_syntax: bool,
    /// Marks a cluster that was created as `kind`, with its number of control plane nodes.
    #[arg(long, hide = true)]
    pub kind_control_planes: Option<u16>,
    /// What the cluster remembers once it is ready.
    #[arg(skip)]
    pub remembered: Remembered,
    #[command(flatten)]
    pub server: ServerFlags,
    #[command(flatten)]
    pub node: NodeFlags,
}

impl UpFlags {
    /// A cluster of `kind` and a rootless one stand in for upstream's, and have one user.
    pub fn choose_admission_plugins(&mut self) {
        if self.kind_control_planes.is_some() || knarr_process::selection::is_rootless() {
            self.server.keep_upstream_admission();
        }
    }

    /// The name of the `number`th node, counted from 1, given that of the first.
    pub fn child_node_name(&self, first: &str, number: u16) -> String {
        let cluster = self.server.name.as_deref().and_then(|it| it.strip_prefix(as_kind::PREFIX));
        match cluster.zip(self.kind_control_planes) {
            Some((cluster, control_planes)) => as_kind::node_name(cluster, control_planes, number),
            None => format!("{first}-{number}"),
        }
    }
}

fn server_count(text: &str) -> Result<u16, String> {
    let number = text.parse().ok().filter(|number| [1, 3, 5].contains(number));
    number.ok_or_else(|| "must be 1, 3 or 5: an even count adds no fault tolerance".to_owned())
}
