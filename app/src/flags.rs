//! The command line, as data.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use knarr_api_core::ip::Cidr;
use knarr_api_core::quantity::Quantity;
use knarr_scheduler_core::Configuration;

use crate::about::{CompletionFlags, Format, ManFlags, VersionFlags};
use crate::access::AccessFlags;
use crate::audit::AuditFlags;
use crate::backend::BackendFlags;
use crate::backup::BackupFlags;
use crate::check::NetworkFlags;
use crate::credential_providers::CredentialProviderFlags;
use crate::dns::{DnsFlags, DnsRoleFlags};
use crate::etcd::{EtcdBesideFlags, EtcdFlags};
use crate::gateway::{GatewayFlags, GatewayRoleFlags};
use crate::images::ImagesFlags;
use crate::keep::KeepFlags;
use crate::kubelet_config::KubeletConfiguration;
use crate::lifecycle::{DownFlags, ResetFlags};
use crate::localhost::Published;
use crate::node_resources::NodeResourceFlags;
use crate::registration::{Label, Taint};
use crate::restore::RestoreFlags;
use crate::service_addresses::ServiceAddressFlags;
use crate::sites::SitesFlags;
use crate::snapshots::StoreFlags;
use crate::support::SupportFlags;
use crate::why::{TraceFlags, WhyFlags};

/// Kubernetes v1.36 in one binary.
#[derive(Debug, Parser)]
#[command(name = "knarr", version, about, max_term_width = 100)]
pub(crate) struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: Command,
    /// How much to log: 0 warnings, 1 what matters, 2 every request, 4 everything.
    #[arg(short = 'v', long = "v", global = true, default_value_t = 1)]
    pub(crate) verbosity: u8,
    /// How log lines look.
    #[arg(long, global = true, value_enum, default_value_t = LogFormat::Text)]
    pub(crate) log_format: LogFormat,
    /// A file of flags (`secure-port: 7443`); those in FILE.d/*.yaml count more, variables
    /// (KNARR_SECURE_PORT) more than files, and the command line most. A KubeletConfiguration is
    /// understood, too [default: /etc/knarr/config.yaml].
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

/// How log lines look.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// For people.
    #[value(alias = "console")]
    Text,
    /// One JSON object a line.
    Json,
}

/// The roles and chores.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a cluster of one node here: control plane and node in one process. Needs root.
    #[command(visible_aliases = ["start", "create"])]
    Up(UpFlags),
    /// Run the control plane: store, API server, controllers, scheduler. Needs no root.
    Server(ServerFlags),
    /// Join this machine to a cluster as a node. Needs root.
    #[command(alias = "kubelet")]
    Agent(AgentFlags),
    /// Run the store and the API server alone.
    KubeApiserver(ServerFlags),
    /// Run the controllers against an API server.
    KubeControllerManager(ManagerFlags),
    /// Run the scheduler against an API server.
    KubeScheduler(SchedulerRoleFlags),
    /// Run a node's Service proxy against an API server. Needs root.
    KubeProxy(ProxyFlags),
    /// Run a node's DNS against an API server. Needs root.
    Dns(DnsRoleFlags),
    /// Run the gateway for Ingresses and the Gateway API against an API server.
    Gateway(GatewayRoleFlags),
    /// Run the store alone, for clients of etcd: gRPC, and JSON over HTTP.
    Etcd(EtcdFlags),
    /// Say what runs here.
    Status(StatusFlags),
    /// Give a user administrator access to the cluster on this machine. Needs root.
    Kubeconfig(crate::kubeconfig::KubeconfigFlags),
    /// Say how the members of a group stand, and what the loss of each site would cost now.
    Sites(SitesFlags),
    /// Say why an object is not as it should be, or a request was denied, and what would help.
    Why(WhyFlags),
    /// Follow a Pod's connection by name, Service, network policies and route, to where it ends.
    Trace(TraceFlags),
    /// Stop knarr. Containers keep running, and the next start adopts them.
    #[command(visible_alias = "stop")]
    Down(DownFlags),
    /// Stop everything and remove all that knarr made on this machine.
    #[command(visible_alias = "delete")]
    Reset(ResetFlags),
    /// Try whether a cluster keeps what it promises.
    Check(CheckFlags),
    /// Look after certificates; what runs renews its own.
    Certificate(CertificateFlags),
    /// List, create, revoke and rotate the tokens with which nodes and servers join.
    Token(crate::token::command::TokenFlags),
    /// Pull, bring in, list, write out and remove container images.
    Images(ImagesFlags),
    /// Be the usual CNI plugins: bridge, host-local, portmap and others.
    Cni(crate::cni_plugins::CniFlags),
    /// Save a control plane whole, while it runs: state, keys, token and configuration.
    Backup(BackupFlags),
    /// Make a control plane of what `knarr backup` saved, or have one that runs go back to that.
    Restore(RestoreFlags),
    /// Make the state of a new control plane: of a backup, or of another cluster's etcd.
    Store(StoreFlags),
    /// Collect what a maintainer would ask for, without Secrets, in one archive.
    SupportBundle(SupportFlags),
    /// Say which version of Kubernetes and of knarr this is, and the commit.
    Version(VersionFlags),
    /// Print completions for a shell.
    Completion(CompletionFlags),
    /// Write manual pages.
    Man(ManFlags),
}

/// Where a control plane keeps its state and listens.
#[derive(Clone, Debug, Args)]
pub(crate) struct ServerFlags {
    /// The cluster's name: kubeconfigs call it knarr-NAME, and its state is in /var/lib/knarr-NAME,
    /// with ports and ranges that no other cluster of this machine has.
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Where state is kept: store, keys, certificates.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// A kubeconfig that gets the administrator's entries, too, beside those of other clusters
    /// [always written: DATA_DIR/admin.kubeconfig].
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// The address to listen on.
    #[arg(long, default_value = "0.0.0.0", value_name = "IP")]
    pub(crate) bind_address: IpAddr,
    /// The port to serve HTTPS on.
    #[arg(long, default_value_t = 6443, value_name = "PORT")]
    pub(crate) secure_port: u16,
    /// The address clients are told to use [default: the bind address, or the default route's].
    #[arg(long, value_name = "IP")]
    pub(crate) advertise_address: Option<IpAddr>,
    /// An address that no machine has, for all servers of a control plane: whichever leads their
    /// group has it, on the link to its network, and kubeconfigs name it.
    #[arg(long, value_name = "IP", conflicts_with = "etcd_servers")]
    pub(crate) virtual_ip: Option<IpAddr>,
    /// More names and addresses for the server's certificate.
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    pub(crate) tls_san: Vec<String>,
    /// Where Pods get their addresses from, one range per family; each node takes a /24 (IPv6: a
    /// /64) of it.
    #[arg(long, default_value = "10.42.0.0/16", value_name = "CIDR", value_delimiter = ',')]
    pub(crate) cluster_cidr: Vec<Cidr>,
    /// Where Services get their cluster IPs from, one range per family. The first address is the
    /// API server's, the tenth that of DNS.
    #[arg(
        long,
        default_value = "10.43.0.0/16",
        value_name = "CIDR",
        value_delimiter = ',',
        alias = "service-cidr"
    )]
    pub(crate) service_cluster_ip_range: Vec<Cidr>,
    /// Where Services get their node ports from.
    #[arg(
        long, default_value = "30000-32767", value_name = "FIRST-LAST", value_parser = port_range
    )]
    pub(crate) service_node_port_range: RangeInclusive<u16>,
    #[command(flatten)]
    pub(crate) service_addresses: ServiceAddressFlags,
    /// Admission plugins that are on besides the default ones: AlwaysPullImages,
    /// DenyServiceExternalIPs, ExtendedResourceToleration, LimitPodHardAntiAffinityTopology.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub(crate) enable_admission_plugins: Vec<String>,
    /// Admission plugins that are off though they are on by default.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub(crate) disable_admission_plugins: Vec<String>,
    /// A file that sets up admission plugins, such as what PodSecurity enforces in namespaces
    /// without labels, and whom it exempts (`AdmissionConfiguration`).
    #[arg(long, value_name = "FILE")]
    pub(crate) admission_control_config_file: Option<PathBuf>,
    /// On how many requests the server works at once, together with the next; priority levels
    /// share them (`PriorityLevelConfiguration`).
    #[arg(long, default_value_t = 400, value_name = "COUNT")]
    pub(crate) max_requests_inflight: u32,
    /// The same for requests that write; upstream's two flags are one sum.
    #[arg(long, default_value_t = 200, value_name = "COUNT")]
    pub(crate) max_mutating_requests_inflight: u32,
    /// Features by upstream's names: `CBORServingAndStorage=true` takes and serves CBOR.
    #[arg(long, value_name = "NAME=BOOL", value_delimiter = ',', value_parser = feature_gate)]
    pub(crate) feature_gates: Vec<FeatureGate>,
    /// How often to look whether certificates near their end.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "1h")]
    #[arg(hide = true)]
    pub(crate) certificate_check_interval: Duration,
    #[command(flatten)]
    pub(crate) access: AccessFlags,
    #[command(flatten)]
    pub(crate) audit: AuditFlags,
    #[command(flatten)]
    pub(crate) backend: BackendFlags,
    #[command(flatten)]
    pub(crate) etcd: EtcdBesideFlags,
    #[command(flatten)]
    pub(crate) keep: KeepFlags,
    #[command(flatten)]
    pub(crate) controllers: ControllerFlags,
    #[command(flatten)]
    pub(crate) scheduler: SchedulerFlags,
    #[command(flatten)]
    pub(crate) gateway: GatewayFlags,
}

/// A feature that is switched; there is one that can be.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FeatureGate {
    /// Whether it is to be on.
    pub(crate) enabled: bool,
}

fn feature_gate(text: &str) -> Result<FeatureGate, String> {
    let (name, value) = text.split_once('=').ok_or(format!("missing bool value for {text}"))?;
    if name != "CBORServingAndStorage" {
        return Err(format!("unrecognized feature gate: {name}"));
    }
    let enabled = value.parse().map_err(|_| format!("invalid value of {name}={value}"))?;
    Ok(FeatureGate { enabled })
}

/// How Pods are placed.
#[derive(Clone, Debug, Args)]
pub(crate) struct SchedulerFlags {
    /// A KubeSchedulerConfiguration: profiles, their plugins and how these score, and extenders.
    #[arg(long, value_name = "FILE", value_parser = configuration)]
    scheduler_config: Option<Configuration>,
}

impl SchedulerFlags {
    pub(crate) fn configuration(&self) -> Configuration {
        self.scheduler_config.clone().unwrap_or_default()
    }
}

/// Reads a KubeSchedulerConfiguration.
fn configuration(file: &str) -> Result<Configuration, String> {
    let text = std::fs::read_to_string(file).map_err(|error| error.to_string())?;
    let tree: serde_json::Value = knarr_pki::yaml(&text)?;
    Configuration::read(&tree)
}

/// What controllers are told.
#[derive(Clone, Debug, Args)]
pub(crate) struct ControllerFlags {
    /// Which controllers run: `*` for all, a name, or a name behind `-`, such as
    /// *,-service-lb-controller where something else makes load balancers.
    #[arg(long, default_value = "*", value_name = "NAMES", value_delimiter = ',')]
    #[arg(allow_hyphen_values = true, value_parser = controller)]
    pub(crate) controllers: Vec<String>,
    /// How long a node may be silent before nothing is known of it any more, such as 1m30s.
    #[arg(long, default_value = "50s", value_name = "DURATION", value_parser = duration)]
    pub(crate) node_monitor_grace_period: Duration,
}

/// Reads an entry of `--controllers`.
fn controller(word: &str) -> Result<String, String> {
    let name = word.strip_prefix('-').unwrap_or(word);
    let known = knarr_controllers_core::all(&knarr_reconcile_core::Config::default());
    match word == "*" || known.iter().any(|row| row.name == name) {
        true => Ok(word.to_owned()),
        false => Err(format!("{name:?} is not in the list of known controllers")),
    }
}

/// Reads a duration as Go writes them, such as `1m30s`; 0 is none.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    match duration_or_zero(text)? {
        Duration::ZERO => Err(format!("{text:?} is no duration such as 1m30s")),
        duration => Ok(duration),
    }
}

/// The same, and 0 is one too.
pub(crate) fn duration_or_zero(text: &str) -> Result<Duration, String> {
    let bad = || format!("{text:?} is no duration such as 1m30s");
    let (mut rest, mut sum) = (text, Duration::ZERO);
    if text.is_empty() {
        return Err(bad());
    }
    while !rest.is_empty() && text != "0" {
        let digits = rest.find(|c: char| !c.is_ascii_digit()).ok_or_else(bad)?;
        let number: u64 = rest[..digits].parse().map_err(|_| bad())?;
        let units: [(&str, u64); 6] = [
            ("ns", 1),
            ("us", 1_000),
            ("ms", 1_000_000),
            ("s", 1_000_000_000),
            ("m", 60_000_000_000),
            ("h", 3_600_000_000_000),
        ];
        let (nanos, after) = units
            .into_iter()
            .find_map(|(unit, nanos)| Some((nanos, rest[digits..].strip_prefix(unit)?)))
            .ok_or_else(bad)?;
        let part = number.checked_mul(nanos).map(Duration::from_nanos);
        sum = part.and_then(|part| sum.checked_add(part)).ok_or_else(bad)?;
        rest = after;
    }
    Ok(sum)
}

/// Reads a switch's value as Go does.
pub(crate) fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("{text:?} is neither true nor false")),
    }
}

/// Reads a size such as `10Mi`; in bytes.
fn bytes(text: &str) -> Result<i64, String> {
    let size: Result<Quantity, _> = text.parse();
    size.map(|size| size.value()).map_err(|error| error.to_string())
}

fn port_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = text.split_once('-').ok_or("must be FIRST-LAST, such as 30000-32767")?;
    let port = |text: &str| text.parse().map_err(|_| format!("{text:?} is no port"));
    let (first, last): (u16, u16) = (port(first)?, port(last)?);
    match 0 < first && first <= last {
        true => Ok(first..=last),
        false => Err("the first port must be above 0 and not behind the last".to_owned()),
    }
}

/// Where a node keeps its things.
#[derive(Clone, Debug, Args)]
pub(crate) struct NodeFlags {
    /// All of them, before any is taken out.
    #[command(flatten)]
    pub(crate) configuration: KubeletConfiguration,
    /// Shifts all of the node's paths (images, Pods, logs), for several nodes on one machine.
    #[arg(long, default_value = "/", value_name = "DIR")]
    pub(crate) root_dir: PathBuf,
    /// Which node of this machine it is, for those of `up --nodes`.
    #[arg(long, hide = true, default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u16).range(..100))]
    pub(crate) node_index: u16,
    /// Where the archives of images are that all nodes of this machine are to have.
    #[arg(long, hide = true)]
    pub(crate) image_archives: Option<PathBuf>,
    /// The node's name [default: that of the last start, or the host name].
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// Labels that the node is registered with, KEY=VALUE.
    #[arg(long, value_name = "LABEL", value_delimiter = ',', value_parser = Label::parse)]
    pub(crate) node_labels: Vec<Label>,
    /// Taints that the node is registered with, KEY=VALUE:EFFECT.
    #[arg(long, value_name = "TAINT", value_delimiter = ',', value_parser = Taint::parse)]
    pub(crate) register_with_taints: Vec<Taint>,
    /// Has a port of this machine lead to that of a LoadBalancer Service, [IP:]PORT:SERVICE-PORT;
    /// without an IP on 127.0.0.1. May be given several times.
    #[arg(long, short, value_name = "PORTS", value_parser = Published::parse)]
    pub(crate) publish: Vec<Published>,
    /// The node's own addresses, one per IP family, the one that others use first [default: those
    /// of the default routes].
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    pub(crate) node_ip: Vec<IpAddr>,
    /// The port of the node's own server.
    #[arg(long, default_value_t = 10250, value_name = "PORT")]
    pub(crate) node_port: u16,
    #[command(flatten)]
    pub(crate) dns: DnsFlags,
    /// The socket of a container runtime that speaks CRI v1, such as
    /// unix:///run/containerd/containerd.sock [default: the embedded one].
    #[arg(long, value_name = "ENDPOINT")]
    pub(crate) container_runtime_endpoint: Option<String>,
    /// The socket of its images, where it is another one.
    #[arg(long, value_name = "ENDPOINT", requires = "container_runtime_endpoint")]
    pub(crate) image_service_endpoint: Option<String>,
    /// Where CNI configurations lie; the first by name is used instead of the built-in network
    /// [default: ROOT/etc/cni/net.d].
    #[arg(long, value_name = "DIR")]
    pub(crate) cni_conf_dir: Option<PathBuf>,
    /// Never use the built-in Pod network: the node is NotReady until a CNI provider has written
    /// its configuration.
    #[arg(long, conflicts_with = "container_runtime_endpoint")]
    pub(crate) wait_for_cni: bool,
    /// Where CNI plugins lie; looked for in this order.
    #[arg(long, default_value = "/opt/cni/bin,/usr/lib/cni", value_name = "DIR")]
    #[arg(value_delimiter = ',')]
    pub(crate) cni_bin_dir: Vec<PathBuf>,
    /// Encrypts what Pods send to those of other nodes, by WireGuard. All nodes need it: those with
    /// and those without do not reach each other's Pods.
    #[arg(long)]
    pub(crate) wireguard: bool,
    #[command(flatten)]
    pub(crate) host_network: crate::host_network::HostNetworkFlags,
    /// Gives containers SELinux contexts, by the policy of container-selinux.
    #[arg(long)]
    pub(crate) selinux: bool,
    /// How many images are pulled at a time.
    #[arg(long, default_value_t = 5, value_name = "COUNT")]
    pub(crate) max_parallel_image_pulls: usize,
    #[command(flatten)]
    pub(crate) credential_providers: CredentialProviderFlags,
    /// Asks other nodes with this flag for the layers of images before it asks registries, and
    /// keeps those that come for them, compressed.
    #[arg(long, conflicts_with = "container_runtime_endpoint")]
    pub(crate) share_images: bool,
    /// Used percent of the disk from which on unused images are removed.
    #[arg(long, default_value_t = 85, value_parser = clap::value_parser!(u64).range(..=100))]
    #[arg(value_name = "PERCENT")]
    pub(crate) image_gc_high_threshold: u64,
    /// Used percent of the disk that removing images aims at.
    #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(u64).range(..=100))]
    #[arg(value_name = "PERCENT")]
    pub(crate) image_gc_low_threshold: u64,
    /// How long an image has been here at least before it may be removed.
    #[arg(long, default_value_t = 120, value_name = "SECONDS")]
    pub(crate) minimum_image_ttl_seconds: i64,
    #[command(flatten)]
    pub(crate) resources: NodeResourceFlags,
    /// How large a container's log grows before it is rotated, such as 10Mi; below 0, for ever.
    #[arg(long, default_value = "10Mi", value_parser = bytes, value_name = "SIZE")]
    #[arg(allow_hyphen_values = true)]
    pub(crate) container_log_max_size: i64,
    /// How many log files a container has at most, rotated ones among them.
    #[arg(long, default_value_t = 5, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u16).range(2..))]
    pub(crate) container_log_max_files: u16,
    /// Kernel parameters that Pods may set beside the safe ones, by name or by the beginning of it
    /// and `*`.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub(crate) allowed_unsafe_sysctls: Vec<String>,
    /// Filters the system calls of containers that do not say how (`RuntimeDefault`).
    #[arg(long)]
    pub(crate) seccomp_default: bool,
}

/// How a process in the background is started.
#[derive(Clone, Debug, Args)]
pub(crate) struct DetachFlags {
    /// Go on in the background, and return when the nodes are ready.
    #[arg(long, short)]
    pub(crate) detach: bool,
    /// How long --detach waits for that, such as 60s; then it says what is missing, and fails.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "2m")]
    pub(crate) wait: Duration,
    /// Where to log to instead of the terminal; rotated at 10 MiB, and three old ones are kept
    /// [default with --detach: ROOT/var/log/knarr.log].
    #[arg(long, value_name = "FILE")]
    pub(crate) log_file: Option<PathBuf>,
    /// This is the process in the background.
    #[arg(long, hide = true)]
    pub(crate) background: bool,
}

/// Control plane and node.
#[derive(Clone, Debug, Args)]
pub(crate) struct UpFlags {
    #[command(flatten)]
    pub(crate) detach: DetachFlags,
    /// How many nodes: all but the first are processes of their own in network namespaces of their
    /// own, with their things below ROOT/var/lib/knarr/nodes/NAME.
    #[arg(long, default_value_t = 1, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=100))]
    pub(crate) nodes: u16,
    /// How many servers: all but the first are processes of their own in network namespaces of
    /// their own, with their data below DATA_DIR/servers. Of three any one may fail, of five two.
    #[arg(long, default_value_t = 1, value_name = "1|3|5", value_parser = servers)]
    #[arg(conflicts_with_all = ["virtual_ip", "etcd_servers", "join", "site", "initial_cluster"])]
    #[arg(conflicts_with_all = ["listen_peer_urls", "initial_advertise_peer_urls", "witness"])]
    #[arg(conflicts_with_all = ["follower", "force_new_cluster", "audit_log_path"])]
    pub(crate) servers: u16,
    /// Which server of this machine it is, for those of `--servers`.
    #[arg(long, hide = true)]
    pub(crate) server_number: Option<u16>,
    /// Where the nodes of this machine get their addresses from, one range per family [default:
    /// with several nodes or servers the first of 10.44.X.0/24 and fd44:0:0:X::/64 that is free].
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) node_cidr: Vec<Cidr>,
    #[command(flatten)]
    pub(crate) server: ServerFlags,
    #[command(flatten)]
    pub(crate) node: NodeFlags,
}

/// Reads how many servers there are to be.
fn servers(text: &str) -> Result<u16, String> {
    let number = text.parse().ok().filter(|number| [1, 3, 5].contains(number));
    number.ok_or_else(|| "must be 1, 3 or 5: one more than those outlives no more".to_owned())
}

/// A node that joins.
#[derive(Clone, Debug, Args)]
pub(crate) struct AgentFlags {
    /// The API server, https://HOST:PORT; several that share their state with commas between them.
    #[arg(long, value_name = "URL")]
    pub(crate) server: String,
    /// The join token. Other users can read command lines: prefer --token-file.
    #[arg(long, value_name = "TOKEN")]
    pub(crate) token: Option<String>,
    /// A file with the join token: DATA_DIR/token of a server, or the output of `knarr token
    /// create`. Needed only for the first start, and after the node's certificate has expired.
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub(crate) token_file: Option<PathBuf>,
    /// Where Pods get their addresses from [default: what the cluster says].
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) cluster_cidr: Vec<Cidr>,
    /// How often to look whether certificates near their end.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "1h")]
    #[arg(hide = true)]
    pub(crate) certificate_check_interval: Duration,
    /// End when the standard input does.
    #[arg(long, hide = true)]
    pub(crate) end_with_stdin: bool,
    #[command(flatten)]
    pub(crate) node: NodeFlags,
}

/// A node's Service proxy.
#[derive(Clone, Debug, Args)]
pub(crate) struct ProxyFlags {
    /// Whom to talk to, and as whom.
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: PathBuf,
    /// The node's name [default: the host name].
    #[arg(long, visible_alias = "node-name", value_name = "NAME")]
    pub(crate) hostname_override: Option<String>,
    /// Where Pods get their addresses from, one range of each family.
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) cluster_cidr: Vec<Cidr>,
    /// Which of the node's addresses have node ports, as ranges [default: all].
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) nodeport_addresses: Vec<Cidr>,
    /// Where to say whether it works, by plain HTTP; empty for nowhere.
    #[arg(long, default_value = "0.0.0.0:10256", value_name = "IP:PORT")]
    pub(crate) healthz_bind_address: String,
    /// Where to show metrics, by plain HTTP; empty for nowhere.
    #[arg(long, default_value = "127.0.0.1:10249", value_name = "IP:PORT")]
    pub(crate) metrics_bind_address: String,
    /// The root of the node it works for: its table is named after it.
    #[arg(long, default_value = "/", value_name = "DIR")]
    pub(crate) root_dir: PathBuf,
}

/// A component that talks to an API server.
#[derive(Clone, Debug, Args)]
pub(crate) struct ComponentFlags {
    /// Whom to talk to, and as whom.
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: PathBuf,
    #[command(flatten)]
    pub(crate) health: HealthFlags,
}

/// The scheduler.
#[derive(Clone, Debug, Args)]
pub(crate) struct SchedulerRoleFlags {
    #[command(flatten)]
    pub(crate) component: ComponentFlags,
    #[command(flatten)]
    pub(crate) scheduler: SchedulerFlags,
}

/// Where a component says how it is.
#[derive(Clone, Debug, Args)]
pub(crate) struct HealthFlags {
    /// The address to serve health and metrics on, by plain HTTP.
    #[arg(long, default_value = "127.0.0.1", value_name = "IP")]
    pub(crate) bind_address: IpAddr,
    /// The port for that, 0 for none [default: controllers 10257, scheduler 10259].
    #[arg(long, value_name = "PORT")]
    pub(crate) health_port: Option<u16>,
}

/// The controllers.
#[derive(Clone, Debug, Args)]
pub(crate) struct ManagerFlags {
    #[command(flatten)]
    pub(crate) component: ComponentFlags,
    /// Folder with the CA that signs node certificates (ca.crt, ca.key).
    #[arg(long, default_value = "/var/lib/knarr/pki", value_name = "DIR")]
    pub(crate) pki_dir: PathBuf,
    /// Where Pods get their addresses from, one range per family.
    #[arg(long, default_value = "10.42.0.0/16", value_name = "CIDR", value_delimiter = ',')]
    pub(crate) cluster_cidr: Vec<Cidr>,
    #[command(flatten)]
    pub(crate) controllers: ControllerFlags,
}

/// Which instance is meant.
#[derive(Clone, Debug, Args)]
pub(crate) struct InstanceFlags {
    /// The cluster's name, if it was started with one.
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Where the control plane keeps its state.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// The node's root.
    #[arg(long, default_value = "/", value_name = "DIR")]
    pub(crate) root_dir: PathBuf,
}

/// How to say what runs.
#[derive(Clone, Debug, Args)]
pub(crate) struct StatusFlags {
    #[command(flatten)]
    pub(crate) place: InstanceFlags,
    /// The form of the answer.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    pub(crate) output: Format,
}

/// What is to be tried.
#[derive(Clone, Debug, Args)]
pub(crate) struct CheckFlags {
    /// What to try.
    #[command(subcommand)]
    pub(crate) command: CheckCommand,
}

/// Certificates of this machine.
#[derive(Clone, Debug, Args)]
pub(crate) struct CertificateFlags {
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: CertificateCommand,
}

/// What can be done with certificates.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CertificateCommand {
    /// Say when each ends; fails when less than 30 days are left.
    Check(CertificateCheckFlags),
}

/// Which certificates, and how to say it.
#[derive(Clone, Debug, Args)]
pub(crate) struct CertificateCheckFlags {
    #[command(flatten)]
    pub(crate) place: InstanceFlags,
    /// The form of the answer.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    pub(crate) output: Format,
}

/// What can be tried.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CheckCommand {
    /// Whether this machine can run a node: cgroups, overlayfs, kernel features, ports, firewall,
    /// clock and address ranges. Needs root.
    Host(crate::check::host::HostFlags),
    /// The nine principles of the network model, with Pods on every node. They are in a namespace
    /// of their own, which is removed afterwards.
    Network(NetworkFlags),
    /// What runs in those Pods.
    #[command(hide = true)]
    Probe(crate::check::probe::ProbeFlags),
    /// Whether this version may go on with the state of another.
    Upgrade(InstanceFlags),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_go_writes_them() {
        let read = |text: &str| duration(text).ok().map(|read| read.as_millis());
        assert_eq!(read("50s"), Some(50_000));
        assert_eq!(read("1m30s"), Some(90_000));
        assert_eq!(read("1h2ms"), Some(3_600_002));
        for bad in ["", "50", "s", "0", "0s", "-1s", "1d", "99999999999s"] {
            assert_eq!(read(bad), None, "{bad}");
        }
        assert_eq!(duration_or_zero("7000us"), Ok(Duration::from_millis(7)));
        assert_eq!(duration_or_zero("0"), Ok(Duration::ZERO));
        assert!(duration_or_zero("").is_err());
    }
}
