//! The flags of `knarr kubelet`, which takes the place of upstream's kubelet.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use knarr_kubelet::StandaloneConfig;
use knarr_node_identity::CredentialSettings;
use knarr_os::paths::NodePaths;
use knarr_process::address::host_name;
use knarr_process::fatal::Fatal;

use crate::feature_gates::FeatureGates;
use crate::host_network::HostNetworkFlags;
use crate::kubelet::NodeFlags;
use crate::node::{KubeletSettings, NodeSettings};

/// Upstream's default.
const CONTAINERD: &str = "unix:///run/containerd/containerd.sock";
/// The node flags that configure the embedded runtime or the network components.
const AGENT_ONLY: [&str; 14] = [
    "cni_bin_dir",
    "cni_conf_dir",
    "former_node_name",
    "image_archives",
    "node_external_ip",
    "node_index",
    "private_host_paths",
    "private_registry",
    "publish",
    "selinux",
    "share_images",
    "stub_domains",
    "wait_for_cni",
    "wireguard",
];

/// Flags of `knarr kubelet`.
#[derive(Clone, Debug, Args)]
pub struct KubeletFlags {
    /// Path to the kubeconfig file; TLS bootstrap writes it.
    #[arg(long, value_name = "FILE")]
    kubeconfig: PathBuf,
    /// Kubeconfig for TLS bootstrap, used if --kubeconfig has no valid credentials.
    #[arg(long, value_name = "FILE")]
    bootstrap_kubeconfig: Option<PathBuf>,
    /// Directory of the kubelet's certificates.
    #[arg(long, default_value = "/var/lib/kubelet/pki", value_name = "DIR")]
    cert_dir: PathBuf,
    /// Renew the client certificate before it expires.
    #[arg(long)]
    rotate_certificates: bool,
    /// Request the serving certificate from the cluster; each request needs approval.
    #[arg(long)]
    rotate_server_certificates: bool,
    /// Serving certificate [default: a self-signed one in --cert-dir].
    #[arg(long, value_name = "FILE", requires = "tls_private_key_file")]
    #[arg(conflicts_with = "rotate_server_certificates")]
    tls_cert_file: Option<PathBuf>,
    /// Private key of --tls-cert-file.
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    tls_private_key_file: Option<PathBuf>,
    /// CA of client certificates [default: accept only bearer tokens].
    #[arg(long, value_name = "FILE")]
    client_ca_file: Option<PathBuf>,
    /// Address of the kubelet's HTTPS server.
    #[arg(long, default_value = "0.0.0.0", value_name = "IP")]
    address: IpAddr,
    /// Address of the HTTP health endpoint.
    #[arg(long, default_value = "127.0.0.1", value_name = "IP")]
    healthz_bind_address: IpAddr,
    /// Port of the HTTP health endpoint; 0 disables it.
    #[arg(long, default_value_t = 10248, value_name = "PORT")]
    healthz_port: u16,
    /// Cgroup driver of a container runtime that does not report its own.
    #[arg(long, default_value = "cgroupfs", value_name = "DRIVER")]
    #[arg(value_parser = ["cgroupfs", "systemd"])]
    cgroup_driver: String,
    /// Parent of the `kubepods` cgroup.
    #[arg(long, default_value = "/", value_name = "CGROUP")]
    cgroup_root: String,
    /// Directory of the Pods' logs.
    #[arg(long, default_value = "/var/log/pods", value_name = "DIR")]
    pod_logs_dir: PathBuf,
    // Must precede `node`, which takes the values out of clap's matches.
    #[command(flatten)]
    _agent_only: RefuseAgentFlags,
    #[command(flatten)]
    pub node: NodeFlags,
    #[command(flatten)]
    _upstream: UpstreamMeaning,
}

/// The validated configuration of `knarr kubelet`.
pub struct StandaloneSettings {
    pub name: String,
    pub credentials: CredentialSettings,
    pub standalone: StandaloneConfig,
    pub assumes_systemd: bool,
    pub feature_gates: FeatureGates,
    pub node: NodeSettings,
    pub kubelet: KubeletSettings,
}

impl KubeletFlags {
    pub fn settings(mut self) -> Result<StandaloneSettings, Fatal> {
        // The kubelet's `--root-dir` is its own directory, not a prefix of all paths.
        let root = std::path::absolute(std::mem::replace(&mut self.node.root_dir, "/".into()))?;
        let state = root.join("knarr");
        let image_archives = state.join("image-archives");
        let logs = self.pod_logs_dir;
        self.node.image_archives = Some(image_archives.clone());
        let paths = NodePaths { state, image_archives, pods: root, logs, ..self.node.paths() };

        let name = self.node.node_name.clone().unwrap_or_else(host_name).trim().to_lowercase();
        knarr_api_core::names::dns1123_subdomain(&name).map_err(|reason| {
            Fatal(format!("invalid node name {name:?}: {reason}; use --hostname-override"))
        })?;

        let cgroup_parts = self.cgroup_root.split('/').filter(|part| !part.is_empty());
        let healthz = SocketAddr::new(self.healthz_bind_address, self.healthz_port);
        Ok(StandaloneSettings {
            name,
            credentials: CredentialSettings {
                kubeconfig: self.kubeconfig,
                bootstrap_kubeconfig: self.bootstrap_kubeconfig,
                cert_dir: std::path::absolute(self.cert_dir)?,
                rotates_client: self.rotate_certificates,
                rotates_serving: self.rotate_server_certificates,
                serving_files: self.tls_cert_file.zip(self.tls_private_key_file),
                client_ca_file: self.client_ca_file,
                features: self.node.feature_gates.enabled,
            },
            standalone: StandaloneConfig {
                cgroup_root: cgroup_parts.map(|part| format!("/{part}")).collect(),
                bind_address: self.address,
                healthz: (healthz.port() != 0).then_some(healthz),
            },
            assumes_systemd: self.cgroup_driver == "systemd",
            feature_gates: self.node.feature_gates,
            node: NodeSettings { paths, ..self.node.settings() },
            kubelet: self.node.kubelet(self.node.credential_providers.read()?)?,
        })
    }
}

/// Overrides the shared node flags' defaults and help to match upstream's kubelet, and hides the
/// agent-only flags.
#[derive(Clone, Debug)]
struct UpstreamMeaning;

fn agent_only() -> Vec<String> {
    let network = HostNetworkFlags::augment_args(Command::new(""));
    let network = network.get_arguments().map(|flag| flag.get_id().as_str());
    network.chain(AGENT_ONLY).map(str::to_owned).collect()
}

impl Args for UpstreamMeaning {
    fn augment_args(command: Command) -> Command {
        let described = |help: &'static str| move |flag: Arg| flag.help(help).long_help(None);
        let command = command
            .mut_arg("root_dir", described("Directory of the kubelet's state and Pod volumes"))
            .mut_arg("root_dir", |flag| flag.default_value("/var/lib/kubelet"))
            .mut_arg("container_runtime_endpoint", described("Socket of the CRI v1 runtime"))
            .mut_arg("container_runtime_endpoint", |flag| flag.default_value(CONTAINERD))
            .mut_arg("node_name", described("Name of the node [default: the host name]"))
            .mut_arg("cluster_dns", described("IP addresses of the cluster DNS"))
            .mut_arg("cluster_domain", described("Cluster domain"));
        agent_only().iter().fold(command, |command, id| command.mut_arg(id, |it| it.hide(true)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for UpstreamMeaning {
    fn from_arg_matches(_: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self)
    }

    fn update_from_arg_matches(&mut self, _: &ArgMatches) -> Result<(), clap::Error> {
        Ok(())
    }
}

/// Fails if an agent-only flag is given.
#[derive(Clone, Debug)]
struct RefuseAgentFlags;

impl Args for RefuseAgentFlags {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

impl FromArgMatches for RefuseAgentFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_given = |id: &String| matches.value_source(id) == Some(ValueSource::CommandLine);
        let Some(id) = agent_only().into_iter().find(is_given) else { return Ok(Self) };
        let why =
            format!("{} is a setting of `knarr agent`, not of the kubelet", id.replace('_', "-"));
        Err(clap::Error::raw(ErrorKind::UnknownArgument, why))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(drop)
    }
}
