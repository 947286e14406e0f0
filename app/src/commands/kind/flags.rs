//! kind's command tree. As in Go, an empty value is the same as none.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use knarr_process::parse::duration_or_zero;

/// The release of kind whose command line this is.
pub(super) const KIND_VERSION: &str = "0.32.0";

/// Manage local Kubernetes clusters. This kind is knarr, and its nodes are not containers.
#[derive(Parser)]
#[command(name = "kind", args_override_self = true)]
pub(super) struct Cli {
    #[command(subcommand)]
    pub(super) verb: Option<Verb>,
    /// Print the version.
    #[arg(long)]
    pub(super) version: bool,
    /// Write nothing to standard error.
    #[arg(long = "quiet", short = 'q', global = true)]
    _quiet: bool,
    /// Has no effect: `kind export logs` has the details.
    #[arg(long = "verbosity", short = 'v', global = true, value_name = "LEVEL")]
    _verbosity: Option<i32>,
}

#[derive(Subcommand)]
pub(super) enum Verb {
    /// Not supported: there are no node images.
    Build {
        #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
        _arguments: Vec<String>,
    },
    /// Print a shell completion script.
    Completion { shell: clap_complete::Shell },
    /// Create a cluster.
    #[command(subcommand)]
    Create(Create),
    /// Delete clusters.
    #[command(subcommand)]
    Delete(Delete),
    /// Export a kubeconfig or logs.
    #[command(subcommand)]
    Export(Export),
    /// Print clusters, nodes or a kubeconfig.
    #[command(subcommand)]
    Get(Get),
    /// Load images into nodes.
    #[command(subcommand)]
    Load(Load),
    /// Print the version.
    Version,
}

#[derive(Subcommand)]
pub(super) enum Create {
    /// Create a cluster, and wait until its nodes are Ready.
    Cluster(CreateFlags),
}

#[derive(Subcommand)]
pub(super) enum Delete {
    /// Delete a cluster, if it exists.
    Cluster {
        #[command(flatten)]
        name: NameFlag,
        #[command(flatten)]
        file: KubeconfigFlag,
    },
    /// Delete several clusters.
    Clusters(DeleteFlags),
}

#[derive(Subcommand)]
pub(super) enum Export {
    /// Merge the credentials into a kubeconfig, and select their context.
    Kubeconfig {
        #[command(flatten)]
        source: KubeconfigSource,
        #[command(flatten)]
        file: KubeconfigFlag,
    },
    /// Copy the logs of the nodes and their Pods.
    Logs {
        #[command(flatten)]
        name: NameFlag,
        /// Output directory [default: a new temporary one].
        dir: Option<PathBuf>,
    },
}

#[derive(Subcommand)]
pub(super) enum Get {
    /// List the clusters.
    Clusters,
    /// Print a cluster's kubeconfig.
    Kubeconfig(KubeconfigSource),
    /// List a cluster's nodes on this machine.
    Nodes {
        #[command(flatten)]
        name: NameFlag,
        /// List the nodes of all clusters.
        #[arg(long, short = 'A')]
        all_clusters: bool,
    },
}

#[derive(Subcommand)]
pub(super) enum Load {
    /// Load images from Docker or Podman.
    DockerImage(LoadFlags),
    /// Load images from archives.
    ImageArchive(LoadFlags),
}

#[derive(Args)]
pub(super) struct NameFlag {
    /// Name of the cluster [default: $KIND_CLUSTER_NAME, or kind].
    #[arg(long, short)]
    pub(super) name: Option<String>,
}

#[derive(Args)]
pub(super) struct KubeconfigFlag {
    /// Kubeconfig file [default: $KUBECONFIG, or ~/.kube/config].
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
    pub(super) kubeconfig: String,
}

#[derive(Args)]
pub(super) struct KubeconfigSource {
    #[command(flatten)]
    pub(super) name: NameFlag,
    /// Use the API server's address on the nodes' network.
    #[arg(long)]
    internal: bool,
}

/// The API server's address in a kubeconfig.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Endpoint {
    External,
    Internal,
}

impl KubeconfigSource {
    pub(super) fn endpoint(&self) -> Endpoint {
        if self.internal { Endpoint::Internal } else { Endpoint::External }
    }
}

#[derive(Args)]
pub(super) struct CreateFlags {
    #[command(flatten)]
    pub(super) name: NameFlag,
    #[command(flatten)]
    pub(super) file: KubeconfigFlag,
    /// Cluster file; `-` for standard input.
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
    pub(super) config: String,
    /// Node image. Only its Kubernetes version is used.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) image: String,
    /// Keep a cluster that fails to start.
    #[arg(long)]
    pub(super) retain: bool,
    /// Time to wait for the nodes, if it is more than five minutes.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration_or_zero)]
    pub(super) wait: Duration,
}

#[derive(Args)]
pub(super) struct DeleteFlags {
    /// Names of the clusters.
    pub(super) names: Vec<String>,
    /// Delete all clusters.
    #[arg(long, short = 'A')]
    pub(super) all: bool,
    #[command(flatten)]
    pub(super) file: KubeconfigFlag,
}

#[derive(Args)]
pub(super) struct LoadFlags {
    /// Images or archives.
    #[arg(required = true)]
    pub(super) sources: Vec<String>,
    #[command(flatten)]
    pub(super) name: NameFlag,
    /// Nodes to load into [default: all].
    #[arg(long, value_delimiter = ',')]
    pub(super) nodes: Vec<String>,
}
