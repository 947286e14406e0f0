//! Fills a control plane with hollow nodes and Pods, and measures the cost per Pod at each size.
//!
//! Pod counts and Lease latencies come from the reports of `knarr hollow`, and CPU and memory from
//! `/proc`, so measuring sends no request to the server.

mod load;

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::process::Process;
use super::{INSIDE, Outcome, Site};
use load::{Creator, Load};

const USAGE: &str = "usage: cargo xtask bench scale [--nodes 50,500] [--pods-per-node 30] \
    [--mode light] [--services PERCENT] [--time-limit SECONDS] [--knarr PATH] [--json FILE]";
const PORT: u16 = 6443;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Time for the node lifecycle controller to remove the last not-ready taints.
const SETTLE: Duration = Duration::from_secs(6);
/// The unit of `/proc/PID/stat`.
const MS_PER_TICK: f64 = 10.0;

const HEAD: &str = "\
| mode | nodes | Pods Running | seconds | Pods/s | server CPU per Pod, ms | server peak RSS, MB \
| Lease p50, ms | Lease p99, ms | failed renewals | relists | result |
| --- | --: | --: | --: | --: | --: | --: | --: | --: | --: | --: | --- |";

struct Options {
    nodes: Vec<usize>,
    pods_per_node: usize,
    mode: String,
    /// The share of Deployments that have a Service.
    services_percent: usize,
    /// For the setup of a size, and again for its load.
    time_limit: Duration,
    knarr: PathBuf,
    json: Option<PathBuf>,
}

impl Options {
    fn parse(args: &[String]) -> Outcome<Self> {
        let mut options = Self {
            nodes: vec![50, 500],
            pods_per_node: 30,
            mode: "light".to_owned(),
            services_percent: 0,
            time_limit: Duration::from_secs(600),
            knarr: super::built(),
            json: None,
        };
        for pair in args.chunks(2) {
            let [flag, value] = pair else { return Err(USAGE.into()) };
            match flag.as_str() {
                "--nodes" => {
                    options.nodes = value.split(',').map(number).collect::<Outcome<_>>()?
                }
                "--pods-per-node" => options.pods_per_node = number(value)?,
                "--mode" => options.mode.clone_from(value),
                "--services" => options.services_percent = number(value)?,
                "--time-limit" => options.time_limit = Duration::from_secs(number(value)?),
                "--knarr" => options.knarr = value.into(),
                "--json" => options.json = Some(value.into()),
                _ => return Err(USAGE.into()),
            }
        }
        let is_valid = !options.nodes.contains(&0) && options.services_percent <= 100;
        if is_valid { Ok(options) } else { Err(USAGE.into()) }
    }
}

fn number<T: FromStr>(text: &str) -> Outcome<T> {
    text.parse().map_err(|_| format!("invalid number {text:?}; {USAGE}").into())
}

/// Runs the benchmark with the arguments after `scale`.
pub(super) fn run(args: &[String]) -> Outcome<()> {
    let options = Options::parse(args)?;
    let knarr = fs::canonicalize(&options.knarr)
        .map_err(|error| format!("no binary ({error}); run `scripts/build`"))?;
    let Some(dir) = std::env::var_os(INSIDE) else { return super::alone(&["scale"]) };
    let site = Site { knarr, dir: dir.into() };
    let mut rows = Vec::new();
    println!("{HEAD}");
    for nodes in &options.nodes {
        let data = site.dir.join("scale");
        let row = measure(&site, &data, &options, *nodes)?;
        fs::remove_dir_all(data)?;
        println!("{}", row.line());
        rows.push(row);
        if let Some(file) = &options.json {
            fs::write(file, serde_json::to_vec_pretty(&rows)?)?;
        }
    }
    Ok(())
}

/// The result for one size.
#[derive(Default, Serialize)]
struct Figures {
    mode: String,
    nodes: usize,
    pods: usize,
    pods_running: usize,
    seconds: f64,
    pods_per_second: Option<f64>,
    server_cpu_ms_per_pod: Option<f64>,
    hollow_cpu_ms_per_pod: Option<f64>,
    server_peak_rss_mb: f64,
    lease_p50_ms: Option<f64>,
    lease_p99_ms: Option<f64>,
    lease_failures: u64,
    watch_relists: u64,
    /// `complete`, or why the run ended early.
    result: String,
}

impl Figures {
    fn line(&self) -> String {
        let Self { mode, nodes, pods, pods_running, lease_failures, watch_relists, .. } = self;
        let figures = [
            Some(self.seconds),
            self.pods_per_second,
            self.server_cpu_ms_per_pod,
            Some(self.server_peak_rss_mb),
            self.lease_p50_ms,
            self.lease_p99_ms,
        ];
        format!(
            "| {mode} | {nodes} | {pods_running} of {pods} | {} | {lease_failures} \
             | {watch_relists} | {} |",
            figures.map(show).join(" | "),
            self.result
        )
    }
}

fn show(figure: Option<f64>) -> String {
    figure.map_or("-".to_owned(), |figure| format!("{figure:.1}"))
}

/// A line of the output of `knarr hollow`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    nodes: usize,
    pods_running: usize,
    watches_pending: usize,
    watch_relists: u64,
    lease: LeaseLatency,
    lease_failures: u64,
    errors: u64,
    last_error: Option<String>,
}

#[derive(Default, Deserialize)]
struct LeaseLatency {
    histogram: Vec<(f64, usize)>,
}

/// Counts by latency in microseconds.
#[derive(Default)]
struct Histogram(BTreeMap<u64, usize>);

impl Histogram {
    fn add(&mut self, latency: &LeaseLatency) {
        for (ms, count) in &latency.histogram {
            *self.0.entry((ms * 1e3).round() as u64).or_default() += count;
        }
    }

    /// In milliseconds; `None` without samples.
    fn percentile(&self, percent: usize) -> Option<f64> {
        let rank = (self.0.values().sum::<usize>() * percent).div_ceil(100);
        let mut seen = 0;
        self.0.iter().find_map(|(micros, count)| {
            seen += count;
            (seen >= rank).then_some(*micros as f64 / 1e3)
        })
    }
}

/// A control plane with hollow nodes.
struct Cluster {
    hollow: Process,
    server: Process,
    hollow_log: PathBuf,
    reports: Receiver<String>,
    latest: Report,
    leases: Histogram,
    peak_rss: f64,
}

fn measure(site: &Site, data: &Path, options: &Options, nodes: usize) -> Outcome<Figures> {
    let load = Load::new(nodes, options.pods_per_node, options.services_percent);
    let mut cluster = Cluster::start(site, data, &options.mode, nodes)?;
    let pki = data.join("pki");
    let mut figures =
        Figures { mode: options.mode.clone(), nodes, pods: load.pods(), ..Figures::default() };
    let result = cluster
        .set_up(&pki, &load, nodes, Instant::now() + options.time_limit)
        .and_then(|()| cluster.fill(&pki, &load, options.time_limit, &mut figures));
    Ok(Figures {
        server_peak_rss_mb: cluster.peak_rss,
        lease_failures: cluster.latest.lease_failures,
        watch_relists: cluster.latest.watch_relists,
        result: result.map_or_else(|error| error.to_string(), |()| "complete".to_owned()),
        ..figures
    })
}

fn start_server(site: &Site, data: &Path) -> Outcome<Process> {
    let words = [
        &format!("--data-dir={}", data.display()),
        &format!("--secure-port={PORT}"),
        "--bind-address=127.0.0.1",
        "--cluster-cidr=10.128.0.0/9",
        "--service-cluster-ip-range=10.96.0.0/12",
        "--gateway-http-port=0",
        "--gateway-https-port=0",
    ];
    let mut server = Process::start(site, "server", &words)?;
    let mut lines = BufReader::new(server.stdout()?).lines().map_while(Result::ok);
    if !lines.any(|line| line.starts_with("Ready")) {
        return Err(fs::read_to_string(site.dir.join("server.log"))?.into());
    }
    Ok(server)
}

impl Cluster {
    fn start(site: &Site, data: &Path, mode: &str, nodes: usize) -> Outcome<Self> {
        let server = start_server(site, data)?;
        let data = data.display();
        let words = [
            &format!("--nodes={nodes}"),
            &format!("--mode={mode}"),
            &format!("--kubeconfig={data}/admin.kubeconfig"),
            &format!("--cluster-signing-cert-file={data}/pki/ca.crt"),
            &format!("--cluster-signing-key-file={data}/pki/ca.key"),
            "--report-interval=100ms",
        ];
        let mut hollow = Process::start(site, "hollow", &words)?;
        let mut lines = BufReader::new(hollow.stdout()?).lines().map_while(Result::ok);
        let (send, reports) = channel();
        thread::spawn(move || lines.try_for_each(|line| send.send(line)));
        let hollow_log = site.dir.join("hollow.log");
        let (latest, leases) = Default::default();
        Ok(Self { hollow, server, hollow_log, reports, latest, leases, peak_rss: 0.0 })
    }

    /// Creates everything but the Deployments and Services, and waits for the nodes.
    fn set_up(&mut self, pki: &Path, load: &Load, nodes: usize, deadline: Instant) -> Outcome<()> {
        self.wait("namespaces", Creator::start(pki, load.namespaces()), deadline, |_| true)?;
        let registered = |report: &Report| report.nodes == nodes && report.watches_pending == 0;
        self.wait("setup", Creator::start(pki, load.volumes()), deadline, registered)?;
        let settled = Instant::now() + SETTLE;
        while Instant::now() < settled {
            self.poll()?;
        }
        Ok(())
    }

    /// Creates the Deployments and waits for their Pods. Sets the figures even if that fails.
    fn fill(
        &mut self,
        pki: &Path,
        load: &Load,
        limit: Duration,
        figures: &mut Figures,
    ) -> Outcome<()> {
        let objects = load.workloads();
        self.leases = Histogram::default();
        let (started, server, hollow) = (Instant::now(), self.server.cpu()?, self.hollow.cpu()?);
        let all_running = |report: &Report| report.pods_running >= load.pods();
        let result = self.wait("load", Creator::start(pki, objects), started + limit, all_running);
        let running = self.latest.pods_running;
        let per_pod = |ticks: f64| (running > 0).then(|| ticks * MS_PER_TICK / running as f64);
        figures.pods_running = running;
        figures.seconds = started.elapsed().as_secs_f64();
        figures.pods_per_second = Some(running as f64 / figures.seconds);
        figures.server_cpu_ms_per_pod = per_pod(self.server.cpu()? - server);
        figures.hollow_cpu_ms_per_pod = per_pod(self.hollow.cpu()? - hollow);
        figures.lease_p50_ms = self.leases.percentile(50);
        figures.lease_p99_ms = self.leases.percentile(99);
        result
    }

    /// Follows the reports until all objects are created and `is_done` holds.
    fn wait(
        &mut self,
        phase: &str,
        mut creator: Creator,
        deadline: Instant,
        is_done: impl Fn(&Report) -> bool,
    ) -> Outcome<()> {
        let (started, mut printed) = (Instant::now(), Instant::now());
        while !(creator.is_finished()? && is_done(&self.latest)) {
            if Instant::now() > deadline {
                let (nodes, objects) = (self.latest.nodes, creator.progress());
                return Err(format!("time limit in {phase}: {nodes} nodes, {objects}").into());
            }
            self.poll()?;
            if printed.elapsed() >= PROGRESS_INTERVAL {
                printed = Instant::now();
                let seconds = started.elapsed().as_secs();
                eprintln!("{phase} {seconds} s: {}, {}", creator.progress(), self.progress()?);
            }
        }
        Ok(())
    }

    /// Takes in the next report, waiting at most a second.
    fn poll(&mut self) -> Outcome<()> {
        self.peak_rss = self.server.peak_memory().map_err(|_| "the server exited")?;
        match self.reports.recv_timeout(Duration::from_secs(1)) {
            Ok(line) => {
                self.latest = serde_json::from_str(&line)?;
                self.leases.add(&self.latest.lease);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                eprint!("{}", fs::read_to_string(&self.hollow_log)?);
                return Err("knarr hollow exited".into());
            }
        }
        Ok(())
    }

    fn progress(&self) -> Outcome<String> {
        let Report { nodes, pods_running, errors, last_error, .. } = &self.latest;
        let seconds = |process: &Process| process.cpu().map(|ticks| ticks * MS_PER_TICK / 1e3);
        Ok(format!(
            "{nodes} nodes, {pods_running} Pods Running, CPU {:.0} s (hollow {:.0} s), \
             peak RSS {:.0} MB, Lease p50 {} p99 {} ms, {errors} errors{}",
            seconds(&self.server)?,
            seconds(&self.hollow)?,
            self.peak_rss,
            show(self.leases.percentile(50)),
            show(self.leases.percentile(99)),
            last_error.as_ref().map(|error| format!(" (last: {error})")).unwrap_or_default(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_span_reports() {
        let mut leases = Histogram::default();
        assert_eq!(leases.percentile(50), None);
        leases.add(&LeaseLatency { histogram: vec![(1.5, 30), (200.0, 2)] });
        leases.add(&LeaseLatency { histogram: vec![(1.5, 20), (3.0, 48)] });
        assert_eq!([50, 99].map(|percent| leases.percentile(percent)), [Some(1.5), Some(200.0)]);
    }
}
