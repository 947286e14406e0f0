//! The nftables table that filters new connections from machines outside the cluster.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::{self, Cidr, Family};
use knarr_kube_proxy_core::nft::{
    self, Bytes, Chain, Element, ElementKey, Hook, Load, Purpose, Rule, Sense, Side, Statement,
    Value, digit,
};
use knarr_kube_proxy_core::sets::{Role, Set};
use knarr_kube_proxy_core::{CLUSTER_IP_CONNECTION, Delta, MASQUERADE, PUBLISHED_CONNECTION};

use super::firewall::{Entry, Filter, Firewall, Verdict};
use super::ranges::{Ranges, cidr_range};
use super::ruleset::LinkPattern;

/// Before the Service table, whose rejections would tell a stranger which cluster IPs exist.
const PRIORITY: i32 = -5;
const REFUSE: &str = "refuse";

/// The clients outside the cluster that may connect to Pod addresses and cluster IPs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Routed {
    /// All of them.
    Open,
    /// Those in these ranges.
    Only(Vec<Cidr>),
}

/// All that the table depends on, except for the addresses of the cluster's machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exposure {
    /// The name prefix of the instance's links.
    pub links: String,
    /// The cluster's Pod CIDRs.
    pub pod_cidrs: Vec<Cidr>,
    /// The cluster's Service CIDRs.
    pub service_cidrs: Vec<Cidr>,
    /// The ranges of the nodes that other machines reach only through this one.
    pub local_node_cidrs: Vec<Cidr>,
    /// The rule for unpublished addresses.
    pub routed: Routed,
    /// The rules for published ports.
    pub firewall: Firewall,
}

/// The changes to a table that was loaded with the addresses `old`.
pub fn machine_changes(old: &BTreeSet<IpAddr>, new: &BTreeSet<IpAddr>) -> Delta {
    let element = |address: &IpAddr| {
        let set = Set { role: Role::NodeIps, family: Family::of(*address) };
        (ElementKey { set, key: Bytes::default().address(address) }, Value::Member)
    };
    let remove = old.difference(new).map(element).collect();
    Delta { remove, chains: Vec::new(), add: new.difference(old).map(element).collect() }
}

impl Exposure {
    /// The whole table.
    pub fn rules(&self, machines: &BTreeSet<IpAddr>) -> Delta {
        let mut table = machine_changes(&BTreeSet::new(), machines);
        let refuse = vec![vec![Statement::Reset], vec![Statement::Reject]];
        table.chains.push(Chain { name: REFUSE.into(), base: None, rules: refuse });

        let from_cluster = Statement::FromLinks(self.links.clone());
        let mut enter = vec![vec![from_cluster, Statement::Go(nft::Verdict::Return)]];
        for family in Family::ALL {
            let mut builder = Builder { family, table: &mut table, lists: BTreeMap::new() };
            let outside = builder.outside(self);
            enter.push(vec![Statement::Family(family), Statement::FromOutside, goto(outside)]);
        }
        table.chains.push(Chain { name: "new".into(), base: None, rules: enter });

        for hook in [Hook::Forward, Hook::Input] {
            table.chains.push(Chain {
                name: hook.row().1.into(),
                base: Some((Purpose::Filter, hook, PRIORITY)),
                rules: vec![vec![Statement::NewConnection, goto("new".into())]],
            });
        }
        table.add.sort();
        table
    }
}

fn goto(chain: String) -> Statement {
    Statement::Go(nft::Verdict::Goto(chain))
}

/// Adds the chains of one IP family, each after those that it jumps to.
struct Builder<'a> {
    family: Family,
    table: &'a mut Delta,
    /// The number of each list in its set.
    lists: BTreeMap<(Role, Ranges), u32>,
}

impl Builder<'_> {
    /// Adds a chain and returns its name. `nft` needs the family in a rule to print its addresses.
    fn chain(&mut self, name: &str, mut rules: Vec<Rule>) -> String {
        rules.iter_mut().for_each(|rule| rule.insert(0, Statement::Family(self.family)));
        let name = format!("{name}-{}", digit(self.family));
        self.table.chains.push(Chain { name: name.clone(), base: None, rules });
        name
    }

    fn cidrs(&self, cidrs: &[Cidr]) -> Ranges {
        cidrs.iter().filter(|it| it.family() == self.family).copied().map(cidr_range).collect()
    }

    /// Lets the cluster's own Pods and machines pass, and tells published ports from the rest.
    fn outside(&mut self, exposure: &Exposure) -> String {
        let published = goto(self.published(&exposure.firewall));
        let routed = goto(self.routed(&exposure.routed));
        let pass = Statement::Go(nft::Verdict::Return);

        let (pods, services) =
            (self.cidrs(&exposure.pod_cidrs), self.cidrs(&exposure.service_cidrs));
        let source = Load::Address(self.family, Side::Source);
        let machines = Set { role: Role::NodeIps, family: self.family };
        let to_pods = self.in_networks(Load::Address(self.family, Side::Destination), &pods);
        let to_services = self.in_networks(Load::OriginalDestination(self.family), &services);

        let nodes = self.cidrs(&exposure.local_node_cidrs);
        let to_nodes = self.in_networks(Load::Address(self.family, Side::Destination), &nodes);

        let rules = vec![
            vec![self.in_networks(source, &pods), pass.clone()],
            vec![Statement::Member(vec![source], Sense::Is, machines), pass],
            // Other programs set conntrack marks too, so that bit alone proves nothing.
            vec![
                Statement::Marked(MASQUERADE),
                Statement::ConnectionMarked(CLUSTER_IP_CONNECTION),
                routed.clone(),
            ],
            vec![to_services, routed.clone()],
            vec![
                Statement::Translated,
                Statement::ConnectionMarked(PUBLISHED_CONNECTION),
                published.clone(),
            ],
            // A host port, or a Service of another proxy.
            vec![Statement::Translated, to_pods.clone(), published.clone()],
            // The machine's firewall is also that of its other nodes.
            vec![Statement::ToLinks(format!("{}br", exposure.links)), to_nodes, published],
            vec![to_pods, routed],
        ];
        self.chain("outside", rules)
    }

    fn routed(&mut self, routed: &Routed) -> String {
        let Routed::Only(ranges) = routed else { return self.chain("routed", Vec::new()) };
        let ranges = self.cidrs(ranges);
        let is_allowed = self.in_networks(Load::Address(self.family, Side::Source), &ranges);

        let allow = vec![is_allowed, Statement::Go(nft::Verdict::Return)];
        self.chain("routed", vec![allow, vec![Statement::Go(nft::Verdict::Drop)]])
    }

    fn published(&mut self, firewall: &Firewall) -> String {
        let family = self.family;
        let filters = firewall.0.iter().enumerate().filter(|(_, it)| it.family() == family);
        let chains = filters.map(|(number, filter)| self.filter(number, filter));

        let rules = chains.map(|chain| vec![Statement::Go(nft::Verdict::Jump(chain))]).collect();
        self.chain("published", rules)
    }

    /// The chain returns if the filter accepts.
    fn filter(&mut self, number: usize, filter: &Filter) -> String {
        let mut by_link = Vec::new();
        for (index, (link, entries)) in filter.links.iter().enumerate() {
            let rules = entries.iter().flat_map(|entry| self.entry(entry)).collect();
            let enter = goto(self.chain(&format!("filter{number}-links{index}"), rules));

            by_link.push(match link {
                LinkPattern::Name(name) => vec![Statement::FromLink(name.to_string()), enter],
                LinkPattern::Prefix(prefix) if prefix.is_empty() => vec![enter],
                LinkPattern::Prefix(prefix) => {
                    vec![Statement::FromLinks(prefix.to_string()), enter]
                }
            });
        }
        self.chain(&format!("filter{number}"), by_link)
    }

    /// The kernel's time to load ranges grows with the square of their number. So single clients,
    /// of which a list of bans consists, get a rule with a hash set.
    fn entry(&mut self, Entry { region, verdict, .. }: &Entry) -> Vec<Rule> {
        let source = Load::Address(self.family, Side::Source);
        let destination = Load::OriginalDestination(self.family);

        let mut common = Vec::from_iter(region.ports.as_ref().map(|it| self.in_ports(it)));
        common.extend(region.destinations.as_ref().map(|it| self.in_networks(destination, it)));
        let verdict = match verdict {
            Verdict::Accept => Statement::Go(nft::Verdict::Return),
            Verdict::Drop => Statement::Go(nft::Verdict::Drop),
            Verdict::Reject => goto(REFUSE.into()),
        };
        let Some(sources) = &region.sources else { return vec![[common, vec![verdict]].concat()] };

        let singles = Ranges::from_iter(sources.iter().filter(|(first, last)| first == last));
        let lists = [(Role::Networks, sources.without(&singles)), (Role::Addresses, singles)];
        let rule = |(role, list): &(Role, Ranges)| {
            [common.clone(), vec![self.in_addresses(*role, source, list), verdict.clone()]].concat()
        };
        lists.iter().filter(|(_, list)| !list.is_empty()).map(rule).collect()
    }

    fn in_networks(&mut self, address: Load, ranges: &Ranges) -> Statement {
        self.in_addresses(Role::Networks, address, ranges)
    }

    fn in_addresses(&mut self, role: Role, address: Load, ranges: &Ranges) -> Statement {
        let family = self.family;
        let append = |key: Bytes, number| key.address(&ip::address(family, number));
        self.member(role, &[address], ranges, append)
    }

    fn in_ports(&mut self, ranges: &Ranges) -> Statement {
        let append = |key: Bytes, number: u128| {
            let [.., protocol, high, low] = number.to_be_bytes();
            key.protocol_number(protocol).port(u16::from_be_bytes([high, low]))
        };
        self.member(Role::PortRanges, &[Load::Protocol, Load::OriginalPort], ranges, append)
    }

    /// Matches `key` against a list of ranges. All lists share a set, each under its own number.
    fn member(
        &mut self,
        role: Role,
        key: &[Load],
        ranges: &Ranges,
        append: impl Fn(Bytes, u128) -> Bytes,
    ) -> Statement {
        let set = Set { role, family: self.family };
        let next = u32::try_from(self.lists.len()).expect("the number of entries is limited");
        let number = *self.lists.entry((role, ranges.clone())).or_insert(next);

        if number == next {
            let list = Bytes::default().index(number);
            let element = |(first, last)| -> Element {
                let value = match role {
                    Role::Addresses => Value::Member,
                    _ => Value::Until(append(list, last)),
                };
                (ElementKey { set, key: append(list, first) }, value)
            };
            self.table.add.extend(ranges.iter().map(element));
        }

        // A constant, in the one form that `nft` can list in a key.
        let list = Load::Random { count: 1, base: number };
        Statement::Member([&[list], key].concat(), Sense::Is, set)
    }
}
