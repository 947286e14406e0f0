//! Golden scripts for node-pressure eviction: thresholds and Pods, then signal samples over time,
//! each with the node's reaction after `=> `. `KNARR_BLESS=1` rewrites the results.
//!
//! `then` gives the sample after dead containers and unused images were removed. `imageDevice` and
//! `containerDevice` put images and writable layers on another disk than the node's, which is 0.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::quantity::Quantity;
use knarr_json_core::{Value, json};
use knarr_kubelet_core::eviction::{
    Candidate, Config, ContainerUsage, DiskUse, FileSystems, Manager, Observation, Observations,
    PodStats, Shortage, Signal, ThresholdConfig, admit, default_hard, node_conditions,
};
use knarr_test_runner::{golden, test_path};
use knarr_typed_core::Pod;

const SIGNALS: [(&str, Signal); 9] = [
    ("memory.available", Signal::MemoryAvailable),
    ("allocatableMemory.available", Signal::AllocatableMemoryAvailable),
    ("nodefs.available", Signal::NodeFsAvailable),
    ("nodefs.inodesFree", Signal::NodeFsInodesFree),
    ("imagefs.available", Signal::ImageFsAvailable),
    ("imagefs.inodesFree", Signal::ImageFsInodesFree),
    ("containerfs.available", Signal::ContainerFsAvailable),
    ("containerfs.inodesFree", Signal::ContainerFsInodesFree),
    ("pid.available", Signal::PidAvailable),
];

fn number(text: &str) -> i64 {
    text.parse::<Quantity>().unwrap().value()
}

fn texts(value: &Value) -> BTreeMap<String, String> {
    let pairs = value.as_object().into_iter().flatten();
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    pairs.map(|(key, value)| (key.to_string(), text(value))).collect()
}

fn config(head: &Value) -> Result<Config, String> {
    let periods = texts(&head["softGracePeriod"]).into_iter();
    let thresholds = ThresholdConfig {
        hard: texts(&head["hard"]),
        soft: texts(&head["soft"]),
        soft_grace_period: periods
            .map(|(key, text)| (key, SignedDuration::from_secs(text.parse().unwrap())))
            .collect(),
        minimum_reclaim: texts(&head["minimumReclaim"]),
    };

    Ok(Config {
        thresholds: thresholds.thresholds().map_err(|error| error.message)?,
        pressure_transition_period: SignedDuration::from_mins(5),
        max_pod_grace_seconds: head["maxPodGraceSeconds"].as_u64().unwrap_or(0),
    })
}

/// A Pod with one container `c`, and its usage.
fn candidate(row: &Value) -> Candidate {
    let requests = json!({"requests": row["requests"]});
    let pod = json!({"metadata": {"name": row["name"]}, "spec": {
        "priority": row["priority"], "terminationGracePeriodSeconds": 30,
        "resources": row["podResources"],
        "containers": [{"name": "c", "resources": requests}]}});

    let amount = |key: &str| row[key].as_str().map_or(0, number);
    let disk = |key: &str| DiskUse {
        bytes: amount(key),
        inodes: row[format!("{key}Inodes")].as_i64().unwrap_or(0),
    };
    let usage = ContainerUsage {
        memory: Some(amount("memory")),
        writable_layer: disk("layer"),
        logs: disk("logs"),
    };
    let stats = PodStats {
        memory: amount("memory"),
        processes: row["processes"].as_i64().unwrap_or(0),
        containers: [("c".to_owned(), usage)].into(),
        volumes: disk("volumes"),
    };

    let pod = Arc::new(knarr_json_core::from_value(pod).unwrap());
    Candidate { pod, stats: (row["isUnknown"] != true).then_some(stats) }
}

/// A new Pod of a QoS class, for admission.
fn newcomer(class: &str) -> Pod {
    let (class, priority) = match class {
        "Critical" => ("BestEffort", 2_000_000_000),
        class => (class, 0),
    };
    let spec = json!({"priority": priority, "containers": []});
    knarr_json_core::from_value(json!({"spec": spec, "status": {"qosClass": class}})).unwrap()
}

struct Node {
    manager: Manager,
    observed: Observations,
    candidates: Vec<Candidate>,
    now: Timestamp,
}

impl Node {
    /// Sets a signal from `SIGNAL AVAILABLE of CAPACITY`.
    fn set_signal(&mut self, words: &[&str]) {
        let [name, available, "of", capacity] = *words else { panic!("what is {words:?}?") };
        let signal = SIGNALS.iter().find(|(known, _)| *known == name).unwrap().1;
        let seen = Observation { available: number(available), capacity: number(capacity) };
        self.observed.signals.insert(signal, seen);
    }

    fn answer(&mut self, block: &str) -> String {
        let mut out = String::new();
        let (before, after): (Vec<&str>, Vec<&str>) =
            block.lines().partition(|line| !line.starts_with("then "));
        for line in before.into_iter().filter(|line| !line.starts_with('#')) {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["at", seconds] => {
                    let seconds = seconds.strip_suffix('s').unwrap().parse().unwrap();
                    self.now = Timestamp::from_second(seconds).unwrap();
                }
                ref words => self.set_signal(words),
            }
        }

        let shortage = self.manager.synchronize(&self.observed, self.now);
        let conditions = self.manager.conditions(self.now);
        for condition in node_conditions(&conditions).iter().filter(|condition| condition.holds) {
            let name = condition.name;
            let reason = condition.reason;
            writeln!(out, "{name} {reason}: {}", condition.message).unwrap();
        }

        for class in ["BestEffort", "Burstable", "Critical"] {
            if let Err(rejection) = admit(&newcomer(class), &conditions) {
                writeln!(out, "no {class} Pod: {} {}", rejection.reason, rejection.message.trim())
                    .unwrap();
            }
        }

        let Some(shortage) = shortage else { return out };
        let mut reclaimed: Vec<&str> = Vec::new();
        reclaimed.extend(shortage.is_of_containers().then_some("dead containers"));
        reclaimed.extend(shortage.is_of_images().then_some("unused images"));
        if !reclaimed.is_empty() {
            writeln!(out, "removes {}", reclaimed.join(" and ")).unwrap();
            after
                .iter()
                .for_each(|line| self.set_signal(&line.split(' ').collect::<Vec<_>>()[1..]));
            if self.manager.is_resolved(&self.observed) {
                return out + "that is enough\n";
            }
        }
        out + &self.evict(&shortage)
    }

    fn evict(&self, shortage: &Shortage) -> String {
        let Some(victim) = shortage.evict(self.candidates.clone()) else {
            return "evicts nobody\n".to_owned();
        };
        let name = victim.candidate.pod.metadata.name.clone().unwrap();
        let message = victim.eviction.message.trim();
        let grace = victim.eviction.grace_seconds;
        let mut out = format!("evicts {name} within {grace}s: {message}\n");
        for (key, value) in victim.annotations.iter().filter(|(_, value)| !value.is_empty()) {
            writeln!(out, "  {key}={value}").unwrap();
        }
        out
    }
}

fn played(script: &str) -> String {
    let mut blocks = script.trim_end().split("\n\n");
    let head = blocks.next().unwrap();
    let mut out = format!("{head}\n");

    let head: Value = serde_saphyr::from_str(head).unwrap();
    let pods = head["pods"].as_array().into_iter().flatten();
    let file_systems = FileSystems {
        node: 0,
        images: head["imageDevice"].as_u64().unwrap_or(0),
        containers: head["containerDevice"].as_u64().unwrap_or(0),
    };
    let mut node = Node {
        manager: Manager::new(config(&head).unwrap()),
        observed: Observations { file_systems, ..Observations::default() },
        candidates: pods.map(candidate).collect(),
        now: Timestamp::UNIX_EPOCH,
    };

    for block in blocks {
        let input: Vec<&str> = block.lines().filter(|line| !line.starts_with("=> ")).collect();
        let input = input.join("\n");
        write!(out, "\n{input}\n").unwrap();
        node.answer(&input).lines().for_each(|line| writeln!(out, "=> {line}").unwrap());
    }
    out
}

#[test]
fn eviction_decisions_match_golden_scripts() {
    golden::check_scripts(&test_path!("eviction"), played);
}

#[test]
fn invalid_eviction_thresholds_are_rejected_with_a_reason() {
    let hard = |signal: &str, value: &str| {
        config(&json!({"hard": {signal: value}})).map(|config| config.thresholds.len())
    };
    assert_eq!(hard("memory.available", "100Mi"), Ok(2), "one is for what Pods may take");
    assert_eq!(hard("nodefs.available", "10%"), Ok(1));
    assert_eq!(hard("nodefs.available", "0%"), Ok(0));
    assert_eq!(hard("nodefs.available", "100%"), Ok(0));
    assert_eq!(hard("containerfs.available", "10%"), Ok(0), "its thresholds are derived");

    for (signal, value) in [
        ("memory", "1Gi"),
        ("memory.available", "0"),
        ("memory.available", "-1Gi"),
        ("memory.available", "101%"),
        ("memory.available", "-1%"),
        ("memory.available", "NaN%"),
        ("memory.available", "much"),
        ("memory.available", ""),
    ] {
        let error = hard(signal, value).unwrap_err();
        assert!(error.contains("memory"), "{signal}<{value}: {error}");
    }

    let soft = json!({"soft": {"memory.available": "1Gi"}});
    assert!(config(&soft).unwrap_err().contains("grace period must be specified"));
    for reclaim in ["-1Gi", "0%", "x"] {
        let wrong = json!({"hard": {"memory.available": "1Gi"},
            "minimumReclaim": {"memory.available": reclaim}});
        assert!(config(&wrong).is_err(), "{reclaim}");
    }
    assert!(config(&json!({"minimumReclaim": {"memory": "1Gi"}})).is_err());

    let defaults = ThresholdConfig { hard: default_hard(), ..ThresholdConfig::default() };
    let signals: BTreeSet<Signal> =
        defaults.thresholds().unwrap().into_iter().map(|threshold| threshold.signal).collect();
    assert_eq!(signals.len(), 6, "all but process ids");
}
