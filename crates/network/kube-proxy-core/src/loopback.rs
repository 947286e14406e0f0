//! Decides which ports of Services are served on the host's loopback, and their targets.

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

use knarr_api_core::ObjectKey;
use knarr_api_core::json::{items, text};
use knarr_json_core::{Value, json};
use knarr_network_api_core::reserved_ports::{self, ReservedPorts};
use knarr_reconcile_core::{Change, Event, EventKind};

use crate::gateway_service::{self, Published};

/// Whose network namespace a node is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    /// The host's, where the gateway's own sockets are on loopback.
    Host,
    /// Its own, as in a rootless cluster.
    Private,
}

/// The backend address for each local port.
pub type Targets = BTreeMap<u16, SocketAddr>;

struct Service {
    uid: String,
    created: String,
    targets: Targets,
    /// Its load balancer addresses.
    addresses: Vec<IpAddr>,
}

/// The local ports of each Service.
#[derive(Default)]
pub struct Services {
    /// Whether all Services have been listed.
    pub synced: bool,
    known: BTreeMap<ObjectKey, Service>,
    reserved: ReservedPorts,
    /// The gateway's host port for each of its listeners' ports.
    gateway_ports: BTreeMap<u16, u16>,
    gateway_address: Option<IpAddr>,
    /// The TCP ports that the gateways need on their hosts, bound or not.
    gateway_host_ports: BTreeSet<u16>,
    gateway_hosts: Vec<IpAddr>,
}

impl Services {
    /// Applies a watch event.
    pub fn apply(&mut self, change: Change) {
        let read = |object: &[u8]| serde_json::from_slice(object).unwrap_or_default();
        match change {
            Change::Restarted(_) => *self = Self::default(),
            Change::Synced(_) => self.synced = true,
            Change::Put(object, _) => {
                let service: Value = read(&object);
                if key(&service) == reserved_ports::key() {
                    self.reserved = ReservedPorts::of_service(&service);
                }
                if key(&service) == gateway() {
                    self.set_gateway(&service);
                }

                let known = Service {
                    uid: text(&service, "/metadata/uid").to_owned(),
                    created: text(&service, "/metadata/creationTimestamp").to_owned(),
                    targets: targets(&service),
                    addresses: addresses(&service),
                };
                self.known.insert(key(&service), known);
            }
            Change::Deleted(object, _) => {
                let key = key(&read(&object));
                if key == gateway() {
                    self.set_gateway(&Value::Null);
                }
                self.known.remove(&key);
            }
        }
    }

    fn set_gateway(&mut self, service: &Value) {
        self.gateway_ports = gateway_service::bound_ports(service);
        self.gateway_address = addresses(service).first().copied();
        self.gateway_hosts =
            Published::of(service).map_or_else(|| addresses(service), |it| it.host_addresses);

        let tcp = items(service, "/spec/ports").filter(|port| port["protocol"] != "UDP");
        let numbers = tcp.filter_map(|port| port["targetPort"].as_u64().or(port["port"].as_u64()));
        self.gateway_host_ports = numbers.filter_map(|port| port.try_into().ok()).collect();
    }

    /// The ports that get a listener without `--publish`. `local` is the address of a gateway in
    /// this network namespace.
    pub fn automatic(&self, network: Network, local: Option<IpAddr>) -> Targets {
        let mut targets = self.targets();
        targets.retain(|port, _| !self.is_reserved(*port));
        if network == Network::Private {
            for (_, target) in self.gateway_targets(local) {
                targets.entry(target.port()).or_insert(target);
            }
        }
        targets
    }

    /// The ports that `--publish` can name: those of Services, and else those of the gateway. The
    /// gateway comes first for its host ports.
    pub fn published(&self, local: Option<IpAddr>) -> Targets {
        let by_host_port = self.gateway_targets(local).map(|(_, target)| (target.port(), target));
        let mut targets: Targets = by_host_port.chain(self.gateway_targets(local)).collect();

        for (port, target) in self.targets() {
            if !(targets.contains_key(&port) && self.belongs_to_gateway(port)) {
                targets.insert(port, target);
            }
        }
        targets
    }

    /// The Event for a port that cannot be bound. A port of no other Service is the gateway's.
    pub fn bind_failure(&self, port: u16, cause: &str) -> Event {
        let gateway = gateway();
        let mut others = self.known.iter().filter(|(key, _)| **key != gateway);
        let owner = others.find(|(_, service)| service.targets.contains_key(&port));
        let key = owner.map_or(&gateway, |(key, _)| key);

        let mut regarding = json!({"apiVersion": "v1", "kind": "Service",
            "namespace": key.namespace, "name": key.name});
        if let Some(service) = self.known.get(key) {
            regarding["uid"] = service.uid.as_str().into();
        }

        let message = format!(
            "failed to listen on 127.0.0.1:{port}: {cause}; that address does not reach this \
             Service: use another port, or --publish PORT:{port}"
        );
        Event { kind: EventKind::Warning, reason: "LoopbackBindFailed".into(), message, regarding }
    }

    fn gateway_targets(&self, local: Option<IpAddr>) -> impl Iterator<Item = (u16, SocketAddr)> {
        let address = local.or(self.gateway_address);
        let ports = self.gateway_ports.iter();
        ports.filter_map(move |(port, host)| Some((*port, SocketAddr::new(address?, *host))))
    }

    /// If two Services use the same port, the first by name wins. The gateway's is left out.
    fn targets(&self) -> Targets {
        let others = self.known.iter().rev().filter(|(key, _)| **key != gateway());
        let targets = others.flat_map(|(_, service)| &service.targets);
        targets.map(|(port, target)| (*port, *target)).collect()
    }

    /// Whether the cluster or the gateway needs a port. A listener on 127.0.0.1 would keep the
    /// gateway from binding the port on any address.
    fn is_reserved(&self, port: u16) -> bool {
        self.reserved.contains("TCP", port) || self.belongs_to_gateway(port)
    }

    /// The gateway yields a port only to an older Service that has it at the address of a gateway's
    /// host. A Service with an address from a pool does not compete.
    fn belongs_to_gateway(&self, port: u16) -> bool {
        if !self.gateway_host_ports.contains(&port) {
            return false;
        }
        let Some((gateway_key, gateway_service)) = self.known.get_key_value(&gateway()) else {
            return false;
        };

        let holds_port = |service: &Service| {
            service.targets.get(&port).is_some_and(|target| {
                let is_node_port = target.port() != port;
                is_node_port || service.addresses.iter().any(|ip| self.gateway_hosts.contains(ip))
            })
        };
        let mut holders = self.known.iter().filter(|(_, service)| holds_port(service));
        !holders
            .any(|(key, service)| (&service.created, key) < (&gateway_service.created, gateway_key))
    }
}

fn gateway() -> ObjectKey {
    ObjectKey::new(gateway_service::NAMESPACE, gateway_service::NAME)
}

fn addresses(service: &Value) -> Vec<IpAddr> {
    let ingresses = items(service, "/status/loadBalancer/ingress");
    ingresses.filter_map(|it| text(it, "/ip").parse().ok()).collect()
}

fn key(service: &Value) -> ObjectKey {
    ObjectKey::new(text(service, "/metadata/namespace"), text(service, "/metadata/name"))
}

/// The node ports of a Service, plus its own ports if it is of type LoadBalancer.
fn targets(service: &Value) -> Targets {
    let spec = &service["spec"];
    let has_node_ports = matches!(spec["type"].as_str(), Some("NodePort" | "LoadBalancer"));
    if !has_node_ports {
        return Targets::new();
    }
    let cluster_ip = spec["clusterIP"].as_str().and_then(|ip| ip.parse::<IpAddr>().ok());
    let Some(ip) = cluster_ip else { return Targets::new() };

    let is_balanced = spec["type"] == "LoadBalancer";
    let ports = spec["ports"].as_array().into_iter().flatten();
    let number = |port: &Value| port.as_u64().and_then(|port| u16::try_from(port).ok());
    let tcp_ports = ports.filter(|port| matches!(port["protocol"].as_str(), None | Some("TCP")));

    let mut targets = Targets::new();
    for port in tcp_ports {
        let Some(service_port) = number(&port["port"]) else { continue };
        let target = SocketAddr::new(ip, service_port);
        if let Some(node_port) = number(&port["nodePort"]) {
            targets.insert(node_port, target);
        }
        if is_balanced {
            targets.insert(service_port, target);
        }
    }
    targets
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;
    use crate::gateway_service::{ADDRESSES, BOUND_PORTS, HOST_ADDRESSES};

    #[test]
    fn pool_service_leaves_the_host_ports_to_the_gateway() {
        let pool_service = json!({
            "metadata": {"namespace": "default", "name": "older"},
            "spec": {"type": "LoadBalancer", "clusterIP": "10.43.0.8",
                "ports": [{"port": 80}, {"port": 443}, {"port": 5432}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.240"}]}}});
        let gateway = json!({
            "metadata": {"namespace": "kube-system", "name": "gateway", "annotations":
                {BOUND_PORTS: "80=80", ADDRESSES: "192.0.2.100", HOST_ADDRESSES: "192.0.2.1"}},
            "spec": {"type": "LoadBalancer", "clusterIP": "10.43.0.9",
                "ports": [{"port": 80}, {"port": 443, "targetPort": 8443}, {"port": 5432}]}});

        let mut services = Services::default();
        for service in [pool_service, gateway] {
            services.apply(Change::Put(service.to_string().into(), 1));
        }

        let local = "127.0.0.1".parse().ok();
        assert_eq!(Vec::from_iter(services.automatic(Network::Host, local).into_keys()), [443]);
        assert_eq!(services.published(local)[&80].to_string(), "127.0.0.1:80");
    }

    #[test]
    fn gateway_keeps_its_ports_unless_another_service_is_older() {
        let mut services = Services::default();
        for (namespace, name, second, ports) in [
            ("default", "older", 1, [80, 81]),
            ("kube-system", "gateway", 2, [80, 443]),
            ("default", "newer", 3, [443, 444]),
        ] {
            let created = format!("2026-01-01T00:00:0{second}Z");
            let service = json!({
                "metadata": {"namespace": namespace, "name": name, "creationTimestamp": created},
                "spec": {"type": "LoadBalancer", "clusterIP": "10.43.0.9",
                    "ports": ports.map(|port| json!({"port": port}))},
                "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});
            services.apply(Change::Put(service.to_string().into(), 1));
        }

        let reserved = [80, 81, 443, 444].map(|port| services.is_reserved(port));
        assert_eq!(reserved, [false, false, true, false]);
        for (port, name) in [(81, "older"), (444, "newer"), (8080, "gateway")] {
            assert_eq!(services.bind_failure(port, "in use").regarding["name"], name);
        }
    }

    #[test]
    fn published_ports_reach_the_bound_ports_of_the_gateway() {
        let gateway = json!({
            "metadata": {"namespace": "kube-system", "name": "gateway",
                "annotations": {BOUND_PORTS: "80=8080"}},
            "spec": {"type": "LoadBalancer", "clusterIP": "10.43.0.9",
                "ports": [{"port": 8080}, {"port": 8443}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});
        let mut services = Services::default();
        services.apply(Change::Put(gateway.to_string().into(), 1));

        let local = "127.0.0.1".parse().ok();
        let address = |text: &str| text.parse().unwrap();
        let local_target = address("127.0.0.1:8080");
        assert_eq!(services.published(local), [(80, local_target), (8080, local_target)].into());
        assert_eq!(services.published(None)[&80], address("192.0.2.1:8080"));
        assert_eq!(services.automatic(Network::Host, local), Targets::new());
        assert_eq!(services.automatic(Network::Private, local), [(8080, local_target)].into());

        services.apply(Change::Deleted(gateway.to_string().into(), 2));
        assert_eq!(services.published(local), Targets::new());
    }

    #[test]
    fn only_node_port_and_load_balancer_ports_are_proxied() {
        let service = |kind: &str| {
            let ports = json!([{"port": 80, "nodePort": 30080},
                {"port": 53, "nodePort": 30053, "protocol": "UDP"}]);
            json!({"metadata": {"name": kind}, "spec": {"type": kind, "clusterIP": "10.43.0.9",
                "ports": ports}})
        };
        let ports = |kind: &str| targets(&service(kind)).into_keys().collect::<Vec<_>>();
        assert!(ports("ClusterIP").is_empty());
        assert_eq!(ports("NodePort"), [30080]);
        assert_eq!(ports("LoadBalancer"), [80, 30080]);
        let to: SocketAddr = "10.43.0.9:80".parse().expect("an address");
        assert!(targets(&service("LoadBalancer")).values().all(|target| *target == to));
    }
}
