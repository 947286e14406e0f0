//! The fields of Services that controllers read.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::LabelSelector;
use knarr_api_core::ip::Family;
use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_json_core::Value;
use knarr_reconcile_core::{CachedObject, or_default};
use serde::Deserialize;

use super::Selects;

/// The fields of a Service that controllers read.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Object")]
pub(crate) struct Service {
    /// `None` if its endpoints are managed by others.
    pub(crate) selector: Option<LabelSelector>,
    /// Whether its type is ExternalName.
    pub(crate) external: bool,
    pub(crate) cluster_ips: Box<[Box<str>]>,
    /// The ports, as `TCP/80`, that it uses on knarr's load balancer addresses. For the gateway,
    /// its ports on the nodes' addresses.
    pub(crate) balanced_ports: Box<[Box<str>]>,
    /// Its node ports, as `TCP/30080`.
    pub(crate) node_ports: Box<[Box<str>]>,
    /// Its ports at its `externalIPs`, if it has any.
    pub(crate) external_ports: Box<[Box<str>]>,
    /// Whether another controller assigns its load balancer addresses.
    pub(crate) has_other_balancer: bool,
    /// The addresses in its load balancer status, from any controller.
    pub(crate) ingress: Box<[IpAddr]>,
    /// Set for the gateway's Service.
    pub(crate) gateway: Option<Box<GatewayFacts>>,
    /// Its address request, if knarr assigns its addresses.
    pub(crate) request: Option<Box<AddressRequest>>,
    /// Whether it enables topology aware hints, which take precedence over `trafficDistribution`.
    pub(crate) wants_hints: bool,
    has_local_policy: bool,
}

/// The fields that only the gateway's Service has.
#[derive(Debug)]
pub(crate) struct GatewayFacts {
    /// The addresses of the gateways' hosts.
    pub(crate) hosts: Vec<IpAddr>,
    /// Its ports at an address from a pool, as `TCP/80`.
    ports: Box<[Box<str>]>,
    /// Whether its status is from a pool. Otherwise the gateways have written it.
    has_pool_address: bool,
}

impl GatewayFacts {
    fn of(annotations: &Annotations, spec: &Spec, status: &Status) -> Self {
        let hosts = annotations.host_addresses.iter().flat_map(|list| list.split(','));
        let mut modes = status.load_balancer.ingress.iter().map(|entry| entry.ip_mode.as_deref());

        Self {
            hosts: hosts.filter_map(|ip| ip.parse().ok()).collect(),
            ports: spec.numbered(|port| port.port),
            has_pool_address: modes.any(|mode| mode == Some("VIP")),
        }
    }
}

impl Service {
    pub(crate) fn of(service: &CachedObject) -> &Self {
        service.facts()
    }

    /// Whether the gateways, and no load balancer, have written its status.
    pub(crate) fn has_gateway_status(&self) -> bool {
        self.gateway.as_ref().is_some_and(|gateway| !gateway.has_pool_address)
    }

    /// The addresses that a load balancer has assigned to it.
    pub(crate) fn assigned(&self) -> &[IpAddr] {
        if self.has_gateway_status() { &[] } else { &self.ingress }
    }

    /// Its ports at an address from a pool.
    fn pool_ports(&self) -> &[Box<str>] {
        self.gateway.as_ref().map_or(&self.balanced_ports, |gateway| &gateway.ports)
    }

    /// Whether it has load balancer ports and the external traffic policy Local.
    pub(crate) fn balances_locally(&self) -> bool {
        !self.balanced_ports.is_empty() && self.has_local_policy
    }

    /// Its IP families, primary first.
    pub(crate) fn families(&self) -> impl Iterator<Item = Family> {
        let addresses = self.cluster_ips.iter().filter_map(|ip| ip.parse().ok());
        addresses.map(Family::of)
    }

    /// Whether two Services may share a load balancer address: they have the same sharing key, no
    /// common port and the same external traffic policy. With Local they also need the same
    /// selector, because traffic reaches only the endpoints of the node that receives it.
    pub(crate) fn shares_with(&self, other: &Self) -> bool {
        let key = |service: &'_ Self| service.request.as_ref()?.sharing_key.clone();
        let same_nodes = !self.has_local_policy && !other.has_local_policy
            || self.has_local_policy == other.has_local_policy && self.selector == other.selector;
        key(self).is_some_and(|key_of_self| Some(key_of_self) == key(other))
            && !self.pool_ports().iter().any(|port| other.pool_ports().contains(port))
            && same_nodes
    }

    /// Whether its selector determines its endpoints.
    pub(crate) fn has_backends(&self) -> bool {
        self.selector.is_some() && !self.external
    }
}

impl Selects for Service {
    fn selector(&self) -> Option<&LabelSelector> {
        self.selector.as_ref()
    }
}

/// The load balancer addresses that a Service requests.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct AddressRequest {
    /// Empty for any address.
    pub(crate) addresses: Vec<IpAddr>,
    /// A requested address that cannot be parsed.
    pub(crate) unreadable: Option<Box<str>>,
    /// The requested IPPool.
    pub(crate) pool: Option<Box<str>>,
    /// Services with the same key may share an address.
    pub(crate) sharing_key: Option<Box<str>>,
    /// Whether an address is required in both IP families.
    pub(crate) needs_both: bool,
}

impl AddressRequest {
    /// Whether it names an address or a pool.
    fn is_explicit(&self) -> bool {
        !self.addresses.is_empty() || self.unreadable.is_some() || self.pool.is_some()
    }

    fn of(annotations: Annotations, spec: &Spec) -> Self {
        let annotated = annotations.ips.or(annotations.metallb_ips).or(annotations.legacy_ips);
        let requested = annotated.as_ref().or(spec.load_balancer_ip.as_ref());
        let words = requested.iter().flat_map(|list| list.split(',')).map(str::trim);

        let mut addresses = Vec::new();
        let mut unreadable = None;
        for word in words.filter(|word| !word.is_empty()) {
            match word.parse() {
                Ok(address) => addresses.push(address),
                Err(_) => unreadable = Some(word.into()),
            }
        }

        Self {
            addresses,
            unreadable,
            pool: annotations.pool.or(annotations.metallb_pool).or(annotations.legacy_pool),
            sharing_key: annotations
                .sharing_key
                .or(annotations.metallb_sharing_key)
                .or(annotations.legacy_sharing_key),
            needs_both: spec.ip_family_policy.as_deref() == Some("RequireDualStack"),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    #[serde(deserialize_with = "or_default")]
    metadata: Metadata,
    #[serde(deserialize_with = "or_default")]
    spec: Spec,
    #[serde(deserialize_with = "or_default")]
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    namespace: String,
    name: String,
    #[serde(deserialize_with = "or_default")]
    annotations: Annotations,
}

/// The annotations for topology and load balancer addresses, including MetalLB's.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Annotations {
    #[serde(rename = "knarr.io/host-addresses")]
    host_addresses: Option<Box<str>>,
    #[serde(rename = "service.kubernetes.io/topology-mode")]
    topology_mode: Option<Box<str>>,
    #[serde(rename = "service.kubernetes.io/topology-aware-hints")]
    topology_aware_hints: Option<Box<str>>,
    #[serde(rename = "network.knarr.io/load-balancer-ips")]
    ips: Option<Box<str>>,
    #[serde(rename = "network.knarr.io/ip-pool")]
    pool: Option<Box<str>>,
    #[serde(rename = "network.knarr.io/allow-shared-ip")]
    sharing_key: Option<Box<str>>,
    #[serde(rename = "metallb.io/loadBalancerIPs")]
    metallb_ips: Option<Box<str>>,
    #[serde(rename = "metallb.io/address-pool")]
    metallb_pool: Option<Box<str>>,
    #[serde(rename = "metallb.io/allow-shared-ip")]
    metallb_sharing_key: Option<Box<str>>,
    #[serde(rename = "metallb.universe.tf/loadBalancerIPs")]
    legacy_ips: Option<Box<str>>,
    #[serde(rename = "metallb.universe.tf/address-pool")]
    legacy_pool: Option<Box<str>>,
    #[serde(rename = "metallb.universe.tf/allow-shared-ip")]
    legacy_sharing_key: Option<Box<str>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    #[serde(deserialize_with = "or_default")]
    load_balancer: LoadBalancerStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LoadBalancerStatus {
    #[serde(deserialize_with = "or_default")]
    ingress: Vec<Ingress>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Ingress {
    ip_mode: Option<Box<str>>,
    ip: Option<Box<str>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    #[serde(rename = "type")]
    kind: Option<String>,
    selector: Value,
    #[serde(rename = "clusterIPs", deserialize_with = "or_default")]
    cluster_ips: Vec<Box<str>>,
    #[serde(deserialize_with = "or_default")]
    ports: Vec<Port>,
    #[serde(rename = "externalIPs", deserialize_with = "or_default")]
    external_ips: Vec<Box<str>>,
    load_balancer_class: Option<Box<str>>,
    #[serde(rename = "loadBalancerIP")]
    load_balancer_ip: Option<Box<str>>,
    ip_family_policy: Option<Box<str>>,
    external_traffic_policy: Option<Box<str>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Port {
    protocol: Option<String>,
    port: u16,
    node_port: u16,
    target_port: Value,
}

impl Spec {
    /// The gateway's ports on the nodes. Several of its ports can have the same target.
    fn host_ports(&self) -> Box<[Box<str>]> {
        let target = |port: &Port| port.target_port.as_u64()?.try_into().ok();
        let ports = self.numbered(|port| target(port).unwrap_or(port.port));
        BTreeSet::from_iter(ports).into_iter().collect()
    }

    /// Ports as `PROTOCOL/NUMBER`, without those that are 0.
    fn numbered(&self, number: impl Fn(&Port) -> u16) -> Box<[Box<str>]> {
        let ports = self.ports.iter().filter(|port| number(port) != 0);
        let text = |port: &Port| {
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            format!("{protocol}/{}", number(port)).into()
        };
        ports.map(text).collect()
    }
}

impl From<Object> for Service {
    fn from(Object { metadata, spec, status }: Object) -> Self {
        let has_selector = spec.selector.is_object();
        let is_balancer = spec.kind.as_deref() == Some("LoadBalancer");
        let class = spec.load_balancer_class.as_deref();
        let is_ours = is_balancer && class.is_none();
        let is_gateway = is_balancer
            && class == Some(GATEWAY_CONTROLLER)
            && metadata.namespace == "kube-system"
            && metadata.name == "gateway";

        let gateway =
            is_gateway.then(|| Box::new(GatewayFacts::of(&metadata.annotations, &spec, &status)));
        let balanced_ports = if is_ours {
            spec.numbered(|port| port.port)
        } else if is_gateway {
            spec.host_ports()
        } else {
            Box::default()
        };

        let Annotations { topology_aware_hints, topology_mode, .. } = &metadata.annotations;
        let mode = topology_aware_hints.as_deref().or(topology_mode.as_deref());
        let wants_hints = matches!(mode, Some("Auto" | "auto"));

        // The gateway gets an address from a pool only on request.
        let request = AddressRequest::of(metadata.annotations, &spec);
        let is_assignable = is_ours || is_gateway && request.is_explicit();

        let ingress = status.load_balancer.ingress.into_iter();
        Self {
            wants_hints,
            selector: has_selector.then(|| LabelSelector::from_map(&spec.selector)),
            balanced_ports,
            gateway,
            node_ports: spec.numbered(|port| port.node_port),
            external_ports: spec
                .numbered(|port| if spec.external_ips.is_empty() { 0 } else { port.port }),
            has_other_balancer: is_balancer && !is_ours,
            ingress: ingress.filter_map(|entry| entry.ip?.parse().ok()).collect(),
            request: is_assignable.then(|| Box::new(request)),
            has_local_policy: spec.external_traffic_policy.as_deref() == Some("Local"),
            external: spec.kind.as_deref() == Some("ExternalName"),
            cluster_ips: spec.cluster_ips.into_iter().filter(|ip| **ip != *"None").collect(),
        }
    }
}
