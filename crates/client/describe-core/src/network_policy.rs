//! NetworkPolicies.

use alloc::format;

use knarr_api_core::json::{elements, items};
use knarr_json_core::Value;

use crate::Outcome;
use crate::fields::{is_set, or, selector, strings};
use crate::page::{NAME, NAMESPACE, Page};

struct Direction {
    policy_type: &'static str,
    /// The member of the spec with the rules.
    rules: &'static str,
    /// The member of a rule with the peers.
    peers: &'static str,
    title: &'static str,
    role: &'static str,
}

const DIRECTIONS: [Direction; 2] = [
    Direction {
        policy_type: "Ingress",
        rules: "ingress",
        peers: "from",
        title: "From",
        role: "source",
    },
    Direction {
        policy_type: "Egress",
        rules: "egress",
        peers: "to",
        title: "To",
        role: "destination",
    },
];

pub(crate) fn network_policy(page: &mut Page<'_>, policy: &Value) -> Outcome {
    let spec = &policy["spec"];
    page.header(policy, &[NAME, NAMESPACE, "Created on:\t{metadata.creationTimestamp:gotime}"]);
    let all_pods = "<none> (Allowing the specific traffic to all pods in this namespace)";
    page.line(format!(
        "Spec:\n  PodSelector:     {}",
        or(&selector(&spec["podSelector"]), all_pods)
    ));

    for direction in &DIRECTIONS {
        let name = direction.rules;
        if !strings(&spec["policyTypes"]).contains(&direction.policy_type) {
            page.line(format!("  Not affecting {name} traffic"));
            continue;
        }

        page.line(format!("  Allowing {name} traffic:"));
        if !is_set(&spec[name]) {
            page.line(format!("    <none> (Selected pods are isolated for {name} connectivity)"));
        }
        for (index, policy_rule) in elements(&spec[name]).enumerate() {
            if index > 0 {
                page.line("    ----------");
            }
            write_rule(page, policy_rule, direction);
        }
    }

    page.lines(spec, &["  Policy Types: {policyTypes:commas|<none>}"]);
    Ok(())
}

fn write_rule(page: &mut Page<'_>, rule: &Value, direction: &Direction) {
    let Direction { peers, title, role, .. } = *direction;
    if !is_set(&rule["ports"]) {
        page.line("    To Port: <any> (traffic allowed to all ports)");
    }
    for port in items(rule, "/ports") {
        let single = "    To Port: {port|<nil>}/{protocol|TCP}";
        let range = "    To Port Range: {port|<nil>}-{endPort}/{protocol|TCP}";
        page.lines(port, &[if is_set(&port["endPort"]) { range } else { single }]);
    }

    if !is_set(&rule[peers]) {
        page.line(format!("    {title}: <any> (traffic not restricted by {role})"));
    }
    for peer in elements(&rule[peers]) {
        page.line(format!("    {title}:"));
        page.section(&peer["namespaceSelector"], &["      NamespaceSelector: {:selector}"]);
        page.section(&peer["podSelector"], &["      PodSelector: {:selector}"]);
        page.section(
            &peer["ipBlock"],
            &["      IPBlock:", "        CIDR: {cidr}", "        Except: {except:commas}"],
        );
    }
}
