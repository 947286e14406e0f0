//! A firewall's chains, in a form that is the same for `iptables` and nftables.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ip::Family;
use knarr_kube_proxy_core::Protocol;
use knarr_kube_proxy_core::nft::{Sense, Side};
use serde::{Deserialize, Serialize};

use super::firewall::{Tool, Verdict};
use super::ranges::{PROTOCOLS, Ranges, Region};

/// The source port that stands for a client's. Linux and IANA both count it as ephemeral.
pub(super) const CLIENT_PORT: u128 = 50_000;
/// The TCP flags of a first packet.
pub(super) const SYN: u64 = 2;

/// The bit of a TCP flag, by its name in either case.
pub(super) fn tcp_flag(name: &str) -> Option<u64> {
    let names = ["fin", "syn", "rst", "psh", "ack", "urg", "ecn", "cwr"];
    names.iter().position(|it| it.eq_ignore_ascii_case(name)).map(|bit| 1 << bit)
}

/// The name of an interface, or the beginning of names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum LinkPattern {
    Name(String),
    Prefix(String),
}

impl LinkPattern {
    pub(super) fn parse(text: &str, wildcard: char) -> Self {
        text.strip_suffix(wildcard).map_or(Self::Name(text.into()), |it| Self::Prefix(it.into()))
    }

    /// Whether it matches every interface that `other` does.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Name(_), _) => self == other,
            (Self::Prefix(prefix), Self::Name(name) | Self::Prefix(name)) => {
                name.starts_with(prefix)
            }
        }
    }
}

/// One condition of a rule.
#[derive(Clone, Debug)]
pub(super) enum Condition {
    /// It has this result for every connection.
    Constant(bool),
    Region(Region),
    Link(Sense, Vec<LinkPattern>),
    Unknown,
}

impl Condition {
    pub(super) fn constant(is_true: bool, sense: Sense) -> Self {
        Self::Constant(is_true == (sense == Sense::Is))
    }

    pub(super) fn address(family: Family, side: Side, sense: Sense, ranges: &Ranges) -> Self {
        Self::Region(match side {
            Side::Source => {
                let sources = select(&Ranges::all_addresses(family), sense, ranges);
                Region { sources: Some(sources), ..Region::default() }
            }
            // ufw accepts some ports for multicast, which is no decision about a published port.
            Side::Destination => {
                let destinations = select(&Ranges::unicast_addresses(family), sense, ranges);
                Region { destinations: Some(destinations), ..Region::default() }
            }
        })
    }

    /// The destination port, in any protocol.
    pub(super) fn port(sense: Sense, ports: &Ranges) -> Self {
        let ports = select(&Ranges::all_ports(), sense, ports).in_protocols(PROTOCOLS);
        Self::Region(Region { ports: Some(ports), ..Region::default() })
    }

    /// `names` are the protocols' names or numbers.
    pub(super) fn protocol(sense: Sense, names: &[impl AsRef<str>]) -> Self {
        let is_named = |protocol: &Protocol| {
            let mut names = names.iter().map(AsRef::as_ref);
            names.any(|name| name == protocol.name() || name.parse() == Ok(protocol.number()))
        };
        let protocols = PROTOCOLS.into_iter().filter(|it| is_named(it) == (sense == Sense::Is));
        let ports = Ranges::all_ports().in_protocols(protocols);
        Self::Region(Region { ports: Some(ports), ..Region::default() })
    }
}

fn select(all: &Ranges, sense: Sense, ranges: &Ranges) -> Ranges {
    if sense == Sense::Is { all.intersection(ranges) } else { all.without(ranges) }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Decide(Verdict),
    Return,
    Jump(String),
    Goto(String),
}

#[derive(Clone, Debug)]
pub(super) struct Rule {
    pub region: Region,
    pub links: Vec<(Sense, Vec<LinkPattern>)>,
    pub has_unknown_condition: bool,
    pub action: Action,
    /// As the firewall's program lists it.
    pub text: String,
}

impl Rule {
    /// `None` if no connection meets all conditions.
    pub(super) fn new(
        conditions: impl IntoIterator<Item = Condition>,
        action: Action,
        text: &str,
    ) -> Option<Self> {
        let mut rule = Self {
            region: Region::default(),
            links: Vec::new(),
            has_unknown_condition: false,
            action,
            text: text.into(),
        };

        for condition in conditions {
            match condition {
                Condition::Constant(true) => {}
                Condition::Constant(false) => return None,
                Condition::Region(region) => rule.region = rule.region.intersection(&region)?,
                Condition::Link(sense, patterns) => rule.links.push((sense, patterns)),
                Condition::Unknown => rule.has_unknown_condition = true,
            }
        }
        Some(rule)
    }

    pub(super) fn applies_to(&self, link: &LinkPattern) -> bool {
        self.links.iter().all(|(sense, patterns)| {
            patterns.iter().any(|pattern| pattern.covers(link)) == (*sense == Sense::Is)
        })
    }
}

/// A base chain on the input hook, for one IP family, with the chains that it may jump to.
#[derive(Clone, Debug)]
pub struct Ruleset {
    pub(super) tool: Tool,
    pub(super) family: Family,
    pub(super) base: String,
    pub(super) drops_by_default: bool,
    pub(super) chains: BTreeMap<String, Vec<Rule>>,
}

impl Ruleset {
    /// Stands for the table or chain `base`, whose rules are unknown, and blocks everything.
    pub fn unreadable(family: Family, base: &str, cause: &str) -> Self {
        let rule = Rule::new([], Action::Decide(Verdict::Drop), cause);
        Self {
            tool: Tool::Unreadable,
            family,
            base: base.into(),
            drops_by_default: true,
            chains: [(base.into(), Vec::from_iter(rule))].into(),
        }
    }
}
