//! The phases that follow the fill. Each adds its figures to a table, also if it fails.

use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::cluster::{Cluster, Cpu};
use super::dashboard::{self, Dashboard, PAGES};
use super::histogram::Histogram;
use super::hollow::{Hollow, Latencies, Report};
use super::load::{Creator, Load};
use super::observer::{self, Nodes, Pods, lock};
use super::traffic::Traffic;
use super::verdict;
use crate::bench::Outcome;

/// How long churn runs before the server is killed.
const WARM_UP: Duration = Duration::from_secs(3);
/// How long the last replacements may take after churn has stopped.
const DRAIN_LIMIT: Duration = Duration::from_secs(30);
/// Upstream's `--node-eviction-rate`, in nodes a second, with a burst of one. It also applies to a
/// zone without any Ready node while another zone has one; only a partly disrupted zone is slower.
const EVICTION_RATE: f64 = 0.1;

/// A counter in the reports.
type Counter = (&'static str, fn(&Report) -> usize);

/// The counters whose increase every phase reports.
const COUNTERS: [Counter; 5] = [
    ("failed Lease renewals", |it| it.lease_failures),
    ("errors of nodes", |it| it.errors),
    ("watches resumed", |it| it.watch_resumes),
    ("watches relisted", |it| it.watch_relists),
    ("ConfigMap and Secret watches reopened", |it| it.volume_watch_relists),
];

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Phase {
    Services,
    Churn,
    Restart,
    Zone,
    Dashboard,
}

/// The result of a phase.
#[derive(Serialize)]
pub(super) struct Table {
    phase: Phase,
    figures: Vec<Figure>,
    /// `complete`, or why the phase ended early.
    result: String,
}

#[derive(Serialize)]
struct Figure {
    name: String,
    /// `None` if it was not reached, or has no samples.
    value: Option<f64>,
}

impl Table {
    fn add(&mut self, name: impl Into<String>, value: impl Into<Option<f64>>) {
        self.figures.push(Figure { name: name.into(), value: value.into() });
    }

    fn count(&mut self, name: &str, count: usize) {
        self.add(name, count as f64);
    }

    fn seconds(&mut self, name: &str, duration: Option<Duration>) {
        self.add(format!("{name}, s"), duration.map(|it| it.as_secs_f64()));
    }

    fn p99(&mut self, name: &str, histogram: &Histogram) {
        self.add(format!("{name} p99, ms"), histogram.percentile(99));
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| {} | |\n| --- | --: |", format!("{:?}", self.phase).to_lowercase())?;
        for Figure { name, value } in &self.figures {
            let rounded = value.map(|value| ((value * 1e3).round() / 1e3).to_string());
            writeln!(f, "| {name} | {} |", rounded.as_deref().unwrap_or("-"))?;
        }
        writeln!(f, "| result | {} |", self.result)
    }
}

impl Phase {
    pub(super) fn run(self, cluster: &mut Cluster<'_>, load: &Load, duration: Duration) -> Table {
        let table = Table { phase: self, figures: Vec::new(), result: String::new() };
        let traffic = Traffic::probes(cluster.control_plane.admin());
        cluster.hollow.latencies = Latencies::default();
        let mut run = Run {
            counters: COUNTERS.map(|(_, field)| cluster.hollow.sum(field)),
            cpu: cluster.cpu_since(Cpu::default()).unwrap_or_default(),
            started: Instant::now(),
            cluster,
            load,
            duration,
            traffic,
            table,
        };

        let result = match self {
            Self::Services => run.services(),
            Self::Churn => run.churn(),
            Self::Restart => run.restart(),
            Self::Zone => run.zone(),
            Self::Dashboard => run.dashboard(),
        };
        Table { result: verdict(result), ..run.table }
    }
}

/// A phase in progress.
struct Run<'a, 'site> {
    cluster: &'a mut Cluster<'site>,
    load: &'a Load,
    duration: Duration,
    traffic: Traffic,
    table: Table,
    started: Instant,
    /// The values at the start.
    cpu: Cpu,
    counters: [usize; COUNTERS.len()],
}

impl Run<'_, '_> {
    /// Creates the Services, and waits until every node has them and their EndpointSlices.
    fn services(&mut self) -> Outcome<()> {
        let min_services = |hollow: &Hollow| hollow.min(|it| it.services);
        let min_slices = |hollow: &Hollow| hollow.min(|it| it.endpoint_slices);
        let services_before = min_services(&self.cluster.hollow);
        let slices_before = min_slices(&self.cluster.hollow);
        let (objects, slices) = self.load.services(self.cluster.nodes, services_before);
        let services = objects.len();

        let mut creator = Creator::start(&self.cluster.control_plane.admin(), objects);
        let started = Instant::now();
        let mut times = [None; 3];
        let result = self.cluster.poll_until("services", started + self.duration, |cluster| {
            let reached = [
                creator.is_finished()?,
                min_services(&cluster.hollow) >= services_before + services,
                min_slices(&cluster.hollow) >= slices_before + slices,
            ];
            for (time, _) in times.iter_mut().zip(reached).filter(|(_, is_reached)| *is_reached) {
                time.get_or_insert(started.elapsed());
            }
            Ok(!times.contains(&None))
        });
        let new_services = min_services(&self.cluster.hollow).saturating_sub(services_before);
        let new_slices = min_slices(&self.cluster.hollow).saturating_sub(slices_before);
        self.table.count("Services to create", services);
        self.table.count("Services at every node", new_services);
        self.table.count("EndpointSlices at every node", new_slices);
        self.table.seconds("until all are created", times[0]);
        self.table.seconds("until every node has the Services", times[1]);
        self.table.seconds("until every node has their EndpointSlices", times[2]);
        self.add_latencies();
        within_limit(result?, &creator.progress())
    }

    fn churn(&mut self) -> Outcome<()> {
        let pods = self.traffic.churn(self.load)?;
        let started = Instant::now();
        let result = self.cluster.observe("churn", self.duration);
        result.and(self.finish_churn(&pods, started))
    }

    /// Loads each page five times, after the phase's duration has let the fill settle.
    fn dashboard(&mut self) -> Outcome<()> {
        let deadline = Instant::now() + self.duration;
        self.cluster.create("dashboard", dashboard::objects(), deadline, |_| true)?;
        self.cluster.observe("dashboard", self.duration)?;

        let dashboard = Dashboard::start(&self.cluster.control_plane)?;
        for (name, path, query, expected) in PAGES {
            let mut loads = (0..5)
                .map(|_| dashboard.load(path, query, expected))
                .collect::<Outcome<Vec<_>>>()?;
            for (index, label) in ["main part", "all parts"].into_iter().enumerate() {
                loads.sort_by_key(|times| times[index]);
                self.table.seconds(&format!("{name}, median until {label}"), Some(loads[2][index]));
            }
            self.cluster.hollow.poll()?;
        }
        Ok(())
    }

    /// Stops churn, waits for the last replacements and adds the figures.
    fn finish_churn(&mut self, pods: &Mutex<Pods>, started: Instant) -> Outcome<()> {
        self.traffic.stop();
        let seconds = started.elapsed().as_secs_f64();
        let deadline = Instant::now() + DRAIN_LIMIT;
        let result =
            self.cluster.poll_until("drain", deadline, |_| Ok(lock(pods).outstanding() == 0));

        let pods = lock(pods);
        let deletions = lock(&self.traffic.calls).deletions;
        self.table.add("Pods deleted a second", deletions as f64 / seconds);
        self.table.count("replacements Running", pods.start.count());
        self.table.count("replacements outstanding", pods.outstanding());
        self.table.p99("Pod start", &pods.start);
        self.table.p99("deletion to replacement Running", &pods.replacement);
        self.add_latencies();
        within_limit(result?, "not all Pods were replaced")
    }

    /// Kills the server under churn, and follows the cluster for the phase's duration.
    fn restart(&mut self) -> Outcome<()> {
        let nodes = observer::watch(&self.cluster.control_plane.admin(), Nodes::default())?;
        let pods = self.traffic.churn(self.load)?;
        let started = Instant::now();
        self.cluster.observe("restart", WARM_UP)?;

        let reopened = |it: &Report| it.watch_resumes + it.watch_relists;
        let before = self.cluster.hollow.sum(reopened);
        self.table.count("watches before", self.cluster.hollow.sum(|it| it.watches));

        let killed = Instant::now();
        let mut ready = None;
        let mut resumed = None;
        self.cluster.control_plane.restart()?;
        let result = self.cluster.poll_until("restart", killed + self.duration, |cluster| {
            if cluster.control_plane.became_ready()? {
                ready = Some(killed.elapsed());
            }
            let hollow = &cluster.hollow;
            if hollow.sum(reopened) > before && hollow.sum(|it| it.watches_interrupted) == 0 {
                resumed.get_or_insert(killed.elapsed());
            }
            Ok(false)
        });

        let interrupted = self.cluster.hollow.sum(|it| it.watches_interrupted);
        self.table.seconds("until the server is ready", ready);
        self.table.seconds("until all watches are open again", resumed);
        self.table.count("watches still interrupted", interrupted);
        self.table.count("nodes that became NotReady", lock(&nodes).became_not_ready.len());

        let churn = self.finish_churn(&pods, started);
        result?;
        within_limit(ready.is_some(), "the server is not ready")?;
        within_limit(resumed.is_some(), "not all watches are open again").and(churn)
    }

    /// Stops one zone's nodes for the phase's duration, and then lets them recover.
    fn zone(&mut self) -> Outcome<()> {
        let nodes = observer::watch(&self.cluster.control_plane.admin(), Nodes::default())?;
        let silent = self.cluster.hollow.zone_nodes;

        let stopped = Instant::now();
        self.cluster.hollow.signal_zone("STOP")?;
        let result = self.cluster.observe("zone", self.duration);
        self.traffic.stop();

        let not_ready = lock(&nodes).became_not_ready.len();
        self.table.count("silent nodes", silent);
        self.add_evictions(&lock(&nodes), stopped);
        self.add_latencies();

        self.cluster.hollow.signal_zone("CONT")?;
        result?;
        let continued = Instant::now();
        let all_ready = |_: &Cluster<'_>| Ok(lock(&nodes).not_ready.is_empty());
        let has_recovered =
            self.cluster.poll_until("recovery", continued + self.duration, all_ready)?;
        let recovery = (has_recovered && not_ready > 0).then(|| continued.elapsed());
        self.table.seconds("from SIGCONT until all are Ready", recovery);

        within_limit(not_ready >= silent, "not all silent nodes became NotReady")?;
        within_limit(has_recovered, "not all nodes became Ready again")
    }

    fn add_evictions(&mut self, nodes: &Nodes, stopped: Instant) {
        let not_ready = nodes.became_not_ready.values();
        let tainted = nodes.tainted.values();
        let first = not_ready.clone().min();
        let last = not_ready.max();

        let span = tainted.clone().min().zip(tainted.max()).map(|(first, last)| *last - *first);
        let intervals = nodes.tainted.len().saturating_sub(1) as f64;
        let rate = span.filter(|_| intervals > 0.0).map(|span| intervals / span.as_secs_f64());
        let allowed =
            |first: &Instant| 1.0 + (first.elapsed().as_secs_f64() * EVICTION_RATE).floor();

        self.table.count("nodes that became NotReady", nodes.became_not_ready.len());
        self.table.seconds("until the first is NotReady", first.map(|time| *time - stopped));
        self.table.seconds("until the last is NotReady", last.map(|time| *time - stopped));
        self.table.count("nodes tainted NoExecute", nodes.tainted.len());
        self.table.add("upstream's limit for that time", first.map(allowed));
        self.table.add("nodes tainted a second", rate);
        self.table.add("upstream's limit a second", EVICTION_RATE);
    }

    /// Adds the figures that all phases have.
    fn add_latencies(&mut self) {
        let table = &mut self.table;
        let hollow = &self.cluster.hollow;
        let latencies = &hollow.latencies;
        let calls = lock(&self.traffic.calls);

        table.p99("single-object calls of nodes", &latencies.requests);
        table.p99("single-object calls of the admin", &calls.latency);
        table.count("failed calls of the admin", calls.failures);
        if let Some(error) = &calls.last_failure {
            eprintln!("the last failed call of the admin: {error}");
        }
        table.p99("Lease", &latencies.lease);

        // For a change that has not arrived yet, its age is a lower bound of the lag.
        let lags = hollow.reports().filter_map(|it| it.endpoint_lag_ms);
        let slowest = lags.chain(latencies.endpoint_propagation.percentile(100)).reduce(f64::max);
        table.p99("endpoint at every node", &latencies.endpoint_propagation);
        table.add("endpoint at every node max, ms", slowest);
        table.p99("any EndpointSlice from first to last node", &latencies.endpoint_spread);

        for ((name, field), before) in COUNTERS.into_iter().zip(self.counters) {
            table.count(name, hollow.sum(field) - before);
        }

        let cpu = self.cluster.cpu_since(self.cpu).ok();
        let seconds = self.started.elapsed().as_secs_f64();
        table.add("server CPU, cores", cpu.map(|cpu| cpu.server / seconds));
        if self.cluster.control_plane.servers() > 1 {
            table.add("etcd CPU, cores", cpu.map(|cpu| cpu.etcd / seconds));
        }
        table.add("hollow CPU, cores", cpu.map(|cpu| cpu.hollow / seconds));
        table.add("server peak RSS, MB", self.cluster.server_peak_rss.round());
        table.add("hollow peak RSS, MB", self.cluster.hollow_peak_rss.round());
    }
}

fn within_limit(is_done: bool, otherwise: &str) -> Outcome<()> {
    is_done.then_some(()).ok_or_else(|| format!("time limit: {otherwise}").into())
}
