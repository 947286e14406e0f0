//! Names the causes of failed network checks, from the probe results on the Nodes.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::{items, text};
use knarr_json_core::Value;
use knarr_kube_proxy_core::paths::{PathReport, PathState};

/// Describes the paths of a NodeList that are not ordinary direct routes, in one line per cause.
pub fn notes(list: &Value) -> Vec<String> {
    let nodes: BTreeMap<&str, &Value> =
        items(list, "/items").map(|node| (text(node, "/metadata/name"), node)).collect();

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
        None => format!(
            "{traffic} is tunnelled: {cause}; NAT from Pods to the other node's own address is \
             expected"
        ),
    })
}
