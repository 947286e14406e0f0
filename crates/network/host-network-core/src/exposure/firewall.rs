//! The verdict of a host's firewall for each new connection to a local address.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt::{self, Display};
use core::net::IpAddr;

use knarr_api_core::ip::{self, Family};
use knarr_kube_proxy_core::Protocol;
use serde::{Deserialize, Serialize};

use super::flatten::flatten;
use super::ranges::{PROTOCOLS, Ranges, Region, port_number};
use super::ruleset::{LinkPattern, Ruleset};

/// A port and its protocol, written as `80/tcp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// Its number.
    pub number: u16,
    /// Its protocol.
    pub protocol: Protocol,
}

impl Port {
    /// The reverse of its `Display`.
    pub fn parse(text: &str) -> Option<Self> {
        let (number, name) = text.split_once('/')?;
        let protocol = PROTOCOLS.into_iter().find(|it| it.name() == name)?;
        Some(Self { number: number.parse().ok()?, protocol })
    }

    pub(super) fn as_number(self) -> u128 {
        port_number(self.protocol, self.number)
    }
}

impl Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.protocol.name())
    }
}

/// A new connection from another machine.
#[derive(Clone, Copy, Debug)]
pub struct Connection<'a> {
    /// The interface on which it arrives.
    pub link: &'a str,
    /// The client. `None` stands for those that no rule names.
    pub source: Option<IpAddr>,
    /// The address that it connects to.
    pub destination: IpAddr,
    /// The port that it connects to.
    pub port: Port,
}

/// The program with which an administrator changes a chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tool {
    /// `ufw`.
    Ufw,
    /// `firewall-cmd`.
    Firewalld,
    /// `iptables` or `ip6tables`.
    Iptables {
        /// `nft` or `legacy`.
        variant: String,
        /// Such as `filter`.
        table: String,
    },
    /// `nft`.
    Nftables {
        /// Such as `inet`.
        family: String,
        /// The table's name.
        table: String,
    },
    /// The chain's rules are unknown.
    Unreadable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Verdict {
    Accept,
    Drop,
    Reject,
}

/// The verdict for a region, and the rule that it comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub region: Region,
    pub verdict: Verdict,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub chain: String,
    /// Empty for a chain's policy.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub rule: String,
    /// Whether the rule, or a jump to it, has an unknown condition.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_assumed: bool,
}

impl Entry {
    /// Only a rule that blocks is ever named, so the others leave their origin out.
    pub(super) fn new(region: Region, verdict: Verdict, chain: &str, rule: String) -> Self {
        let (chain, rule) = match verdict {
            Verdict::Accept => Default::default(),
            Verdict::Drop | Verdict::Reject => (chain.into(), rule),
        };
        Self { region, verdict, chain, rule, is_assumed: false }
    }

    pub(super) fn blocks(&self) -> bool {
        self.verdict != Verdict::Accept
    }

    pub(super) fn has_port(&self, port: Port) -> bool {
        self.region.ports.as_ref().is_none_or(|it| it.contains(port.as_number()))
    }

    /// Whether it has the port, and not its whole protocol.
    pub(super) fn names(&self, port: Port) -> bool {
        let protocol = Ranges::all_ports().in_protocols([port.protocol]);
        let is_selective = |ports: &Ranges| !protocol.without(ports).is_empty();
        self.has_port(port) && self.region.ports.as_ref().is_some_and(is_selective)
    }

    fn matches(&self, connection: &Connection<'_>) -> bool {
        let has = |ranges: &Option<Ranges>, address| {
            ranges.as_ref().is_none_or(|it| it.contains(ip::number(address)))
        };
        let has_source = match connection.source {
            Some(source) => has(&self.region.sources, source),
            None => self.region.has_most_sources(Family::of(connection.destination)),
        };
        has_source
            && has(&self.region.destinations, connection.destination)
            && self.has_port(connection.port)
    }
}

/// One base chain, for one IP family.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Filter {
    pub tool: Tool,
    is_ipv6: bool,
    pub base: String,
    /// The entries for each kind of interface, the most specific first. The last has all others.
    pub links: Vec<(LinkPattern, Vec<Entry>)>,
}

impl Filter {
    fn new(ruleset: &Ruleset) -> Self {
        let mut links: Vec<(LinkPattern, Vec<Entry>)> = Vec::new();
        for link in link_patterns(ruleset) {
            let entries = match flatten(ruleset, &link) {
                Ok(entries) => entries,
                Err(error) => {
                    let (chain, cause) = (format!("chain {}", ruleset.base), error.to_string());
                    return Self::new(&Ruleset::unreadable(ruleset.family, &chain, &cause));
                }
            };

            let inherited = links.iter().find(|(pattern, _)| pattern.covers(&link));
            if inherited.is_none_or(|(_, inherited)| *inherited != entries) {
                links.insert(0, (link, entries));
            }
        }

        let is_ipv6 = ruleset.family == Family::V6;
        Self { tool: ruleset.tool.clone(), is_ipv6, base: ruleset.base.clone(), links }
    }

    pub(super) fn family(&self) -> Family {
        if self.is_ipv6 { Family::V6 } else { Family::V4 }
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.links.iter().flat_map(|(_, entries)| entries)
    }
}

/// The patterns that tell a ruleset's interfaces apart, each before those that it covers.
fn link_patterns(ruleset: &Ruleset) -> Vec<LinkPattern> {
    let conditions = ruleset.chains.values().flatten().flat_map(|rule| &rule.links);
    let mut patterns = BTreeSet::from_iter(conditions.flat_map(|(_, it)| it.iter().cloned()));
    patterns.insert(LinkPattern::Prefix(String::new()));

    // Names sort before prefixes, and a prefix before its extensions.
    let (names, prefixes): (Vec<_>, Vec<_>) =
        patterns.into_iter().partition(|it| matches!(it, LinkPattern::Name(_)));
    [prefixes, names].concat()
}

/// The input rules of a host. A connection must pass each filter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Firewall(pub(super) Vec<Filter>);

impl Firewall {
    /// Leaves out the rulesets that block nothing, such as Docker's.
    pub fn new<'a>(rulesets: impl IntoIterator<Item = &'a Ruleset>) -> Self {
        let filters = rulesets.into_iter().map(Filter::new);
        Self(filters.filter(|filter| filter.entries().any(Entry::blocks)).collect())
    }

    /// Stands for rules that have not been read yet, and admits no connection.
    pub fn unread() -> Self {
        let cause = "the node is still starting";
        Self::new(&Family::ALL.map(|it| Ruleset::unreadable(it, "the host's firewall", cause)))
    }

    /// Whether it admits every connection.
    pub fn is_open(&self) -> bool {
        self.0.is_empty()
    }

    /// The rule that blocks a connection, if one does.
    pub fn block(&self, connection: &Connection<'_>) -> Option<Block<'_>> {
        let link = LinkPattern::Name(connection.link.into());
        let mut filters =
            self.0.iter().filter(|it| it.family() == Family::of(connection.destination));

        filters.find_map(|filter| {
            let (_, entries) = filter.links.iter().find(|(pattern, _)| pattern.covers(&link))?;
            let entry = entries.iter().find(|entry| entry.matches(connection))?;
            entry.blocks().then_some(Block { filter, entry })
        })
    }

    /// Whether a rule accepts this port in particular, if only from some clients or interfaces.
    pub fn has_exception(&self, port: Port) -> bool {
        self.0.iter().flat_map(Filter::entries).any(|it| !it.blocks() && it.names(port))
    }

    /// The rules that block because they could not be read or evaluated.
    pub fn guesses(&self) -> impl Iterator<Item = Block<'_>> {
        let blocks = self.0.iter().flat_map(|filter| {
            filter.entries().filter(|it| it.blocks()).map(move |entry| Block { filter, entry })
        });
        blocks.filter(|it| it.entry.is_assumed || it.filter.tool == Tool::Unreadable)
    }
}

/// A rule that blocks a connection.
#[derive(Clone, Copy, Debug)]
pub struct Block<'a> {
    pub(super) filter: &'a Filter,
    pub(super) entry: &'a Entry,
}

/// Names the rule.
impl Display for Block<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Entry { chain, rule, is_assumed, .. } = self.entry;
        let owner = match &self.filter.tool {
            Tool::Ufw => "ufw".into(),
            Tool::Firewalld => "firewalld".into(),
            Tool::Iptables { .. } => "iptables".into(),
            Tool::Nftables { family, table } => format!("nftables table {family} {table}"),
            Tool::Unreadable => {
                return write!(f, "{chain}, whose rules knarr cannot read: {rule}");
            }
        };

        if rule.is_empty() {
            return write!(f, "the default policy of chain {chain} of {owner}");
        }
        write!(f, "the rule `{rule}` in chain {chain} of {owner}")?;
        if *is_assumed {
            f.write_str(", which knarr cannot evaluate and assumes to match")?;
        }
        Ok(())
    }
}

impl Block<'_> {
    /// The command that admits a client, or all clients, to a port.
    pub fn allow_command(&self, source: Option<IpAddr>, port: Port) -> Option<String> {
        let (number, protocol) = (port.number, port.protocol.name());
        let is_ipv6 = self.filter.is_ipv6;
        let from = |words: &str| source.map(|it| format!(" {words} {it}")).unwrap_or_default();
        let base = shell_word(&self.filter.base);

        let iptables = |suffix: String| {
            let program = if is_ipv6 { "ip6tables" } else { "iptables" };
            format!(
                "{program}{suffix} -I {base}{} -p {protocol} --dport {number} -j ACCEPT",
                from("-s")
            )
        };

        Some(match &self.filter.tool {
            // Another program, such as fail2ban, has its chain before those of ufw.
            Tool::Ufw if !self.entry.rule.is_empty() && !self.entry.chain.starts_with("ufw") => {
                iptables(String::new())
            }
            Tool::Ufw => {
                // A rule for the same port alone is replaced. Any other has to be overtaken.
                let only_port = Ranges::from_iter([(port.as_number(), port.as_number())]);
                let same_rule = Region { ports: Some(only_port), ..Region::default() };
                let is_replaced = source.is_none() && self.entry.region == same_rule;
                let is_overtaken = self.entry.chain.ends_with("-user-input") && !is_replaced;
                let verb = if is_overtaken { "prepend allow" } else { "allow" };
                match source {
                    Some(it) => {
                        format!("ufw {verb} from {it} to any port {number} proto {protocol}")
                    }
                    None => format!("ufw {verb} {port}"),
                }
            }
            Tool::Firewalld => {
                let command = format!("firewall-cmd {}", self.firewalld_change(source, port));
                format!("{command} && {command} --permanent")
            }
            Tool::Iptables { variant, table } => {
                iptables(format!("-{} -t {}", shell_word(variant), shell_word(table)))
            }
            Tool::Nftables { family, table } => format!(
                "nft insert rule {} {} {base}{} {protocol} dport {number} accept",
                shell_word(family),
                shell_word(table),
                from(if is_ipv6 { "ip6 saddr" } else { "ip saddr" }),
            ),
            Tool::Unreadable => return None,
        })
    }

    /// The chains of a zone are `filter_IN_ZONE`, and that name with a suffix for its rich rules.
    fn firewalld_change(&self, source: Option<IpAddr>, port: Port) -> String {
        let chain = self.entry.chain.strip_prefix("filter_IN_");
        let before_ports =
            chain.and_then(|it| it.strip_suffix("_pre").or(it.strip_suffix("_deny")));
        let zone = before_ports.or(chain.map(|it| it.strip_suffix("_post").unwrap_or(it)));
        // From 2.0 on, a zone's last rule is in a shared chain, and names the zone's interface.
        let link = self.entry.rule.strip_prefix("iifname \"").and_then(|it| it.split('"').next());
        let of_link = |it| format!("$(firewall-cmd --get-zone-of-interface {})", shell_word(it));
        let zone = zone.map(shell_word).or(link.map(of_link));
        let zone = zone.map(|it| format!("--zone {it} ")).unwrap_or_default();

        if source.is_none() && before_ports.is_none() {
            return format!("{zone}--add-port {port}");
        }

        let family = if self.filter.is_ipv6 { "ipv6" } else { "ipv4" };
        let from = source.map(|it| format!(" family={family} source address={it}"));
        format!(
            "{zone}--add-rich-rule 'rule priority=-32768{} port port={} protocol={} accept'",
            from.unwrap_or_default(),
            port.number,
            port.protocol.name()
        )
    }
}

/// A node reports these names, and an administrator pastes them into a shell.
fn shell_word(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric() && !"-_./".contains(c), "_")
}
