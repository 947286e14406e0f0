//! Measures the real binary beside comparable programs. `cargo xtask results` puts the output of
//! `--json` into the manual.
//!
//! Benchmarks run in their own namespaces, so they can use fixed ports and addresses, every process
//! there belongs to the cluster, and nothing survives a failure.

mod api;
mod autoscaling;
mod build;
mod cluster;
mod cni;
mod containers;
mod envtest;
mod etcd;
mod failover;
mod gateway;
mod group;
mod history;
mod idle_writes;
mod ingress;
mod kubectl;
mod local_cluster;
mod network;
mod node;
mod plan;
mod process;
mod pull;
mod requests;
mod scale;
mod scheduler;
mod small_machine;
mod soak;
mod upstream;
mod volumes;
mod weight;
mod whole_node;

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

pub(crate) use build::Build;
use cluster::Site;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// A benchmark: name, description and function.
type Benchmark = (&'static str, &'static str, fn(&Site) -> Outcome<Vec<Row>>);

const BENCHMARKS: &[Benchmark] = &[
    ("size", "the size of the binary", weight::size),
    ("start", "process start to Ready, on nothing and on the state of a run before", start),
    ("first-pod", "process start to the first Pod Running, its image present", first_pod),
    (
        "local",
        "create cluster to a Pod's response, and delete cluster",
        local_cluster::local_cluster,
    ),
    ("memory", "PSS of all knarr processes, idle and with 30 Pods", memory),
    ("pod-latency", "a Pod's creation to Running, one at a time and 30 at once", pod_latency),
    ("node", "Pods one by one, at once and idle, beside containerd with crun", node::node),
    ("small-machine", "nginx Pods within 512 MB for everything", small_machine::small_machine),
    ("container", "create, start, end, delete of a container, beside crun", container),
    ("pull", "a 200 MB image from a registry on the loopback, beside containerd", pull::pull),
    ("proxy", "packet rules of 1,000 and 10,000 Services and a change, beside nft -f", proxy),
    ("policies", "a change among 10,000 network policies on 1,000 Pods", policies),
    ("network", "throughput between Pods: one node, a Service, two nodes", network::network),
    ("api", "what requests cost the API server, beside upstream's", requests::requests),
    ("envtest", "start and stop of envtest's control plane, beside upstream's", envtest::envtest),
    ("kubectl", "get and apply, beside upstream's kubectl", kubectl::kubectl),
    ("history", "a timeline and an undo's preview behind 100,000 changes", history::history),
    ("authors", "the CPU of a write with its user recorded, and without", history::authors),
    ("etcd", "etcd's workloads by its API, beside etcd on the same disk", etcd::etcd),
    ("etcd-group", "writes of three members, beside three of etcd's, 1 ms apart", group::group),
    ("failover", "the pause of writes when the leader is killed, beside etcd", failover::failover),
    (
        "scheduler",
        "Pods per second from a backlog, on nodes without machines",
        scheduler::scheduler,
    ),
    ("dns", "questions for the addresses of 1,000 Services, beside unbound", dns),
    (
        "gateway",
        "requests from outside, plain and with TLS, beside nginx; route changes",
        gateway::run,
    ),
    ("autoscaling", "a wake, a step in traffic, and sleeping sites", autoscaling::autoscaling),
    ("quickstart", "the README's first command, with nothing compiled", weight::quickstart),
    // These run last, because they leave mounts, bridges and chains behind.
    ("whole-node", "start and idle memory, beside upstream's components", whole_node::whole_node),
    ("cni", "ADD and DEL of the built-in CNI plugins, beside Debian's", cni::cni),
];

/// A benchmark that runs only when named: as [`Benchmark`], with the default of `--count`.
type Long = (&'static str, &'static str, usize, fn(&Site, usize) -> Outcome<Vec<Row>>);

const LONG: &[Long] = &[
    ("containers", "real containers on several nodes", 10_000, containers::containers),
    ("idle-writes", "disk writes of an idle cluster, over seconds", 600, idle_writes::idle_writes),
    ("ingress", "requests through an Ingress during rollouts", 100_000_000, ingress::ingress),
    ("plan", "knarr plan of a rollout among many Pods", 10_000, plan::plan),
    ("soak", "memory while namespaces are created, used and deleted", 1_200, soak::soak),
    ("volumes", "snapshots and moves of a large file and small ones", 100_000, volumes::volumes),
];

/// Cargo examples that benchmarks run.
const EXAMPLES: &[(&str, &str, &str)] = &[
    ("container", "knarr-sandbox", "bench"),
    ("proxy", "knarr-kube-proxy", "rules"),
    ("policies", "knarr-network-policy", "changes"),
    ("etcd", "knarr-etcd", "workloads"),
    ("etcd", "knarr-store", "slow_disk"),
    ("etcd-group", "knarr-etcd", "workloads"),
    ("scheduler", "knarr-scheduler-core", "backlog"),
    ("dns", "knarr-dns", "questions"),
    ("gateway", "knarr-gateway", "load"),
    ("gateway", "knarr-gateway", "route_changes"),
];

const RUNS: usize = 10;
const PODS_ONE_BY_ONE: usize = 100;
const PODS_AT_ONCE: usize = 30;
const CONTAINERS: usize = 200;

/// Set inside the namespaces, to the working directory.
const INSIDE: &str = "KNARR_BENCH_INSIDE";

/// Arguments: `[NAME…] [--knarr PATH] [--json FILE] [--count N]`, or `scale [OPTIONS]`.
pub(crate) fn run(args: &[String]) -> Result<(), String> {
    if args.first().is_some_and(|name| name == "scale") {
        return scale::run(&args[1..]).map_err(|error| error.to_string());
    }

    let short = BENCHMARKS.iter().map(|(name, about, _)| (*name, *about));
    let known = short.chain(LONG.iter().map(|(name, about, ..)| (*name, *about)));
    let names = names(args);
    let is_benchmark = |name: &str| known.clone().any(|known| known.0 == name);

    let is_known_flag = |arg: &&String| ["--knarr", "--json", "--count"].contains(&arg.as_str());
    let unknown_flags = args.iter().filter(|arg| arg.starts_with("--") && !is_known_flag(arg));
    let unknown = names.iter().copied().filter(|name| !is_benchmark(name));
    if let Some(unknown) = unknown.chain(unknown_flags.map(String::as_str)).next() {
        let usage = known.clone().map(|(name, about)| format!("\n  {name:<13} {about}"));
        return Err(format!("no benchmark {unknown}; there are:{}", usage.collect::<String>()));
    }

    let result = match std::env::var_os(INSIDE) {
        Some(dir) => measure(args, &names, PathBuf::from(dir)),
        None => run_in_namespaces(&names),
    };
    result.map_err(|error| error.to_string())
}

/// The arguments that are neither flags nor their values.
fn names(args: &[String]) -> Vec<&str> {
    let is_flag = |at: usize| args[at].starts_with("--");
    let free = |at: &usize| !is_flag(*at) && (*at == 0 || !is_flag(at - 1));
    (0..args.len()).filter(free).map(|at| args[at].as_str()).collect()
}

/// Runs this program again in new namespaces, in a folder that is removed afterwards.
fn run_in_namespaces(names: &[&str]) -> Outcome<()> {
    build_examples(names)?;
    // Not in /tmp, which may be memory: syncing to the disk is part of what is measured.
    let dir = Path::new("/var/tmp").join(format!("knarr-bench-{}", std::process::id()));
    fs::create_dir_all(&dir)?;

    let status = Command::new("unshare")
        .args(["--mount", "--net", "--pid", "--ipc", "--uts", "--fork", "--mount-proc"])
        .args(["--kill-child", "sh", "-c", r#"ip link set lo up; "$0" "$@"; exit $?"#])
        .arg(std::env::current_exe()?)
        .args(std::env::args().skip(1))
        .env(INSIDE, &dir)
        .status();

    fs::remove_dir_all(&dir)?;
    status?.success().then_some(()).ok_or("a benchmark failed (they need root)".into())
}

fn measure(args: &[String], names: &[&str], dir: PathBuf) -> Outcome<()> {
    let knarr = fs::canonicalize(crate::flag(args, "--knarr").map_or_else(|_| built(), Into::into))
        .map_err(|error| format!("no binary ({error}); run `scripts/build`"))?;
    let build = Build::of(&knarr)?;
    let site = Site { knarr, dir };

    let mut all_rows = Vec::new();
    println!("{HEAD}");
    let mut report = |run: &str, rows: Outcome<Vec<Row>>| -> Outcome<()> {
        let rows = rows.map_err(|error| format!("{run}: {error}"))?;
        rows.iter().for_each(|row| println!("{}", row.line()));

        let has_examples = EXAMPLES.iter().any(|(name, ..)| *name == run);
        let build = match run {
            "gateway" => build.of_examples(),
            _ if has_examples => build.with_examples(),
            _ => build.clone(),
        };
        all_rows.extend(rows.iter().map(|row| row.json(run, &build)));
        Ok(())
    };

    for (name, _, default, benchmark) in LONG.iter().filter(|long| names.contains(&long.0)) {
        let count = crate::flag(args, "--count").map_or(Ok(*default), |count| count.parse());
        let count = count.ok().filter(|count| *count > 0).ok_or("--count must be positive")?;
        report(&format!("{name} --count {count}"), benchmark(&site, count))?;
    }
    for (name, _, benchmark) in BENCHMARKS {
        if names.is_empty() || names.contains(name) {
            report(name, benchmark(&site))?;
        }
    }

    if let Ok(file) = crate::flag(args, "--json") {
        fs::write(file, serde_json::to_vec_pretty(&all_rows)?)?;
    }
    Ok(())
}

/// The release binary of this workspace: the static one, unless that is a quick build, which has no
/// symbol file.
fn built() -> PathBuf {
    let target = root().join("target");
    let fixed = target.join("x86_64-unknown-linux-gnu/release/knarr");
    if fixed.with_extension("debug").exists() { fixed } else { target.join("release/knarr") }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask lies in the root")
}

const HEAD: &str = "\
| benchmark | unit | min | median | p90 | max | target | |
| --- | --- | --: | --: | --: | --: | --: | --- |";

/// A result row. Figures that a program does not report stay empty.
pub(crate) struct Row {
    name: String,
    unit: &'static str,
    min: Option<f64>,
    median: f64,
    p90: f64,
    max: Option<f64>,
    /// The upper limit for the median.
    target: Option<f64>,
}

impl Row {
    pub(crate) fn new(name: impl Into<String>, unit: &'static str, mut samples: Vec<f64>) -> Self {
        samples.sort_by(f64::total_cmp);
        let at = |percent: usize| samples[(samples.len() - 1) * percent / 100];
        let min = Some(at(0));
        let max = Some(at(100));
        let name = name.into();
        Self { name, unit, min, median: at(50), p90: at(90), max, target: None }
    }

    fn at_most(self, target: f64) -> Self {
        Self { target: Some(target), ..self }
    }

    fn verdict(&self) -> &'static str {
        match self.target {
            Some(target) if self.median > target => "over",
            Some(_) => "ok",
            None => "",
        }
    }

    fn line(&self) -> String {
        let places = if self.unit == "ratio" { 2 } else { 1 };
        let show =
            |figure: Option<f64>| figure.map(|it| format!("{it:.places$}")).unwrap_or_default();
        let figures = [self.min, Some(self.median), Some(self.p90), self.max].map(show).join(" | ");
        let target = match self.unit {
            "ratio" => show(self.target),
            _ => self.target.map(|target| format!("{target}")).unwrap_or_default(),
        };
        format!("| {} | {} | {figures} | {target} | {} |", self.name, self.unit, self.verdict())
    }

    /// `run` has the arguments that repeat the benchmark.
    pub(crate) fn json(&self, run: &str, build: &Build) -> Value {
        json!({
            "benchmark": self.name, "unit": self.unit, "min": self.min, "median": self.median,
            "p90": self.p90, "max": self.max, "target": self.target, "verdict": self.verdict(),
            "run": run, "build": build,
        })
    }
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn start(site: &Site) -> Outcome<Vec<Row>> {
    let mut fresh = Vec::new();
    let mut again = Vec::new();
    for _ in 0..RUNS {
        let mut cluster = site.up()?;
        fresh.push(ms(cluster.ready));
        cluster.restart()?;
        again.push(ms(cluster.ready));
    }
    Ok(vec![
        Row::new("start to Ready", "ms", fresh).at_most(120.0),
        Row::new("start to Ready, state of a run before", "ms", again).at_most(120.0),
    ])
}

fn first_pod(site: &Site) -> Outcome<Vec<Row>> {
    let mut times = Vec::new();
    for _ in 0..RUNS {
        site.import()?;
        let cluster = site.up()?;
        let mut pods = cluster.pods()?;
        pods.create("first")?;
        pods.running("first")?;
        times.push(ms(cluster.started.elapsed()));
    }
    Ok(vec![Row::new("start to first Pod Running", "ms", times).at_most(1000.0)])
}

/// Five memory samples, a second apart, after the cluster has settled.
fn memory(site: &Site) -> Outcome<Vec<Row>> {
    let look = |cluster: &cluster::Cluster<'_>| -> Outcome<(Vec<f64>, Vec<f64>)> {
        std::thread::sleep(Duration::from_secs(4));
        let looks = (0..5).map(|_| {
            std::thread::sleep(Duration::from_secs(1));
            cluster.memory()
        });
        Ok(looks.collect::<Outcome<Vec<_>>>()?.into_iter().unzip())
    };
    site.import()?;
    site.drop_binary_from_page_cache()?;
    let cluster = site.up()?;
    let (idle, idle_anonymous) = look(&cluster)?;
    let idle_files = idle.iter().zip(&idle_anonymous).map(|(all, anon)| all - anon).collect();
    let mut pods = cluster.pods()?;
    (0..PODS_AT_ONCE).try_for_each(|n| pods.create(&format!("pod-{n}")))?;
    pods.all_running(PODS_AT_ONCE)?;
    let (busy, busy_anonymous) = look(&cluster)?;

    drop((pods, cluster));
    let cluster = site.up()?;
    let ingress = r#"{"metadata": {"name": "web"},
        "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}}"#;
    let ingresses = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    cluster.connect()?.send("POST", ingresses, ingress)?;
    let (with_ingress, _) = look(&cluster)?;
    std::net::TcpStream::connect("127.0.0.1:80")?;

    Ok(vec![
        Row::new("memory, idle", "MB", idle).at_most(45.0),
        Row::new("memory, idle, without pages of files", "MB", idle_anonymous),
        Row::new("memory, idle, pages of files", "MB", idle_files),
        Row::new("memory, idle with an Ingress", "MB", with_ingress).at_most(52.0),
        Row::new("memory, 30 Pods", "MB", busy),
        Row::new("memory, 30 Pods, without pages of files", "MB", busy_anonymous),
    ])
}

fn pod_latency(site: &Site) -> Outcome<Vec<Row>> {
    site.import()?;
    let cluster = site.up()?;
    let mut pods = cluster.pods()?;
    let mut start_times = Vec::new();
    let mut delete_times = Vec::new();
    let mut rates = Vec::new();

    for n in 0..PODS_ONE_BY_ONE {
        let name = format!("one-{n}");
        let before = Instant::now();
        pods.create(&name)?;
        pods.running(&name)?;
        start_times.push(ms(before.elapsed()));

        let before = Instant::now();
        pods.delete(&name)?;
        delete_times.push(ms(before.elapsed()));
    }

    for round in 0..3 {
        let name = |n: usize| format!("round-{round}-{n}");
        let before = Instant::now();
        (0..PODS_AT_ONCE).try_for_each(|n| pods.create(&name(n)))?;
        pods.all_running(PODS_AT_ONCE)?;
        rates.push(PODS_AT_ONCE as f64 / before.elapsed().as_secs_f64());
        pods.delete_all(PODS_AT_ONCE)?;
    }

    Ok(vec![
        Row::new("Pod creation to Running", "ms", start_times).at_most(100.0),
        Row::new("Pod deletion to gone", "ms", delete_times),
        Row::new("30 Pods at once", "Pods/s", rates),
    ])
}

/// Uses one Cargo command, so that shared dependencies are compiled once.
fn build_examples(names: &[&str]) -> Outcome<()> {
    let needed = EXAMPLES.iter().filter(|(name, ..)| names.is_empty() || names.contains(name));
    let targets: Vec<_> =
        needed.flat_map(|&(_, package, example)| ["-p", package, "--example", example]).collect();
    if targets.is_empty() {
        return Ok(());
    }
    let mut command = Command::new("cargo");
    command.args(["build", "--quiet", "--release"]).args(targets);
    let status = command.current_dir(root()).status()?;
    status.success().then_some(()).ok_or("cargo build failed".into())
}

/// Runs the sandbox crate's example with the measured binary's shim.
fn container(site: &Site) -> Outcome<Vec<Row>> {
    let program = site.dir.join("true");
    let source = site.dir.join("true.c");
    fs::write(&source, "int main(void) { return 0; }\n")?;
    let built = Command::new("cc").arg("-static").arg("-o").args([&program, &source]).status()?;
    built.success().then_some(()).ok_or("cc cannot make a static program")?;

    let mut bench = Command::new(root().join("target/release/examples/bench"));
    let output = bench.args([&site.knarr, &program]).arg(CONTAINERS.to_string()).output()?;
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);

    let row = |name: &str, label: &str| -> Outcome<Row> {
        let (median, p90) = percentiles(&text, label).ok_or(format!("no figures: {text}"))?;
        Ok(Row { name: name.into(), unit: "ms", min: None, median, p90, max: None, target: None })
    };
    let ours = row("container's life, knarr", "knarr")?;
    let crun = row("container's life, crun run", "crun")?;
    Ok(vec![ours.at_most(crun.median), crun])
}

/// Runs the proxy crate's example.
fn proxy(_: &Site) -> Outcome<Vec<Row>> {
    let mut rules = Command::new(root().join("target/release/examples/rules"));
    let output = rules.arg(RUNS.to_string()).output()?;
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);

    let rows = [
        ("rules of 1,000 Services", "load-1000", "ms", None),
        ("rules of 10,000 Services", "load-10000", "ms", Some(200.0)),
        ("a change among 1,000", "change-1000", "µs", None),
        ("a change among 10,000", "change-10000", "µs", Some(2000.0)),
        ("the same 1,000, nft -f", "nft-1000", "ms", None),
        ("the same 10,000, nft -f", "nft-10000", "ms", None),
    ];

    let row = |(name, label, unit, target): (&str, _, _, _)| -> Outcome<Row> {
        let (median, p90) = percentiles(&text, label).ok_or(format!("no figures: {text}"))?;
        let factor = if unit == "µs" { 1e3 } else { 1.0 };
        let median = median * factor;
        let p90 = p90 * factor;
        Ok(Row { name: name.into(), unit, min: None, median, p90, max: None, target })
    };
    rows.into_iter().map(row).collect()
}

/// Runs the network policy crate's example.
fn policies(_: &Site) -> Outcome<Vec<Row>> {
    let output = Command::new(root().join("target/release/examples/changes")).output()?;
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);

    let rows = [
        ("a change among 10,000 network policies, a tenth of the Pods here", "a-tenth", Some(5.0)),
        ("the same, all 1,000 Pods here", "all", Some(5.0)),
    ];

    let row = |(name, label, target): (&str, _, _)| -> Outcome<Row> {
        let (median, p90) = percentiles(&text, label).ok_or(format!("no figures: {text}"))?;
        Ok(Row { name: name.into(), unit: "ms", min: None, median, p90, max: None, target })
    };
    rows.into_iter().map(row).collect()
}

/// Runs the DNS crate's example.
fn dns(_: &Site) -> Outcome<Vec<Row>> {
    let output =
        Command::new(root().join("target/release/examples/questions")).arg("5").output()?;
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);

    let figure = |server: &str, name: &str| -> Outcome<f64> {
        let line = text.lines().find(|line| line.starts_with(server));
        let figure = line.and_then(|line| line.split(' ').skip_while(|word| *word != name).nth(1));
        Ok(figure.ok_or(format!("no figures: {text}"))?.parse()?)
    };
    let row = |name: &str, unit, median, p90| Row {
        name: name.into(),
        unit,
        min: None,
        median,
        p90,
        max: None,
        target: None,
    };

    let mut rows = Vec::new();
    for server in ["knarr", "unbound"] {
        let rate = figure(server, "rate")? / 1e3;
        let cpu = figure(server, "cpu")?;
        rows.push(row(&format!("DNS queries, {server}"), "k/s", rate, rate));
        rows.push(row(&format!("CPU per query, {server}"), "µs", cpu, cpu));
        let (p50, p90) = percentiles(&text, server).ok_or(format!("no figures: {text}"))?;
        rows.push(row(&format!("DNS latency, {server}"), "µs", p50 * 1e3, p90 * 1e3));
    }
    Ok(rows)
}

/// Median and p90 in milliseconds from a line like `crun: p50 5.3ms p90 812.5µs p99 1.2s of 200`.
fn percentiles(text: &str, name: &str) -> Option<(f64, f64)> {
    let line = text.lines().find(|line| line.starts_with(&format!("{name}: p50")))?;

    let millis_after = |word: &str| {
        let figure = line.split(' ').skip_while(|it| *it != word).nth(1)?;
        let (number, unit) = figure.split_at(figure.find(|c: char| c.is_alphabetic())?);
        let factor = match unit {
            "ns" => 1e-6,
            "µs" => 1e-3,
            "ms" => 1.0,
            "s" => 1e3,
            _ => return None,
        };
        Some(number.parse::<f64>().ok()? * factor)
    };

    Some((millis_after("p50")?, millis_after("p90")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn benchmark_names_exclude_flags_and_their_values() {
        let args = ["start", "--json", "file", "memory"].map(str::to_owned);
        assert_eq!(names(&args), ["start", "memory"]);
    }

    #[test]
    fn row_shows_percentiles_and_compares_the_median_with_its_limit() {
        let samples = (1..=11).rev().map(f64::from).collect();
        let row = Row::new("it", "ms", samples).at_most(5.0);
        assert_eq!(row.line(), "| it | ms | 1.0 | 6.0 | 10.0 | 11.0 | 5 | over |");
        assert_eq!(row.at_most(6.0).verdict(), "ok");
    }

    #[test]
    fn percentiles_are_parsed_in_any_time_unit() {
        let text =
            "sandbox: 9ms\ncrun: p50 5.5ms p90 1.5s p99 2s of 9\nknarr: p50 500µs p90 7ns p99";
        assert_eq!(percentiles(text, "crun"), Some((5.5, 1500.0)));
        assert_eq!(percentiles(text, "knarr").map(|it| it.0), Some(0.5));
        assert_eq!(percentiles(text, "runc"), None);
    }

    #[test]
    fn smaps_rollup_is_converted_to_megabytes() {
        let rollup = "head\nRss:  9 kB\nPss:   1000 kB\nPss_Anon:  500 kB\n";
        assert_eq!(cluster::megabytes(rollup, "Pss:").ok(), Some(1.024));
        assert_eq!(cluster::megabytes(rollup, "Pss_Anon:").ok(), Some(0.512));
        assert!(cluster::megabytes("", "Pss:").is_err());
    }
}
