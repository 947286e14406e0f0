//! `knarr kube-proxy`: runs the Service proxy as a separate process.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use knarr_api_core::ObjectKey;
use knarr_api_core::ip::{Cidr, NoCidr};
use knarr_client::Client;
use knarr_components::connection::connect;
use knarr_components::health;
use knarr_config::feature_gates::FeatureGates;
use knarr_config::monitoring::{InUse, ListenAddress, PROXY_HEALTH_PORT, PROXY_METRICS_PORT};
use knarr_informer::Informers;
use knarr_kube_proxy::{Listener, ProxyConfig, ProxyListeners, replace_upstream};
use knarr_kube_proxy_core::ConntrackSizing;
use knarr_kube_proxy_core::primary::primary_addresses;
use knarr_kube_proxy_core::sets::TableKind;
use knarr_os::paths::NodePaths;
use knarr_pod_routes_core::NodeTable;
use knarr_process::address::host_name;
use knarr_process::fatal::Fatal;
use knarr_process::process::ShutdownSignal;

const HEALTHZ: &str = "0.0.0.0:10256";
const METRICS: &str = "127.0.0.1:10249";

/// Flags of `knarr kube-proxy`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ProxyFlags {
    /// Path to the kubeconfig file [default: the Pod's ServiceAccount].
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Name of the node [default: the host name].
    #[arg(long, visible_alias = "node-name", value_name = "NAME")]
    pub(crate) hostname_override: Option<String>,
    /// Pod CIDR ranges, one per IP family.
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) cluster_cidr: Vec<Cidr>,
    /// CIDR ranges of the node addresses that serve node ports, or `primary` for the Node's primary
    /// addresses [default: primary with --proxy-mode nftables, else all].
    #[arg(long, value_name = "CIDR", value_delimiter = ',', value_parser = node_port_range)]
    pub(crate) nodeport_addresses: Vec<NodePortRange>,
    /// Address of the HTTP health endpoint; empty disables it.
    #[arg(long, default_value = HEALTHZ, value_name = "IP:PORT")]
    pub(crate) healthz_bind_address: String,
    /// Address of the HTTP metrics endpoint; empty disables it.
    #[arg(long, default_value = METRICS, value_name = "IP:PORT")]
    pub(crate) metrics_bind_address: String,
    /// Mode of the upstream kube-proxy that this one replaces, whose rules are then removed.
    ///
    /// knarr's own rules are always in nftables.
    #[arg(long, value_name = "MODE", value_parser = ["iptables", "nftables"])]
    pub(crate) proxy_mode: Option<String>,
    /// Conntrack entries per CPU that the host's table is raised to; 0 leaves it unchanged.
    #[arg(long, default_value_t = ConntrackSizing::DEFAULT.max_per_core, value_name = "N")]
    pub(crate) conntrack_max_per_core: u32,
    /// Minimum number of conntrack entries, whatever the number of CPUs.
    #[arg(long, default_value_t = ConntrackSizing::DEFAULT.min, value_name = "N")]
    pub(crate) conntrack_min: u32,
    /// Remove this proxy's rules and exit.
    #[arg(long)]
    pub(crate) cleanup: bool,
    /// Root directory of the node; determines the name of the nftables table.
    #[arg(long, default_value = "/", value_name = "DIR")]
    pub(crate) root_dir: PathBuf,
    /// They concern only the proxy's z-pages and metrics. `cli` reads the gates.
    #[command(flatten)]
    feature_gates: FeatureGates,
}

/// A value of `--nodeport-addresses`; `None` is `primary`.
#[derive(Clone, Debug)]
pub(crate) struct NodePortRange(Option<Cidr>);

fn node_port_range(text: &str) -> Result<NodePortRange, NoCidr> {
    (text != "primary").then(|| text.parse()).transpose().map(NodePortRange)
}

/// The ranges that serve node ports. For `primary`, waits until the Node has an address.
async fn node_port_addresses(
    flags: &ProxyFlags,
    client: &Client,
    node: &str,
) -> Result<Vec<Cidr>, Fatal> {
    let ranges = &flags.nodeport_addresses[..];
    let wants_primary = match ranges {
        // `primary` is the default of the nftables mode.
        [] => flags.proxy_mode.as_deref() == Some("nftables"),
        [NodePortRange(None)] => true,
        _ => false,
    };
    if !wants_primary {
        let mixed = || Fatal("--nodeport-addresses: give either primary or CIDRs".into());
        return ranges.iter().map(|range| range.0.ok_or_else(mixed)).collect();
    }

    let key = ObjectKey::new("", node);
    let primary = || async {
        let live = client.get(NodeTable::NODES, &key).await.map_err(|error| error.to_string())?;
        let addresses = primary_addresses(&live);
        if addresses.is_empty() {
            return Err(format!("the Node {node} has no IP address"));
        }
        Ok(addresses)
    };
    knarr_client::retry(Duration::MAX, primary, |_| true).await.map_err(Fatal)
}

/// Binds a listen address. Empty means disabled, and a bare IP gets the default port.
async fn listen(
    flag: &'static str,
    text: &str,
    (default, port): (&str, u16),
) -> Result<Option<Listener>, Fatal> {
    if text.is_empty() {
        return Ok(None);
    }
    let bare = || text.parse().map(|ip| SocketAddr::new(ip, port));
    let invalid = |_| Fatal(format!("{flag}: invalid address {text:?}: expected IP or IP:PORT"));
    let address = text.parse().or_else(|_| bare()).map_err(invalid)?;
    let if_in_use = if text == default { InUse::Wait } else { InUse::Fail(flag) };
    health::listen(ListenAddress { address, if_in_use }).await
}

pub(crate) async fn run(flags: ProxyFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    let instance = NodePaths::new(&flags.root_dir).instance;
    if flags.cleanup {
        return Ok(knarr_net::Table::open(&instance, TableKind::Services)?.remove()?);
    }

    knarr_process::process::export_version(
        flags.feature_gates.emulated_version.unwrap_or_default(),
    );

    let client = connect(flags.kubeconfig.as_deref())?;
    let node_name = flags.hostname_override.clone().unwrap_or_else(host_name);
    let mut stopped = shutdown.clone();
    let node_port_addresses = tokio::select! {
        addresses = node_port_addresses(&flags, &client, &node_name) => addresses?,
        _ = stopped.wait_for(|shutdown| *shutdown) => return Ok(()),
    };

    let cluster_cidrs = flags.cluster_cidr;
    let config = ProxyConfig {
        node_name,
        instance,
        cluster_cidrs,
        node_port_addresses,
        local_node_cidrs: Vec::new(),
    };

    let conntrack =
        ConntrackSizing { max_per_core: flags.conntrack_max_per_core, min: flags.conntrack_min };
    let healthz = &flags.healthz_bind_address;
    let metrics = &flags.metrics_bind_address;
    let listeners = ProxyListeners {
        healthz: listen("--healthz-bind-address", healthz, (HEALTHZ, PROXY_HEALTH_PORT)).await?,
        metrics: listen("--metrics-bind-address", metrics, (METRICS, PROXY_METRICS_PORT)).await?,
    };

    let events = knarr_host_network::record_events(client.clone(), config.node_name.clone());
    let informers = Informers::new(client);
    let proxy = async {
        match flags.proxy_mode {
            Some(_) => replace_upstream(config, conntrack, listeners, informers, shutdown).await,
            None => knarr_kube_proxy::run(config, conntrack, listeners, informers, shutdown).await,
        }
    };
    tokio::select! {
        ended = proxy => Ok(ended?),
        never = events => match never {},
    }
}
