//! The reference implementation of filter and score: upstream's formulas applied directly to the
//! objects, without caching.

use std::collections::{BTreeMap, BTreeSet};

use knarr_api_core::json::items;
use knarr_api_core::quantity::Quantity;
use knarr_json_core::Value;

const WEIGHT_TAINTS: i64 = 3;
const WEIGHT_AFFINITY: i64 = 2;

fn quantity(value: &Value) -> Option<i64> {
    Some(value.as_str()?.parse::<Quantity>().ok()?.milli_value())
}

fn request(pod: &Value, resource: &str) -> i64 {
    quantity(&pod["spec"]["containers"][0]["resources"]["requests"][resource]).unwrap_or(0)
}

/// The request with the scoring default for a container without one.
fn non_zero(pod: &Value, resource: &str) -> i64 {
    let request = &pod["spec"]["containers"][0]["resources"]["requests"][resource];
    let default = if resource == "cpu" { 100 } else { (200 << 20) * 1000 };
    quantity(request).unwrap_or(default)
}

fn capacity(node: &Value, resource: &str) -> i64 {
    quantity(&node["status"]["allocatable"][resource]).unwrap_or(0)
}

fn host_port(pod: &Value) -> Option<i64> {
    pod["spec"]["containers"][0]["ports"][0]["hostPort"].as_i64()
}

fn untolerated(pod: &Value, node: &Value, effect: &str) -> bool {
    pod["spec"]["tolerations"].is_null() && node["spec"]["taints"][0]["effect"] == effect
}

/// The resource that these Pods overcommit on a node, if any.
pub fn overcommitted(node: &Value, pods: &[&Value]) -> Option<&'static str> {
    let sum = |resource: &str| pods.iter().map(|pod| request(pod, resource)).sum::<i64>();
    let over = |resource: &&&str| sum(resource) > capacity(node, resource);
    let resource = ["cpu", "memory", "example.com/gpu"].iter().find(over);
    let mut ports: Vec<i64> = pods.iter().filter_map(|pod| host_port(pod)).collect();
    ports.sort_unstable();
    if pods.len() as i64 * 1000 > capacity(node, "pods") {
        return Some("pods");
    }
    let twice = ports.windows(2).any(|pair| pair[0] == pair[1]);
    resource.copied().or(twice.then_some("port"))
}

/// Each node with its Pods.
pub type Nodes<'a> = [(&'a Value, Vec<&'a Value>)];

fn label<'a>(node: &'a Value, term: &Value) -> Option<&'a str> {
    node["metadata"]["labels"][term["topologyKey"].as_str().unwrap()].as_str()
}

fn selects(term: &Value, pod: &Value) -> bool {
    term["labelSelector"]["matchLabels"]["app"] == pod["metadata"]["labels"]["app"]
}

fn list<'a>(pod: &'a Value, at: &str) -> std::slice::Iter<'a, Value> {
    items(&pod["spec"], at)
}

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Whether the node's topology domain for the term contains a Pod that `wanted` accepts.
fn near(term: &Value, node: &Value, nodes: &Nodes<'_>, wanted: impl Fn(&Value) -> bool) -> bool {
    let here =
        |other: &Value| label(node, term).is_some() && label(node, term) == label(other, term);
    nodes.iter().any(|(other, pods)| here(other) && pods.iter().any(|pod| wanted(pod)))
}

fn affinity_holds(pod: &Value, node: &Value, nodes: &Nodes<'_>) -> bool {
    let near_terms = list(pod, &format!("/affinity/podAffinity/{REQUIRED}"));
    fn anti(pod: &Value) -> std::slice::Iter<'_, Value> {
        list(pod, &format!("/affinity/podAntiAffinity/{REQUIRED}"))
    }

    let wanted = |other: &Value| near_terms.clone().all(|term| selects(term, other));
    let labelled = near_terms.clone().all(|term| label(node, term).is_some());
    let found = near_terms.clone().all(|term| near(term, node, nodes, wanted));
    let known = |(node, pods): &(&Value, Vec<&Value>)| {
        near_terms.clone().any(|term| label(node, term).is_some())
            && pods.iter().any(|pod| wanted(pod))
    };
    let first = wanted(pod) && !nodes.iter().any(known);

    let disliked = |(other, pods): &(&Value, Vec<&Value>)| {
        let terms = pods.iter().flat_map(|other| anti(other)).filter(|term| selects(term, pod));
        let mut keys = terms.filter(|term| label(node, term).is_some());
        keys.any(|term| label(node, term) == label(other, term))
    };

    labelled
        && (found || first)
        && !anti(pod).any(|term| near(term, node, nodes, |other| selects(term, other)))
        && !nodes.iter().any(disliked)
}

fn staying(pods: &[&Value], term: &Value) -> i64 {
    let staying = pods.iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    staying.filter(|pod| selects(term, pod)).count() as i64
}

/// How many Pods a constraint counts, by domain.
fn domains<'a>(pod: &Value, term: &Value, nodes: &Nodes<'a>) -> BTreeMap<&'a str, i64> {
    let mut domains = BTreeMap::new();
    for (node, pods) in nodes.iter().filter(|(node, _)| selected(pod, node)) {
        if let Some(value) = label(node, term) {
            *domains.entry(value).or_default() += staying(pods, term);
        }
    }
    domains
}

fn constraints<'a>(pod: &'a Value, action: &str) -> impl Iterator<Item = &'a Value> {
    list(pod, "/topologySpreadConstraints").filter(move |term| term["whenUnsatisfiable"] == action)
}

fn spread_holds(pod: &Value, node: &Value, nodes: &Nodes<'_>) -> bool {
    constraints(pod, "DoNotSchedule").all(|term| {
        let domains = domains(pod, term, nodes);
        let least = domains.values().min().copied().unwrap_or(0);
        let here = label(node, term).map(|value| domains.get(value).copied().unwrap_or(0));
        here.is_some_and(|here| here + i64::from(selects(term, pod)) - least <= 1)
    })
}

fn selected(pod: &Value, node: &Value) -> bool {
    let selector = &pod["spec"]["nodeSelector"]["disk"];
    selector.is_null() || *selector == node["metadata"]["labels"]["disk"]
}

/// Whether the Pod may run on this node.
pub fn fits(pod: &Value, at: usize, nodes: &Nodes<'_>) -> bool {
    let (node, pods) = &nodes[at];
    let with: Vec<&Value> = pods.iter().copied().chain([pod]).collect();
    node["spec"]["unschedulable"] != true
        && !untolerated(pod, node, "NoSchedule")
        && selected(pod, node)
        && overcommitted(node, &with).is_none()
        && affinity_holds(pod, node, nodes)
        && spread_holds(pod, node, nodes)
}

/// Whether changes on one node cannot affect preemption for this Pod on another node.
pub fn is_independent(pod: &Value) -> bool {
    pod["spec"]["affinity"]["podAffinity"].is_null()
        && pod["spec"]["topologySpreadConstraints"].is_null()
}

/// The nodes, with the Pods of lower priority than this one removed from one of them.
pub fn without_less_important<'a>(
    pod: &Value,
    at: usize,
    nodes: &Nodes<'a>,
) -> Vec<(&'a Value, Vec<&'a Value>)> {
    let priority = |pod: &Value| pod["spec"]["priority"].as_i64().unwrap();
    let mut nodes = nodes.to_vec();
    nodes[at].1.retain(|other| priority(other) >= priority(pod));
    nodes
}

fn least_allocated(pod: &Value, node: &Value, pods: &[&Value]) -> i64 {
    let share = |resource: &str| {
        let used: i64 = pods.iter().chain([&pod]).map(|pod| non_zero(pod, resource)).sum();
        let capacity = capacity(node, resource);
        if used > capacity { 0 } else { (capacity - used) * 100 / capacity }
    };
    (share("cpu") + share("memory")) / 2
}

fn balance(node: &Value, pods: &[&Value]) -> i64 {
    let share = |resource: &str| {
        let used: i64 = pods.iter().map(|pod| request(pod, resource)).sum();
        (used as f64 / capacity(node, resource) as f64).min(1.0)
    };
    ((1.0 - ((share("cpu") - share("memory")) / 2.0).abs()) * 100.0) as i64
}

fn balanced_allocation(pod: &Value, node: &Value, pods: &[&Value]) -> i64 {
    if request(pod, "cpu") == 0 && request(pod, "memory") == 0 {
        return 0;
    }
    let with: Vec<&Value> = pods.iter().copied().chain([pod]).collect();
    50 + (50 + balance(node, &with) - balance(node, pods)) / 2
}

/// The score from the size of the Pods' only image, and the share of nodes that have it.
fn image_locality(node: &Value, nodes: &[&Value]) -> i64 {
    let size = |node: &Value| node["status"]["images"][0]["sizeBytes"].as_i64().unwrap_or(0);
    let spread = nodes.iter().filter(|node| size(node) > 0).count() as f64 / nodes.len() as f64;
    let least = 23 << 20;
    let most = 1000 << 20;
    let sum = ((size(node) as f64 * spread) as i64).clamp(least, most);
    100 * (sum - least) / (most - least)
}

/// The inter-Pod affinity score of a node, before normalizing.
fn attraction(pod: &Value, node: &Value, nodes: &Nodes<'_>) -> i64 {
    let weighted = |pod, kind, sign| {
        let terms = list(pod, &format!("/affinity/{kind}/{PREFERRED}"));
        terms.map(move |term| (sign * term["weight"].as_i64().unwrap(), &term["podAffinityTerm"]))
    };
    let preferred =
        |pod| weighted(pod, "podAffinity", 1).chain(weighted(pod, "podAntiAffinity", -1));

    let mut sum = 0;
    for (there, pods) in nodes {
        let mut add = |(weight, term): (i64, &Value), about: &Value| {
            let near = label(node, term).is_some() && label(node, term) == label(there, term);
            sum += if near && selects(term, about) { weight } else { 0 };
        };
        for other in pods {
            preferred(pod).for_each(|term| add(term, other));
            preferred(other).for_each(|term| add(term, pod));
            let required = list(other, &format!("/affinity/podAffinity/{REQUIRED}"));
            required.for_each(|term| add((1, term), pod));
        }
    }
    sum
}

fn attractions(pod: &Value, feasible: &[usize], nodes: &Nodes<'_>) -> Vec<i64> {
    let sums: Vec<i64> = feasible.iter().map(|at| attraction(pod, nodes[*at].0, nodes)).collect();
    let least = sums.iter().min().unwrap_or(&0);
    let most = sums.iter().max().unwrap_or(&0);
    let share = |sum: &i64| 100.0 * ((sum - least) as f64 / (most - least) as f64);
    sums.iter().map(|sum| if most > least { share(sum) as i64 } else { 0 }).collect()
}

fn evenness(pod: &Value, feasible: &[usize], nodes: &Nodes<'_>) -> Vec<i64> {
    let Some(term) = constraints(pod, "ScheduleAnyway").next() else {
        return vec![0; feasible.len()];
    };

    let by_host = term["topologyKey"] == "kubernetes.io/hostname";
    let domains = domains(pod, term, nodes);
    let values = feasible.iter().map(|at| label(nodes[*at].0, term).unwrap());
    let weight = ((values.clone().collect::<BTreeSet<_>>().len() + 2) as f64).ln();

    let count = |(at, value): (&usize, &str)| {
        if by_host { staying(&nodes[*at].1, term) } else { domains[value] }
    };
    let counts = feasible.iter().zip(values).map(count);
    let sums: Vec<i64> = counts.map(|count| (count as f64 * weight).round() as i64).collect();

    let least = sums.iter().min().unwrap_or(&0);
    let most = sums.iter().max().unwrap_or(&0);
    let score = |sum: &i64| if *most == 0 { 100 } else { 100 * (most + least - sum) / most };
    sums.iter().map(score).collect()
}

/// The score of each feasible node.
pub fn scores(pod: &Value, feasible: &[usize], nodes: &Nodes<'_>) -> Vec<i64> {
    let affinity = |node: &Value| {
        let wanted = !pod["spec"]["affinity"]["nodeAffinity"].is_null();
        wanted && node["metadata"]["labels"]["topology.kubernetes.io/zone"] == "a"
    };
    let disliked = |node: &Value| untolerated(pod, node, "PreferNoSchedule");

    let all_nodes: Vec<&Value> = nodes.iter().map(|(node, _)| *node).collect();
    let attractions = attractions(pod, feasible, nodes);
    let evenness = evenness(pod, feasible, nodes);

    // With at most one taint and one preferred term, normalizing gives 0 or 100.
    let local = feasible.iter().map(|at| {
        let (node, pods) = &nodes[*at];
        WEIGHT_TAINTS * if disliked(node) { 0 } else { 100 }
            + WEIGHT_AFFINITY * if affinity(node) { 100 } else { 0 }
            + least_allocated(pod, node, pods)
            + balanced_allocation(pod, node, pods)
            + image_locality(node, &all_nodes)
    });

    let elsewhere = attractions.iter().zip(&evenness).map(|(a, b)| WEIGHT_AFFINITY * (a + b));
    local.zip(elsewhere).map(|(local, elsewhere)| local + elsewhere).collect()
}
