//! `/metrics`, `/metrics/resource` and `/metrics/cadvisor`, in Prometheus' text format.
//!
//! Names and labels match upstream's. Each metric is a table entry that defines its value.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt::Write;

use jiff::Timestamp;
use knarr_oci_core::cgroup_stats::{CgroupStats, InterfaceStats, Io, Pressure, Stall};
use knarr_typed_core::Pod;

use super::{ContainerStats, GroupStats, NodeStats, PodStats, VolumeStats};
use crate::probes::{Outcome, ProbeKind};

const NANOS: f64 = 1e9;
const MICROS: f64 = 1e6;

/// A page under construction.
#[derive(Default)]
struct Page(String);

/// What a metric is, in Prometheus' words.
#[derive(Clone, Copy)]
enum Kind {
    Counter,
    Gauge,
}

impl Page {
    /// Adds a metric with all its values, each with its labels; one without values is left out.
    fn family(&mut self, name: &str, kind: Kind, samples: impl IntoIterator<Item = (String, f64)>) {
        let mut samples = samples.into_iter().peekable();
        if samples.peek().is_none() {
            return;
        }
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
        };
        // Writing to a text does not fail.
        let _ = writeln!(self.0, "# TYPE {name} {kind}");
        for (labels, value) in samples {
            let _ = writeln!(self.0, "{name}{labels} {value}");
        }
    }
}

/// `{a="1",b="2"}`
fn labels(pairs: &[(&str, &str)]) -> String {
    let pair = |(name, value): &(&str, &str)| {
        let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        format!("{name}=\"{value}\"")
    };
    format!("{{{}}}", pairs.iter().map(pair).collect::<Vec<_>>().join(","))
}

fn seconds(at: Timestamp) -> f64 {
    at.as_millisecond() as f64 / 1000.0
}

fn containers(node: &NodeStats) -> impl Iterator<Item = (&PodStats, &ContainerStats)> {
    node.pods.iter().flat_map(|pod| pod.containers.iter().map(move |own| (pod, own)))
}

/// Probe result counters by Pod uid, for `/metrics/probes`.
#[derive(Clone, Debug, Default)]
pub struct ProbeCounts(BTreeMap<String, BTreeMap<String, u64>>);

impl ProbeCounts {
    /// Counts one.
    pub fn count(&mut self, pod: &Pod, container: &str, kind: ProbeKind, outcome: &Outcome) {
        let word = |text: &Option<String>| text.clone().unwrap_or_default();
        let result = match outcome {
            Outcome::Success | Outcome::Warning(_) => "successful",
            Outcome::Failure(_) => "failed",
            Outcome::Error(_) => "unknown",
        };
        let uid = word(&pod.metadata.uid);
        let labels = labels(&[
            ("container", container),
            ("namespace", &word(&pod.metadata.namespace)),
            ("pod", &word(&pod.metadata.name)),
            ("pod_uid", &uid),
            ("probe_type", &kind.to_string()),
            ("result", result),
        ]);
        *self.0.entry(uid).or_default().entry(labels).or_default() += 1;
    }

    /// Drops the counters of a deleted Pod.
    pub fn forget(&mut self, uid: &str) {
        self.0.remove(uid);
    }

    /// The page.
    #[must_use]
    pub fn page(&self) -> String {
        let mut page = Page::default();
        let all = self.0.values().flatten().map(|(labels, count)| (labels.clone(), *count as f64));
        page.family("prober_probe_total", Kind::Counter, all);
        page.0
    }
}

/// `/metrics/resource`, which metrics-server and autoscalers read.
#[must_use]
pub fn resource(node: &NodeStats) -> String {
    let mut page = Page::default();
    let of_container = |(pod, own): (&PodStats, &ContainerStats)| {
        labels(&[("container", &own.name), ("namespace", &pod.namespace), ("pod", &pod.name)])
    };
    let of_pod = |pod: &PodStats| labels(&[("namespace", &pod.namespace), ("pod", &pod.name)]);
    let each = |value: fn(&ContainerStats) -> f64| {
        containers(node).map(move |own| (of_container(own), value(own.1)))
    };
    let pods = |value: fn(&CgroupStats) -> f64| {
        node.pods.iter().map(move |pod| (of_pod(pod), value(&pod.group.usage)))
    };
    let cpu = |usage: &CgroupStats| usage.cpu as f64 / NANOS;
    let memory = |usage: &CgroupStats| usage.memory_working_set as f64;
    let own = |value: f64| [(String::new(), value)];
    let used = node.memory.saturating_sub(node.memory_available) as f64;
    let (counter, gauge) = (Kind::Counter, Kind::Gauge);
    let of = |own: &ContainerStats| own.group.usage.cpu as f64 / NANOS;
    page.family("container_cpu_usage_seconds_total", counter, each(of));
    let of = |own: &ContainerStats| own.group.usage.memory_working_set as f64;
    page.family("container_memory_working_set_bytes", gauge, each(of));
    page.family("container_start_time_seconds", gauge, each(|own| seconds(own.started_at)));
    page.family("container_swap_usage_bytes", gauge, each(|own| own.group.usage.swap as f64));
    page.family("node_cpu_usage_seconds_total", counter, own(node.cpu as f64 / NANOS));
    page.family("node_memory_working_set_bytes", gauge, own(used));
    page.family("pod_cpu_usage_seconds_total", counter, pods(cpu));
    page.family("pod_memory_working_set_bytes", gauge, pods(memory));
    page.family("resource_scrape_error", gauge, own(0.0));
    page.0
}

/// `/metrics`: the kubelet's own metrics and volume statistics.
#[must_use]
pub fn kubelet(node: &NodeStats, version: &str) -> String {
    let mut page = Page::default();
    let own = |value: usize| [(String::new(), value as f64)];
    let running = labels(&[("container_state", "running")]);
    let gauge = Kind::Gauge;
    page.family("kubelet_node_name", gauge, [(labels(&[("node", &node.name)]), 1.0)]);
    page.family("kubelet_running_containers", gauge, [(running, containers(node).count() as f64)]);
    page.family("kubelet_running_pods", gauge, own(node.pods.len()));
    let build = labels(&[("git_version", version), ("major", "1"), ("minor", "36")]);
    page.family("kubernetes_build_info", gauge, [(build, 1.0)]);
    let claims = |value: fn(&VolumeStats) -> u64| {
        let volumes =
            node.pods.iter().flat_map(|pod| pod.volumes.iter().map(move |own| (pod, own)));
        let sample = |(pod, own): (&PodStats, &VolumeStats)| {
            let claim = own.claim.as_deref()?;
            let whose = [("namespace", &*pod.namespace), ("persistentvolumeclaim", claim)];
            Some((labels(&whose), value(own) as f64))
        };
        // Several Pods may use one.
        volumes.filter_map(sample).collect::<BTreeMap<_, _>>()
    };
    page.family("kubelet_volume_stats_available_bytes", gauge, claims(|own| own.fs.available));
    page.family("kubelet_volume_stats_capacity_bytes", gauge, claims(|own| own.fs.capacity));
    page.family("kubelet_volume_stats_inodes", gauge, claims(|own| own.fs.inodes.0));
    page.family("kubelet_volume_stats_inodes_free", gauge, claims(|own| own.fs.inodes.1));
    page.family("kubelet_volume_stats_inodes_used", gauge, claims(|own| own.usage.inodes));
    page.family("kubelet_volume_stats_used_bytes", gauge, claims(|own| own.usage.bytes));
    page.0
}

/// A control group with the labels that cAdvisor gives it.
struct Labelled<'a> {
    group: &'a GroupStats,
    labels: Vec<(&'a str, &'a str)>,
}

impl Labelled<'_> {
    fn with(&self, more: &[(&str, &str)]) -> String {
        labels(&[&*self.labels, more].concat())
    }
}

fn groups(node: &NodeStats) -> Vec<Labelled<'_>> {
    fn of<'a>(pod: &'a PodStats, group: &'a GroupStats, own: [&'a str; 3]) -> Labelled<'a> {
        let [container, image, name] = own;
        let (namespace, pod) = (&*pod.namespace, &*pod.name);
        let labels = [("container", container), ("id", &*group.path), ("image", image)];
        let more = [("name", name), ("namespace", namespace), ("pod", pod)];
        Labelled { group, labels: [labels, more].concat() }
    }
    let pods = node.pods.iter().map(|pod| of(pod, &pod.group, ["", "", ""]));
    let each =
        containers(node).map(|(pod, own)| of(pod, &own.group, [&own.name, &own.image, &own.id]));
    pods.chain(each).collect()
}

/// `/metrics/cadvisor`: container metrics with cAdvisor's names.
#[must_use]
pub fn cadvisor(node: &NodeStats) -> String {
    let (mut page, groups) = (Page::default(), groups(node));
    let (counter, gauge) = (Kind::Counter, Kind::Gauge);
    let each = |more: &'static [(&str, &str)], value: fn(&CgroupStats) -> f64| {
        groups.iter().map(move |own| (own.with(more), value(&own.group.usage)))
    };
    let mut row = |name: &str, kind: Kind, value: fn(&CgroupStats) -> f64| {
        page.family(name, kind, each(&[], value));
    };
    row("container_cpu_cfs_periods_total", counter, |own| own.throttling.periods as f64);
    row("container_cpu_cfs_throttled_periods_total", counter, |own| {
        own.throttling.throttled as f64
    });
    row("container_cpu_cfs_throttled_seconds_total", counter, |own| {
        own.throttling.time as f64 / NANOS
    });
    row("container_cpu_system_seconds_total", counter, |own| own.cpu_system as f64 / NANOS);
    row("container_cpu_user_seconds_total", counter, |own| own.cpu_user as f64 / NANOS);
    row("container_memory_cache", gauge, |own| own.memory_cache as f64);
    row("container_memory_mapped_file", gauge, |own| own.memory_mapped_file as f64);
    row("container_memory_rss", gauge, |own| own.memory_rss as f64);
    row("container_memory_swap", gauge, |own| own.swap as f64);
    row("container_memory_usage_bytes", gauge, |own| own.memory_usage as f64);
    row("container_memory_working_set_bytes", gauge, |own| own.memory_working_set as f64);
    row("container_oom_events_total", counter, |own| own.oom_kills as f64);
    row("container_spec_memory_limit_bytes", gauge, |own| own.memory_limit.unwrap_or(0) as f64);
    row("container_threads", gauge, |own| own.tasks as f64);
    let total = each(&[("cpu", "total")], |own| own.cpu as f64 / NANOS);
    page.family("container_cpu_usage_seconds_total", counter, total);
    let minor = [("failure_type", "pgfault"), ("scope", "container")];
    let major = [("failure_type", "pgmajfault"), ("scope", "container")];
    let faults = groups.iter().flat_map(|own| {
        let usage = &own.group.usage;
        [(own.with(&minor), usage.page_faults), (own.with(&major), usage.major_page_faults)]
    });
    let faults = faults.map(|(labels, count)| (labels, count as f64));
    page.family("container_memory_failures_total", counter, faults);
    disks(&mut page, &groups);
    pressure(&mut page, &groups);
    network(&mut page, node);
    of_containers(&mut page, node);
    machine(&mut page, node);
    page.0
}

/// What is read of each control group or link for a metric.
type Row<T, V> = (&'static str, fn(&T) -> V);

const DISKS: [Row<Io, u64>; 4] = [
    ("reads_bytes", |own| own.read_bytes),
    ("reads", |own| own.reads),
    ("writes_bytes", |own| own.written_bytes),
    ("writes", |own| own.writes),
];

const STALLS: [Row<Pressure, Stall>; 3] =
    [("cpu", |own| own.cpu), ("memory", |own| own.memory), ("io", |own| own.io)];

fn disks(page: &mut Page, groups: &[Labelled<'_>]) {
    for (name, value) in DISKS {
        let known = groups.iter().filter_map(|own| Some((own.with(&[]), own.group.usage.io?)));
        let samples = known.map(|(labels, io)| (labels, value(&io) as f64));
        page.family(&format!("container_fs_{name}_total"), Kind::Counter, samples);
    }
}

fn pressure(page: &mut Page, groups: &[Labelled<'_>]) {
    for (name, stall) in STALLS {
        let times = |total: fn(Stall) -> u64| {
            let known = groups.iter().filter_map(|own| Some((own, own.group.usage.pressure?)));
            known.map(move |(own, pressure)| {
                (own.with(&[]), total(stall(&pressure)) as f64 / MICROS)
            })
        };
        let metric = |what: &str| format!("container_pressure_{name}_{what}_seconds_total");
        page.family(&metric("stalled"), Kind::Counter, times(|own| own.full.total));
        page.family(&metric("waiting"), Kind::Counter, times(|own| own.some.total));
    }
}

fn network(page: &mut Page, node: &NodeStats) {
    let rows: [Row<InterfaceStats, u64>; 8] = [
        ("receive_bytes", |own| own.received.bytes),
        ("receive_errors", |own| own.received.errors),
        ("receive_packets_dropped", |own| own.received.dropped),
        ("receive_packets", |own| own.received.packets),
        ("transmit_bytes", |own| own.sent.bytes),
        ("transmit_errors", |own| own.sent.errors),
        ("transmit_packets_dropped", |own| own.sent.dropped),
        ("transmit_packets", |own| own.sent.packets),
    ];
    for (name, value) in rows {
        let links =
            node.pods.iter().flat_map(|pod| pod.interfaces.iter().map(move |own| (pod, own)));
        let samples = links.map(|(pod, own)| {
            let labels = labels(&[
                ("container", ""),
                ("id", &pod.group.path),
                ("image", ""),
                ("interface", &own.name),
                ("name", ""),
                ("namespace", &pod.namespace),
                ("pod", &pod.name),
            ]);
            (labels, value(own) as f64)
        });
        page.family(&format!("container_network_{name}_total"), Kind::Counter, samples);
    }
}

/// What only containers have.
fn of_containers(page: &mut Page, node: &NodeStats) {
    let each = |value: fn(&NodeStats, &ContainerStats) -> f64| {
        containers(node).map(move |(pod, own)| {
            let labels = labels(&[
                ("container", &own.name),
                ("id", &own.group.path),
                ("image", &own.image),
                ("name", &own.id),
                ("namespace", &pod.namespace),
                ("pod", &pod.name),
            ]);
            (labels, value(node, own))
        })
    };
    let gauge = Kind::Gauge;
    page.family("container_last_seen", gauge, each(|node, _| seconds(node.at).trunc()));
    page.family("container_start_time_seconds", gauge, each(|_, own| seconds(own.started_at)));
}

fn machine(page: &mut Page, node: &NodeStats) {
    let own = |value: u64| [(String::new(), value as f64)];
    page.family("machine_cpu_cores", Kind::Gauge, own(node.cpus));
    page.family("machine_memory_bytes", Kind::Gauge, own(node.memory));
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    #[test]
    fn a_claim_of_two_pods_is_told_of_once() {
        let volume = VolumeStats { claim: Some("c".into()), ..VolumeStats::default() };
        let pod = PodStats { volumes: vec![volume], namespace: "a".into(), ..PodStats::default() };
        let node = NodeStats { pods: vec![pod.clone(), pod], ..NodeStats::default() };
        let page = kubelet(&node, "v1");
        let of_claim = "kubelet_volume_stats_used_bytes{";
        assert_eq!(page.lines().filter(|line| line.starts_with(of_claim)).count(), 1, "{page}");
    }

    #[test]
    fn what_no_group_accounts_for_is_not_told() {
        let node = |io| {
            let usage = CgroupStats { io, ..CgroupStats::default() };
            let group = GroupStats { usage, ..GroupStats::default() };
            let pods = vec![PodStats { group, ..PodStats::default() }];
            cadvisor(&NodeStats { pods, ..NodeStats::default() })
        };
        assert!(!node(None).contains("container_fs_reads"));
        assert!(node(Some(Io::default())).contains("container_fs_reads_total{"));
    }
}
