//! Anti-spoofing: the nftables table that drops Pod packets with a forged source address.
//!
//! Network policies identify Pods by address. `rp_filter` cannot guarantee that: it is for IPv4
//! only, and systemd overwrites it on every new link with whatever the machine is configured to.

use alloc::format;
use alloc::string::ToString;
use alloc::vec;
use alloc::vec::Vec;

use knarr_api_core::ip::{Cidr, Family};

use crate::chains::any_address;
use crate::nft::{Chain, Hook, Purpose, Sense, Side, Statement, Verdict};
use crate::rules::Delta;

/// Runs before conntrack, so that a forged packet cannot change another Pod's connection.
const PRIORITY: i32 = -300;
/// The name suffixes of links to other nodes, which are exempt because their routes may be
/// asymmetric. Pod links have the same prefix, followed by hexadecimal digits.
const NODE_LINKS: [&str; 4] = ["br", "n", "vx", "wg"];

/// The whole table of a node whose links' names begin with `links`.
pub fn source_rules(links: &str) -> Delta {
    let mut rules = Vec::new();
    for suffix in NODE_LINKS {
        let from_node_link = Statement::FromLinks(format!("{links}{suffix}"));
        rules.push(vec![from_node_link, Statement::Go(Verdict::Return)]);
    }

    // Duplicate address detection is sent from the unspecified address.
    let unspecified = Cidr::new(any_address(Family::V6), 128).expect("128 bits are an address");
    for family in Family::ALL {
        let mut drop_forged = vec![Statement::Family(family)];
        if family == Family::V6 {
            drop_forged.push(Statement::Range(Side::Source, Sense::IsNot, unspecified));
        }
        drop_forged.extend([Statement::NoWayBack, Statement::Go(Verdict::Drop)]);
        rules.push(drop_forged);
    }
    let check = Chain { name: "check-source".to_string(), base: None, rules };

    let enter = Statement::Go(Verdict::Goto(check.name.clone()));
    let prerouting = Chain {
        name: "prerouting".to_string(),
        base: Some((Purpose::Filter, Hook::Prerouting, PRIORITY)),
        rules: vec![vec![Statement::FromLinks(links.to_string()), enter]],
    };
    Delta { remove: Vec::new(), chains: vec![check, prerouting], add: Vec::new() }
}
