//! The `portmap` plugin: forwards host ports to a container.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::Family;
use serde::Deserialize;

use crate::IpNet;
use crate::call::{Call, Failure};
use crate::result::{Success, nullable};
use crate::rules::{Chain, Match, Place, Rule, Sense, Table, Target, chain_name};

const ENTRY: &str = "CNI-HOSTPORT-DNAT";
const SET_MARK: &str = "CNI-HOSTPORT-SETMARK";
const MASQUERADE: &str = "CNI-HOSTPORT-MASQ";
const DEFAULT_MARK_BIT: u32 = 13;
/// The port limit of `-m multiport`.
const MAX_PORTS: usize = 15;

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mapping {
    host_port: i32,
    container_port: i32,
    protocol: String,
    #[serde(rename = "hostIP", default)]
    host_ip: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Runtime {
    #[serde(deserialize_with = "nullable")]
    port_mappings: Vec<Mapping>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Config {
    snat: Option<bool>,
    #[serde(default)]
    masq_all: bool,
    mark_masq_bit: Option<u32>,
    external_set_mark_chain: Option<String>,
    backend: Option<String>,
    #[serde(rename = "conditionsV4", default, deserialize_with = "nullable")]
    conditions_v4: Vec<String>,
    #[serde(rename = "conditionsV6", default, deserialize_with = "nullable")]
    conditions_v6: Vec<String>,
    #[serde(default, deserialize_with = "nullable")]
    runtime_config: Runtime,
}

/// The configuration of a `portmap` call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortMap {
    /// The rules.
    pub chains: Vec<Chain>,
    /// The container's IPv4 address, if connections from the host itself must reach it.
    pub local: Option<IpAddr>,
    /// The UDP host ports, whose stale conntrack entries must be deleted.
    pub udp: Vec<u16>,
}

/// The chains of a container: of both families, if they are there.
pub fn port_map_chains(network: &str, container: &str) -> [String; 2] {
    // Versions before 0.8 also made the second chain.
    ["DN-", "SN-"].map(|kind| chain_name(kind, network, container))
}

/// Parses a `portmap` call. Without port mappings there is nothing to do.
///
/// # Errors
/// A mapping is invalid, or the configuration needs the `iptables` or `nft` program.
pub fn port_map(call: &Call, previous: &Success) -> Result<Option<PortMap>, Failure> {
    let config: Config = call.decode()?;
    let mappings = &config.runtime_config.port_mappings;
    config.validate()?;
    if mappings.is_empty() {
        return Ok(None);
    }

    let mut planned = PortMap { chains: Vec::new(), local: None, udp: Vec::new() };
    for family in Family::ALL {
        if let Some(ip) = address(call, previous, family) {
            planned.chains.extend(chains(call, &config, ip)?);
            if family == Family::V4 && config.snat != Some(false) {
                planned.local = Some(ip.address);
            }
        }
    }

    let udp = mappings.iter().filter(|mapping| mapping.protocol.eq_ignore_ascii_case("udp"));
    planned.udp = udp.filter_map(|mapping| valid_port(mapping.host_port)).collect();
    Ok(Some(planned))
}

impl Config {
    fn validate(&self) -> Result<(), Failure> {
        if self.mark_masq_bit.is_some() && self.external_set_mark_chain.is_some() {
            return Err("Cannot specify externalSetMarkChain and markMasqBit".into());
        }
        if self.mark_masq_bit.is_some_and(|bit| bit > 31) {
            return Err("MasqMarkBit must be between 0 and 31".into());
        }

        match self.backend.as_deref() {
            None | Some("iptables") => {}
            Some("nftables") => {
                let message = "backend \"nftables\" is not supported: only iptables is";
                return Err(Failure::new(Failure::UNSUPPORTED, message));
            }
            Some(other) => return Err(format!("unrecognized backend {other:?}").into()),
        }

        for Mapping { host_port, container_port, .. } in &self.runtime_config.port_mappings {
            if valid_port(*container_port).is_none() {
                return Err(format!("Invalid container port number: {container_port}").into());
            }
            if valid_port(*host_port).is_none() {
                return Err(format!("Invalid host port number: {host_port}").into());
            }
        }
        Ok(())
    }
}

fn valid_port(port: i32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| *port > 0)
}

/// The container's first address of a family.
fn address(call: &Call, previous: &Success, family: Family) -> Option<IpNet> {
    let inside = |at: usize| {
        let link = previous.interfaces.get(at);
        link.is_none_or(|link| link.name == call.interface && !link.sandbox.is_empty())
    };
    let mut ips = previous.ips.iter().filter(|ip| ip.interface.is_none_or(inside));
    ips.find(|ip| Family::of(ip.address.address) == family).map(|ip| ip.address)
}

fn protocol(name: &str) -> Result<u8, Failure> {
    match &*name.to_lowercase() {
        "tcp" => Ok(6),
        "udp" => Ok(17),
        "sctp" => Ok(132),
        _ => Err(format!("unknown protocol {name:?}").into()),
    }
}

/// Parses `iptables` match arguments for addresses and links.
fn conditions(arguments: &[String]) -> Result<Vec<Match>, Failure> {
    let mut matches = Vec::new();
    let mut words = arguments.iter().map(|word| &**word);

    while let Some(word) = words.next() {
        let (sense, option) = match word {
            "!" => (Sense::IsNot, words.next().unwrap_or_default()),
            option => (Sense::Is, option),
        };
        let value = words.next().unwrap_or_default();

        let net = || value.parse().or_else(|_| knarr_api_core::ip::parse(value).map(IpNet::host));
        let condition = match option {
            "-i" | "--in-interface" => Some(Match::In(sense, value.into())),
            "-o" | "--out-interface" => Some(Match::Out(sense, value.into())),
            "-s" | "--source" => net().ok().map(|net| Match::Source(sense, net)),
            "-d" | "--destination" => net().ok().map(|net| Match::Destination(sense, net)),
            _ => None,
        };
        let Some(condition) = condition else {
            let message = format!("unsupported condition: {option} {value}");
            return Err(Failure::new(Failure::UNSUPPORTED, message));
        };
        matches.push(condition);
    }
    Ok(matches)
}

/// The rules of one family.
fn chains(call: &Call, config: &Config, ip: IpNet) -> Result<Vec<Chain>, Failure> {
    let family = Family::of(ip.address);
    let chain = |name: &str, place, rules: Vec<Rule>| Chain {
        family,
        table: Table::Nat,
        name: name.into(),
        place,
        rules,
    };
    let dnat_chain = chain_name("DN-", &call.network, &call.container);
    let jump = |to: &str| Target::Jump(to.into());

    let mut chains = Vec::new();
    if config.snat != Some(false) && config.external_set_mark_chain.is_none() {
        let bits = 1 << config.mark_masq_bit.unwrap_or(DEFAULT_MARK_BIT);
        let comment = |text: &str| Match::Comment(text.into());
        let set = Rule::new([comment("CNI portfwd masquerade mark")], Target::Mark(bits));
        let masquerade = Rule::new([Match::Mark(bits)], Target::Masquerade);
        let entry = Rule::new([comment("CNI portfwd requiring masquerade")], jump(MASQUERADE));
        chains.push(chain(SET_MARK, Place::Last, Vec::from([set])));
        chains.push(chain(MASQUERADE, Place::Last, Vec::from([masquerade])));
        chains.push(chain("POSTROUTING", Place::First, Vec::from([entry])));
    }

    for hook in ["PREROUTING", "OUTPUT"] {
        let entry = Rule::new([Match::ToLocal], jump(ENTRY));
        chains.push(chain(hook, Place::Last, Vec::from([entry])));
    }

    let mut rules = Vec::new();
    for mapping in &config.runtime_config.port_mappings {
        rules.extend(translations(config, mapping, ip)?);
    }
    chains.push(chain(&dnat_chain, Place::Last, rules));
    chains.push(chain(ENTRY, Place::Last, entries(call, config, family, &dnat_chain)?));
    Ok(chains)
}

/// The rules that jump to a container's own chain.
fn entries(
    call: &Call,
    config: &Config,
    family: Family,
    dnat_chain: &str,
) -> Result<Vec<Rule>, Failure> {
    let comment = format!("dnat name: {:?} id: {:?}", call.network, call.container);
    // iptables limits the length of a comment.
    let comment = match comment.len() {
        ..=255 => comment,
        _ => format!("{}...", &comment[..253]),
    };

    let extra_conditions =
        if family == Family::V4 { &config.conditions_v4 } else { &config.conditions_v6 };
    let extra_conditions = conditions(extra_conditions)?;

    let mut ports: BTreeMap<&str, Vec<u16>> = BTreeMap::new();
    for mapping in &config.runtime_config.port_mappings {
        let port = u16::try_from(mapping.host_port).unwrap_or_default();
        ports.entry(&mapping.protocol).or_default().push(port);
    }

    let mut rules = Vec::new();
    for (name, ports) in ports {
        for ports in ports.chunks(MAX_PORTS) {
            let mut matches = Vec::from([Match::Protocol(protocol(name)?)]);
            matches.extend(extra_conditions.iter().cloned());
            matches.extend([Match::Comment(comment.clone()), Match::Ports(ports.to_vec())]);
            rules.push(Rule { matches, target: Target::Jump(dnat_chain.into()) });
        }
    }
    Ok(rules)
}

/// The masquerading and DNAT rules of one mapping.
fn translations(config: &Config, mapping: &Mapping, ip: IpNet) -> Result<Vec<Rule>, Failure> {
    let family = Family::of(ip.address);
    let host = match &*mapping.host_ip {
        "" => None,
        text => {
            let invalid = |_| format!("invalid host IP {text:?}");
            Some(knarr_api_core::ip::parse(text).map_err(invalid)?)
        }
    };
    if host.is_some_and(|host| Family::of(host) != family) {
        return Ok(Vec::new());
    }

    let protocol = protocol(&mapping.protocol)?;
    let port = |port: i32| u16::try_from(port).unwrap_or_default();
    let rule = |from: Option<IpNet>, target: Target| {
        let mut matches = Vec::from([Match::Protocol(protocol)]);
        if let Some(from) = from {
            matches.push(Match::Source(Sense::Is, from));
        }
        if let Some(host) = host
            && !host.is_unspecified()
        {
            matches.push(Match::Destination(Sense::Is, IpNet::host(host)));
        }
        matches.push(Match::Port(port(mapping.host_port)));
        Rule { matches, target }
    };

    let mut rules = Vec::new();
    // Mark hairpin and localhost traffic, or all traffic, for masquerading.
    if config.snat != Some(false) {
        let chain = config.external_set_mark_chain.as_deref().unwrap_or(SET_MARK);
        let mark = || Target::Jump(chain.into());
        let from = if config.masq_all { IpNet::everything(family) } else { ip };
        rules.push(rule(Some(from), mark()));
        if family == Family::V4 && !config.masq_all {
            let local = IpNet::host(IpAddr::from([127, 0, 0, 1]));
            rules.push(rule(Some(local), mark()));
        }
    }

    rules.push(rule(None, Target::Translate(ip.address, port(mapping.container_port))));
    Ok(rules)
}
