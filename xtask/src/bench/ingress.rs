//! Sends requests through an Ingress to real Pods, which are replaced all the while. Needs `wrk`.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use serde_json::{Value, json};

use super::api::{Connection, Events};
use super::cluster::Cluster;
use super::{Outcome, Row, Site};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const URL: &str = "http://127.0.0.1:8080/";
const REPLICAS: usize = 2;
/// Memory is sampled after each run of `wrk`.
const RUN_SECONDS: &str = "30";
/// Unlike the image's configuration, it has no access log.
const NGINX: &str = "daemon off; pid /run/nginx.pid; error_log /dev/stderr; events {}
    http { access_log off; server { listen 80; location / { return 200 hello; } } }";

/// Sends at least `count` requests.
pub(super) fn ingress(site: &Site, count: usize) -> Outcome<Vec<Row>> {
    site.import_image("nginx", "root")?;
    let cluster = site.up_with("--gateway-http-port 8080")?;
    let mut api = cluster.connect()?;
    for (path, object) in objects() {
        api.send("POST", path, &object.to_string())?;
    }

    let mut events =
        cluster.connect()?.watch(&format!("{DEPLOYMENTS}?watch=1&timeoutSeconds=86400"))?;
    rolled_out(&mut events, 1)?;

    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let rollouts = scope.spawn(|| roll(api, events, &stop).map_err(|error| error.to_string()));
        let rows = load(&cluster, count);
        stop.store(true, Ordering::Relaxed);
        let rollouts = rollouts.join().map_err(|_| "the rollouts panicked")??;
        Ok(rows?.into_iter().chain([Row::new("rollouts", "", vec![rollouts as f64])]).collect())
    })
}

fn objects() -> [(&'static str, Value); 4] {
    let metadata = json!({"name": "web"});
    let labels = json!({"app": "web"});
    let container = json!({"name": "nginx", "image": "docker.io/library/nginx:1",
        "args": ["-c", "/config/nginx.conf"],
        "volumeMounts": [{"name": "config", "mountPath": "/config"}],
        "readinessProbe": {"httpGet": {"port": 80}, "periodSeconds": 1, "timeoutSeconds": 5}});
    let spec = json!({"containers": [container],
        "volumes": [{"name": "config", "configMap": {"name": "web"}}]});

    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let path = json!({"path": "/", "pathType": "Prefix", "backend": backend});

    [
        (
            "/api/v1/namespaces/default/configmaps",
            json!({"metadata": metadata, "data": {"nginx.conf": NGINX}}),
        ),
        (
            "/api/v1/namespaces/default/services",
            json!({"metadata": metadata, "spec": {"selector": labels, "ports": [{"port": 80}]}}),
        ),
        (
            "/apis/networking.k8s.io/v1/namespaces/default/ingresses",
            json!({"metadata": metadata, "spec": {"rules": [{"http": {"paths": [path]}}]}}),
        ),
        (
            DEPLOYMENTS,
            json!({"metadata": metadata, "spec": {"replicas": REPLICAS, "minReadySeconds": 2,
                "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": spec}}}),
        ),
    ]
}

/// Starts one rollout after the other until `stop`; returns how many completed.
fn roll(mut api: Connection, mut events: Events, stop: &AtomicBool) -> Outcome<u64> {
    let mut rollouts = 0;
    while !stop.load(Ordering::Relaxed) {
        rollouts += 1;
        let annotations = json!({"rollout": rollouts.to_string()});
        let patch = json!({"spec": {"template": {"metadata": {"annotations": annotations}}}});

        let content_type = "application/merge-patch+json";
        let path = format!("{DEPLOYMENTS}/web");
        let patched = api.send_as(content_type, "PATCH", &path, &patch.to_string())?;

        let generation =
            serde_json::from_slice::<Value>(&patched)?["metadata"]["generation"].as_u64();
        rolled_out(&mut events, generation.ok_or("a Deployment without a generation")?)?;
    }
    Ok(rollouts)
}

fn rolled_out(events: &mut Events, generation: u64) -> Outcome<()> {
    loop {
        let status = events.next()?["object"]["status"].take();
        let counts = ["replicas", "updatedReplicas", "availableReplicas"];
        if status["observedGeneration"].as_u64() >= Some(generation)
            && counts.iter().all(|count| status[count] == REPLICAS)
        {
            return Ok(());
        }
    }
}

fn load(cluster: &Cluster<'_>, count: usize) -> Outcome<Vec<Row>> {
    let mut sent = 0;
    let mut failed = 0;
    let mut memory = Vec::new();
    let started = Instant::now();

    while sent < count {
        let arguments = ["-t1", "-c64", "--timeout", "10s", "-d", RUN_SECONDS, URL];
        let output = Command::new("wrk").args(arguments).output();
        let output = output.map_err(|error| format!("failed to run wrk: {error}"))?;
        let report = String::from_utf8_lossy(&output.stdout);

        let (requests, failures) = counts(&report).ok_or(format!("wrk failed: {report}"))?;
        (sent, failed) = (sent + requests, failed + failures);
        let (_, anonymous) = cluster.memory()?;
        eprintln!("{sent} requests, {failed} failed, {anonymous:.1} MB");
        memory.push(anonymous);
    }

    let rate = sent as f64 / started.elapsed().as_secs_f64();
    let tenth = memory.len().div_ceil(10);
    Ok(vec![
        Row::new("requests", "", vec![sent as f64]),
        Row::new("failed requests", "", vec![failed as f64]).at_most(0.0),
        Row::new("request rate", "k/s", vec![rate / 1e3]),
        Row::new("anonymous memory, first tenth", "MB", memory[..tenth].to_vec()),
        Row::new("anonymous memory, last tenth", "MB", memory[memory.len() - tenth..].to_vec()),
    ])
}

/// The completed and the failed requests in a report of `wrk`; `None` if none completed.
fn counts(report: &str) -> Option<(usize, usize)> {
    let numbers = |marker: &str| -> Vec<usize> {
        let lines = report.lines().filter(|line| line.contains(marker));
        lines.flat_map(|line| line.split([' ', ','])).filter_map(|word| word.parse().ok()).collect()
    };
    let failed = [numbers("Socket errors:"), numbers("Non-2xx or 3xx responses:")].concat();
    let completed = *numbers(" requests in ").first().filter(|completed| **completed > 0)?;
    Some((completed, failed.iter().sum()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_errors_and_error_statuses_are_failures() {
        let report = "  2 threads and 64 connections\n  900 requests in 30.01s, 1.2MB read\n  \
            Socket errors: connect 1, read 2, write 0, timeout 4\n  Non-2xx or 3xx responses: 8\n";
        assert_eq!(counts(report), Some((900, 15)));
        assert_eq!(counts("  900 requests in 30.01s, 1.2MB read"), Some((900, 0)));
        assert_eq!(counts("unable to connect to 127.0.0.1:8080 Connection refused"), None);
    }
}
