//! Runs thousands of real containers on several local nodes.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::cluster::{Cluster, megabytes};
use super::{Outcome, Row, Site, ms, process};

const CONTAINERS_PER_POD: usize = 10;
const PODS_PER_NODE: usize = 100;
const IDLE: Duration = Duration::from_secs(30);

/// Starts `count` containers at once, and measures time and memory per container.
pub(super) fn containers(site: &Site, count: usize) -> Outcome<Vec<Row>> {
    let pods = count.div_ceil(CONTAINERS_PER_POD);
    let nodes = pods.div_ceil(PODS_PER_NODE).max(2);
    let count = (pods * CONTAINERS_PER_POD) as f64;

    site.import()?;
    for node in 2..=nodes {
        site.import_into(&format!("root/var/lib/knarr/nodes/bench-{node}"))?;
    }
    let cluster = site.up_with(&format!("--nodes {nodes}"))?;
    let mut watch = cluster.pods()?;

    let free = available_memory()?;
    let (memory_before, _) = cluster.memory()?;

    let started = Instant::now();
    let path = "/apis/apps/v1/namespaces/default/deployments";
    cluster.connect()?.send("POST", path, &deployment(pods).to_string())?;
    watch.all_ready(pods)?;
    let time = started.elapsed();

    let processes = cluster.processes()?;
    let knarr_ticks = || processes.iter().filter_map(|dir| process::ticks(dir).ok()).sum::<f64>();
    let knarr_before = knarr_ticks();
    let machine_before = process::machine_ticks()?;
    std::thread::sleep(IDLE);
    let machine = process::machine_ticks()? - machine_before;
    let knarr = knarr_ticks() - knarr_before;

    let percent = |ticks: f64| vec![ticks * 100.0 / process::TICKS / IDLE.as_secs_f64()];
    let kilobytes = |megabytes: f64| vec![megabytes * 1e3 / count];
    Ok(vec![
        Row::new(format!("containers running on {nodes} nodes"), "", vec![running(&cluster)?]),
        Row::new("time until all are ready", "s", vec![time.as_secs_f64()]),
        Row::new("time per container", "ms", vec![ms(time) / count]),
        Row::new("memory per container, with kernel", "kB", kilobytes(free - available_memory()?)),
        Row::new(
            "memory per container, knarr",
            "kB",
            kilobytes(cluster.memory()?.0 - memory_before),
        ),
        Row::new("CPU afterwards, machine", "% of a core", percent(machine)),
        Row::new("CPU afterwards, knarr", "% of a core", percent(knarr)),
    ])
}

fn deployment(pods: usize) -> Value {
    let container = |at: usize| {
        json!({"name": format!("c{at}"), "image": "docker.io/library/busybox:1",
            "command": ["/bin/sleep", "1000000"]})
    };
    let containers: Value = (0..CONTAINERS_PER_POD).map(container).collect();
    let labels = json!({"app": "sleep"});
    json!({"metadata": {"name": "sleep"}, "spec": {"replicas": pods,
        "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels},
            "spec": {"terminationGracePeriodSeconds": 0, "containers": containers}}}})
}

/// Counts the containers' processes, and fails if a container has restarted.
fn running(cluster: &Cluster<'_>) -> Outcome<f64> {
    let pods = cluster.connect()?.send("GET", "/api/v1/namespaces/default/pods", "")?;
    let pods = pods["items"].as_array().into_iter().flatten();
    let mut statuses =
        pods.filter_map(|pod| pod["status"]["containerStatuses"].as_array()).flatten();
    if let Some(status) = statuses.find(|status| status["restartCount"] != 0) {
        return Err(format!("a container restarted: {status}").into());
    }
    let command = |entry: fs::DirEntry| fs::read(entry.path().join("cmdline")).ok();
    let commands = fs::read_dir("/proc")?.flatten().filter_map(command);
    Ok(commands.filter(|command| command.starts_with(b"/bin/sleep\0")).count() as f64)
}

fn available_memory() -> Outcome<f64> {
    megabytes(&fs::read_to_string("/proc/meminfo")?, "MemAvailable:")
}
