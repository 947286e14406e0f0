//! Says why the rules of the NetworkPolicies that isolate a Pod do not match a connection.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_kube_proxy_core::{Connection, Direction};
use knarr_network_api_core::network_policy::NETWORK_POLICIES;

use crate::finding::some;
use crate::network_policy::restricts;
use crate::{
    Code, Finding, NAMESPACES, Object, SERVICES, Snapshot, items, labels, ports, text, traffic,
};

const MAX_RULES: usize = 3;
const POD_PORT: &str = "policies apply to the Pod's port, not the Service's";

/// A hint for each rule of the policies at `own`, the closest first. `peer` is the other end, if it
/// is a Pod that is known.
pub(crate) fn mismatches(
    own: &Object<'_>,
    direction: Direction,
    peer: Option<&Object<'_>>,
    connection: &Connection,
    cluster: &Snapshot,
) -> Vec<Finding> {
    let (kind, list, field, server) = match direction {
        Direction::Ingress => ("Ingress", "/spec/ingress", "from", own),
        Direction::Egress => ("Egress", "/spec/egress", "to", peer.unwrap_or(own)),
    };
    let policies = cluster.objects(NETWORK_POLICIES, own.namespace()).filter(|policy| {
        restricts(policy, kind)
            && !labels::selected(policy.at("/spec/podSelector"), &[*own]).is_empty()
    });
    let policies: Vec<Object<'_>> = policies.collect();
    let port = connection.port;
    let protocol = connection.protocol.name().to_uppercase();
    let rules =
        policies.iter().flat_map(|policy| policy.list(list).map(move |rule| (policy, rule)));
    let opens_service_port = |rule: &Value| {
        let services =
            cluster.objects(SERVICES, server.namespace()).filter(|it| traffic::selects(it, server));
        let mut numbers =
            services.flat_map(|it| it.list("/spec/ports")).filter_map(|it| it["port"].as_u64());
        numbers.any(|number| opens(rule, server, number, &protocol))
    };
    let hints = rules.map(|(policy, rule)| {
        let peers: Vec<&Value> = items(rule, &format!("/{field}")).collect();
        let reasons = peers.iter().map(|it| peer_mismatch(it, own.namespace(), peer, cluster));
        let reasons: Option<Vec<String>> = reasons.collect();
        let is_open = opens(rule, server, port.into(), &protocol);
        let ports = allowed_ports(rule);
        let (rank, why) = match reasons.filter(|_| !peers.is_empty()).map(|it| it.join("; or ")) {
            None if !opens_service_port(rule) => (2, format!("has a rule only for port {ports}")),
            None => {
                (0, format!("has a rule only for port {ports}, not {port}/{protocol}: {POD_PORT}"))
            }
            Some(peers) if is_open => (1, format!("has a rule for that port only {field} {peers}")),
            Some(peers) => (2, format!("has a rule only for port {ports} {field} {peers}")),
        };
        (rank, policy.finding(Code::Hint, &why))
    });
    let mut hints: Vec<(u8, Finding)> = hints.collect();
    let has_block = |policy: &&Object<'_>| {
        policy
            .list("/spec/egress")
            .flat_map(|rule| items(rule, "/to"))
            .any(|it| it["ipBlock"].is_object())
    };
    let blocks = policies.iter().find(has_block).filter(|_| direction == Direction::Egress);
    let why =
        format!("sees the address {} of the destination, never that of its Service", connection.to);
    let blocks =
        blocks.filter(|_| !connection.to.is_unspecified()).map(|it| it.finding(Code::Hint, &why));
    hints.sort();
    hints.dedup();
    let empty = policies.first().filter(|_| hints.is_empty());
    let empty = empty.map(|it| {
        it.finding(
            Code::Hint,
            &format!("has the policyType {kind} without rules, which denies all"),
        )
    });
    hints.into_iter().take(MAX_RULES).map(|(_, hint)| hint).chain(empty).chain(blocks).collect()
}

fn allowed_ports(rule: &Value) -> String {
    some(
        items(rule, "/ports")
            .map(|it| format!("{}/{}", ports::shown(&it["port"]), ports::protocol(it))),
    )
}

/// Describes a peer of a rule in `namespace`, and how `other` differs; `None` if it matches.
fn peer_mismatch(
    peer: &Value,
    namespace: &str,
    other: Option<&Object<'_>>,
    cluster: &Snapshot,
) -> Option<String> {
    if let Some(block) = peer.get("ipBlock") {
        return Some(text(block, "/cidr").into());
    }
    let described = |what: &str, selector: &Value| match labels::of_selector(selector) {
        shown if shown.is_empty() => format!("all {what}"),
        shown => format!("{what} with {shown}"),
    };
    let pods = &peer["podSelector"];
    let places = peer.get("namespaceSelector");
    let place = places.map_or("its own namespace".into(), |it| described("namespaces", it));
    let summary = format!("{} in {place}", described("Pods", pods));
    let Some(other) = other else {
        let is_empty = |it: &Value| {
            cluster.listed(NAMESPACES, "").is_some_and(|all| labels::selected(it, &all).is_empty())
        };
        return Some(if places.is_some_and(is_empty) {
            summary + ", which no namespace has"
        } else {
            summary
        });
    };
    let lacks = |object: &Object<'_>, selector: &Value| {
        (selector.is_object() && labels::selected(selector, &[*object]).is_empty()).then(|| {
            let own = Some(labels::of_map(object.labels())).filter(|own| !own.is_empty());
            format!("{} has {}", object.id(), own.unwrap_or("no labels".into()))
        })
    };
    let outside = match places {
        None => (other.namespace() != namespace).then(|| {
            format!(
                "{} is in namespace {}, which needs a namespaceSelector",
                other.id(),
                other.namespace()
            )
        }),
        Some(selector) => match cluster.find(NAMESPACES, "", other.namespace()) {
            Some(place) => lacks(&place, selector),
            None => return Some(summary),
        },
    };
    Some(format!("{summary}, but {}", outside.or_else(|| lacks(other, pods))?))
}

/// Whether a rule covers a port of a Pod.
pub(crate) fn opens(rule: &Value, pod: &Object<'_>, number: u64, protocol: &str) -> bool {
    let covers = |entry: &Value| {
        let first = ports::number(pod, &entry["port"]);
        let last = entry["endPort"].as_u64().or(first);
        let is_inside =
            first.zip(last).is_some_and(|(first, last)| (first..=last).contains(&number));
        ports::protocol(entry) == protocol && (entry["port"].is_null() || is_inside)
    };
    items(rule, "/ports").next().is_none() || items(rule, "/ports").any(covers)
}
