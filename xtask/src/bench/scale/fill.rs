//! The fill: from the first Deployment until all Pods are Running.

use std::time::{Duration, Instant};

use serde::Serialize;

use super::cluster::{Cluster, Cpu};
use super::hollow::{Hollow, Latencies};
use super::load::Load;
use super::options::Options;
use super::{show, traffic, verdict};
use crate::bench::Outcome;

/// Time for the node lifecycle controller to remove the last not-ready taints.
const SETTLE: Duration = Duration::from_secs(6);

pub(super) const HEAD: &str = "\
| mode | nodes | Pods Running | seconds | Pods/s | server CPU per Pod, ms | server peak RSS, MB \
| Lease p50, ms | Lease p99, ms | failed renewals | relists | result |
| --- | --: | --: | --: | --: | --: | --: | --: | --: | --: | --: | --- |";

/// The result of the fill.
#[derive(Default, Serialize)]
pub(super) struct Figures {
    mode: String,
    servers: usize,
    is_upstream: bool,
    nodes: usize,
    pods: usize,
    pods_running: usize,
    seconds: f64,
    pods_per_second: Option<f64>,
    server_cpu_ms_per_pod: Option<f64>,
    etcd_cpu_ms_per_pod: Option<f64>,
    hollow_cpu_ms_per_pod: Option<f64>,
    server_peak_rss_mb: f64,
    hollow_peak_rss_mb: f64,
    lease_p50_ms: Option<f64>,
    lease_p99_ms: Option<f64>,
    lease_failures: usize,
    watch_relists: usize,
    /// `complete`, or why the run ended early.
    result: String,
}

impl Figures {
    pub(super) fn line(&self) -> String {
        let Self { mode, nodes, pods, pods_running, lease_failures, watch_relists, .. } = self;
        let store = if self.servers > 1 { ", etcd" } else { "" };
        let peer = if self.is_upstream { ", upstream" } else { "" };
        let figures = [
            Some(self.seconds),
            self.pods_per_second,
            self.server_cpu_ms_per_pod,
            Some(self.server_peak_rss_mb),
            self.lease_p50_ms,
            self.lease_p99_ms,
        ];

        format!(
            "| {mode}{store}{peer} | {nodes} | {pods_running} of {pods} | {} | {lease_failures} \
             | {watch_relists} | {} |",
            figures.map(show).join(" | "),
            self.result
        )
    }
}

/// Creates everything but the Deployments and Services, and waits for the nodes.
pub(super) fn set_up(cluster: &mut Cluster<'_>, load: &Load, deadline: Instant) -> Outcome<()> {
    cluster.create("namespaces", load.namespaces(), deadline, |_| true)?;
    let nodes = cluster.nodes;
    let registered = |hollow: &Hollow| {
        hollow.sum(|it| it.nodes) == nodes && hollow.sum(|it| it.watches_pending) == 0
    };
    let objects = [vec![traffic::probe_slice()], load.volumes()].concat();
    cluster.create("setup", objects, deadline, registered)?;
    cluster.observe("setup", SETTLE)
}

/// Creates the Deployments and waits for their Pods, unless the setup has failed.
pub(super) fn run(
    cluster: &mut Cluster<'_>,
    load: &Load,
    options: &Options,
    setup: Outcome<()>,
) -> Figures {
    let mut figures = Figures::default();
    let result = setup.and_then(|()| fill(cluster, load, options.time_limit, &mut figures));

    Figures {
        mode: options.mode().to_owned(),
        servers: cluster.control_plane.servers(),
        is_upstream: options.is_upstream,
        nodes: cluster.nodes,
        pods: load.pods(),
        server_peak_rss_mb: cluster.server_peak_rss,
        hollow_peak_rss_mb: cluster.hollow_peak_rss,
        lease_failures: cluster.hollow.sum(|it| it.lease_failures),
        watch_relists: cluster.hollow.sum(|it| it.watch_relists),
        result: verdict(result),
        ..figures
    }
}

/// Sets the figures even if it fails.
fn fill(
    cluster: &mut Cluster<'_>,
    load: &Load,
    limit: Duration,
    figures: &mut Figures,
) -> Outcome<()> {
    let objects = load.workloads();
    let pods = load.pods();
    cluster.hollow.latencies = Latencies::default();

    let started = Instant::now();
    let before = cluster.cpu_since(Cpu::default())?;
    let all_running = |hollow: &Hollow| hollow.sum(|it| it.pods_running) >= pods;
    let result = cluster.create("load", objects, started + limit, all_running);

    let running = cluster.hollow.sum(|it| it.pods_running);
    figures.pods_running = running;
    figures.seconds = started.elapsed().as_secs_f64();
    figures.pods_per_second = Some(running as f64 / figures.seconds);
    figures.lease_p50_ms = cluster.hollow.latencies.lease.percentile(50);
    figures.lease_p99_ms = cluster.hollow.latencies.lease.percentile(99);

    let cpu = cluster.cpu_since(before)?;
    let per_pod = |seconds: f64| (running > 0).then(|| seconds * 1e3 / running as f64);
    figures.server_cpu_ms_per_pod = per_pod(cpu.server);
    figures.etcd_cpu_ms_per_pod = per_pod(cpu.etcd).filter(|_| cluster.control_plane.servers() > 1);
    figures.hollow_cpu_ms_per_pod = per_pod(cpu.hollow);
    result
}
