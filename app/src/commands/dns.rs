//! `knarr dns`: runs a node's DNS server as a separate process.

use std::path::PathBuf;

use clap::Args;
use knarr_api_core::ip::Cidr;
use knarr_components::cluster_info::ClusterInfo;
use knarr_components::connection::connect;
use knarr_components::dns::{PORT, addresses, config};
use knarr_config::dns::DnsFlags;
use knarr_informer::Informers;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::process::ShutdownSignal;

/// Flags of `knarr dns`.
#[derive(Clone, Debug, Args)]
pub(crate) struct DnsRoleFlags {
    /// Path to the kubeconfig file [default: the Pod's ServiceAccount].
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Has no effect.
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// CIDR ranges whose reverse lookups are answered locally [default: read from the cluster].
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) ranges: Vec<Cidr>,
    /// Port to listen on.
    #[arg(long, default_value_t = PORT, value_name = "PORT")]
    pub(crate) port: u16,
    /// Root directory of the node; determines the name of the DNS interface.
    #[arg(long, default_value = "/", value_name = "DIR")]
    pub(crate) root_dir: PathBuf,
    #[command(flatten)]
    pub(crate) dns: DnsFlags,
}

pub(crate) async fn run(flags: DnsRoleFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    if flags.node_name.is_some() {
        tracing::warn!("--node-name has no effect: clients follow their search path themselves");
    }

    let client = connect(flags.kubeconfig.as_deref())?;
    let dns = flags.dns.settings();
    let instance = NodePaths::new(&flags.root_dir).instance;
    let mut cluster = ClusterInfo::fetch(&client).await?;
    let addresses = addresses(&dns, &cluster, &client).await?;
    cluster.domain = dns.domain.clone().unwrap_or(cluster.domain);
    if !flags.ranges.is_empty() {
        cluster = ClusterInfo { cluster_cidrs: flags.ranges, service_cidrs: Vec::new(), ..cluster };
    }
    let mut config = config(&dns, addresses, &cluster, &instance);
    config.port = flags.port;

    let (ready, _) = tokio::sync::oneshot::channel();
    let phase = knarr_handover::Phase::until_shutdown(shutdown);
    Ok(knarr_dns::run(config, Default::default(), Informers::new(client), ready, phase).await?)
}
