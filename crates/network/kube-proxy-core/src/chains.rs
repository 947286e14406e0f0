//! The nftables chains: the base chains of every node, and the few that Services share.
//!
//! No Service has its own chain. A map element sends a packet to a chain that knows only the
//! *number* of endpoints, picks a random index and looks it up in the next map. A Service update
//! therefore changes only elements, and ten thousand Services need a handful of chains.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;
use core::fmt::{self, Display};
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::model::Policy;
use crate::nft::{Chain, Hook, Load, Purpose, Rule, Sense, Side, Statement, Value, Verdict, digit};
use crate::rules::Config;
use crate::sets::{Role, Set};
use knarr_api_core::ip::{Cidr, Family};

/// The packet mark that requests masquerading; the same bit as upstream's.
pub const MASQUERADE: u32 = 0x4000;
/// The first endpoint number for traffic policy Local.
pub(crate) const LOCAL_BASE: u32 = 1 << 16;
const REJECT: &str = "refuse";
/// Subjects a connection to the host's firewall, in the node's exposure table.
const PUBLISH: Statement = Statement::MarkConnection(crate::PUBLISHED_CONNECTION);

/// The kind of destination address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Frontend {
    /// An address of the Service.
    Address,
    /// An address of the node.
    Node,
}

/// A chain that Services share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shared {
    /// Chooses an endpoint.
    Pick(Pick),
    /// Handles external traffic with policy Cluster.
    Outside(Pick),
    /// Handles external traffic with policy Local and this many local endpoints. Clients inside the
    /// cluster get all endpoints.
    OutsideLocal(Pick, u32),
}

/// The parameters of a chain that picks an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pick {
    pub family: Family,
    pub frontend: Frontend,
    /// The endpoints that are eligible.
    pub policy: Local,
    /// The number of endpoints.
    pub count: u32,
    /// The session affinity timeout, in seconds.
    pub affinity: Option<u32>,
}

/// [`Policy`] with an ordering.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Local {
    No,
    Yes,
}

impl From<Policy> for Local {
    fn from(policy: Policy) -> Self {
        if policy == Policy::Local { Self::Yes } else { Self::No }
    }
}

impl Display for Pick {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let frontend = if self.frontend == Frontend::Node { "-node" } else { "" };
        let local = if self.policy == Local::Yes { "-local" } else { "" };
        write!(f, "{}{frontend}{local}-{}", digit(self.family), self.count)?;
        self.affinity.map_or(Ok(()), |seconds| write!(f, "-{seconds}s"))
    }
}

impl Display for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pick(pick) => write!(f, "pick-{pick}"),
            Self::Outside(pick) => write!(f, "outside-{pick}"),
            Self::OutsideLocal(pick, here) => write!(f, "outside-{pick}-local-{here}"),
        }
    }
}

impl Pick {
    fn frontend(&self) -> Load {
        match self.frontend {
            Frontend::Address => Load::Address(self.family, Side::Destination),
            Frontend::Node => Load::AnyAddress(self.family),
        }
    }

    /// The lookup key of an endpoint: destination address, protocol, port and `number`.
    fn numbered(&self, number: Load) -> Vec<Load> {
        vec![self.frontend(), Load::Protocol, Load::Port, number]
    }

    fn rules(&self) -> Vec<Rule> {
        let base = if self.policy == Local::Yes { LOCAL_BASE } else { 0 };
        let key = self.numbered(Load::Random { count: self.count, base });
        match self.affinity {
            Some(seconds) => self.sticky(key, seconds),
            None => {
                let endpoints = Set { role: Role::Endpoints, family: self.family };
                vec![vec![Statement::Translate(self.family, key, endpoints)]]
            }
        }
    }

    /// The session affinity rules: map a client to an endpoint's id, and that id to the endpoint
    /// while it is eligible. The id is stored in the packet between the lookups, because `nft`
    /// cannot list a table whose key is a lookup result.
    fn sticky(&self, choice: Vec<Load>, seconds: u32) -> Vec<Rule> {
        let set = |role| Set { role, family: self.family };
        let client = vec![
            Load::Address(self.family, Side::Source),
            self.frontend(),
            Load::Protocol,
            Load::Port,
        ];

        let clients = set(Role::Clients);
        let eligible = set(if self.policy == Local::Yes { Role::KeptLocal } else { Role::Kept });
        let dnat = Statement::Translate(self.family, self.numbered(Load::Noted), eligible);
        let remember = Statement::Remember(client.clone(), clients, seconds);

        vec![
            vec![Statement::Note(client.clone(), clients), remember.clone(), dnat.clone()],
            vec![Statement::Forget(client, clients)],
            vec![Statement::Note(choice, set(Role::Names)), remember],
            // If the affinity map is full, the client is served without affinity.
            vec![dnat],
        ]
    }
}

fn goto(shared: Shared) -> Statement {
    Statement::Go(Verdict::Goto(shared.to_string()))
}

impl Shared {
    /// The endpoint selection chains that this one jumps to.
    pub(crate) fn sends_to(self) -> Vec<Self> {
        match self {
            Self::Pick(_) => Vec::new(),
            Self::Outside(pick) => vec![Self::Pick(pick)],
            Self::OutsideLocal(pick, 0) => vec![Self::Pick(pick)],
            Self::OutsideLocal(pick, here) => {
                let local = Pick { policy: Local::Yes, count: here, ..pick };
                vec![Self::Pick(pick), Self::Pick(local)]
            }
        }
    }

    pub(crate) fn chain(self, config: &Config) -> Chain {
        let (family, rules) = match self {
            Self::Pick(pick) => (pick.family, pick.rules()),
            Self::Outside(pick) => {
                let rules = [PUBLISH, Statement::Mark(MASQUERADE), goto(Self::Pick(pick))];
                (pick.family, vec![rules.into()])
            }
            Self::OutsideLocal(pick, here) => (pick.family, outside_local(pick, here, config)),
        };
        chain(self.to_string(), family, rules)
    }

    /// The verdict that jumps to this chain.
    pub(crate) fn value(self) -> Value {
        Value::Verdict(Verdict::Goto(self.to_string()))
    }
}

/// Policy Local does not apply to Pods and the node itself. Other clients keep their source address
/// and stay on this node.
fn outside_local(pick: Pick, local_endpoints: u32, config: &Config) -> Vec<Rule> {
    let cluster = goto(Shared::Pick(pick));
    let from_pods = config
        .cidrs(pick.family)
        .map(|cidr| vec![Statement::Range(Side::Source, Sense::Is, cidr), cluster.clone()]);
    let from_node = Statement::LocalAddress(pick.family, Side::Source);

    let mut rules: Vec<Rule> = [vec![PUBLISH]].into_iter().chain(from_pods).collect();
    rules.push(vec![from_node.clone(), Statement::Mark(MASQUERADE)]);
    rules.push(vec![from_node, cluster]);

    if local_endpoints > 0 {
        let local = Pick { policy: Local::Yes, count: local_endpoints, ..pick };
        rules.push(vec![goto(Shared::Pick(local))]);
    }
    rules
}

/// The verdict for a Service without endpoints.
pub(crate) fn refused() -> Value {
    Value::Verdict(Verdict::Goto(REJECT.to_string()))
}

/// The unspecified address of a family. In keys it is a wildcard for the node's addresses.
pub(crate) fn any_address(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::UNSPECIFIED.into(),
        Family::V6 => Ipv6Addr::UNSPECIFIED.into(),
    }
}

fn range(first: impl Into<IpAddr>, prefix: u8) -> Cidr {
    Cidr::new(first.into(), prefix).expect("no prefix here is longer than its address")
}

pub(crate) fn loopback(family: Family) -> Cidr {
    match family {
        Family::V4 => range([127, 0, 0, 0], 8),
        Family::V6 => range(Ipv6Addr::LOCALHOST, 128),
    }
}

fn multicast(family: Family) -> Cidr {
    match family {
        Family::V4 => range([224, 0, 0, 0], 4),
        Family::V6 => range([0xff00, 0, 0, 0, 0, 0, 0, 0_u16], 8),
    }
}

/// The shared context of one address family's chains.
struct Frame<'a> {
    config: &'a Config,
    family: Family,
}

/// A base chain, in packet order: name, purpose, hook, priority, whether it sees only new
/// connections, and the per-family chains that it jumps to.
type HookRow = (&'static str, Purpose, Hook, i32, bool, &'static [&'static str]);

const HOOKS: [HookRow; 8] = [
    ("filter-prerouting", Purpose::Filter, Hook::Prerouting, -110, true, &["loopback", "firewall"]),
    ("filter-output-first", Purpose::Filter, Hook::Output, -110, true, &["firewall"]),
    ("nat-prerouting", Purpose::Nat, Hook::Prerouting, -100, false, &["services"]),
    ("nat-output", Purpose::Nat, Hook::Output, -100, false, &["services"]),
    ("filter-input", Purpose::Filter, Hook::Input, 0, true, &["no-node-port", "no-endpoint"]),
    ("filter-forward", Purpose::Filter, Hook::Forward, 0, true, &["no-endpoint", "no-port"]),
    ("filter-output", Purpose::Filter, Hook::Output, 0, true, &["no-endpoint", "no-port"]),
    ("nat-postrouting", Purpose::Nat, Hook::Postrouting, 100, false, &["masquerade"]),
];

/// A chain for one address family. Every rule matches the family again, because `nft` needs that to
/// print its addresses.
fn chain(name: String, family: Family, rules: Vec<Rule>) -> Chain {
    let with_family = |mut rule: Rule| {
        rule.insert(0, Statement::Family(family));
        rule
    };
    Chain { name, base: None, rules: rules.into_iter().map(with_family).collect() }
}

/// The static chains, each after the chains that it jumps to.
pub(crate) fn frame(config: &Config) -> Vec<Chain> {
    let refuse = vec![vec![Statement::Reset], vec![Statement::Reject]];
    let mut chains = vec![Chain { name: REJECT.to_string(), base: None, rules: refuse }];

    for family in Family::ALL {
        let frame = Frame { config, family };
        let family_chains: [(&str, Vec<Rule>); 7] = [
            ("loopback", frame.loopback()),
            ("firewall", frame.firewall()),
            ("services", frame.services()),
            ("no-node-port", frame.no_node_port()),
            ("no-endpoint", vec![vec![frame.dispatch(Role::NoEndpoints)]]),
            ("no-port", frame.no_port()),
            ("masquerade", frame.masquerade()),
        ];
        let named = family_chains.map(|(name, rules)| chain(frame.name(name), family, rules));
        chains.extend(named);
    }

    for (name, purpose, hook, priority, only_new, targets) in HOOKS.iter() {
        let base = Some((*purpose, *hook, *priority));
        chains.push(Chain {
            name: (*name).to_string(),
            base,
            rules: hook_rules(*only_new, targets),
        });
    }
    chains
}

fn hook_rules(only_new: bool, to: &[&str]) -> Vec<Rule> {
    let rule = |name: &&str, family: Family| {
        let jump = Verdict::Jump(format!("{name}-{}", digit(family)));
        let mut rule = vec![Statement::Family(family), Statement::Go(jump)];
        if only_new {
            rule.insert(0, Statement::NewConnection);
        }
        rule
    };
    Family::ALL.into_iter().flat_map(|family| to.iter().map(move |to| rule(to, family))).collect()
}

impl Frame<'_> {
    fn name(&self, name: &str) -> String {
        format!("{name}-{}", digit(self.family))
    }

    fn set(&self, role: Role) -> Set {
        Set { role, family: self.family }
    }

    fn address(&self, side: Side) -> Load {
        Load::Address(self.family, side)
    }

    fn member(&self, side: Side, sense: Sense, role: Role) -> Statement {
        Statement::Member(vec![self.address(side)], sense, self.set(role))
    }

    /// The lookup key of a Service port: destination address, protocol and port.
    fn to(&self) -> Vec<Load> {
        vec![self.address(Side::Destination), Load::Protocol, Load::Port]
    }

    fn dispatch(&self, role: Role) -> Statement {
        Statement::Dispatch(self.to(), self.set(role))
    }

    /// The lookup key of a port on any of the node's addresses.
    fn to_node(&self) -> Vec<Load> {
        vec![Load::AnyAddress(self.family), Load::Protocol, Load::Port]
    }

    fn dispatch_node(&self, role: Role) -> Statement {
        Statement::Dispatch(self.to_node(), self.set(role))
    }

    fn outside_cluster(&self, side: Side) -> impl Iterator<Item = Statement> {
        self.config.cidrs(self.family).map(move |c| Statement::Range(side, Sense::IsNot, c))
    }

    /// Drops external packets to loopback addresses, which CNI plugins with host ports let in
    /// through `route_localnet`.
    fn loopback(&self) -> Vec<Rule> {
        let to_loopback = Statement::Range(Side::Destination, Sense::Is, loopback(self.family));
        vec![vec![Statement::FromOutside, to_loopback, Statement::Go(Verdict::Drop)]]
    }

    /// Applies source ranges to load balancer addresses, and to node ports. Those stay open to the
    /// cluster's Pods and nodes.
    fn firewall(&self) -> Vec<Rule> {
        let guarded = |to: Vec<Load>| Statement::Member(to, Sense::Is, self.set(Role::Firewall));
        let stranger = |mut key: Vec<Load>| {
            key.push(self.address(Side::Source));
            Statement::Member(key, Sense::IsNot, self.set(Role::Sources))
        };
        let drop = Statement::Go(Verdict::Drop);
        let from_node = Statement::LocalAddress(self.family, Side::Source);
        let mut rules = vec![
            vec![guarded(self.to()), stranger(self.to()), drop.clone()],
            vec![guarded(self.to_node()), from_node, Statement::Go(Verdict::Return)],
        ];

        let mut from_outside = vec![guarded(self.to_node()), stranger(self.to_node())];
        from_outside.extend(self.outside_cluster(Side::Source));
        from_outside.push(self.member(Side::Source, Sense::IsNot, Role::NodeIps));
        rules.extend(
            self.node_port(drop).into_iter().map(|rule| [from_outside.clone(), rule].concat()),
        );
        rules
    }

    /// The chain for Service addresses. External clients of a cluster IP are masqueraded, because
    /// the endpoint may be on another node.
    fn services(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        let outside: Vec<Statement> = self.outside_cluster(Side::Source).collect();
        if !outside.is_empty() {
            let mut rule = vec![self.member(Side::Destination, Sense::Is, Role::ClusterIps)];
            rule.extend(outside);
            rule.push(Statement::MarkConnection(crate::CLUSTER_IP_CONNECTION));
            rule.push(Statement::Mark(MASQUERADE));
            rules.push(rule);
        }
        rules.push(vec![self.dispatch(Role::Services)]);
        let services = self.dispatch_node(Role::Services);
        rules.extend(self.node_port(services));
        rules
    }

    /// Matches a node port on the node's addresses, or on the configured ones.
    fn node_port(&self, action: Statement) -> Vec<Rule> {
        let not_loopback = Statement::Range(Side::Destination, Sense::IsNot, loopback(self.family));
        let to_node = [Statement::LocalAddress(self.family, Side::Destination), not_loopback];
        let rule_for = |range: Option<Cidr>| {
            let range = range.map(|cidr| Statement::Range(Side::Destination, Sense::Is, cidr));
            to_node.iter().cloned().chain(range).chain([action.clone()]).collect()
        };

        let ranges = &self.config.node_port_addresses;
        if ranges.is_empty() {
            return vec![rule_for(None)];
        }
        let ranges = ranges.iter().filter(|cidr| cidr.family() == self.family);
        ranges.map(|cidr| rule_for(Some(*cidr))).collect()
    }

    fn no_node_port(&self) -> Vec<Rule> {
        self.node_port(self.dispatch_node(Role::NoEndpoints))
    }

    /// Rejects packets to a cluster IP on a port that its Service does not have.
    fn no_port(&self) -> Vec<Rule> {
        let cluster_ip = self.member(Side::Destination, Sense::Is, Role::ClusterIps);
        vec![vec![cluster_ip, Statement::Go(Verdict::Goto(REJECT.to_string()))]]
    }

    fn masquerade(&self) -> Vec<Rule> {
        let marked = vec![
            Statement::Marked(MASQUERADE),
            Statement::Unmark(MASQUERADE),
            Statement::Masquerade,
        ];

        let hairpin_key = vec![
            self.address(Side::Source),
            self.address(Side::Destination),
            Load::Protocol,
            Load::Port,
        ];
        let hairpin = vec![
            Statement::Translated,
            Statement::Member(hairpin_key, Sense::Is, self.set(Role::Hairpin)),
            Statement::Masquerade,
        ];

        let egress = self.config.cidrs(self.family).map(|cidr| self.egress(cidr));
        let nodes = self.config.local_node_cidrs.iter().filter(|it| it.family() == self.family);
        let node_egress = nodes.map(|nodes| {
            let leaves = Statement::Range(Side::Destination, Sense::IsNot, *nodes);
            [leaves].into_iter().chain(self.egress(*nodes)).collect()
        });

        [marked, hairpin].into_iter().chain(egress).chain(node_egress).collect()
    }

    /// Masquerades traffic from a range that leaves the cluster.
    fn egress(&self, from: Cidr) -> Rule {
        let mut rule = vec![Statement::Range(Side::Source, Sense::Is, from)];
        rule.extend(self.outside_cluster(Side::Destination));
        let multicast = multicast(self.family);
        rule.push(Statement::Range(Side::Destination, Sense::IsNot, multicast));
        rule.push(self.member(Side::Destination, Sense::IsNot, Role::NodeIps));
        rule.push(Statement::Masquerade);
        rule
    }
}

/// These shared chains and their jump targets, with targets first.
pub(crate) fn with_targets(shared: impl IntoIterator<Item = Shared>) -> BTreeSet<Shared> {
    // nftables needs a chain to exist before a rule jumps to it. All jump targets are `Pick`
    // chains, which sort first.
    shared.into_iter().flat_map(|one| one.sends_to().into_iter().chain([one])).collect()
}
