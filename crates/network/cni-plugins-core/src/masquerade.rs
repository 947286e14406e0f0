//! `ipMasq`: masquerades traffic that leaves the Pod network.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ip::Family;

use crate::IpNet;
use crate::rules::{Chain, Match, Place, Rule, Sense, Table, Target, chain_name};

/// The chain of a container.
pub fn masquerade_chain(network: &str, container: &str) -> String {
    chain_name("", network, container)
}

/// The rules for a container's addresses.
pub fn masquerade(ips: &[IpNet], network: &str, container: &str) -> Vec<Chain> {
    let name = masquerade_chain(network, container);
    let comment = Match::Comment(format!("name: {network:?} id: {container:?}"));
    ips.iter().flat_map(|ip| address_chains(*ip, &name, &comment)).collect()
}

/// The container's chain `name` for one address, and the rule that jumps to it.
fn address_chains(ip: IpNet, name: &str, comment: &Match) -> [Chain; 2] {
    let family = Family::of(ip.address);
    let multicast = if family == Family::V4 { "224.0.0.0/4" } else { "ff00::/8" };
    let multicast = multicast.parse().expect("it is written so");

    let to_subnet = Match::Destination(Sense::Is, ip);
    let to_unicast = Match::Destination(Sense::IsNot, multicast);
    let rules = Vec::from([
        Rule::new([to_subnet, comment.clone()], Target::Accept),
        Rule::new([to_unicast, comment.clone()], Target::Masquerade),
    ]);

    let from_container = Match::Source(Sense::Is, IpNet::host(ip.address));
    let entry = Rule::new([from_container, comment.clone()], Target::Jump(name.into()));

    let chain = |name: &str, rules: Vec<Rule>| Chain {
        family,
        table: Table::Nat,
        name: name.into(),
        place: Place::Last,
        rules,
    };
    [chain(name, rules), chain("POSTROUTING", Vec::from([entry]))]
}
