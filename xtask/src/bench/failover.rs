//! Measures how long writes pause when the leader is killed, and fails above five seconds.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::{Outcome, Row, Site, group, ms};

const RUNS: usize = 5;
const LIMIT_MS: f64 = 5_000.0;

/// The benchmark.
pub(super) fn failover(site: &Site) -> Outcome<Vec<Row>> {
    let (mut api, mut store, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    for run in 0..RUNS {
        api.push(api_failover(site)?);
        let [knarr, etcd] = group::failover(site, run)?;
        store.push(knarr);
        ratios.push(knarr / etcd);
    }
    if api.iter().chain(&store).any(|pause| *pause > LIMIT_MS) {
        let pauses = format!("API {api:.0?}, store {store:.0?}");
        return Err(format!("writes paused for over {LIMIT_MS} ms: {pauses}").into());
    }
    Ok(vec![
        Row::new("leader killed to API write through the virtual IP", "ms", api).at_most(LIMIT_MS),
        Row::new("leader killed to put", "ms", store).at_most(LIMIT_MS),
        Row::new("leader killed to put, of etcd's", "ratio", ratios),
    ])
}

/// Repeats a write until it succeeds, and returns the time until then in milliseconds.
pub(super) fn pause(mut write: impl FnMut() -> Outcome<()>) -> Outcome<f64> {
    let began = Instant::now();
    while let Err(error) = write() {
        if began.elapsed() > Duration::from_secs(60) {
            return Err(error);
        }
    }
    Ok(ms(began.elapsed()))
}

fn api_failover(site: &Site) -> Outcome<f64> {
    let kubeconfig = format!("--kubeconfig={}", site.dir.join("admin.kubeconfig").display());
    let _cluster = site.up_with(&format!("--servers 3 {kubeconfig}"))?;
    let label = "label namespace default --overwrite --request-timeout=1s";
    let write = |value| site.run(&format!("kubectl {kubeconfig} {label} failover={value}"));
    pause(|| write("before"))?;

    let data = site.dir.join("data");
    let mut sites = Command::new(&site.knarr);
    sites.args(["sites", "-o", "json", "--data-dir"]).arg(&data);
    let sites: Value = serde_json::from_slice(&sites.output()?.stdout)?;
    let leader = match sites["leader"].as_str().ok_or("the group has no leader")? {
        "server-1" => data,
        name => data.join("servers").join(name),
    };
    let kill = format!("kill -KILL {}", fs::read_to_string(leader.join("pid"))?);
    Command::new("sh").args(["-c", &kill]).status()?.success().then_some(()).ok_or(kill)?;
    pause(|| write("after"))
}
