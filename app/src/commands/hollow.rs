//! `knarr hollow`: simulates many nodes in one process, for load tests.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use knarr_api_core::ip::Cidr;
use knarr_hollow::HollowConfig;
use knarr_kubeconfig::Kubeconfig;
use knarr_pki::Signed;
use knarr_process::fatal::Fatal;
use knarr_process::output::print_line;
use knarr_process::parse;
use knarr_process::process::ShutdownSignal;
use knarr_process::version::VERSION;
use rustix::process::{Resource, getrlimit};

/// File descriptors that the process needs besides one connection per node.
const SPARE_FILES: u64 = 256;

/// The value of `--mode`.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Mode {
    /// The kubelet's logic over a fake runtime, with the requests and watches of a real agent.
    Full,
    /// Only Leases and Pods: one watch per node, and one status patch per Pod.
    Light,
}

/// Flags of `knarr hollow`.
#[derive(Clone, Debug, Args)]
pub(crate) struct HollowFlags {
    /// Number of nodes.
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u32).range(1..))]
    nodes: u32,
    /// Path to a kubeconfig that may create and approve CertificateSigningRequests.
    #[arg(long, value_name = "FILE")]
    kubeconfig: PathBuf,
    /// Simulation mode.
    #[arg(long, value_enum, default_value = "full")]
    mode: Mode,
    /// Prefix of the node and zone names, which are PREFIX-0, PREFIX-1 and so on.
    #[arg(long, default_value = "hollow", value_name = "PREFIX")]
    name_prefix: String,
    /// Number of zones to spread the nodes over.
    #[arg(long, default_value_t = 3, value_name = "COUNT")]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    zones: u32,
    /// Pod capacity of each node.
    #[arg(long, default_value_t = 110, value_name = "COUNT")]
    #[arg(value_parser = value_parser!(u32).range(1..=250))]
    max_pods: u32,
    /// Register without the taint knarr.io/hollow=true:NoSchedule.
    ///
    /// Any Pod may then be scheduled to a hollow node, where it is reported as Running but does not
    /// run.
    #[arg(long)]
    no_taint: bool,
    /// Range of the nodes' InternalIP addresses; nothing listens on them.
    #[arg(long, default_value = "198.18.0.0/15", value_name = "CIDR")]
    node_ip_range: Cidr,
    /// Range of Pod addresses, if the cluster assigns no Pod CIDRs [default: each Node's podCIDR].
    #[arg(long, value_name = "CIDR")]
    pod_ip_range: Option<Cidr>,
    /// CA certificate that signs the nodes' certificates [default: use the CSR API].
    #[arg(long, value_name = "FILE", requires = "cluster_signing_key_file")]
    cluster_signing_cert_file: Option<PathBuf>,
    /// Private key of --cluster-signing-cert-file.
    #[arg(long, value_name = "FILE", requires = "cluster_signing_cert_file")]
    cluster_signing_key_file: Option<PathBuf>,
    /// Number of nodes that start at the same time.
    #[arg(long, default_value_t = 32, value_name = "COUNT")]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    startup_concurrency: u16,
    /// Interval of the JSON reports on standard output.
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = parse::duration)]
    report_interval: Duration,
}

/// Runs the nodes until shutdown.
pub(crate) async fn run(flags: HollowFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    check_open_files(flags.nodes)?;
    let ca = match (&flags.cluster_signing_cert_file, &flags.cluster_signing_key_file) {
        (Some(cert), Some(key)) => Some(Signed { certificate: read(cert)?, key: read(key)? }),
        _ => None,
    };

    let config = HollowConfig {
        kubeconfig: Kubeconfig::read(&flags.kubeconfig)?,
        ca,
        mode: match flags.mode {
            Mode::Full => knarr_hollow::Mode::Full,
            Mode::Light => knarr_hollow::Mode::Light,
        },
        nodes: flags.nodes,
        name_prefix: flags.name_prefix,
        zones: flags.zones,
        max_pods: flags.max_pods,
        is_tainted: !flags.no_taint,
        node_ip_range: flags.node_ip_range,
        pod_ip_range: flags.pod_ip_range,
        startup_concurrency: flags.startup_concurrency.into(),
        report_interval: flags.report_interval,
        version: VERSION.to_owned(),
    };

    Ok(knarr_hollow::run(config, shutdown, |report| print_line(knarr_json_core::json!(report)))
        .await?)
}

fn read(path: &Path) -> Result<String, Fatal> {
    std::fs::read_to_string(path)
        .map_err(|error| Fatal(format!("failed to read {}: {error}", path.display())))
}

/// The soft limit has already been raised as far as the hard limit allows.
fn check_open_files(nodes: u32) -> Result<(), Fatal> {
    let needed = u64::from(nodes) + SPARE_FILES;
    match getrlimit(Resource::Nofile).current {
        Some(limit) if limit < needed => Err(Fatal(format!(
            "{nodes} nodes need {needed} open files, but the limit is {limit}; raise it with \
             `ulimit -n`, or run several processes with different --name-prefix and \
             --node-ip-range"
        ))),
        _ => Ok(()),
    }
}
