//! The benchmark's own requests during a phase: probes of the API's latency, and Pod churn.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use super::control_plane::Admin;
use super::histogram::Histogram;
use super::load::Load;
use super::observer::{self, Pods, Victim, lock};
use crate::bench::Outcome;
use crate::bench::api::Connection;

const JSON: &str = "application/json";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
const PROBE: &str = "probe";
const READ_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Ten deletions a second. Several threads keep that rate while a deletion is slow.
const DELETE_INTERVAL: Duration = Duration::from_millis(100);
const DELETE_THREADS: u32 = 5;
/// The Pods to delete are taken from this many namespaces.
const VICTIM_NAMESPACES: usize = 10;

/// An EndpointSlice whose changes carry the time at which they were sent.
pub(super) fn probe_slice() -> (String, String) {
    let slice = json!({"metadata": {"name": PROBE}, "addressType": "IPv4", "endpoints": []});
    (SLICES.to_owned(), slice.to_string())
}

/// The outcomes of the benchmark's requests.
#[derive(Default)]
pub(super) struct Calls {
    pub(super) latency: Histogram,
    pub(super) failures: usize,
    pub(super) last_failure: Option<String>,
    pub(super) deletions: usize,
}

/// Threads that send requests until they are stopped or this is dropped.
pub(super) struct Traffic {
    admin: Admin,
    is_stopped: Arc<AtomicBool>,
    pub(super) calls: Arc<Mutex<Calls>>,
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Traffic {
    /// Starts to read one object, and to change the probe EndpointSlice.
    pub(super) fn probes(admin: Admin) -> Self {
        let traffic = Self { admin, is_stopped: Arc::default(), calls: Arc::default() };
        traffic.every(READ_INTERVAL, Duration::ZERO, |caller| {
            caller.send(JSON, "GET", &format!("{SLICES}/{PROBE}"), String::new).ok();
        });
        traffic.every(PROBE_INTERVAL, Duration::ZERO, |caller| {
            let path = format!("{SLICES}/{PROBE}");
            caller.send("application/merge-patch+json", "PATCH", &path, probe_patch).ok();
        });
        traffic
    }

    /// Starts to delete Pods, which their ReplicaSets replace.
    pub(super) fn churn(&self, load: &Load) -> Outcome<Arc<Mutex<Pods>>> {
        let mut pods = Pods::default();
        pods.victims = victims(&self.admin, load)?.into();
        let pods = observer::watch(&self.admin, pods)?;
        for n in 0..DELETE_THREADS {
            let pods = pods.clone();
            let interval = DELETE_INTERVAL * DELETE_THREADS;
            let offset = DELETE_INTERVAL * n;
            self.every(interval, offset, move |caller| delete_pod(caller, &pods));
        }
        Ok(pods)
    }

    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    /// Runs a step at an interval. Steps that are missed while one is slow are skipped.
    fn every(
        &self,
        interval: Duration,
        offset: Duration,
        step: impl Fn(&mut Caller) + Send + 'static,
    ) {
        let admin = self.admin.clone();
        let calls = self.calls.clone();
        let is_stopped = self.is_stopped.clone();
        let mut next = Instant::now() + offset;

        thread::spawn(move || {
            let mut caller = Caller { admin, calls, connection: None };
            loop {
                thread::sleep(next.saturating_duration_since(Instant::now()));
                if is_stopped.load(Relaxed) {
                    return;
                }

                step(&mut caller);
                while next < Instant::now() {
                    next += interval;
                }
            }
        });
    }
}

/// A connection that is opened again after a failure.
struct Caller {
    admin: Admin,
    calls: Arc<Mutex<Calls>>,
    connection: Option<Connection>,
}

impl Caller {
    /// Sends a request and records its outcome. `body` is called just before it is sent.
    fn send(
        &mut self,
        content_type: &str,
        method: &str,
        path: &str,
        body: impl FnOnce() -> String,
    ) -> Outcome<()> {
        let sent = self.take_connection().and_then(|mut connection| {
            let body = body();
            let started = Instant::now();
            connection.send_as(content_type, method, path, &body)?;
            lock(&self.calls).latency.record(started.elapsed());
            self.connection = Some(connection);
            Ok(())
        });

        sent.inspect_err(|error| {
            let mut calls = lock(&self.calls);
            calls.failures += 1;
            calls.last_failure = Some(error.to_string());
        })
    }

    fn take_connection(&mut self) -> Outcome<Connection> {
        if let Some(connection) = self.connection.take() {
            return Ok(connection);
        }
        // This request keeps the handshake out of the latencies.
        let mut connection = self.admin.connect()?;
        connection.send_as(JSON, "GET", "/version", "")?;
        Ok(connection)
    }
}

fn probe_patch() -> String {
    let micros = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
    json!({"metadata": {"annotations": {"knarr.io/sent-at": micros.to_string()}}}).to_string()
}

/// The Running Pods of some namespaces, in random order.
fn victims(admin: &Admin, load: &Load) -> Outcome<Vec<Victim>> {
    let mut connection = admin.connect()?;
    let mut victims = Vec::new();
    for namespace in load.sample_namespaces(VICTIM_NAMESPACES) {
        let query = "fieldSelector=status.phase%3DRunning";
        let path = format!("/api/v1/namespaces/{namespace}/pods?{query}");
        let list = connection.send("GET", &path, "")?;
        let pods = list["items"].as_array().into_iter().flatten();
        let by_uid = |pod: &Value| (pod["metadata"]["uid"].to_string(), Victim::of(pod));
        victims
            .extend(pods.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()).map(by_uid));
    }

    victims.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    Ok(victims.into_iter().map(|(_, victim)| victim).collect())
}

fn delete_pod(caller: &mut Caller, pods: &Mutex<Pods>) {
    let Some(victim) = lock(pods).victims.pop_front() else { return };
    let mut sent = None;
    // The replacement may appear before the response does.
    let deleted = caller.send(JSON, "DELETE", &victim.path, || {
        let now = *sent.insert(Instant::now());
        lock(pods).deletions.entry(victim.app.clone()).or_default().push_back(now);
        String::new()
    });
    let Err(error) = deleted else {
        lock(&caller.calls).deletions += 1;
        return;
    };

    let mut pods = lock(pods);
    pods.deletions.entry(victim.app.clone()).or_default().retain(|time| Some(*time) != sent);
    if !error.to_string().contains(": 404 ") {
        pods.victims.push_back(victim);
    }
}
