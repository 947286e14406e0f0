//! `knarr check host`: runs the preflight checks and prints every finding.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use clap::Args;
use knarr_api_core::ip::Cidr;
use knarr_check::host::{
    Evacuation, Finding, Severity, bridge_netfilter, conntrack_table, firewall, mount_propagation,
    node, overlaps, port,
};
use knarr_config::instance::InstanceFlags;
use knarr_json_core::json;
use knarr_local_cluster::ports::GatewayPorts;
use knarr_local_cluster::rootless;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::output::Format;
use knarr_process::pid_file;
use knarr_rootless::Machine;
use rustix::fs::Access;

/// The settings of `knarr up` that the checks depend on.
#[derive(Clone, Debug, Args)]
pub(crate) struct HostFlags {
    #[command(flatten)]
    pub(crate) place: InstanceFlags,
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
    /// HTTP port of the gateway; 0 skips it [default: that of the last start, or 80].
    #[arg(long, value_name = "PORT")]
    gateway_http_port: Option<u16>,
    /// HTTPS port of the gateway; 0 skips it [default: that of the last start, or 443].
    #[arg(long, value_name = "PORT")]
    gateway_https_port: Option<u16>,
    /// Socket of an external container runtime; skips the checks for the embedded one.
    #[arg(long, value_name = "ENDPOINT")]
    container_runtime_endpoint: Option<String>,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

/// Prints all findings, and fails if one is an error.
pub(crate) async fn run(flags: HostFlags) -> Result<(), Fatal> {
    if !rustix::process::geteuid().is_root() {
        return run_rootless(&flags);
    }

    let paths = NodePaths::new(&flags.place.root_dir);
    let is_embedded = flags.container_runtime_endpoint.is_none();
    let mut findings = node(&paths, is_embedded, &flags.cluster_cidr, Evacuation::Forbidden).await;
    findings.push(conntrack_table());
    if knarr_rootless::is_inside() {
        // The ports, routes and firewall of a rootless node are its own.
        return report(&flags, &findings);
    }

    let running = pid_file::running(&paths.pid_dir()).or(pid_file::running(&flags.place.data_dir));
    // A running knarr holds the ports itself.
    if running.is_none() {
        findings.push(port(flags.secure_port, "--secure-port"));
        findings.push(port(flags.kubelet_port, "--kubelet-port"));
    }
    findings.extend(gateway_ports(&flags).check(&flags.place.data_dir, &paths));

    let ranges = [&flags.cluster_cidr[..], &flags.service_cluster_ip_range].concat();
    findings.push(overlaps(&paths, &ranges).await);
    findings.extend([firewall(&paths), bridge_netfilter(), mount_propagation()]);
    report(&flags, &findings)
}

fn gateway_ports(flags: &HostFlags) -> GatewayPorts {
    let expected = GatewayPorts::expected(&flags.place);
    GatewayPorts {
        http: flags.gateway_http_port.or(expected.map(|it| it.http)).unwrap_or(0),
        https: flags.gateway_https_port.or(expected.map(|it| it.https)).unwrap_or(0),
    }
}

/// Runs the checks in temporary namespaces, whose files are as near to the cluster's as possible.
fn run_rootless(flags: &HostFlags) -> Result<(), Fatal> {
    let cluster_root = std::path::absolute(&flags.place.root_dir)?;
    let is_writable = |dir: &&Path| rustix::fs::access(*dir, Access::WRITE_OK).is_ok();
    let parent = cluster_root.ancestors().skip(1).find(is_writable).unwrap_or(Path::new("/tmp"));
    let root = parent.join(format!(".knarr-check-{}", std::process::id()));
    // It is removed afterwards, so it must be new.
    let created = std::fs::DirBuilder::new().mode(0o700).create(&root);
    created.map_err(|error| Fatal(format!("failed to create {}: {error}", root.display())))?;

    let machine = Machine::new(&root);
    let checked = machine
        .use_ids_of(&Machine::new(&cluster_root))
        .map_err(Fatal::from)
        .and_then(|()| Ok(rootless::start(&root, &flags.place.data_dir, [])?.status()?));
    machine.remove()?;

    match checked {
        Ok(status) if status.success() => Ok(()),
        // The process inside has printed the findings and the error.
        Ok(status) => std::process::exit(status.code().unwrap_or(1)),
        Err(Fatal(message)) => {
            report(flags, &[Finding { check: "rootless", severity: Severity::Error, message }])
        }
    }
}

fn report(flags: &HostFlags, findings: &[Finding]) -> Result<(), Fatal> {
    let lines: Vec<String> = findings.iter().map(Finding::line).collect();
    flags.output.print(&json!({"findings": findings}), &lines.join("\n"))?;
    match findings.iter().any(|finding| finding.severity == Severity::Error) {
        true => Err(Fatal("this machine cannot run a node".to_owned())),
        false => Ok(()),
    }
}
