//! Keeps a route to the Service ranges on a host that has no default route.

use std::net::IpAddr;

use knarr_api_core::ip::{Cidr, Family};
use knarr_net::Network;
use knarr_process::address::{POLL, source_for};
use tracing::{info, warn};

/// Adds a route for each Service range whenever no route covers it.
pub(crate) async fn route_services(instance: String, ranges: Vec<Cidr>, node: Vec<IpAddr>) {
    let link = format!("kn{instance}svc");
    let mut has_warned = false;
    loop {
        // Probe the last address, as the DNS address is local to the node.
        for range in ranges.iter().filter(|range| source_for(range.last()).is_none()) {
            let source = node.iter().copied().find(|ip| Family::of(*ip) == range.family());
            let add = async { Network::open()?.route_services(&link, *range, source).await };
            match add.await {
                Ok(()) => info!(%range, link, "added a route for the Service range"),
                Err(_) if has_warned => {}
                Err(error) => {
                    warn!(%error, "failed to add a route for the Service range, so the host \
                                   cannot reach Services; will retry");
                    has_warned = true;
                }
            }
        }

        tokio::time::sleep(POLL).await;
    }
}
