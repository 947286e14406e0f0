//! Answers a node's offer of a reverse tunnel: see [`knarr_tunnel`].

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::header::{CONNECTION, HOST, UPGRADE};
use http::{HeaderValue, StatusCode};
use knarr_api_core::{Reason, Status};
use knarr_apiserver_core::TunnelOffer;
use knarr_os::sync::lock;
use knarr_tunnel::{PROTOCOL, Tunnels};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tracing::debug;

use crate::http::{OutBody, whole};
use crate::nodes::{ForwardableParts, failed};
use crate::server::Server;

/// The time in which a reachable kubelet completes a TLS handshake.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The nodes' tunnels and pending offers.
#[derive(Default)]
pub(crate) struct NodeTunnels {
    pub(crate) open: Tunnels,
    /// The nodes whose kubelets are being probed.
    probed: Mutex<BTreeSet<String>>,
}

/// Limits a node to one probe at a time.
struct ProbeGuard<'a>(&'a NodeTunnels, &'a str);

impl<'a> ProbeGuard<'a> {
    fn acquire(tunnels: &'a NodeTunnels, node: &'a str) -> Option<Self> {
        let is_free = lock(&tunnels.probed).insert(node.to_owned());
        is_free.then(|| Self(tunnels, node))
    }
}

impl Drop for ProbeGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.probed).remove(self.1);
    }
}

/// Takes a node's offer of a tunnel, unless its kubelet is reachable.
pub(crate) async fn answer(
    server: &Arc<Server>,
    offer: TunnelOffer,
    arrived: ForwardableParts,
) -> http::Response<OutBody> {
    let header = |name| arrived.headers.get(name).and_then(|value| value.to_str().ok());
    let protocol = header(UPGRADE);
    let host = header(HOST).unwrap_or_default().to_owned();
    let (Some(upgrade), Some(PROTOCOL)) = (arrived.upgrade, protocol) else {
        return failed(&Status::bad_request(format!("an upgrade to {PROTOCOL} is required")));
    };
    let Some(_guard) = ProbeGuard::acquire(&server.tunnels, &offer.node) else {
        return failed(&Status::new(Reason::TooManyRequests, "an earlier offer is pending"));
    };

    let mut response = http::Response::new(whole(Vec::new()));
    if is_reachable(server, &offer).await {
        server.tunnels.open.remove(&offer.node);
        *response.status_mut() = StatusCode::NO_CONTENT;
        return response;
    }

    let tunnels = server.tunnels.clone();
    let node = offer.node.clone();
    tokio::spawn(async move {
        if let Ok(upgraded) = upgrade.await {
            tunnels.open.serve(&node, host, knarr_tunnel::stream(upgraded)).await;
        }
    });

    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(PROTOCOL));
    response
}

/// Whether this node's kubelet answers at its address. A private address may lead to another
/// machine, so the certificate counts. Every failure takes the same time, so that a node learns
/// nothing about an address that it reports.
async fn is_reachable(server: &Server, TunnelOffer { node, address }: &TunnelOffer) -> bool {
    let probe = async {
        let Some(address) = address else { return false };
        let result = handshake(server, node, *address).await;
        result.inspect_err(|error| debug!(node, %error, "the kubelet is unreachable")).is_ok()
    };
    tokio::select! {
        true = probe => true,
        () = tokio::time::sleep(PROBE_TIMEOUT) => false,
    }
}

async fn handshake(server: &Server, node: &str, address: SocketAddr) -> io::Result<()> {
    let name = ServerName::try_from(node.to_owned()).map_err(io::Error::other)?;
    let tls = TlsConnector::from(server.peer_tls.load().kubelets.clone());
    tls.connect(name, TcpStream::connect(address).await?).await.map(drop)
}
