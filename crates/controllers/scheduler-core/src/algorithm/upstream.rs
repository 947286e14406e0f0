//! Compares scheduling decisions on random clusters with those of upstream's scheduler (v1.36.2).
//!
//! `tests/data/upstream_decisions.txt` holds upstream's results. After a numbered string table,
//! each cluster has a line with its seed and a checksum of its objects, and a line per pending Pod.
//! That line starts with the rejection reason for each node, empty for a feasible one; `-` rejects
//! all nodes. Then come the plugin scores of the feasible nodes, omitting those that are all 0; or
//! the preemption victims, where upstream breaks ties randomly; or the Pod's message.
//!
//! With `KNARR_CLUSTERS=FILE` the clusters are written there instead, as JSON lines, as input for
//! upstream's scheduler.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod clusters;
#[path = "../../tests/cluster/random.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod random;

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use std::io::Write;

use clusters::Cluster;
use knarr_gostd_core::fnv::fnv64a;
use knarr_json_core::{Value, json};

use super::*;
use crate::configuration::Configuration;
use crate::listers::Kind;
use crate::pod_info::Pod;
use crate::scheduler::Scheduler;

const EXPECTED: &str = include_str!("../../tests/data/upstream_decisions.txt");
const CLUSTERS: u64 = 500;

/// The score plugins, with their names in the recorded file.
const SCORERS: [(&str, &str); 9] = [
    ("TaintToleration", "T"),
    ("NodeAffinity", "A"),
    ("NodeResourcesFit", "F"),
    ("VolumeBinding", "V"),
    ("PodTopologySpread", "S"),
    ("InterPodAffinity", "P"),
    ("DynamicResources", "D"),
    ("NodeResourcesBalancedAllocation", "B"),
    ("ImageLocality", "I"),
];

/// Cases in which upstream's topology spread counts are wrong: evicting a terminating Pod lowers
/// the count.
const SLIPS: [(&str, &str); 1] = [("376", "new0")];

/// Upstream v1.36 counts no Pod for an empty selector. Later releases count all, as knarr does.
fn spreads_with_empty_selector(pod: &Value) -> bool {
    let mut constraints = pod["spec"]["topologySpreadConstraints"].as_array().into_iter().flatten();
    constraints.any(|constraint| constraint["labelSelector"] == json!({}))
}

/// FNV-1a.
fn sum(text: &str) -> String {
    format!("{:08x}", fnv64a(text.as_bytes()) as u32)
}

fn write_clusters(path: &str) {
    let mut file = std::fs::File::create(path).unwrap();
    for seed in 0..CLUSTERS {
        let Cluster { objects, pods } = Cluster::random(seed);
        let mut line = json!({"objects": objects, "pods": pods});
        line["sum"] = sum(&line.to_string()).into();
        line["seed"] = seed.into();
        writeln!(file, "{line}").unwrap();
    }
}

fn load(objects: &[Value]) -> Scheduler {
    let mut scheduler = Scheduler::new(Configuration::default(), 7);
    for (revision, object) in objects.iter().enumerate() {
        let mut kinds = Kind::ALL.into_iter();
        let kind = kinds.find(|kind| object["kind"] == format!("{kind:?}")).unwrap();
        scheduler.handle_put(kind, object.to_string().as_bytes(), revision as u64);
    }
    scheduler.cache.refresh_order();
    scheduler
}

/// The recorded file's dictionary of phrases and their numbers.
struct Words<'a>(BTreeMap<&'a str, &'a str>);

impl Words<'_> {
    fn number(&self, text: &str) -> String {
        self.0.get(text).map_or_else(|| format!("{text:?}"), ToString::to_string)
    }
}

fn reason(words: &Words<'_>, rejection: &Rejection) -> String {
    let Rejection { plugin, status } = rejection;
    let plugin = PLUGINS[*plugin].name;
    let reasons = status.reasons.join(", ");
    words.number(&format!("{plugin} {:?}: {reasons}", status.code))
}

/// Schedules a Pod, and formats the result as in the recorded file.
fn schedule_and_format(scheduler: &mut Scheduler, pod: &Value, words: &Words<'_>) -> String {
    let cache = &mut scheduler.cache;
    let bytes = pod.to_string();
    let pod =
        Pod::read(bytes.as_bytes(), 0, &cache.profiles, &mut scheduler.infos, &mut cache.resources);
    let pod = pod.unwrap();

    let cache = &scheduler.cache;
    let algorithm = &mut scheduler.algorithm;
    let state = CycleState::new(&pod.key, &pod.info, cache);
    let chosen = algorithm.schedule(&pod.key, &pod.info, cache, &ExtenderResponses::default());

    let mut line = Vec::new();
    match pre_filter(&state) {
        Err(_) => line.push("-".to_string()),
        Ok(named) => {
            let mut shared = algorithm.take_shared(&pod.info, cache);
            let mut search = Search::new(&state, &mut shared);
            let mut reasons = Vec::new();
            let mut feasible = Vec::new();
            for node in cache.node_names().map(|name| cache.find(name).unwrap()) {
                let name = &*cache.node(node).node.name;
                reasons.push(match &named {
                    Some(named) if !named.names.contains(name) => "x".to_string(),
                    _ if search.feasible(node) => {
                        feasible.push(node);
                        String::new()
                    }
                    _ => reason(words, search.rejection(node).unwrap()),
                });
            }
            line.push(reasons.join(","));
            if let Ok(chosen) = &chosen {
                line.extend(scores(&state, &shared, &feasible, *chosen));
            }
        }
    }

    if let Err(Unplaced::Unfit(error)) = &chosen {
        line.push(failure(cache, error, words));
    }
    line.join(" ")
}

/// Each plugin's scores. The chosen node has to be one of the best.
fn scores(
    state: &CycleState<'_>,
    shared: &SharedResults,
    feasible: &[NodeIndex],
    chosen: NodeIndex,
) -> Vec<String> {
    let mut totals = alloc::vec![0; feasible.len()];
    let mut rows = BTreeMap::new();
    run_scores(state, shared, feasible, |plugin, scores| {
        let weight = state.profile().weights[plugin];
        totals.iter_mut().zip(scores).for_each(|(total, score)| *total += weight * score);
        if scores.iter().any(|score| *score != 0) {
            let scores: Vec<String> = scores.iter().map(i64::to_string).collect();
            let name = PLUGINS[plugin].name;
            let at = SCORERS.iter().position(|(known, _)| *known == name).unwrap();
            rows.insert(at, format!("{}{}", SCORERS[at].1, scores.join(",")));
        }
    });

    let of_chosen = feasible.iter().zip(&totals).find(|(at, _)| **at == chosen);
    assert_eq!(of_chosen.map(|(_, total)| total), totals.iter().max());
    rows.into_values().collect()
}

fn failure(cache: &Cache, error: &FitError, words: &Words<'_>) -> String {
    match &error.nomination {
        Nomination::Candidate(candidate) => {
            let node = &cache.node(candidate.node).node.name;
            let mut names: Vec<&str> = candidate.victims.iter().map(|key| &*key.name).collect();
            names.sort_unstable();
            format!("preempt {node}:{}", names.join("+"))
        }
        _ => format!("none {}", words.number(&error.message)),
    }
}

/// Whether two results agree, allowing for a random choice among equals.
fn agree(ours: &str, expected: &str) -> bool {
    match (ours.split_once(" preempt "), expected.split_once(" preempt ")) {
        (Some((reasons, choice)), Some((expected, choices))) => {
            reasons == expected && choices.split(' ').any(|it| it == choice)
        }
        _ => ours == expected,
    }
}

#[test]
fn scheduling_decisions_match_upstream() {
    if let Ok(path) = std::env::var("KNARR_CLUSTERS") {
        return write_clusters(&path);
    }

    let words = EXPECTED.lines().filter_map(|line| line.strip_prefix("= ")?.split_once(' '));
    // After a PreFilter rejection, upstream appends " not found" from a PostFilter that lacks its
    // state.
    let text = |text: &'static str| {
        text.strip_suffix(" not found").filter(|it| it.ends_with('.')).unwrap_or(text)
    };
    let words = Words(words.map(|(number, word)| (text(word), number)).collect());

    let mut lines = EXPECTED.lines().filter(|line| !line.starts_with(['=', '#']));
    let mut mismatches = Vec::new();
    let mut count = 0;
    while let Some(line) = lines.next() {
        let (seed, checksum) = line.strip_prefix("cluster ").unwrap().split_once(' ').unwrap();
        let Cluster { objects, pods } = Cluster::random(seed.parse().unwrap());
        let tree = json!({"objects": objects, "pods": pods});
        assert_eq!(sum(&tree.to_string()), checksum, "another cluster: ask upstream anew");

        let mut scheduler = load(&objects);
        for (pod, expected) in pods.iter().zip(&mut lines) {
            let ours = schedule_and_format(&mut scheduler, pod, &words);
            if spreads_with_empty_selector(pod) {
                continue;
            }
            count += 1;
            let name = pod["metadata"]["name"].as_str().unwrap();
            if !agree(&ours, expected) && !SLIPS.contains(&(seed, name)) {
                mismatches.push(format!("cluster {seed}, {name}:\n  - {expected}\n  + {ours}"));
            }
        }
    }

    assert!(
        count > 3000 && mismatches.is_empty(),
        "{} of {count}:\n{}",
        mismatches.len(),
        mismatches.join("\n")
    );
}
