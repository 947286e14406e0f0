//! Measures the scheduler with fake nodes: against an API server that only acknowledges, and as a
//! separate process against the real API server.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::api::Connection;
use super::process::Process;
use super::{Outcome, Row, Site, root};

/// Rounds of each measurement.
const ROUNDS: usize = 3;
const NODES: usize = 1_000;
const PODS: usize = 5_000;
const PORT: u16 = 6443;
const PATIENCE: Duration = Duration::from_secs(300);
/// Where the scheduler serves its metrics.
const METRICS: &str = "127.0.0.1:10259";
const LIST: &str = "/api/v1/namespaces/default/pods";
const EVENTS: &str = "/api/v1/namespaces/default/events?limit=1";

pub(super) fn scheduler(site: &Site) -> Outcome<Vec<Row>> {
    let mut rows = measure_core(1_000, 100.0)?;
    rows.extend(measure_core(5_000, 333.0)?);

    let mut rates = vec![];
    let mut times = vec![];
    let mut times_with_events = vec![];
    let mut shares = vec![];
    for _ in 0..ROUNDS {
        let round = through_the_api(site)?;
        rates.push(round.rate);
        times.push(1e6 / round.rate);
        times_with_events.push(1e6 / round.rate_with_events);
        shares.push(round.cpu_share);
    }

    let name = format!("scheduling through the API, {NODES} nodes");
    rows.push(Row::new(&name, "Pods/s", rates));
    rows.push(Row::new(format!("{name}: time of a Pod"), "µs", times).at_most(1_000.0));
    rows.push(Row::new(format!("{name}: until its Event is there, too"), "µs", times_with_events));
    let share = Row::new(format!("{name}: the scheduler's part of the CPU"), "ratio", shares);
    rows.push(share.at_most(0.25));
    Ok(rows)
}

/// Runs the core crate's example, without an API server.
fn measure_core(nodes: usize, target: f64) -> Outcome<Vec<Row>> {
    let mut rates = Vec::new();
    for _ in 0..ROUNDS {
        let mut backlog = Command::new(root().join("target/release/examples/backlog"));
        let output = backlog.arg(nodes.to_string()).output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let rate = text.split(' ').next().and_then(|word| word.parse::<f64>().ok());
        rates.push(rate.ok_or(format!("no figure: {text}"))?);
    }

    let times = rates.iter().map(|rate| 1e6 / rate).collect();
    let name = format!("scheduling alone, {nodes} nodes");
    Ok(vec![
        Row::new(&name, "Pods/s", rates),
        Row::new(format!("{name}: time of a Pod"), "µs", times).at_most(target),
    ])
}

struct Round {
    rate: f64,
    /// The rate including the time until the last Event is recorded.
    rate_with_events: f64,
    cpu_share: f64,
}

/// Starts a scheduler on a backlog, and waits until all Pods are bound.
fn through_the_api(site: &Site) -> Outcome<Round> {
    let data = site.dir.join("scheduler");
    let server = Process::api_server(site, &data, PORT)?;
    let mut connection = Connection::open(&data.join("pki"), PORT)?;
    fill(&mut connection)?;

    let config = data.join("scheduler.kubeconfig").display().to_string();
    let scheduler = Process::start(site, "kube-scheduler", &["--kubeconfig", &config])?;
    let first = until(|scheduled| scheduled > 0)?;
    let begin = Instant::now();
    let before = [server.cpu()?, scheduler.cpu()?];
    let last = until(|scheduled| scheduled >= PODS)?;
    let bound = begin.elapsed();

    while recorded(&mut connection)? < PODS {
        if begin.elapsed() > PATIENCE {
            return Err("Events were lost".into());
        }
        thread::sleep(Duration::from_millis(20));
    }
    let with_events = begin.elapsed();
    let after = [server.cpu()?, scheduler.cpu()?];
    let [theirs, ours] = [after[0] - before[0], after[1] - before[1]];

    drop((scheduler, server));
    fs::remove_dir_all(data)?;
    let rate = |time: Duration| (last - first) as f64 / time.as_secs_f64();
    let cpu_share = ours / (ours + theirs);
    Ok(Round { rate: rate(bound), rate_with_events: rate(with_events), cpu_share })
}

/// How many Events there are.
fn recorded(connection: &mut Connection) -> Outcome<usize> {
    let list = connection.send("GET", EVENTS, "")?;
    let first = list["items"].as_array().map_or(0, Vec::len);
    Ok(first + list["metadata"]["remainingItemCount"].as_u64().unwrap_or(0) as usize)
}

/// Creates the Nodes and pending Pods before the scheduler starts.
fn fill(connection: &mut Connection) -> Outcome<()> {
    let account = json!({"metadata": {"name": "default"}}).to_string();
    connection.send("POST", "/api/v1/namespaces/default/serviceaccounts", &account)?;

    for number in 0..NODES {
        let name = format!("node-{number}");
        let capacity = json!({"cpu": "32", "memory": "256Gi", "pods": "110"});
        let zone = json!({"topology.kubernetes.io/zone": format!("zone-{}", number % 3)});
        let node = json!({"metadata": {"name": name, "labels": zone}});

        let mut node = connection.send("POST", "/api/v1/nodes", &node.to_string())?;
        node["status"]["allocatable"] = capacity;
        connection.send("PUT", &format!("/api/v1/nodes/{name}/status"), &node.to_string())?;
    }

    for number in 0..PODS {
        connection.send("POST", LIST, &pod(number).to_string())?;
    }
    Ok(())
}

/// No node is ready, so the Pods tolerate everything.
fn pod(number: usize) -> Value {
    json!({"metadata": {"name": format!("pod-{number}")},
        "spec": {"tolerations": [{"operator": "Exists"}], "containers": [{"name": "c",
            "image": "i", "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}}]}})
}

/// Waits until the scheduler's metrics count enough bound Pods.
fn until(enough: impl Fn(usize) -> bool) -> Outcome<usize> {
    let begin = Instant::now();
    while begin.elapsed() < PATIENCE {
        let scheduled = scheduled().unwrap_or(0);
        if enough(scheduled) {
            return Ok(scheduled);
        }
        thread::sleep(Duration::from_millis(20));
    }
    Err("the Pods get no nodes".into())
}

fn scheduled() -> Outcome<usize> {
    let mut stream = TcpStream::connect(METRICS)?;
    write!(stream, "GET /metrics HTTP/1.1\r\nHost: {METRICS}\r\nConnection: close\r\n\r\n")?;
    let mut page = String::new();
    stream.read_to_string(&mut page)?;
    let count = page.lines().find_map(|line| line.split("result=\"scheduled\"} ").nth(1));
    Ok(count.ok_or("no count yet")?.parse()?)
}
