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
    let ips = |family| {
        let addresses = previous.ips.iter().map(|ip| ip.address.address);
        addresses.filter(move |ip| Family::of(*ip) == family).map(IpNet::host)
    };

    let mut container_chains = Vec::new();
    let mut shared = Vec::new();
    for family in Family::ALL {
        let chain = |name: &str, place, rules: Vec<Rule>| Chain {
            family,
            table: Table::Filter,
            name: name.into(),
            place,
            rules,
        };
        if ips(family).next().is_none() {
            continue;
        }

        let entry = Rule::new([comment("CNI firewall plugin rules")], jump(FORWARD));
        let overrides = Rule::new([comment("CNI firewall plugin admin overrides")], jump(admin));
        shared.push(chain(admin, Place::Last, Vec::new()));
        shared.push(chain("FORWARD", Place::First, Vec::from([entry])));
        shared.push(chain(FORWARD, Place::First, Vec::from([overrides])));

        let rules = ips(family).flat_map(|ip| {
            let to = Match::Destination(Sense::Is, ip);
            let from = Match::Source(Sense::Is, ip);
            [Rule::new([to, Match::Established], Target::Accept), Rule::new([from], Target::Accept)]
        });
        container_chains.push(chain(FORWARD, Place::Last, rules.collect()));
        shared.extend(isolation(family, &config.ingress_policy, previous)?);
    }
    Ok([container_chains, shared])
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
        previous.interfaces.first().map(|out_link| out_link.name.clone()).ok_or_else(|| {
            format!(
                "interface needs to be set for ingress policy {policy:?}, make sure to chain \
             \"firewall\" plugin with \"bridge\""
            )
        })?;

    let rule_comment = || comment("CNI firewall plugin rules (ingressPolicy: same-bridge)");
    let out_link = |sense, name: &String| Match::Out(sense, String::clone(name));
    let from_bridge = || Match::In(Sense::Is, bridge.clone());
    let chain = |name: &str, place, rules: Vec<Rule>| Chain {
        family,
        table: Table::Filter,
        name: name.into(),
        place,
        rules,
    };
    let return_rule = || Vec::from([Rule::new([rule_comment()], Target::Return)]);

    let to_other_link =
        Rule::new([from_bridge(), out_link(Sense::IsNot, &bridge), rule_comment()], jump(STAGE_2));
    let mut stage_1 = Vec::from([to_other_link]);
    if isolated {
        let isolated_comment = comment("CNI firewall plugin rules (ingressPolicy: isolated)");
        stage_1.push(Rule::new(
            [from_bridge(), out_link(Sense::Is, &bridge), isolated_comment],
            Target::Drop,
        ));
    }
    let drop = Rule::new([out_link(Sense::Is, &bridge), rule_comment()], Target::Drop);

    Ok(Vec::from([
        chain("FORWARD", Place::First, Vec::from([Rule::new([rule_comment()], jump(STAGE_1))])),
        chain(STAGE_1, Place::First, stage_1),
        chain(STAGE_1, Place::Last, return_rule()),
        chain(STAGE_2, Place::First, Vec::from([drop])),
        chain(STAGE_2, Place::Last, return_rule()),
    ]))
}
