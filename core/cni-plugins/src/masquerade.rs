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
    let rules = |ip: &IpNet| {
        let family = Family::of(ip.address);
        let groups = if family == Family::V4 { "224.0.0.0/4" } else { "ff00::/8" };
        let groups = groups.parse().expect("it is written so");
        let near = Match::Destination(Sense::Is, *ip);
        let far = Match::Destination(Sense::IsNot, groups);
        let chain = |name: &str, rules: Vec<Rule>| {
            let place = Place::Last;
            Chain { family, table: Table::Nat, name: name.into(), place, rules }
        };
        let own = Vec::from([
            Rule::new([near, comment.clone()], Target::Accept),
            Rule::new([far, comment.clone()], Target::Masquerade),
        ]);
        let from = Match::Source(Sense::Is, IpNet::host(ip.address));
        let entry = Rule::new([from, comment.clone()], Target::Jump(name.clone()));
        [chain(&name, own), chain("POSTROUTING", Vec::from([entry]))]
    };
    ips.iter().flat_map(rules).collect()
}
