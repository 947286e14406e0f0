//! The `firewall` plugin: accepts container traffic on a host that drops forwarded packets.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ip::Family;
use serde::Deserialize;

use crate::IpNet;
use crate::call::{Call, Failure};
use crate::result::Success;
use crate::rules::{Chain, Match, Place, Rule, Sense, Table, Target};

const FORWARD: &str = "CNI-FORWARD";
const STAGE_1: &str = "CNI-ISOLATION-STAGE-1";
const STAGE_2: &str = "CNI-ISOLATION-STAGE-2";

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Config {
    backend: String,
    iptables_admin_chain_name: String,
    ingress_policy: String,
}

fn comment(text: &str) -> Match {
    Match::Comment(text.into())
}

fn jump(to: &str) -> Target {
    Target::Jump(to.into())
}

/// The container's own rules, and the shared ones.
///
/// # Errors
/// A configuration that is not understood.
pub fn firewall(call: &Call, previous: &Success) -> Result<[Vec<Chain>; 2], Failure> {
    let config: Config = call.decode()?;
    if config.backend == "firewalld" {
        let message = "backend \"firewalld\" is not supported: only iptables is";
        return Err(Failure::new(Failure::UNSUPPORTED, message));
    }

    let admin = match &*config.iptables_admin_chain_name {
        "" => "CNI-ADMIN",
        name => name,
    };

    let mut container_chains = Vec::new();
    let mut shared = Vec::new();
    for family in Family::ALL {
        let accept_rules = container_accept_rules(previous, family);
        if accept_rules.is_empty() {
            continue;
        }
        container_chains.push(filter_chain(family, FORWARD, Place::Last, accept_rules));

        let entry = Rule::new([comment("CNI firewall plugin rules")], jump(FORWARD));
        let overrides = Rule::new([comment("CNI firewall plugin admin overrides")], jump(admin));
        shared.push(filter_chain(family, admin, Place::Last, Vec::new()));
        shared.push(filter_chain(family, "FORWARD", Place::First, Vec::from([entry])));
        shared.push(filter_chain(family, FORWARD, Place::First, Vec::from([overrides])));
        shared.extend(isolation(family, &config.ingress_policy, previous)?);
    }
    Ok([container_chains, shared])
}

/// Accepts traffic from the container's addresses, and established traffic to them.
fn container_accept_rules(previous: &Success, family: Family) -> Vec<Rule> {
    let addresses = previous.ips.iter().map(|ip| ip.address.address);
    let mut rules = Vec::new();
    for address in addresses.filter(|address| Family::of(*address) == family) {
        let to = Match::Destination(Sense::Is, IpNet::host(address));
        let from = Match::Source(Sense::Is, IpNet::host(address));
        rules.push(Rule::new([to, Match::Established], Target::Accept));
        rules.push(Rule::new([from], Target::Accept));
    }
    rules
}

fn filter_chain(family: Family, name: &str, place: Place, rules: Vec<Rule>) -> Chain {
    Chain { family, table: Table::Filter, name: name.into(), place, rules }
}

/// The chains for `ingressPolicy`, which isolates bridges from each other, or also the containers
/// on one bridge.
fn isolation(family: Family, policy: &str, previous: &Success) -> Result<Vec<Chain>, Failure> {
    let isolated = match policy {
        "" | "open" => return Ok(Vec::new()),
        "same-bridge" => false,
        "isolated" => true,
        other => return Err(format!("unknown ingress policy: {other:?}").into()),
    };
    let bridge =
        previous.interfaces.first().map(|interface| interface.name.clone()).ok_or_else(|| {
            format!(
                "interface needs to be set for ingress policy {policy:?}, make sure to chain \
             \"firewall\" plugin with \"bridge\""
            )
        })?;

    let rule_comment = || comment("CNI firewall plugin rules (ingressPolicy: same-bridge)");
    let from_bridge = || Match::In(Sense::Is, bridge.clone());
    let to_bridge = || Match::Out(Sense::Is, bridge.clone());
    let to_other_link = Match::Out(Sense::IsNot, bridge.clone());

    // Stage 1 matches traffic that leaves a bridge, and stage 2 drops it if it enters another.
    let leaves_bridge = Rule::new([from_bridge(), to_other_link, rule_comment()], jump(STAGE_2));
    let mut stage_1 = Vec::from([leaves_bridge]);
    if isolated {
        let isolated_comment = comment("CNI firewall plugin rules (ingressPolicy: isolated)");
        stage_1.push(Rule::new([from_bridge(), to_bridge(), isolated_comment], Target::Drop));
    }
    let stage_2 = Vec::from([Rule::new([to_bridge(), rule_comment()], Target::Drop)]);

    let unconditional = |target| Vec::from([Rule::new([rule_comment()], target)]);
    Ok(Vec::from([
        filter_chain(family, "FORWARD", Place::First, unconditional(jump(STAGE_1))),
        filter_chain(family, STAGE_1, Place::First, stage_1),
        filter_chain(family, STAGE_1, Place::Last, unconditional(Target::Return)),
        filter_chain(family, STAGE_2, Place::First, stage_2),
        filter_chain(family, STAGE_2, Place::Last, unconditional(Target::Return)),
    ]))
}
