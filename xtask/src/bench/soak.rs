//! Creates, uses and deletes small namespaces at a fixed rate, and reports whether memory levels
//! off. Every name is new, so whatever is kept per name or per UID shows as growth.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::api::Connection;
use super::cluster::Cluster;
use super::{Outcome, Row, Site};

const GATEWAY: &str = "127.0.0.1:8080";
/// With these, the data that knarr retains on purpose reaches its full size within minutes.
const FLAGS: &str = "--gateway-http-port 8080 --event-ttl 1m --history-retention 2m \
                     --lease-history-retention 1m";
/// The time between the starts of two rounds.
const INTERVAL: Duration = Duration::from_secs(3);
/// The most rounds that run at once.
const WORKERS: usize = 12;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The longest wait for one step of a round.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The number of equal periods for which memory is reported.
const PERIODS: usize = 6;

/// The anonymous memory in MB after a number of rounds.
#[derive(Clone, Copy)]
struct Sample {
    rounds: f64,
    memory: f64,
}

pub(super) fn soak(site: &Site, rounds: usize) -> Outcome<Vec<Row>> {
    site.import()?;
    site.import_image("nginx", "root")?;
    let cluster = site.up_with(FLAGS)?;

    let started = Instant::now();
    let next_round = AtomicUsize::new(0);
    let work = || -> Result<(), String> {
        loop {
            let number = next_round.fetch_add(1, Ordering::Relaxed);
            if number >= rounds {
                return Ok(());
            }
            thread::sleep((INTERVAL * number as u32).saturating_sub(started.elapsed()));

            if let Err(error) = Round::run(&cluster, number) {
                next_round.store(rounds, Ordering::Relaxed);
                return Err(format!("round {number}: {error}"));
            }
        }
    };

    let samples = thread::scope(|scope| -> Outcome<_> {
        let workers: Vec<_> = (0..WORKERS).map(|_| scope.spawn(work)).collect();
        let samples = sample_memory(&cluster, &next_round, rounds);
        for worker in workers {
            worker.join().map_err(|_| "a round panicked")??;
        }
        samples
    })?;

    if samples.len() < PERIODS {
        return Err("too few rounds for a result: raise --count".into());
    }
    let minutes = started.elapsed().as_secs_f64() / 60.0;
    Ok(rows(&samples, minutes))
}

/// Samples until the last round has been taken, because memory falls as the rounds end.
fn sample_memory(
    cluster: &Cluster<'_>,
    next_round: &AtomicUsize,
    rounds: usize,
) -> Outcome<Vec<Sample>> {
    let mut samples = Vec::new();
    loop {
        thread::sleep(SAMPLE_INTERVAL);
        let taken = next_round.load(Ordering::Relaxed);
        if taken >= rounds {
            return Ok(samples);
        }

        let memory = cluster.memory_without_shims()?;
        let finished = taken.saturating_sub(WORKERS);
        eprintln!("{finished} rounds, {memory:.1} MB");
        samples.push(Sample { rounds: finished as f64, memory });
    }
}

fn rows(samples: &[Sample], minutes: f64) -> Vec<Row> {
    let mut rows = vec![Row::new("duration", "min", vec![minutes])];
    for period in 0..PERIODS {
        let range = samples.len() * period / PERIODS..samples.len() * (period + 1) / PERIODS;
        let memory = samples[range].iter().map(|sample| sample.memory).collect();
        let name = format!("anonymous memory, period {} of {PERIODS}", period + 1);
        rows.push(Row::new(name, "MB", memory));
    }

    let growth = slope(&samples[samples.len() / 2..]) * 1e3;
    rows.push(Row::new("growth in the second half", "kB/round", vec![growth]).at_most(1.0));
    rows
}

/// The least-squares slope, in MB per round.
fn slope(samples: &[Sample]) -> f64 {
    let sum = |term: &dyn Fn(&Sample) -> f64| samples.iter().map(term).sum::<f64>();
    let mean_rounds = sum(&|sample| sample.rounds) / samples.len() as f64;

    let covariance = sum(&|sample| (sample.rounds - mean_rounds) * sample.memory);
    let variance = sum(&|sample| (sample.rounds - mean_rounds).powi(2));
    covariance / variance
}

/// The life of one namespace. All objects in it have the namespace's name.
struct Round<'a> {
    cluster: &'a Cluster<'a>,
    name: String,
}

impl<'a> Round<'a> {
    fn run(cluster: &'a Cluster<'a>, number: usize) -> Outcome<()> {
        let round = Self { cluster, name: format!("round-{number}") };
        let name = &round.name;
        let deployments = round.path("apis/apps/v1", "deployments");

        round.create()?;
        round.wait(&deployments, |event| is_rolled_out(event, 1))?;
        round.request_through_ingress()?;
        round.exec_and_read_log()?;

        let patch = json!({"spec": {"template": {"metadata": {"annotations": {"a": "b"}}}}});
        let content_type = "application/merge-patch+json";
        let path = format!("{deployments}/{name}");
        round.connect()?.send_as(content_type, "PATCH", &path, &patch.to_string())?;
        round.wait(&deployments, |event| is_rolled_out(event, 2))?;

        let jobs = round.path("apis/batch/v1", "jobs");
        round.wait(&jobs, |event| event["object"]["status"]["succeeded"] == 1)?;
        round.delete()
    }

    fn connect(&self) -> Outcome<Connection> {
        self.cluster.connect()
    }

    fn path(&self, group: &str, resource: &str) -> String {
        format!("/{group}/namespaces/{}/{resource}", self.name)
    }

    fn create(&self) -> Outcome<()> {
        let name = &self.name;
        let labels = json!({"app": name});
        let web = json!({"name": "web", "image": "docker.io/library/nginx:1",
            "readinessProbe": {"httpGet": {"port": 80}, "periodSeconds": 1, "timeoutSeconds": 5}});
        let deployment = json!({"selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [web]}}});
        let service = json!({"selector": labels, "ports": [{"port": 80}]});

        let backend = json!({"service": {"name": name, "port": {"number": 80}}});
        let path = json!({"path": "/", "pathType": "Prefix", "backend": backend});
        let ingress = json!({"rules": [{"host": name, "http": {"paths": [path]}}]});

        let lookup = json!({"name": "lookup", "image": "docker.io/library/busybox:1",
            "command": ["nslookup", "-type=a", format!("{name}.{name}.svc.cluster.local")]});
        let job = json!({"template": {"spec": {"restartPolicy": "Never", "containers": [lookup]}}});

        let mut api = self.connect()?;
        for (collection, spec) in [
            ("/api/v1/namespaces".to_owned(), json!({})),
            (self.path("api/v1", "services"), service),
            (self.path("apis/networking.k8s.io/v1", "ingresses"), ingress),
            (self.path("apis/apps/v1", "deployments"), deployment),
            (self.path("apis/batch/v1", "jobs"), job),
        ] {
            let object = json!({"metadata": {"name": name}, "spec": spec});
            api.send("POST", &collection, &object.to_string())?;
        }
        Ok(())
    }

    fn watch_path(&self, collection: &str) -> String {
        let seconds = TIMEOUT.as_secs();
        let name = &self.name;
        format!("{collection}?watch=1&timeoutSeconds={seconds}&fieldSelector=metadata.name={name}")
    }

    fn wait(&self, collection: &str, is_done: impl Fn(&Value) -> bool) -> Outcome<()> {
        let mut events = self.connect()?.watch(&self.watch_path(collection))?;
        while !is_done(&events.next().map_err(|error| format!("{collection}: {error}"))?) {}
        Ok(())
    }

    /// The gateway learns of the endpoint a moment after the Deployment is available.
    fn request_through_ingress(&self) -> Outcome<()> {
        let began = Instant::now();
        while !responds(GATEWAY, &self.name) {
            if began.elapsed() > TIMEOUT {
                return Err("no response through the Ingress".into());
            }
            thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    fn exec_and_read_log(&self) -> Outcome<()> {
        let pods = self.path("api/v1", "pods");
        let mut api = self.connect()?;
        let list = api.send("GET", &format!("{pods}?labelSelector=app"), "")?;
        let pod = list["items"][0]["metadata"]["name"].as_str().ok_or("no Pod")?;

        api.send_as("text/plain", "GET", &format!("{pods}/{pod}/log"), "")?;

        let command = "command=/usr/sbin/nginx&command=-v";
        let status = api.exec(&format!("{pods}/{pod}/exec?{command}&stdout=true&stderr=true"))?;
        (status["status"] == "Success").then_some(()).ok_or(format!("exec: {status}").into())
    }

    fn delete(&self) -> Outcome<()> {
        let mut events = self.connect()?.watch(&self.watch_path("/api/v1/namespaces"))?;
        events.next()?;

        self.connect()?.send("DELETE", &format!("/api/v1/namespaces/{}", self.name), "")?;
        while events.next()?["type"] != "DELETED" {}
        Ok(())
    }
}

fn is_rolled_out(event: &Value, generation: u64) -> bool {
    let status = &event["object"]["status"];
    let counts = ["replicas", "updatedReplicas", "availableReplicas"];
    status["observedGeneration"].as_u64() >= Some(generation)
        && counts.iter().all(|count| status[count] == 1)
}

/// Whether an HTTP server answers a request with status 200.
pub(super) fn responds(address: &str, host: &str) -> bool {
    let request = || -> Outcome<String> {
        let mut stream = TcpStream::connect_timeout(&address.parse()?, Duration::from_secs(1))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        let head = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        stream.write_all(head.as_bytes())?;

        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    };
    request().is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_ignores_the_first_half_and_reports_a_leak() {
        let verdict = |memory: fn(f64) -> f64| {
            let rounds = (0..100).map(|sample| f64::from(sample * 10));
            let samples = rounds.map(|rounds| Sample { rounds, memory: memory(rounds) });
            let growth = rows(&samples.collect::<Vec<_>>(), 60.0).pop().unwrap();
            (growth.median.round(), growth.verdict())
        };

        assert_eq!(verdict(|rounds| 30.0 + rounds.min(400.0) / 20.0), (0.0, "ok"));
        assert_eq!(verdict(|rounds| 30.0 + rounds * 0.004), (4.0, "over"));
    }
}
