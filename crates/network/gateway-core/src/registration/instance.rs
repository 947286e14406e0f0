//! A gateway's entry in the registry. Other releases read it, so every field has a default.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::Class;
use serde::{Deserialize, Serialize};

use crate::model::Config;
use crate::router::{LocalPort, Protocol, Router};

/// The origin of a gateway's addresses, in ascending order of precedence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AddressSource {
    /// Its host.
    #[default]
    Host,
    /// `--virtual-ip`.
    VirtualIp,
    /// `--gateway-address`.
    Flag,
}

/// Where a gateway runs. Routing does not depend on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The Node on its host, if there is one.
    pub node_name: Option<String>,
    /// Its host's addresses, for a gateway without [`Config::sources`].
    pub host_addresses: Vec<IpAddr>,
    /// The origin of [`Config::addresses`].
    pub address_source: AddressSource,
    /// Whether a node on its host sets up the routes to Pods.
    #[serde(default)]
    pub expects_pod_routes: bool,
    /// Whether its server runs with `--disable load-balancer`.
    #[serde(default)]
    pub is_balancer_disabled: bool,
}

/// A port with its transport protocol: `(80, "TCP")`.
pub(super) type TransportPort = (u16, &'static str);

/// A gateway's ports on its host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HostPorts {
    /// The TCP ports that it needs.
    pub tcp: BTreeSet<u16>,
    /// The UDP ports that it needs.
    pub udp: BTreeSet<u16>,
    /// The TCP ports that it failed to bind.
    pub unbound_tcp: BTreeSet<u16>,
    /// The UDP ports that it has not bound at its host's addresses.
    pub unbound_udp: BTreeSet<u16>,
    /// Whether its HTTPS port has a default certificate.
    pub has_default_certificate: bool,
}

impl HostPorts {
    /// The ports of a router, of which `taken` could not be bound.
    pub fn of<C>(router: &Router<C>, taken: &BTreeSet<LocalPort>) -> Self {
        let has_default_certificate = router.has_default_certificate();
        let mut ports = Self { has_default_certificate, ..Self::default() };

        let router_ports = router.ports();
        let is_bound = |port: LocalPort| router_ports.contains(&port) && !taken.contains(&port);
        for &(_, (number, protocol)) in &router_ports {
            let (needed, unbound, protocols): (_, _, &[Protocol]) = match protocol {
                Protocol::Udp => (&mut ports.udp, &mut ports.unbound_udp, &[Protocol::Udp]),
                _ => (&mut ports.tcp, &mut ports.unbound_tcp, &OVER_TCP),
            };

            needed.insert(number);
            // Listeners with different protocols can compete for one socket.
            if !protocols.iter().any(|protocol| is_bound((None, (number, *protocol)))) {
                unbound.insert(number);
            }
        }
        ports
    }

    /// Whether no port is needed.
    pub fn is_empty(&self) -> bool {
        self.tcp.is_empty() && self.udp.is_empty()
    }

    pub(super) fn is_bound(&self, (port, protocol): TransportPort) -> bool {
        let unbound = if protocol == "UDP" { &self.unbound_udp } else { &self.unbound_tcp };
        !unbound.contains(&port)
    }
}

const OVER_TCP: [Protocol; 3] = [Protocol::Http, Protocol::Tls, Protocol::Tcp];

/// A registered gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Instance {
    pub(super) renewals: u64,
    pub(super) is_serving: bool,
    /// Whether its node has yet to set up the routes to Pods.
    pub(super) lacks_pod_routes: bool,
    pub(super) node_name: Option<String>,
    /// The addresses at which Pods reach it.
    pub(super) host_addresses: Vec<IpAddr>,
    /// The addresses that it proposes for statuses.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) address_source: AddressSource,
    /// `None` in the entry of 0.4.0 or earlier, and in any entry that such a gateway has rewritten.
    pub(super) is_balancer_disabled: Option<bool>,
    pub(super) http_port: u16,
    pub(super) https_port: u16,
    pub(super) ports: HostPorts,
}

impl Instance {
    /// The entry of a gateway that has no ports yet.
    pub fn new(config: &Config) -> Self {
        let mut host_addresses = config.host_addresses();
        // An EndpointSlice cannot have a loopback or link-local address.
        host_addresses.retain(|ip| Class::of(*ip).unusable().is_none());

        // Without a default route, the detected address is the loopback.
        let address_source = config.identity.address_source;
        let is_undetected = address_source == AddressSource::Host
            && config.addresses.iter().all(IpAddr::is_loopback)
            && !host_addresses.is_empty();
        let addresses = if is_undetected { &host_addresses } else { &config.addresses };

        Self {
            node_name: config.identity.node_name.clone(),
            addresses: addresses.clone(),
            host_addresses,
            address_source,
            is_balancer_disabled: Some(config.identity.is_balancer_disabled),
            http_port: config.http_port,
            https_port: config.https_port,
            ..Self::default()
        }
    }

    /// The entry with the gateway's current state.
    pub fn with_state(&self, ports: HostPorts, is_serving: bool) -> Self {
        Self { ports, is_serving, ..self.clone() }
    }

    /// The entry of a gateway whose node has, or has not yet, set up the routes to Pods.
    #[must_use]
    pub fn with_pod_routes(self, has_pod_routes: bool) -> Self {
        Self { lacks_pod_routes: !has_pod_routes, ..self }
    }

    /// Whether it leaves the traffic to `other`, which can reach Pods while it cannot.
    pub(super) fn yields_to(&self, other: &Self) -> bool {
        self.lacks_pod_routes
            && !other.lacks_pod_routes
            && other.is_live()
            && other.unbound_web_ports() <= self.unbound_web_ports()
    }

    /// Whether `other` has none of its host's addresses, although it may have its ID.
    pub(super) fn is_on_another_host(&self, other: &Self) -> bool {
        self.host_addresses != other.host_addresses
            && !self.host_addresses.iter().any(|ip| other.host_addresses.contains(ip))
    }

    /// Whether `holder`, the entry under its ID, keeps that ID. A second server with the name of an
    /// existing node cannot register the Node, and so gets no routes to Pods.
    pub(super) fn is_displaced_by(&self, holder: &Self) -> bool {
        self.lacks_pod_routes && !holder.lacks_pod_routes && self.is_on_another_host(holder)
    }

    /// The key in the registry, which a successor shares: the Node, or else the sockets.
    pub fn id(&self) -> String {
        self.node_name.clone().unwrap_or_else(|| {
            let address = self.host_addresses.first().or(self.addresses.first());
            let address = address.map(ToString::to_string).unwrap_or_default();
            format!("{address}/{}/{}", self.http_port, self.https_port)
        })
    }

    pub(super) fn is_live(&self) -> bool {
        self.is_serving && !self.ports.is_empty()
    }

    /// How many of the HTTP and HTTPS ports it failed to bind.
    pub(super) fn unbound_web_ports(&self) -> usize {
        let ports = [self.http_port, self.https_port].into_iter();
        ports.filter(|port| self.ports.unbound_tcp.contains(port)).count()
    }

    /// The listener's port for a host port.
    pub(super) fn listener_port(&self, host_port: u16) -> u16 {
        match host_port {
            port if port == self.http_port => 80,
            port if port == self.https_port => 443,
            port => port,
        }
    }

    /// The host port for each port of the Service. A host port is also listed under its own number,
    /// so that all are reserved if the gateways use different ones for a listener.
    pub(super) fn service_ports(&self) -> BTreeMap<TransportPort, u16> {
        let tcp = self.ports.tcp.iter().map(|port| (*port, "TCP"));
        let host_ports = tcp.chain(self.ports.udp.iter().map(|port| (*port, "UDP")));

        let mut ports = BTreeMap::new();
        for (host_port, protocol) in host_ports {
            ports.entry((host_port, protocol)).or_insert(host_port);
            ports.insert((self.listener_port(host_port), protocol), host_port);
        }
        ports
    }
}

pub(super) fn port_name((port, protocol): TransportPort) -> String {
    format!("{}-{port}", protocol.to_lowercase())
}
