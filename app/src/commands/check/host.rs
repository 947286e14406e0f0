//! `knarr check host`: runs the preflight checks and prints every finding.

use clap::Args;
use knarr_api_core::ip::Cidr;
use knarr_check::host::{
    Finding, Severity, bridge_netfilter, firewall, mount_propagation, node, overlaps, port,
};
use knarr_paths::NodePaths;
use serde_json::json;

use crate::base::fatal::Fatal;
use crate::base::output::Format;
use crate::base::pid_file;
use crate::components::preflight::require_root;
use crate::config::instance::InstanceFlags;

/// The settings of `knarr up` that the checks depend on.
#[derive(Clone, Debug, Args)]
pub(crate) struct HostFlags {
    #[command(flatten)]
    place: InstanceFlags,
    /// Pod CIDR ranges.
    #[arg(long, default_value = "10.42.0.0/16", value_name = "CIDR", value_delimiter = ',')]
    cluster_cidr: Vec<Cidr>,
    /// Service CIDR ranges.
    #[arg(long, default_value = "10.43.0.0/16", value_name = "CIDR", value_delimiter = ',')]
    #[arg(alias = "service-cidr")]
    service_cluster_ip_range: Vec<Cidr>,
    /// Port of the API server.
    #[arg(long, default_value_t = 6443, value_name = "PORT")]
    secure_port: u16,
    /// Port of the kubelet.
    #[arg(long, alias = "node-port", default_value_t = 10250, value_name = "PORT")]
    kubelet_port: u16,
    /// Socket of an external container runtime; skips the checks for the embedded one.
    #[arg(long, value_name = "ENDPOINT")]
    container_runtime_endpoint: Option<String>,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

/// Prints all findings, and fails if one is an error.
pub(crate) async fn run(flags: HostFlags) -> Result<(), Fatal> {
    require_root()?;
    let paths = NodePaths::new(&flags.place.root_dir);
    let is_embedded = flags.container_runtime_endpoint.is_none();
    let mut findings = node(&paths, is_embedded, &flags.cluster_cidr).await;
    if pid_file::running(&paths.pid_dir()).or(pid_file::running(&flags.place.data_dir)).is_none() {
        findings.push(port(flags.secure_port, "--secure-port"));
        findings.push(port(flags.kubelet_port, "--kubelet-port"));
    }
    findings.push(
        overlaps(&paths, &[flags.cluster_cidr, flags.service_cluster_ip_range].concat()).await,
    );
    findings.extend([firewall(&paths), bridge_netfilter(), mount_propagation()]);
    let lines: Vec<String> = findings.iter().map(Finding::line).collect();
    flags.output.print(&json!({"findings": findings}), &lines.join("\n"))?;
    match findings.iter().any(|finding| finding.severity == Severity::Error) {
        true => Err(Fatal("this machine cannot run a node".to_owned())),
        false => Ok(()),
    }
}
