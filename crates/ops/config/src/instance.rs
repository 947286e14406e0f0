//! The flags that select a cluster on this machine.

use std::path::PathBuf;

use clap::Args;

/// Selects a cluster on this machine.
#[derive(Clone, Debug, Args)]
pub struct InstanceFlags {
    /// Name of the cluster, if it was started with --name.
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Data directory of the control plane.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Root directory of the node.
    #[arg(long, default_value = "/", value_name = "DIR")]
    pub root_dir: PathBuf,
}
