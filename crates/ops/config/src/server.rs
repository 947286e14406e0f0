//! A control plane's flags.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use knarr_api_core::ip::Cidr;
use knarr_process::parse::duration;

use crate::add_ons::AddOnFlags;
use crate::audit::AuditFlags;
use crate::auth::AuthFlags;
use crate::backup::ScheduleFlags;
use crate::controller_manager::ControllerFlags;
use crate::etcd::EtcdEndpointFlags;
use crate::feature_gates::FeatureGates;
use crate::gateway::GatewayFlags;
use crate::monitoring::MonitoringFlags;
use crate::pki::PkiFlags;
use crate::retention::RetentionFlags;
use crate::runtime_config::ApiSetting;
use crate::scheduler::SchedulerFlags;
use crate::service_addresses::ServiceAddressFlags;
use crate::storage::StorageFlags;
use crate::tls::TlsFlags;

/// Flags of a control plane, shared by `knarr up`, `server` and `kube-apiserver`.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Control plane")]
pub struct ServerFlags {
    /// Name of the cluster, to run several on one machine.
    ///
    /// Its state is in /var/lib/knarr-NAME and its kubeconfig context is knarr-NAME; without
    /// root, they are ~/.local/share/knarr-NAME and rootless-knarr-NAME. It gets unused ports and
    /// CIDR ranges. `knarr up` remembers its flags.
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Data directory for the store, keys and certificates.
    ///
    /// For `knarr up` without root, the default is ~/.local/share/knarr.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Kubeconfig file to merge the admin credentials into.
    ///
    /// Entries of other clusters are kept. DATA_DIR/admin.kubeconfig is always written.
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Address that the API server listens on.
    ///
    /// In a new cluster with an IPv6 Service range, 0.0.0.0 covers both IP families.
    #[arg(long, default_value = "0.0.0.0", value_name = "IP")]
    pub bind_address: IpAddr,
    /// See [`Self::choose_bind_address`].
    #[arg(skip)]
    pub(crate) is_bind_address_derived: bool,
    /// The host's address in the admin kubeconfig. A rootless cluster also listens on it.
    #[arg(skip)]
    pub host_address: Option<IpAddr>,
    /// HTTPS port of the API server.
    #[arg(long, default_value_t = 6443, value_name = "PORT")]
    pub secure_port: u16,
    /// Address to advertise to clients [default: --bind-address, or the host's default IP].
    #[arg(long, value_name = "IP")]
    pub advertise_address: Option<IpAddr>,
    /// Virtual IP for API server failover.
    ///
    /// An unused address on the servers' network, the same on all servers. The Raft leader holds
    /// it, or without one a server whose gateway serves. Kubeconfigs point to it.
    #[arg(long, value_name = "IP", conflicts_with = "etcd_servers")]
    #[arg(help_heading = "High availability")]
    pub virtual_ip: Option<IpAddr>,
    /// Additional DNS names and IP addresses for the API server's certificate.
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    pub tls_san: Vec<String>,
    /// Pod CIDR ranges; one per IP family for dual-stack.
    ///
    /// Each node gets a /24, or a /64 for IPv6.
    #[arg(long, default_value = "10.42.0.0/16", value_name = "CIDR", value_delimiter = ',')]
    #[arg(help_heading = "Cluster network")]
    pub cluster_cidr: Vec<Cidr>,
    /// Service CIDR ranges; one per IP family for dual-stack.
    ///
    /// The API server gets the first address, and the cluster DNS the tenth.
    #[arg(
        long,
        default_value = "10.43.0.0/16",
        value_name = "CIDR",
        value_delimiter = ',',
        alias = "service-cidr"
    )]
    #[arg(help_heading = "Cluster network")]
    pub service_cluster_ip_range: Vec<Cidr>,
    /// Port range for NodePort Services.
    #[arg(
        long, default_value = "30000-32767", value_name = "FIRST-LAST", value_parser = port_range
    )]
    #[arg(help_heading = "Cluster network")]
    pub(crate) service_node_port_range: RangeInclusive<u16>,
    #[command(flatten)]
    pub(crate) service_addresses: ServiceAddressFlags,
    /// Admission plugins to enable in addition to the defaults.
    ///
    /// Available: AlwaysPullImages, DenyServiceExternalIPs, ExtendedResourceToleration,
    /// LimitPodHardAntiAffinityTopology.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(help_heading = "Admission")]
    pub(crate) enable_admission_plugins: Vec<String>,
    /// Default admission plugins to disable.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(help_heading = "Admission")]
    pub(crate) disable_admission_plugins: Vec<String>,
    /// Path to an `AdmissionConfiguration`.
    ///
    /// Sets PodSecurity's defaults for unlabeled namespaces, and its exemptions.
    #[arg(long, value_name = "FILE")]
    #[arg(help_heading = "Admission")]
    pub(crate) admission_control_config_file: Option<PathBuf>,
    /// Concurrency limit of the API server.
    ///
    /// API Priority and Fairness divides the sum of this and --max-mutating-requests-inflight among
    /// the priority levels.
    #[arg(long, default_value_t = 400, value_name = "COUNT")]
    #[arg(help_heading = "Control plane")]
    pub(crate) max_requests_inflight: u32,
    /// Added to --max-requests-inflight, as upstream does.
    #[arg(long, default_value_t = 200, value_name = "COUNT")]
    #[arg(help_heading = "Control plane")]
    pub(crate) max_mutating_requests_inflight: u32,
    /// API versions and resources to serve, as GROUP/VERSION[/RESOURCE]=BOOL.
    ///
    /// Only resources with a feature gate can be switched; other entries must match what is served.
    #[arg(long, value_name = "API=BOOL", value_delimiter = ',', value_parser = ApiSetting::parse)]
    #[arg(help_heading = "Control plane")]
    pub(crate) runtime_config: Vec<ApiSetting>,
    #[command(flatten)]
    pub feature_gates: FeatureGates,
    #[command(flatten)]
    pub tls: TlsFlags,
    /// Interval of certificate expiry checks.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "1h")]
    #[arg(hide = true)]
    pub certificate_check_interval: Duration,
    #[command(flatten)]
    pub access: AuthFlags,
    #[command(flatten)]
    pub pki: PkiFlags,
    #[command(flatten)]
    pub audit: AuditFlags,
    #[command(flatten)]
    pub backend: StorageFlags,
    #[command(flatten)]
    pub etcd: EtcdEndpointFlags,
    #[command(flatten)]
    pub retention: RetentionFlags,
    #[command(flatten)]
    pub monitoring: MonitoringFlags,
    #[command(flatten)]
    pub controllers: ControllerFlags,
    #[command(flatten)]
    pub scheduler: SchedulerFlags,
    #[command(flatten)]
    pub add_ons: AddOnFlags,
    #[command(flatten)]
    pub backups: ScheduleFlags,
    #[command(flatten)]
    pub gateway: GatewayFlags,
}

fn port_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = text.split_once('-').ok_or("must be FIRST-LAST, such as 30000-32767")?;
    let port = |text: &str| text.parse().map_err(|_| format!("invalid port {text:?}"));
    let first: u16 = port(first)?;
    let last: u16 = port(last)?;
    match 0 < first && first <= last {
        true => Ok(first..=last),
        false => Err("the first port must be above 0 and not above the last".to_owned()),
    }
}
