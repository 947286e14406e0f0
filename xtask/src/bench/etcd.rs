//! Compares the store with etcd on the same disk, using the workloads of etcd's `benchmark` tool
//! and a low-overhead client.
//!
//! Both servers keep running and are measured in alternation, so that background load affects both.
//! A ratio compares the two figures of one round. `KNARR_ETCD` overrides the etcd in `PATH`.

use std::fs;
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use super::{Outcome, Row, Site, root};

/// Rounds of each workload.
const TURNS: usize = 3;
/// The length of a round, in seconds.
const SECONDS: &str = "3";
const THIRD: f64 = 1.0 / 3.0;

/// Workload, clients, value size, and the target ratio to etcd's time per operation.
const WORKLOADS: &[(&str, usize, usize, Option<f64>)] = &[
    ("put", 1, 256, Some(0.5)),
    ("put", 100, 256, Some(THIRD)),
    ("put", 1000, 256, Some(THIRD)),
    ("put", 100, 1024, Some(THIRD)),
    ("range", 1, 256, None),
    ("range", 100, 256, None),
    ("range", 1000, 256, None),
    ("txn-put", 100, 256, None),
    ("txn-mixed", 100, 256, None),
    ("watch", 1000, 256, None),
    ("watch-latency", 100, 256, None),
];

struct Server {
    child: Child,
    address: String,
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Server {
    fn start(command: &mut Command, site: &Site, name: &str, port: u16) -> Outcome<Self> {
        let address = format!("127.0.0.1:{port}");
        let url = format!("http://{address}");
        command.arg("--data-dir").arg(site.dir.join(name));
        command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
        command.args(["--listen-peer-urls", "http://127.0.0.1:2390"]);

        let log = fs::File::create(site.dir.join(format!("{name}.log")))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let server = Self { child: command.spawn()?, address };

        // curl retries until the server listens.
        let ready = Command::new("curl")
            .args(["-s", "--retry", "50", "--retry-connrefused", "--retry-delay", "1"])
            .args(["-o", "/dev/null", &format!("{url}/health")])
            .status()?;
        ready.success().then_some(server).ok_or(format!("{name} does not serve").into())
    }

    fn load(&self, workload: &str, clients: usize, bytes: usize) -> Outcome<Value> {
        let program = root().join("target/release/examples/workloads");
        let mut load = Command::new(program);
        load.args([workload, &self.address, &clients.to_string(), &bytes.to_string(), SECONDS]);
        let output = load.arg(self.child.id().to_string()).output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        serde_json::from_slice(&output.stdout).map_err(|_| format!("{load:?}: {said}").into())
    }
}

pub(super) fn etcd(site: &Site) -> Outcome<Vec<Row>> {
    let knarr = Server::start(Command::new(&site.knarr).arg("etcd"), site, "knarr", 2401)?;
    let etcd_binary = std::env::var("KNARR_ETCD").unwrap_or_else(|_| "etcd".to_owned());
    let etcd = Server::start(&mut Command::new(etcd_binary), site, "etcd", 2402)?;

    let mut rows = Vec::new();
    for &(workload, clients, bytes, time) in WORKLOADS {
        let mut turns = Vec::new();
        for _ in 0..TURNS {
            turns.push((
                knarr.load(workload, clients, bytes)?,
                etcd.load(workload, clients, bytes)?,
            ));
        }
        rows.extend(rows_of(&format!("{workload} {clients} × {bytes} B"), &turns, time));
    }

    rows.push(slow_disk()?);
    Ok(rows)
}

/// The cost of a durable write with 16 clients and a 1 ms fsync.
fn slow_disk() -> Outcome<Row> {
    let program = root().join("target/release/examples/slow_disk");
    let output = Command::new(program).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let rate = text.split(' ').next().and_then(|word| word.parse::<f64>().ok());
    let rate = rate.ok_or(format!("no figure: {text}"))?;
    Ok(Row::new("a write of 16 clients, fdatasync of 1 ms", "ms", vec![1e3 / rate]).at_most(1.0))
}

pub(super) fn rows_of(name: &str, turns: &[(Value, Value)], time: Option<f64>) -> Vec<Row> {
    let figure = |value: &Value, name: &str| value[name].as_f64().unwrap_or(f64::NAN);
    let samples = |name: &str| -> (Vec<f64>, Vec<f64>) {
        turns.iter().map(|(ours, theirs)| (figure(ours, name), figure(theirs, name))).unzip()
    };
    let ratio = |name: &str| -> Vec<f64> {
        turns.iter().map(|(ours, theirs)| figure(ours, name) / figure(theirs, name)).collect()
    };

    let time_ratios = turns
        .iter()
        .map(|(ours, theirs)| figure(theirs, "ops_per_second") / figure(ours, "ops_per_second"));
    let (ours, theirs) = samples("ops_per_second");
    let (our_cpu, their_cpu) = samples("cpu_us_per_op");
    let per_operation =
        Row::new(format!("{name}: time, of etcd's"), "ratio", time_ratios.collect());
    let mut rows = vec![
        Row::new(format!("{name}, knarr"), "ops/s", ours),
        Row::new(format!("{name}, etcd"), "ops/s", theirs),
        match time {
            Some(time) => per_operation.at_most(time),
            None => per_operation,
        },
        Row::new(format!("{name}: server CPU, knarr"), "µs/op", our_cpu),
        Row::new(format!("{name}: server CPU, etcd"), "µs/op", their_cpu),
    ];

    let targets =
        [("cpu_us_per_op", "CPU", THIRD), ("p99_us", "p99", 0.5), ("memory_mb", "memory", 0.5)];
    rows.extend(targets.map(|(field, label, target)| {
        Row::new(format!("{name}: {label}, of etcd's"), "ratio", ratio(field)).at_most(target)
    }));
    rows
}
