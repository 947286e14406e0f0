//! NetworkPolicy, as read by the controller that resolves peers and the nodes that enforce it.
//!
//! A node may not read other nodes' Pods, so peers are resolved once per cluster and distributed as
//! EndpointSlices. Policies and slices are matched by the peer's content ([`PodPeers::id`]), so an
//! edited rule never picks up the addresses of another rule.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::Ipv4Addr;

use knarr_gostd_core::fnv::fnv64a;
use knarr_json_core::{Value, json};
use serde::Deserialize;

use knarr_api_core::ip::Cidr;
use knarr_api_core::{LabelSelector, Resource};

/// The NetworkPolicy resource.
pub const NETWORK_POLICIES: Resource = Resource::new("networking.k8s.io/v1", "networkpolicies");
/// The label of slices with the addresses of a peer, by its [`PodPeers::id`].
pub const PEERS: &str = "networkpolicy.knarr.io/peers";

/// A parsed NetworkPolicy.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Object")]
pub struct NetworkPolicy {
    /// The Pods that the policy applies to; `None` for no Pod.
    pub pods: Option<LabelSelector>,
    /// Allowed incoming connections; `None` if the policy does not restrict ingress.
    pub ingress: Option<Vec<Rule>>,
    /// Allowed outgoing connections; `None` if the policy does not restrict egress.
    pub egress: Option<Vec<Rule>>,
}

/// One allow rule.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rule {
    /// The allowed peers; empty allows all.
    pub peers: Vec<Peer>,
    /// The allowed ports; empty allows all protocols and ports.
    pub ports: Vec<Port>,
}

/// The remote end of a connection.
#[derive(Clone, Debug, PartialEq)]
pub enum Peer {
    /// Pods.
    Pods(PodPeers),
    /// A CIDR with exceptions.
    Block(Cidr, Vec<Cidr>),
}

/// The Pods that a peer selects.
#[derive(Clone, Debug, PartialEq)]
pub struct PodPeers {
    /// The namespace selector; `None` for the policy's own namespace.
    pub namespaces: Option<LabelSelector>,
    /// The Pod selector within those namespaces.
    pub pods: LabelSelector,
    /// Equal for peers with equal selectors.
    pub id: String,
    /// The id of the slices with the gateway's addresses, which exist if the peer selects the
    /// gateway. They are separate because they are host addresses and apply to ingress only. Empty
    /// in a ClusterNetworkPolicy.
    pub gateway_id: String,
}

/// Ports of a protocol.
#[derive(Clone, Debug, PartialEq)]
pub struct Port {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: Box<str>,
    /// The port numbers.
    pub numbers: Numbers,
}

/// A port range or a named port.
#[derive(Clone, Debug, PartialEq)]
pub enum Numbers {
    /// An inclusive port range.
    Range(u16, u16),
    /// A named port, resolved on the destination Pod.
    Named(Box<str>),
}

impl NetworkPolicy {
    /// All peers that are Pods.
    pub fn pod_peers(&self) -> impl Iterator<Item = &PodPeers> {
        let rules = self.ingress.iter().chain(&self.egress).flatten();
        rules.flat_map(|rule| &rule.peers).filter_map(|peer| match peer {
            Peer::Pods(peers) => Some(peers),
            Peer::Block(..) => None,
        })
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    pod_selector: Value,
    policy_types: Option<Vec<String>>,
    ingress: Option<Vec<RawRule>>,
    egress: Option<Vec<RawRule>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawRule {
    from: Option<Vec<Value>>,
    to: Option<Vec<Value>>,
    ports: Option<Vec<RawPort>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawPort {
    protocol: Option<Box<str>>,
    port: Value,
    end_port: Option<u16>,
}

impl From<Object> for NetworkPolicy {
    fn from(Object { spec }: Object) -> Self {
        let types = spec.policy_types;
        let has = |kind: &str| types.as_ref().is_none_or(|types| types.iter().any(|t| t == kind));
        let rules = |rules: Option<Vec<RawRule>>| {
            rules.unwrap_or_default().into_iter().map(Rule::from).collect::<Vec<_>>()
        };
        let is_ingress = has("Ingress");
        let is_egress = has("Egress");
        Self {
            pods: LabelSelector::from_object(&spec.pod_selector),
            ingress: is_ingress.then(|| rules(spec.ingress)),
            egress: is_egress.then(|| rules(spec.egress).into_iter().flat_map(to_pods).collect()),
        }
    }
}

impl From<RawRule> for Rule {
    fn from(RawRule { from, to, ports }: RawRule) -> Self {
        let peers = from.into_iter().chain(to).flatten();
        Self {
            peers: peers.map(|peer| Peer::read(&peer)).collect(),
            ports: ports.into_iter().flatten().map(Port::from).collect(),
        }
    }
}

/// Named ports exist only on Pods. So an egress rule without peers is split: its named ports apply
/// to all Pods, and its other ports to all addresses.
fn to_pods(rule: Rule) -> Vec<Rule> {
    let is_named = |port: &Port| matches!(port.numbers, Numbers::Named(_));
    if !rule.peers.is_empty() || !rule.ports.iter().any(is_named) {
        return [rule].into();
    }
    let (named, others): (Vec<Port>, Vec<Port>) = rule.ports.into_iter().partition(is_named);
    let everywhere = Peer::read(&json!({"namespaceSelector": {}}));
    let others = (!others.is_empty()).then_some(Rule { peers: Vec::new(), ports: others });
    others.into_iter().chain([Rule { peers: [everywhere].into(), ports: named }]).collect()
}

impl Peer {
    fn read(peer: &Value) -> Self {
        if peer["ipBlock"].is_object() {
            return Self::parse_ip_block(&peer["ipBlock"]);
        }

        let namespaces = &peer["namespaceSelector"];
        let pods = &peer["podSelector"];
        let everything = json!({});
        let pods = if pods.is_null() { &everything } else { pods };

        let id = id(&json!([namespaces, pods]));
        Self::Pods(PodPeers {
            namespaces: LabelSelector::from_object(namespaces),
            pods: LabelSelector::from_object(pods).unwrap_or_default(),
            gateway_id: format!("{id}-gateway"),
            id,
        })
    }

    fn parse_ip_block(block: &Value) -> Self {
        let parse_cidr = |text: &Value| text.as_str()?.parse::<Cidr>().ok();
        let except = block["except"].as_array().into_iter().flatten();
        let except: Option<Vec<Cidr>> = except.map(parse_cidr).collect();
        if let (Some(cidr), Some(except)) = (parse_cidr(&block["cidr"]), except) {
            return Self::Block(cidr, except);
        }

        // An invalid block allows nothing.
        let unspecified = Cidr::new(Ipv4Addr::UNSPECIFIED.into(), 32).expect("32 bits");
        Self::Block(unspecified, [unspecified].into())
    }
}

/// A stable id: the FNV-1a hash of the JSON. A deliberate collision affects only its author's own
/// peers.
pub(crate) fn id(said: &Value) -> String {
    format!("{:016x}", fnv64a(said.to_string().as_bytes()))
}

impl From<RawPort> for Port {
    fn from(RawPort { protocol, port, end_port }: RawPort) -> Self {
        let numbers = match &port {
            Value::String(name) => Numbers::Named(name.as_str().into()),
            port => match port.as_u64().and_then(|port| u16::try_from(port).ok()) {
                Some(port) => Numbers::Range(port, end_port.unwrap_or(port)),
                None => Numbers::Range(0, u16::MAX),
            },
        };
        Self { protocol: protocol.unwrap_or_else(|| "TCP".into()), numbers }
    }
}
