//! The processes of `knarr hollow`, and their reports.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

use serde::Deserialize;

use super::control_plane::{ControlPlane, cpu_seconds};
use super::histogram::{Histogram, Latency};
use super::options::Options;
use super::phases::Phase;
use crate::bench::process::Process;
use crate::bench::{Outcome, Site};

/// One node in this many is in the zone that goes silent.
const ZONES: usize = 5;
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// A line of the output of `knarr hollow`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Report {
    pub(super) nodes: usize,
    pub(super) pods_running: usize,
    pub(super) watches: usize,
    pub(super) watches_pending: usize,
    pub(super) watches_interrupted: usize,
    pub(super) watch_resumes: usize,
    pub(super) watch_relists: usize,
    pub(super) volume_watch_relists: usize,
    pub(super) services: usize,
    pub(super) endpoint_slices: usize,
    pub(super) endpoint_lag_ms: Option<f64>,
    pub(super) lease_failures: usize,
    pub(super) errors: usize,
    last_error: Option<String>,
    lease: Latency,
    requests: Latency,
    endpoint_propagation: Latency,
    endpoint_spread: Latency,
}

/// The latencies of many reports.
#[derive(Default)]
pub(super) struct Latencies {
    pub(super) lease: Histogram,
    pub(super) requests: Histogram,
    pub(super) endpoint_propagation: Histogram,
    pub(super) endpoint_spread: Histogram,
}

/// A process's index and a line of its output; `None` at the end of the output.
type Line = (usize, Option<String>);

struct Member {
    process: Process,
    log: PathBuf,
    latest: Report,
}

/// All hollow nodes. For the zone phase, the last zone has a process of its own.
pub(super) struct Hollow {
    members: Vec<Member>,
    lines: Receiver<Line>,
    pub(super) latencies: Latencies,
    /// The number of nodes in the last zone's process, if there is one.
    pub(super) zone_nodes: usize,
}

impl Hollow {
    pub(super) fn start(
        site: &Site,
        control_plane: &ControlPlane<'_>,
        options: &Options,
        nodes: usize,
    ) -> Outcome<Self> {
        let zone_nodes = if options.has(Phase::Zone) { nodes.div_ceil(ZONES) } else { 0 };
        let processes = [
            ("hollow", nodes - zone_nodes, if zone_nodes > 0 { ZONES - 1 } else { 3 }, "198.18"),
            ("silent", zone_nodes, 1, "198.19"),
        ];

        let kubeconfig = control_plane.write_kubeconfig()?;
        let pki = control_plane.pki();
        let (send, lines) = channel();
        let mut members = Vec::new();

        for (name, nodes, zones, network) in processes.into_iter().filter(|it| it.1 > 0) {
            let mut command = Command::new(&site.knarr);
            command.args(["hollow", "--mode", options.mode(), "--name-prefix", name]).args([
                format!("--nodes={nodes}"),
                format!("--zones={zones}"),
                format!("--node-ip-range={network}.0.0/16"),
                format!("--kubeconfig={}", kubeconfig.display()),
                format!("--cluster-signing-cert-file={}/ca.crt", pki.display()),
                format!("--cluster-signing-key-file={}/ca.key", pki.display()),
                format!("--report-interval={}ms", REPORT_INTERVAL.as_millis()),
            ]);

            let mut process = Process::run(site, name, &mut command)?;
            forward(&mut process, members.len(), send.clone())?;
            let log = site.dir.join(format!("{name}.log"));
            members.push(Member { process, log, latest: Report::default() });
        }

        Ok(Self { members, lines, latencies: Latencies::default(), zone_nodes })
    }

    /// Takes in the reports that have arrived, waiting briefly for the first.
    pub(super) fn poll(&mut self) -> Outcome<()> {
        let first = self.lines.recv_timeout(REPORT_INTERVAL * 2).ok();
        for (index, line) in first.into_iter().chain(self.lines.try_iter()) {
            let member = &mut self.members[index];
            let Some(line) = line else {
                eprint!("{}", fs::read_to_string(&member.log)?);
                break;
            };

            member.latest = serde_json::from_str(&line)?;
            let latencies = &mut self.latencies;
            let report = &member.latest;
            latencies.lease.add(&report.lease);
            latencies.requests.add(&report.requests);
            latencies.endpoint_propagation.add(&report.endpoint_propagation);
            latencies.endpoint_spread.add(&report.endpoint_spread);
        }
        self.peak_memory().map(drop)
    }

    /// The latest report of each process.
    pub(super) fn reports(&self) -> impl Iterator<Item = &Report> {
        self.members.iter().map(|member| &member.latest)
    }

    pub(super) fn sum(&self, field: fn(&Report) -> usize) -> usize {
        self.reports().map(field).sum()
    }

    pub(super) fn min(&self, field: fn(&Report) -> usize) -> usize {
        self.reports().map(field).min().unwrap_or(0)
    }

    pub(super) fn last_error(&self) -> Option<&str> {
        self.reports().find_map(|report| report.last_error.as_deref())
    }

    /// Sends a signal, such as `STOP`, to the last zone's process.
    pub(super) fn signal_zone(&self, signal: &str) -> Outcome<()> {
        self.members.get(1).ok_or("no zone has its own process")?.process.signal(signal)
    }

    /// CPU seconds so far.
    pub(super) fn cpu(&self) -> Outcome<f64> {
        cpu_seconds(self.members.iter().map(|member| &member.process))
    }

    /// The sum of the processes' peak RSS, in MB.
    pub(super) fn peak_memory(&self) -> Outcome<f64> {
        let each = self.members.iter().map(|member| member.process.peak_memory());
        each.sum::<Outcome<f64>>().map_err(|_| "knarr hollow exited".into())
    }
}

fn forward(process: &mut Process, index: usize, send: Sender<Line>) -> Outcome<()> {
    let lines = BufReader::new(process.stdout()?).lines().map_while(Result::ok);
    thread::spawn(move || lines.map(Some).chain([None]).try_for_each(|it| send.send((index, it))));
    Ok(())
}
