//! The nftables table that keeps a node from becoming a router.
//!
//! Pods need forwarding on the node's uplinks. That alone would also let a machine on a public link
//! reach the machines on a private one.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;

use knarr_api_core::ip::{Cidr, Family};

use crate::nft::{Chain, Hook, Purpose, Sense, Side, Statement, Verdict};
use crate::rules::Delta;

/// The prefix of the chain of each uplink. Its name follows, so the table records the links.
pub const UPLINK_CHAIN: &str = "from-";
/// The prefix of the links of all instances on a machine.
const OWN_LINKS: &str = "kn";

/// The whole table. It drops the connections of `families` that arrive on `uplinks`, unless they
/// are for a Pod, a local node, a published port or the same link.
pub fn transit_rules(uplinks: &BTreeSet<String>, families: &[Family], pods: &[Cidr]) -> Delta {
    let mut allowed = vec![vec![Statement::Translated], vec![Statement::ToLinks(OWN_LINKS.into())]];
    allowed.extend(pods.iter().map(|cidr| {
        let to_pods = Statement::Range(Side::Destination, Sense::Is, *cidr);
        vec![Statement::Family(cidr.family()), to_pods]
    }));
    allowed.iter_mut().for_each(|rule| rule.push(Statement::Go(Verdict::Return)));
    let drop = |family: &Family| vec![Statement::Family(*family), Statement::Go(Verdict::Drop)];
    let rules: Vec<_> = allowed.into_iter().chain(families.iter().map(drop)).collect();

    let mut chains = Vec::new();
    let mut dispatch = Vec::new();
    for link in uplinks.iter().filter(|link| !link.starts_with(OWN_LINKS)) {
        let name = format!("{UPLINK_CHAIN}{link}");
        let enter = Statement::Go(Verdict::Goto(name.clone()));
        dispatch.push(vec![Statement::NewConnection, Statement::FromLink(link.clone()), enter]);

        // With `br_netfilter`, the hook also sees the frames that a bridge only switches.
        let bridged = vec![Statement::ToLink(link.clone()), Statement::Go(Verdict::Return)];
        let rules = [bridged].into_iter().chain(rules.clone()).collect();
        chains.push(Chain { name, base: None, rules });
    }

    let base = Some((Purpose::Filter, Hook::Forward, 0));
    chains.push(Chain { name: "forward".to_string(), base, rules: dispatch });
    Delta { chains, ..Delta::default() }
}
