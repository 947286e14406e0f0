//! Measures how long writes pause when the leader is killed, and fails above five seconds.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::{Outcome, Row, Site, group, ms};

const RUNS: usize = 5;
const LIMIT_MS: f64 = 5_000.0;
/// For the loss of an etcd follower, which needs no election.
const ENDPOINT_LIMIT_MS: f64 = 1_000.0;

pub(super) fn failover(site: &Site) -> Outcome<Vec<Row>> {
    let [mut api, mut store, mut ratios, mut endpoint] = [const { Vec::new() }; 4];
    for run in 0..RUNS {
        api.push(api_pause(site, "--servers 3", || kill_leader(site))?);
        endpoint.push(group::endpoint_failover(site, run)?);
        let [knarr, etcd] = group::failover(site, run)?;
        store.push(knarr);
        ratios.push(knarr / etcd);
    }

    if api.iter().chain(&store).any(|pause| *pause > LIMIT_MS) {
        let pauses = format!("API {api:.0?}, store {store:.0?}");
        return Err(format!("writes paused for over {LIMIT_MS} ms: {pauses}").into());
    }
    if endpoint.iter().any(|pause| *pause > ENDPOINT_LIMIT_MS) {
        return Err(format!("writes paused for over {ENDPOINT_LIMIT_MS} ms: {endpoint:.0?}").into());
    }

    Ok(vec![
        Row::new("etcd endpoint killed to API write", "ms", endpoint).at_most(ENDPOINT_LIMIT_MS),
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

/// Starts a cluster with `flags`, calls `kill`, and returns the time until the next API write.
pub(super) fn api_pause(
    site: &Site,
    flags: &str,
    kill: impl FnOnce() -> Outcome<()>,
) -> Outcome<f64> {
    let kubeconfig = format!("--kubeconfig={}", site.dir.join("admin.kubeconfig").display());
    let _cluster = site.up_with(&format!("{flags} {kubeconfig}"))?;
    let label = "label namespace default --overwrite --request-timeout=1s";
    let write = |value| site.run(&format!("kubectl {kubeconfig} {label} failover={value}"));
    pause(|| write("before"))?;
    kill()?;
    pause(|| write("after"))
}

fn kill_leader(site: &Site) -> Outcome<()> {
    let data = site.dir.join("data");
    let mut sites = Command::new(&site.knarr);
    sites.args(["sites", "-o", "json", "--data-dir"]).arg(&data);
    let sites: Value = serde_json::from_slice(&sites.output()?.stdout)?;
    let leader = match sites["leader"].as_str().ok_or("the group has no leader")? {
        "server-1" => data,
        name => data.join("servers").join(name),
    };
    let kill = format!("kill -KILL {}", fs::read_to_string(leader.join("pid"))?);
    Ok(Command::new("sh").args(["-c", &kill]).status()?.success().then_some(()).ok_or(kill)?)
}
