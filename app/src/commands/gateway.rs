//! `knarr gateway`: runs the Ingress and Gateway API controller and proxy as a separate process.

use std::path::PathBuf;

use clap::Args;
use tokio::sync::watch;

use crate::base::fatal::Fatal;
use crate::base::process::ShutdownSignal;
use crate::components::connection::connect;
use crate::config::gateway::GatewayFlags;

/// Flags of `knarr gateway`.
#[derive(Clone, Debug, Args)]
pub(crate) struct GatewayRoleFlags {
    /// Path to the kubeconfig file [default: the Pod's ServiceAccount].
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) gateway: GatewayFlags,
}

pub(crate) async fn run(flags: GatewayRoleFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    let client = connect(flags.kubeconfig.as_deref())?.named("knarr-gateway");
    // Without the flag, the classes are left to the servers.
    if !flags.gateway.ingress_classes.is_empty() {
        knarr_gateway::serve_classes(&client, &flags.gateway.ingress_classes).await;
    }
    let balancers = flags.gateway.gateway_proxy_protocol.clone();
    let (demand, wanted) = watch::channel(Default::default());
    // Without the flag, the certificates and the Events about them are left to the servers.
    if let Some(acme) = flags.gateway.acme.config()? {
        tokio::spawn(knarr_acme::run(Some(acme), client.clone(), wanted));
    }
    knarr_gateway::run(flags.gateway.config(&[]), balancers, client, demand, shutdown).await;
    Ok(())
}
