//! ClusterNetworkPolicy (sig-network's network policy API, v1alpha2): administrator rules that are
//! evaluated before and after namespaced NetworkPolicies.
//!
//! As in `network_policy`, the Pods and nodes that a peer selects are distributed to nodes as
//! EndpointSlices, here in `kube-system`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Map, Value, json};
use serde::Deserialize;

use crate::network_policy::{Numbers, PodPeers, Port, id};
use knarr_api_core::ip::Cidr;
use knarr_api_core::{LabelSelector, Resource};

/// The ClusterNetworkPolicy resource.
pub const CLUSTER_NETWORK_POLICIES: Resource =
    Resource::new("policy.networking.k8s.io/v1alpha2", "clusternetworkpolicies");
/// The namespace of the slices with the addresses of peers.
pub const SLICES_IN: &str = "kube-system";
/// The prefix of peer ids, which distinguishes them from those of NetworkPolicies.
pub const ID_PREFIX: &str = "cluster-";

/// When a policy is evaluated, relative to NetworkPolicies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub enum Tier {
    /// Before NetworkPolicies.
    #[default]
    Admin,
    /// Applies to connections that no NetworkPolicy covers.
    Baseline,
}

/// A rule's verdict on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub enum Action {
    /// Allows the connection.
    Accept,
    /// Denies the connection.
    Deny,
    /// The next tier decides.
    Pass,
}

/// A parsed ClusterNetworkPolicy.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Object")]
pub struct ClusterNetworkPolicy {
    /// The tier in which the policy is evaluated.
    pub tier: Tier,
    /// Within a tier, lower values are evaluated first.
    pub priority: u16,
    /// The Pods that the policy applies to; `None` for no Pod.
    pub subject: Option<PodPeers>,
    /// Rules for incoming connections. The first match decides.
    pub ingress: Vec<Rule>,
    /// Rules for outgoing connections.
    pub egress: Vec<Rule>,
    /// Describes a part of the policy that cannot be enforced as written.
    pub not_kept: Option<String>,
}

/// An action and the connections that it matches.
#[derive(Clone, Debug, PartialEq)]
pub struct Rule {
    /// The verdict on matching connections.
    pub action: Action,
    /// The peers to match.
    pub peers: Vec<Peer>,
    /// The ports to match; empty for all protocols and ports.
    pub ports: Vec<Port>,
}

/// The remote end of a connection.
#[derive(Clone, Debug, PartialEq)]
pub enum Peer {
    /// Pods that do not use the host network.
    Pods(PodPeers),
    /// Nodes.
    Nodes(NodePeers),
    /// Any address in this CIDR.
    Network(Cidr),
}

/// The nodes that a peer selects.
#[derive(Clone, Debug, PartialEq)]
pub struct NodePeers {
    /// Selects the nodes.
    pub nodes: LabelSelector,
    /// Equal for peers with equal selectors.
    pub id: String,
}

impl ClusterNetworkPolicy {
    /// All rules.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.ingress.iter().chain(&self.egress)
    }

    /// All peers whose addresses must be distributed to nodes, with their ids.
    pub fn peers(&self) -> impl Iterator<Item = (&str, &Peer)> {
        let peers = self.rules().flat_map(|rule| &rule.peers);
        peers.filter_map(|peer| Some((peer.id()?, peer)))
    }
}

impl Peer {
    /// The id under which its addresses are distributed to nodes; `None` for a CIDR.
    pub fn id(&self) -> Option<&str> {
        match self {
            Self::Pods(peers) => Some(&peers.id),
            Self::Nodes(peers) => Some(&peers.id),
            Self::Network(_) => None,
        }
    }
}

impl Rule {
    /// The fail-closed form of an unsupported rule, as the API requires: it accepts nothing, or
    /// denies everything.
    pub fn closed(action: Action) -> Option<Self> {
        let everybody = ["0.0.0.0/0", "::/0"].into_iter().filter_map(|cidr| cidr.parse().ok());
        let peers = everybody.map(Peer::Network).collect();
        (action != Action::Accept).then_some(Self {
            action: Action::Deny,
            peers,
            ports: Vec::new(),
        })
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    spec: Spec,
}

type Choice = Map;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    tier: Tier,
    priority: u16,
    subject: Choice,
    ingress: Vec<RawRule>,
    egress: Vec<RawRule>,
}

#[derive(Deserialize)]
struct RawRule {
    action: Action,
    #[serde(default, alias = "from", alias = "to")]
    peers: Vec<Choice>,
    #[serde(default)]
    protocols: Vec<Choice>,
}

impl From<Object> for ClusterNetworkPolicy {
    fn from(Object { spec }: Object) -> Self {
        let subject = match parse_peers(&spec.subject).as_deref() {
            Some([Peer::Pods(pods)]) => Some(pods.clone()),
            _ => None,
        };
        let mut problem = None;
        if subject.is_none() {
            problem = Some("its subject is invalid: the policy applies to no Pod".into());
        }
        let ingress = read_rules("ingress", spec.ingress, &mut problem);
        let egress = read_rules("egress", spec.egress, &mut problem);
        Self {
            tier: spec.tier,
            priority: spec.priority,
            subject,
            ingress,
            egress,
            not_kept: problem,
        }
    }
}

/// Converts the rules of one direction. An unsupported rule fails closed, and sets `problem` unless
/// it is already set.
fn read_rules(direction: &str, raw_rules: Vec<RawRule>, problem: &mut Option<String>) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (index, raw) in raw_rules.into_iter().enumerate() {
        if let Some(rule) = raw.read() {
            rules.push(rule);
            continue;
        }

        let number = index + 1;
        problem.get_or_insert_with(|| {
            format!(
                "{direction} rule {number} has an unknown peer or port: it accepts \
                 nothing, or denies everything"
            )
        });
        rules.extend(Rule::closed(raw.action));
    }
    rules
}

impl RawRule {
    /// Converts the rule; `None` if it has an unsupported part.
    fn read(&self) -> Option<Rule> {
        let mut rule_peers = Vec::new();
        for raw in &self.peers {
            rule_peers.extend(parse_peers(raw)?);
        }

        let ports: Option<Vec<Vec<Port>>> = self.protocols.iter().map(parse_ports).collect();
        let ports: Vec<Port> = ports?.into_iter().flatten().collect();

        // Named ports exist only on Pods.
        let is_named = |port: &Port| matches!(port.numbers, Numbers::Named(_));
        let is_pods = |peer: &Peer| matches!(peer, Peer::Pods(_));
        let is_supported = rule_peers.iter().all(is_pods) || !ports.iter().any(is_named);
        is_supported.then_some(Rule { action: self.action, peers: rule_peers, ports })
    }
}

/// The one field that is set, with its value.
fn chosen(choice: &Choice) -> Option<(&str, &Value)> {
    let mut set = choice.iter().filter(|(_, value)| !value.is_null());
    set.next().map(|(field, value)| (field.as_str(), value))
}

/// Parses one peer entry.
fn parse_peers(raw: &Choice) -> Option<Vec<Peer>> {
    let everything = json!({});
    let peer = match chosen(raw)? {
        ("namespaces", namespaces) => parse_pod_peer(namespaces, &everything)?,
        ("pods", selectors) => {
            let namespaces = selectors.get("namespaceSelector").unwrap_or(&everything);
            parse_pod_peer(namespaces, selectors.get("podSelector")?)?
        }
        ("nodes", nodes) => Peer::Nodes(NodePeers {
            nodes: LabelSelector::from_object(nodes)?,
            id: format!("{ID_PREFIX}{}", id(nodes)),
        }),
        ("networks", networks) => {
            let parse_network = |text: &Value| text.as_str()?.parse().ok().map(Peer::Network);
            return networks.as_array()?.iter().map(parse_network).collect();
        }
        _ => return None,
    };
    Some([peer].into())
}

fn parse_pod_peer(namespaces: &Value, pods: &Value) -> Option<Peer> {
    Some(Peer::Pods(PodPeers {
        gateway_id: String::new(),
        namespaces: Some(LabelSelector::from_object(namespaces)?),
        pods: LabelSelector::from_object(pods)?,
        id: format!("{ID_PREFIX}{}", id(&json!([namespaces, pods]))),
    }))
}

/// Parses one port entry. A named port expands to every protocol.
fn parse_ports(raw: &Choice) -> Option<Vec<Port>> {
    let (protocol, value) = match chosen(raw)? {
        ("destinationNamedPort", name) => {
            let name = name.as_str()?;
            let port = |protocol: &str| Port {
                protocol: protocol.into(),
                numbers: Numbers::Named(name.into()),
            };
            return Some([port("TCP"), port("UDP"), port("SCTP")].into());
        }
        ("tcp", value) => ("TCP", value),
        ("udp", value) => ("UDP", value),
        ("sctp", value) => ("SCTP", value),
        _ => return None,
    };

    let numbers = match value.get("destinationPort").and_then(Value::as_object) {
        Some(port) => parse_destination_port(port)?,
        None => Numbers::Range(0, u16::MAX),
    };
    Some([Port { protocol: protocol.into(), numbers }].into())
}

fn parse_destination_port(raw: &Choice) -> Option<Numbers> {
    let number = |value: &Value| u16::try_from(value.as_u64()?).ok();
    match chosen(raw)? {
        ("number", only) => Some(Numbers::Range(number(only)?, number(only)?)),
        ("range", range) => Some(Numbers::Range(number(&range["start"])?, number(&range["end"])?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(egress: &Value) -> ClusterNetworkPolicy {
        let spec = json!({"tier": "Admin", "priority": 7, "subject": {"namespaces": {}},
            "egress": egress});
        knarr_json_core::from_value(json!({"spec": spec})).expect("a policy")
    }

    #[test]
    fn rule_with_an_unknown_peer_fails_closed() {
        let odd = json!({"matchLabels": {}, "matchExpressions": [{"key": "a", "operator": "?"}]});
        for to in [json!({}), json!({"domainNames": ["example.com"]}), json!({"namespaces": odd})] {
            let rule = |action: &str| json!([{"action": action, "to": [{"nodes": {}}, to]}]);
            let accept = policy(&rule("Accept"));
            assert!(accept.egress.is_empty() && accept.not_kept.is_some(), "{to}");
            for action in ["Deny", "Pass"] {
                let closed = policy(&rule(action)).egress;
                assert_eq!(closed, [Rule::closed(Action::Deny).expect("a rule")], "{to}");
            }
        }

        let port = json!([{"action": "Accept", "to": [{"networks": ["10.0.0.0/8"]}],
            "protocols": [{"destinationNamedPort": "http"}]}]);
        assert!(policy(&port).egress.is_empty(), "no network has ports with names");
    }

    #[test]
    fn protocols_and_port_ranges_are_parsed() {
        let rule = |protocol: &Value| {
            let policy = policy(&json!([{"action": "Deny", "to": [{"namespaces": {}}],
                "protocols": [protocol]}]));
            assert_eq!(policy.not_kept, None);
            let ports = policy.egress[0].ports.iter();
            ports.map(|port| (port.protocol.clone(), port.numbers.clone())).collect::<Vec<_>>()
        };

        let every_port = Numbers::Range(0, u16::MAX);
        assert_eq!(rule(&json!({"tcp": {}})), [("TCP".into(), every_port)]);
        let range = json!({"udp": {"destinationPort": {"range": {"start": 1, "end": 9}}}});
        assert_eq!(rule(&range), [("UDP".into(), Numbers::Range(1, 9))]);
        let single = json!({"sctp": {"destinationPort": {"number": 9003}}});
        assert_eq!(rule(&single), [("SCTP".into(), Numbers::Range(9003, 9003))]);
        assert_eq!(rule(&json!({"destinationNamedPort": "http"})).len(), 3);
    }
}
