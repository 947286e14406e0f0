//! The paths between Nodes: which are tunnels, and the causes of failed network checks.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::json::{items, text};
use knarr_json_core::Value;
use knarr_kube_proxy_core::Cidr;
use knarr_pod_routes_core::paths::{PathReport, PathState};
use knarr_pod_routes_core::{LINKS, NodeTable};
use knarr_reconcile_core::Change;

/// For each Node of a NodeList, the addresses of the nodes that it reaches through a tunnel. It
/// masquerades its Pods' connections to those, since the network may not carry Pod addresses.
///
/// # Errors
/// If a Node cannot be decoded.
pub fn tunnel_peers(list: &Value) -> Result<BTreeMap<String, BTreeSet<IpAddr>>, String> {
    let nodes = by_name(list);
    let mut table = NodeTable::default();
    for (name, node) in &nodes {
        let put = Change::Put(node.to_string().into(), 0);
        table.apply(&put).map_err(|error| format!("failed to decode node {name}: {error}"))?;
    }

    let mut peers = BTreeMap::new();
    for (&name, &node) in &nodes {
        let Some(links) = node["metadata"]["annotations"][LINKS].as_str() else { continue };
        let links: Vec<Cidr> = links.split(',').filter_map(|link| link.parse().ok()).collect();
        let mut plan = table.routes(name, &links);

        // On one link and behind BGP routers, the probes decide.
        for path in &plan.paths {
            let state = PathState::between([node, nodes[&*path.node]], path.pods.family());
            if matches!(state, Some(PathState::Tunnel | PathState::TunnelFallback)) {
                plan.far.extend(table.internal_addresses(&path.node));
            }
        }
        peers.insert(name.into(), plan.far);
    }
    Ok(peers)
}

fn by_name(list: &Value) -> BTreeMap<&str, &Value> {
    items(list, "/items").map(|node| (text(node, "/metadata/name"), node)).collect()
}

/// Describes the paths of a NodeList that are not ordinary direct routes, in one line per cause.
pub fn notes(list: &Value) -> Vec<String> {
    let nodes = by_name(list);

    let mut pairs: BTreeMap<PathState, BTreeSet<String>> = BTreeMap::new();
    let mut tunnel_errors = Vec::new();
    for (&name, &node) in &nodes {
        let Some(report) = PathReport::of(node) else { continue };
        for (_, peer, family) in report.iter() {
            let state = nodes.get(peer).and_then(|peer| PathState::between([node, peer], family));
            if let Some(state) = state {
                let pair = format!("{} and {}", name.min(peer), name.max(peer));
                pairs.entry(state).or_default().insert(pair);
            }
        }
        tunnel_errors.extend(report.tunnel_error.map(|error| format!("{name} {error}")));
    }

    pairs.iter().filter_map(|(state, pairs)| note(*state, pairs)).chain(tunnel_errors).collect()
}

fn note(state: PathState, pairs: &BTreeSet<String>) -> Option<String> {
    let others = if pairs.len() > 1 { ", and between other nodes," } else { "" };
    let traffic = format!("Pod traffic between {}{others}", pairs.first()?);
    let cause = state.cause();

    Some(match state.remedy() {
        Some(remedy) => format!("{traffic} is blocked: {cause}; {remedy}"),
        None if state == PathState::DirectFallback => format!("{traffic} is direct: {cause}"),
        None => format!("{traffic} is tunnelled: {cause}"),
    })
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn only_nodes_on_other_subnets_are_tunnel_peers_without_probes() {
        let node = |number: u8, subnet: &str| {
            json!({
                "metadata": {"name": format!("n{number}"),
                    "annotations": {LINKS: format!("{subnet}.0/24")}},
                "spec": {"podCIDRs": [format!("10.42.{number}.0/24")]},
                "status": {"addresses": [
                    {"type": "InternalIP", "address": format!("{subnet}.{number}")}]},
            })
        };
        let list = json!({"items": [node(1, "10.0.0"), node(2, "10.0.0"), node(3, "10.0.1")]});

        assert_eq!(tunnel_peers(&list).unwrap()["n1"], [IpAddr::from([10, 0, 1, 3])].into());
    }
}
