//! BGPPeer: a router to which nodes advertise IPPool addresses and Pod routes.

use alloc::string::String;
use core::net::IpAddr;

use knarr_json_core::Value;
use serde::{Deserialize, Deserializer};

use knarr_api_core::{LabelSelector, Resource};

/// The BGPPeer resource.
pub const BGP_PEERS: Resource = Resource::new("network.knarr.io/v1", "bgppeers");

/// The Secret in `kube-system` with the passwords of routers. Nodes may read it, and no other.
pub const PASSWORDS: &str = "bgp-passwords";

/// A router.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(from = "Object")]
pub struct BgpPeer {
    /// The router's address.
    pub address: IpAddr,
    /// The router's TCP port.
    pub port: u16,
    /// The router's AS number.
    pub peer_asn: u32,
    /// The nodes' AS number.
    pub my_asn: u32,
    /// The BGP hold time, in seconds.
    pub hold_seconds: u16,
    /// Enables graceful restart: the router keeps a node's routes while knarr restarts on the node.
    pub graceful_restart: bool,
    /// Whether nodes advertise their Pod CIDRs to it, and route traffic for remote Pods through it.
    pub advertise_pod_cidrs: bool,
    /// The key of its password in [`PASSWORDS`]; `None` without a password.
    pub password_key: Option<String>,
    /// The nodes that peer with it; `None` selects no node, because the selector is invalid.
    pub nodes: Option<LabelSelector>,
}

#[derive(Deserialize)]
struct Object {
    spec: Spec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    peer_address: IpAddr,
    #[serde(default = "port")]
    peer_port: u16,
    #[serde(rename = "peerASN")]
    peer_asn: u32,
    #[serde(rename = "myASN")]
    my_asn: u32,
    #[serde(default = "hold_seconds")]
    hold_time_seconds: u16,
    #[serde(default)]
    graceful_restart: bool,
    #[serde(default, rename = "advertisePodCIDRs")]
    advertise_pod_cidrs: bool,
    password_key: Option<String>,
    #[serde(default, deserialize_with = "selector")]
    node_selector: Selector,
}

/// A label selector. An absent one selects everything.
struct Selector(Option<LabelSelector>);

impl Default for Selector {
    fn default() -> Self {
        Self(Some(LabelSelector::default()))
    }
}

fn selector<'de, D: Deserializer<'de>>(from: D) -> Result<Selector, D::Error> {
    Value::deserialize(from).map(|selector| match selector {
        Value::Null => Selector::default(),
        selector => Selector(LabelSelector::from_object(&selector)),
    })
}

/// The standard BGP port.
fn port() -> u16 {
    179
}

/// The default hold time. It gives a keep-alive every three seconds, as is usual in data centres.
fn hold_seconds() -> u16 {
    9
}

impl From<Object> for BgpPeer {
    fn from(Object { spec }: Object) -> Self {
        Self {
            address: spec.peer_address,
            port: spec.peer_port,
            peer_asn: spec.peer_asn,
            my_asn: spec.my_asn,
            hold_seconds: spec.hold_time_seconds,
            graceful_restart: spec.graceful_restart,
            advertise_pod_cidrs: spec.advertise_pod_cidrs,
            password_key: spec.password_key,
            nodes: spec.node_selector.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bgp_peer_fields_have_defaults() {
        let text = r#"{"spec": {"peerAddress": "192.0.2.1", "peerASN": 64512, "myASN": 64513}}"#;
        let peer: BgpPeer = serde_json::from_str(text).expect("a peer");
        assert_eq!((peer.port, peer.hold_seconds), (179, 9));
        assert!(peer.nodes.is_some_and(|nodes| nodes.is_empty()));
    }
}
