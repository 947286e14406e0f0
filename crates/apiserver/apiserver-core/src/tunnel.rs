//! A node's offer of a reverse tunnel to its kubelet.
//!
//! Invariant: the tunnel belongs to the node in the client certificate. The request names no node.

use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::SocketAddr;

use knarr_api_core::names::node_server_name;
use knarr_api_core::{Reason, Status};
use knarr_apiserver_context_core::authz::node_of;
use knarr_apiserver_context_core::credential::Credential;
use knarr_apiserver_context_core::proxy::proxyable;
use knarr_apiserver_context_core::request::Request;
use knarr_apiserver_context_core::{Context, User};

use crate::response::{Body, Response};
use crate::streams::server_of;

/// An authorized offer. The shell takes it unless it can connect to the kubelet directly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TunnelOffer {
    /// The name in the node's [`crate::Transport::Node`].
    pub node: String,
    /// The kubelet's address, unless a node must not make the server connect there.
    pub address: Option<SocketAddr>,
}

pub(crate) fn offer(ctx: &Context, request: &Request, user: &User) -> Result<Response, Status> {
    let has_own_certificate = matches!(request.credential, Credential::Certificate { .. })
        && request.impersonate.is_empty();
    let name = match node_of(user) {
        Some(name) if has_own_certificate => name,
        _ => {
            let message = "only a node can open a tunnel, with its own client certificate";
            return Err(Status::new(Reason::Forbidden, message));
        }
    };

    // With address types, a kubelet is known by an address, and any node can report any address.
    if !ctx.config.kubelet_address_types.is_empty() {
        return Err(Status::no_such_path());
    }

    // A node takes 404 as final, but this server may only lag behind its registration.
    let unavailable = |status: Status| Status::new(Reason::ServiceUnavailable, status.message);
    let node = node_server_name(name);
    let (host, _) = server_of(ctx, name).map_err(unavailable)?;
    let is_allowed = |address: &SocketAddr| proxyable(&address.ip().to_string()).is_ok();
    let offer = TunnelOffer { node, address: host.parse().ok().filter(is_allowed) };
    Ok(Response { body: Body::Tunnel(offer), ..Response::chunks(200, Vec::new()) })
}
