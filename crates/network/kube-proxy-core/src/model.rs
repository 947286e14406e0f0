//! A compact model of Services and their EndpointSlices, for the packet rules and the DNS zone.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use core::net::IpAddr;

use knarr_api_core::Resource;
use knarr_api_core::ip::{Cidr, Family};
use knarr_network_api_core::reserved_ports::{self, ReservedPorts};
use knarr_reconcile_core::Change;

use crate::decode;
use crate::gateway_service::Published;

/// The limit on a Service's ports × addresses × (endpoints + source ranges + 1). Each combination
/// is an nftables element on every node.
pub const MAX_SERVICE_SIZE: usize = 1 << 18;
/// Load balancer IPs count less: tenants cannot set them, and without a pool there is one per node.
const INGRESS_IPS_PER_ADDRESS: usize = 16;

/// A Service by namespace and name.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub struct Key {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

impl Key {
    /// Creates a key.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_string(), name: name.to_string() }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The Service that lists the ports that the cluster itself needs.
pub fn reserved_ports_key() -> Key {
    Key::new(reserved_ports::NAMESPACE, reserved_ports::NAME)
}

/// A transport protocol that Services know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP, the default.
    #[default]
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// Reads the name that the API has.
    pub fn parse(word: &str) -> Option<Self> {
        match word {
            "TCP" => Some(Self::Tcp),
            "UDP" => Some(Self::Udp),
            "SCTP" => Some(Self::Sctp),
            _ => None,
        }
    }

    /// The name in the API and in service records, in lower case.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }

    /// The protocol number of IP.
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }
}

/// `spec.type`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServiceType {
    /// A cluster address only.
    #[default]
    ClusterIp,
    /// A port on every node too.
    NodePort,
    /// Addresses of a load balancer too.
    LoadBalancer,
    /// A DNS alias for an external name.
    ExternalName,
}

/// A traffic policy: the endpoints that are eligible.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// All endpoints in the cluster.
    #[default]
    Cluster,
    /// Only the endpoints on this node.
    Local,
}

/// One port of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServicePort {
    /// The port's name; may be empty if it is the only port.
    pub name: String,
    /// Its protocol.
    pub protocol: Protocol,
    /// The port at the Service's addresses.
    pub port: u16,
    /// The port at every node's addresses, 0 for none.
    pub node_port: u16,
    /// The application protocol (`kubernetes.io/h2c`); empty if unset.
    pub app_protocol: String,
    /// The target port's name or number. EndpointSlices have the resolved number.
    pub target: String,
}

/// A Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// `spec.type`.
    pub kind: ServiceType,
    /// Its addresses, at most one of a family; empty while headless or external.
    pub cluster_ips: Vec<IpAddr>,
    /// Whether `clusterIP` is `None`.
    pub headless: bool,
    /// The DNS name of an ExternalName Service.
    pub external_name: String,
    /// Its ports.
    pub ports: Vec<ServicePort>,
    /// Whether it has a selector.
    pub selects: bool,
    /// `spec.externalIPs`.
    pub external_ips: Vec<IpAddr>,
    /// Addresses of its load balancer that packets arrive with (ipMode VIP).
    pub ingress_ips: Vec<IpAddr>,
    /// The ClientIP session affinity timeout, in seconds.
    pub affinity: Option<u32>,
    /// For traffic to cluster addresses.
    pub internal_policy: Policy,
    /// For traffic to node ports, external and load balancer addresses.
    pub external_policy: Policy,
    /// The clients allowed to use the load balancer addresses; empty allows all.
    pub source_ranges: Vec<Cidr>,
    /// Whether those ranges apply to its node ports too. They do not if another load balancer
    /// serves it, which may connect to these ports from addresses of its own.
    pub guards_node_ports: bool,
    /// Whether endpoints are published before they are ready.
    pub publish_not_ready: bool,
    /// `spec.trafficDistribution`, empty for none.
    pub traffic_distribution: String,
    /// The health check node port; 0 if there is none.
    pub health_check_node_port: u16,
    /// Whether kube-proxy skips it, because of the label `service.kubernetes.io/service-proxy-name`
    /// or `service.kubernetes.io/headless`.
    pub unproxied: bool,
    /// What the gateways have published, if this is their Service.
    pub gateways: Option<Box<Published>>,
}

impl Service {
    /// Its cluster address of a family.
    pub fn cluster_ip(&self, family: Family) -> Option<IpAddr> {
        self.cluster_ips.iter().find(|ip| Family::of(**ip) == family).copied()
    }

    /// Whether this proxy handles it.
    pub fn is_proxied(&self) -> bool {
        !self.unproxied && self.kind != ServiceType::ExternalName && !self.cluster_ips.is_empty()
    }
}

/// A port that the endpoints of a slice have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointPort {
    /// The name of the Service's port.
    pub name: String,
    /// Its protocol.
    pub protocol: Protocol,
    /// The port number; 0 if unset.
    pub port: u16,
}

/// The object behind an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// `Pod`, mostly.
    pub kind: String,
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The 64-bit FNV-1a hash of its UID.
    pub uid_hash: u64,
}

/// One endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// Its address (the first that its slice names).
    pub address: IpAddr,
    /// Its host name under the Service's DNS name; empty for none.
    pub hostname: String,
    /// The node it is on, empty when unknown.
    pub node_name: String,
    /// The zone it is in, empty when unknown.
    pub zone: String,
    /// The object behind it (`targetRef`).
    pub target: Option<Target>,
    /// Whether it accepts new connections. Always true with `publishNotReadyAddresses`.
    pub ready: bool,
    /// Whether it is serving, even if terminating.
    pub serving: bool,
    /// Whether it is terminating.
    pub terminating: bool,
    /// Its topology hints for zones.
    pub for_zones: Vec<String>,
    /// Its topology hints for nodes.
    pub for_nodes: Vec<String>,
}

/// An EndpointSlice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slice {
    /// The Service it belongs to, by its label `kubernetes.io/service-name`.
    pub service: Key,
    /// The ports shared by all its endpoints, sorted by name.
    pub ports: Vec<EndpointPort>,
    /// Its endpoints, except those without an IP address.
    pub endpoints: Vec<Endpoint>,
    /// As [`Service::unproxied`].
    pub unproxied: bool,
}

/// Services and their endpoints.
#[derive(Clone, Debug, Default)]
pub struct Services {
    services: BTreeMap<Key, Service>,
    /// By Service, then by the slice's own name.
    slices: BTreeMap<Key, BTreeMap<String, Slice>>,
    /// The Service of each slice, by the slice's key.
    owners: BTreeMap<Key, Key>,
    stale: [BTreeSet<Key>; 2],
    synced: [bool; 2],
}

const SERVICE: usize = 0;
const SLICE: usize = 1;

impl Services {
    /// The Service resource, for `apply`.
    pub const SERVICES: Resource = Resource::new("v1", "services");
    /// The EndpointSlice resource, for `apply`.
    pub const SLICES: Resource = Resource::new("discovery.k8s.io/v1", "endpointslices");

    /// Applies a watch event and returns the Services that changed. Other resources are ignored.
    ///
    /// # Errors
    /// If the object cannot be decoded. Nothing changes then.
    pub fn apply(
        &mut self,
        resource: Resource,
        change: &Change,
    ) -> Result<BTreeSet<Key>, serde_json::Error> {
        let table = match resource {
            Self::SERVICES => SERVICE,
            Self::SLICES => SLICE,
            _ => return Ok(BTreeSet::new()),
        };

        Ok(match change {
            Change::Restarted(_) => {
                self.stale[table] = match table {
                    SERVICE => self.services.keys().cloned().collect(),
                    _ => self.owners.keys().cloned().collect(),
                };
                BTreeSet::new()
            }
            Change::Put(bytes, _) if table == SERVICE => {
                let (key, service) = decode::service(bytes)?;
                self.stale[table].remove(&key);
                self.put_service(key, service)
            }
            Change::Put(bytes, _) => {
                let (key, slice) = decode::slice(bytes)?;
                self.stale[table].remove(&key);
                self.put_slice(key, slice)
            }
            Change::Deleted(bytes, _) => {
                let key = decode::key(bytes)?;
                self.stale[table].remove(&key);
                self.remove(table, key)
            }
            Change::Synced(_) => {
                self.synced[table] = true;
                let stale = core::mem::take(&mut self.stale[table]);
                stale.into_iter().flat_map(|key| self.remove(table, key)).collect()
            }
        })
    }

    /// Whether the initial lists have been received.
    pub fn is_synced(&self) -> bool {
        self.synced == [true; 2]
    }

    /// All Services.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, &Service)> {
        self.services.iter()
    }

    /// A Service.
    pub fn get(&self, key: &Key) -> Option<&Service> {
        self.services.get(key)
    }

    /// Whether a Service that this proxy handles exceeds [`MAX_SERVICE_SIZE`]. Its ports get no
    /// rules then.
    pub fn is_too_large(&self, key: &Key) -> bool {
        let Some(service) = self.get(key).filter(|service| service.is_proxied()) else {
            return false;
        };
        let node_ports = usize::from(service.ports.iter().any(|port| port.node_port != 0));
        let ingress_ips = service.ingress_ips.len().div_ceil(INGRESS_IPS_PER_ADDRESS);
        let addresses = 1 + node_ports + service.external_ips.len() + ingress_ips;
        let endpoints: usize = self.slices(key).map(|(_, it)| it.endpoints.len().max(1)).sum();
        let targets = endpoints + service.source_ranges.len() + 1;
        service.ports.len().saturating_mul(addresses).saturating_mul(targets) > MAX_SERVICE_SIZE
    }

    /// Looks up a Service, if the proxy programs rules for it.
    pub(crate) fn served(&self, key: &Key) -> Option<&Service> {
        self.get(key).filter(|service| service.is_proxied() && !self.is_too_large(key))
    }

    /// The ports that the cluster itself needs, apart from those that only Nodes report.
    pub fn reserved_ports(&self) -> ReservedPorts {
        let mut reserved = ReservedPorts::default();
        for port in self.get(&reserved_ports_key()).into_iter().flat_map(|it| &it.ports) {
            reserved.add(port.protocol.name(), port.port, &port.name);
        }
        reserved
    }

    /// The slices of a Service (which itself may not be there), by their own names.
    pub fn slices(&self, key: &Key) -> impl Iterator<Item = (&str, &Slice)> {
        let slices = self.slices.get(key).into_iter().flatten();
        slices.map(|(name, slice)| (name.as_str(), slice))
    }

    /// The distinct endpoints of a Service port in one family, sorted. Slices of headless Services
    /// are excluded; [`Services::slices`] has them. Of duplicates in two slices, the one that is
    /// not terminating wins.
    pub fn endpoints(
        &self,
        key: &Key,
        (port, protocol): (&str, Protocol),
        family: Family,
    ) -> BTreeMap<(IpAddr, u16), &Endpoint> {
        let mut endpoints = BTreeMap::new();
        for slice in self.slices.get(key).into_iter().flat_map(BTreeMap::values) {
            // A slice's ports are sorted by name.
            let first = slice.ports.partition_point(|p| *p.name < *port);
            let named = slice.ports[first..].iter().take_while(|p| p.name == port);

            for slice_port in named.filter(|p| p.protocol == protocol && p.port != 0) {
                for endpoint in &slice.endpoints {
                    let backend = (endpoint.address, slice_port.port);
                    let is_duplicate = endpoints.contains_key(&backend) && endpoint.terminating;
                    if Family::of(endpoint.address) == family && !slice.unproxied && !is_duplicate {
                        endpoints.insert(backend, endpoint);
                    }
                }
            }
        }

        endpoints
    }

    fn put_service(&mut self, key: Key, service: Service) -> BTreeSet<Key> {
        if self.services.get(&key) == Some(&service) {
            return BTreeSet::new();
        }
        self.services.insert(key.clone(), service);
        BTreeSet::from([key])
    }

    fn put_slice(&mut self, key: Key, slice: Option<Slice>) -> BTreeSet<Key> {
        let Some(mut slice) = slice else { return self.remove(SLICE, key) };
        slice.ports.sort_by(|a, b| a.name.cmp(&b.name));
        let old = self.owners.get(&key).and_then(|owner| self.slices.get(owner)?.get(&key.name));
        if old == Some(&slice) {
            return BTreeSet::new();
        }
        let owner = slice.service.clone();
        let mut changed = self.remove(SLICE, key.clone());
        self.slices.entry(owner.clone()).or_default().insert(key.name.clone(), slice);
        self.owners.insert(key, owner.clone());
        changed.insert(owner);
        changed
    }

    fn remove(&mut self, table: usize, key: Key) -> BTreeSet<Key> {
        if table == SERVICE {
            let gone = self.services.remove(&key);
            return gone.map(|_| key).into_iter().collect();
        }
        let Some(owner) = self.owners.remove(&key) else { return BTreeSet::new() };
        if let Some(slices) = self.slices.get_mut(&owner) {
            slices.remove(&key.name);
            if slices.is_empty() {
                self.slices.remove(&owner);
            }
        }
        BTreeSet::from([owner])
    }
}
