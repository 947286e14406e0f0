//! `knarr gateway`: runs the Ingress and Gateway API controller and proxy as a separate process.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::PathBuf;

use clap::Args;
use knarr_components::connection::connect;
use knarr_components::health;
use knarr_config::gateway::{GatewayFlags, GatewaySettings};
use knarr_config::monitoring::{InUse, ListenAddress};
use knarr_gateway::{Controller, Proxy};
use knarr_handover::Phase;
use knarr_process::fatal::Fatal;
use knarr_process::process::ShutdownSignal;

const METRICS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 10262));

/// Flags of `knarr gateway`.
#[derive(Clone, Debug, Args)]
pub(crate) struct GatewayRoleFlags {
    /// Path to the kubeconfig file [default: the Pod's ServiceAccount].
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Address of the HTTP metrics endpoint, which has no authentication; port 0 disables it.
    #[arg(long, default_value_t = METRICS, value_name = "IP:PORT")]
    pub(crate) metrics_bind_address: SocketAddr,
    #[command(flatten)]
    pub(crate) gateway: GatewayFlags,
}

pub(crate) async fn run(flags: GatewayRoleFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    let client = connect(flags.kubeconfig.as_deref())?.named("knarr-gateway");
    let GatewaySettings { gateway, classes, acme, .. } = flags.gateway.settings(&[])?;
    // Without the flag, the classes are left to the servers.
    if !classes.is_empty() {
        knarr_gateway::serve_classes(&client, &classes).await;
    }

    let address = flags.metrics_bind_address;
    let if_in_use =
        if address == METRICS { InUse::Wait } else { InUse::Fail("--metrics-bind-address") };
    let listener = health::listen(ListenAddress { address, if_in_use }).await?;
    tokio::spawn(health::serve_gateway_metrics(listener));

    let proxy = Proxy::threads(&gateway);
    let controller = Controller::new(gateway.config, client.clone(), proxy);
    // Without the flag, the certificates and the Events about them are left to the servers.
    if acme.is_some() {
        tokio::spawn(knarr_acme::run(acme, client, controller.demand.subscribe()));
    }

    Ok(controller.run(Phase::until_shutdown(shutdown)).await?)
}
