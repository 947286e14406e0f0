//! Host ports reserved for the cluster's own components. No Service, Gateway listener or `hostPort`
//! may use them.
//!
//! Some are fixed ([`ReservedPorts::default`]). Each server adds those of its configuration to the
//! headless Service `kube-system/reserved-ports`: every component that hands out ports watches
//! Services already, and server-side apply merges the lists of several servers. Nodes report their
//! kubelet port in their status.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::json::elements;
use knarr_json_core::{Value, json};

use knarr_api_core::ObjectKey;

/// The namespace of the Service that lists the configured ports.
pub const NAMESPACE: &str = "kube-system";
/// The name of that Service.
pub const NAME: &str = "reserved-ports";
/// The reason of Events about an object that requests a reserved port.
pub const REASON: &str = "ReservedPort";

/// The annotation of a Node with the ports on which processes listen at its addresses, as
/// `TCP/22,UDP/53`.
pub const LISTENING_PORTS: &str = "network.knarr.io/listening-ports";

/// VXLAN-GPE between nodes, UDP.
pub const VXLAN: u16 = 4790;
/// WireGuard between nodes, UDP.
pub const WIREGUARD: u16 = 51_871;
const SSH: u16 = 22;

/// Reserved even while unused: adding a server, a node or a BGPPeer must not break a Service.
const FIXED: [(&str, u16, &str); 5] = [
    ("TCP", SSH, "ssh"),
    ("TCP", 179, "bgp"),
    ("TCP", 2380, "store-peers"),
    ("UDP", VXLAN, "vxlan"),
    ("UDP", WIREGUARD, "wireguard"),
];

/// The Service that lists the configured ports.
pub fn key() -> ObjectKey {
    ObjectKey::new(NAMESPACE, NAME)
}

/// Reserved ports and their purposes. Protocols are spelled as in the API, in either case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReservedPorts(BTreeMap<u16, BTreeMap<String, String>>);

impl Default for ReservedPorts {
    fn default() -> Self {
        let mut ports = Self(BTreeMap::new());
        FIXED.into_iter().for_each(|(protocol, port, purpose)| ports.add(protocol, port, purpose));
        ports
    }
}

impl ReservedPorts {
    /// The fixed ports and those that the Service [`key`] lists; `Null` if there is none.
    pub fn of_service(service: &Value) -> Self {
        let mut ports = Self::default();
        for port in service["spec"]["ports"].as_array().into_iter().flatten() {
            let Some(number) = number(&port["port"]) else { continue };
            ports.add(protocol(port), number, port["name"].as_str().unwrap_or_default());
        }
        ports
    }

    /// Reserves a port. `name` is its purpose, or the name of a port of the Service [`key`].
    pub fn add(&mut self, protocol: &str, port: u16, name: &str) {
        if port != 0 {
            let purpose = name.strip_suffix(&format!("-{port}")).unwrap_or(name);
            let protocols = self.0.entry(port).or_default();
            protocols.entry(protocol.to_ascii_uppercase()).or_insert_with(|| purpose.to_string());
        }
    }

    /// Reserves a kubelet's port. Load balancer heartbeats use the same number over UDP.
    pub fn add_kubelet(&mut self, port: u16) {
        self.add("TCP", port, "kubelet");
        self.add("UDP", port, "heartbeats");
    }

    /// Every reserved port, as (protocol, port).
    pub fn iter(&self) -> impl Iterator<Item = (&str, u16)> {
        self.0
            .iter()
            .flat_map(|(port, protocols)| protocols.keys().map(|protocol| (&**protocol, *port)))
    }

    fn purpose(&self, protocol: &str, port: u16) -> Option<&str> {
        let mut protocols = self.0.get(&port)?.iter();
        protocols.find(|(known, _)| known.eq_ignore_ascii_case(protocol)).map(|(_, it)| &**it)
    }

    /// Whether a port is reserved at the addresses of nodes.
    pub fn contains(&self, protocol: &str, port: u16) -> bool {
        self.purpose(protocol, port).is_some()
    }

    /// Whether a port is also reserved on every external IP. Nodes capture their own traffic to
    /// such an address, which may belong to a server, an etcd or a router. Nodes never dial ssh.
    pub fn contains_everywhere(&self, protocol: &str, port: u16) -> bool {
        port != SSH && self.contains(protocol, port)
    }

    /// Why a port is not available, if it is reserved.
    pub fn refusal(&self, protocol: &str, port: u16) -> Option<String> {
        let purpose = self.purpose(protocol, port)?;
        let protocol = protocol.to_ascii_uppercase();
        Some(format!("port {protocol}/{port} is reserved by the cluster ({purpose})"))
    }

    /// One message for each `hostPort` of a Pod spec that is not forwarded. Pods on the host's
    /// network are exempt: nothing is forwarded to them, and they may run what needs the port.
    pub fn host_port_problems(&self, spec: &Value) -> impl Iterator<Item = String> {
        let is_forwarded = spec["hostNetwork"] != true;
        let containers = elements(&spec["containers"]).filter(move |_| is_forwarded);
        containers.flat_map(|container| elements(&container["ports"])).filter_map(|port| {
            let why = self.refusal(protocol(port), number(&port["hostPort"])?)?;
            Some(format!("hostPort is not forwarded to the Pod: {why}"))
        })
    }

    /// One message for each node port or external IP port of a Service that is not forwarded.
    pub fn service_problems(
        &self,
        service: &Value,
        is_node: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = String> {
        let mut external_ips = elements(&service["spec"]["externalIPs"]).filter_map(Value::as_str);
        let has_external_ip = !service["spec"]["externalIPs"][0].is_null();
        let has_node_ip = external_ips.any(is_node);

        let mut problems = Vec::new();
        for port in elements(&service["spec"]["ports"]) {
            let protocol = protocol(port);
            if let Some(service_port) = number(&port["port"])
                && (has_node_ip
                    || has_external_ip && self.contains_everywhere(protocol, service_port))
                && let Some(refusal) = self.refusal(protocol, service_port)
            {
                problems.push(format!("externalIPs: not forwarded: {refusal}"));
            }

            if let Some(node_port) = number(&port["nodePort"])
                && let Some(refusal) = self.refusal(protocol, node_port)
            {
                problems.push(format!("nodePort: not forwarded: {refusal}"));
            }
        }
        problems.into_iter()
    }

    /// The Service [`key`] with these ports, for server-side apply.
    pub fn to_service(&self) -> Value {
        let ports = self.0.iter().flat_map(|(port, protocols)| {
            protocols.iter().map(move |(protocol, purpose)| {
                json!({"name": format!("{purpose}-{port}"), "protocol": protocol, "port": port})
            })
        });
        json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": NAME, "namespace": NAMESPACE},
            "spec": {"clusterIP": "None", "ports": ports.collect::<Value>()}})
    }
}

fn number(port: &Value) -> Option<u16> {
    port.as_u64()?.try_into().ok()
}

fn protocol(port: &Value) -> &str {
    port["protocol"].as_str().unwrap_or("TCP")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_ports_round_trip_through_the_service() {
        let mut ports = ReservedPorts::default();
        ports.add("TCP", 7443, "api-server");
        ports.add_kubelet(10_261);
        assert_eq!(ReservedPorts::of_service(&ports.to_service()), ports);
        assert!(ports.contains("udp", 10_261) && !ports.contains("UDP", 7443));
    }

    #[test]
    fn host_network_pods_are_exempt_from_reserved_ports() {
        let mut spec = json!({"containers": [{"ports": [{"hostPort": 2380}, {"hostPort": 80}]}]});
        assert_eq!(ReservedPorts::default().host_port_problems(&spec).count(), 1);
        spec["hostNetwork"] = true.into();
        assert_eq!(ReservedPorts::default().host_port_problems(&spec).count(), 0);
    }
}
