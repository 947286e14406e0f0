//! A rolling update under load: a client that never retries sees no failed request.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use knarr_e2e::{Machine, PATIENCE, alone, eventually};

use crate::manifests::{READY_3, probed_nginx};

const CLIENTS: usize = 8;
const SERVICE: &str = "\
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
";

fn ask(address: &str, path: &str) -> Result<(), String> {
    let describe = |what: &str, error: std::io::Error| format!("{what}: {error}");
    let to = address.parse().unwrap();
    let mut stream =
        TcpStream::connect_timeout(&to, PATIENCE).map_err(|e| describe("connect", e))?;
    stream.set_read_timeout(Some(PATIENCE)).unwrap();

    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").map_err(|error| describe("write", error))?;
    let mut page = String::new();
    stream.read_to_string(&mut page).map_err(|error| describe("read", error))?;
    if page.contains(" on ") { Ok(()) } else { Err(format!("an answer of {page:?}")) }
}

/// Open-loop clients: each sends on schedule, regardless of earlier results.
struct Load {
    stop: Arc<AtomicBool>,
    asked: Arc<AtomicUsize>,
    lost: Arc<Mutex<Vec<String>>>,
    clients: Vec<thread::JoinHandle<()>>,
}

impl Load {
    /// `rate` is requests per second over all clients.
    fn new(address: &str, path: &'static str, rate: usize) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let asked = Arc::<AtomicUsize>::default();
        let lost = Arc::<Mutex<Vec<String>>>::default();
        let interval = Duration::from_micros((1_000_000 * CLIENTS / rate) as u64);

        let client = |_| {
            let stop = stop.clone();
            let asked = asked.clone();
            let lost = lost.clone();
            let address = address.to_owned();
            thread::spawn(move || {
                let mut next = Instant::now();
                while !stop.load(Ordering::Relaxed) {
                    asked.fetch_add(1, Ordering::Relaxed);
                    if let Err(error) = ask(&address, path) {
                        lost.lock().unwrap().push(error);
                    }
                    next += interval;
                    thread::sleep(next.saturating_duration_since(Instant::now()));
                }
            })
        };

        let clients = (0..CLIENTS).map(client).collect();
        Self { stop, asked, lost, clients }
    }

    /// Stops the clients, and returns the request count and the failures.
    fn end(self) -> (usize, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        self.clients.into_iter().for_each(|client| client.join().unwrap());
        (self.asked.load(Ordering::Relaxed), self.lost.lock().unwrap().clone())
    }
}

fn roll(machine: &Machine, what: &str) {
    machine.kubectl(what);
    machine.kubectl("rollout status deployment/web --timeout=60s");
}

/// Rolls the Deployment `web` three times under load.
fn roll_under_load(machine: &Machine, path: &'static str, rate: usize) {
    machine.apply(SERVICE);
    machine.wait("deployment/web", READY_3);
    let address = format!("{}:80", machine.value("service/web", ".spec.clusterIP"));
    eventually(PATIENCE, "the Service responds", || ask(&address, path).is_ok());

    let load = Load::new(&address, path, rate);
    roll(machine, "rollout restart deployment/web");
    roll(machine, "set env deployment/web COLOUR=red");
    roll(machine, "rollout undo deployment/web");
    // Keep the load on until the last rollout's old Pods are gone.
    eventually(PATIENCE, "the old Pods are deleted", || {
        machine.values("pods -l app=web", ".items[*].metadata.name").len() <= 3
    });

    let (requests, lost) = load.end();
    assert!(requests > rate, "{requests} requests are no load");
    assert!(lost.is_empty(), "{} of {requests} lost: {lost:?}", lost.len());
}

#[test]
fn rolling_update_under_load_loses_no_request() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("nginx");
        machine.apply(&probed_nginx(3));
        roll_under_load(machine, "/", 200);
    });
}

/// A server that exits at SIGTERM without finishing its requests, so none may be in flight by then.
const SLOW: &str = "\
apiVersion: v1
kind: ConfigMap
metadata: {name: page}
data:
  page: |
    #!/bin/sh
    sleep 0.1
    printf 'Content-Type: text/plain\\r\\n\\r\\nslow on %s' $(hostname)
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 5
      containers:
      - name: web
        image: busybox:1
        imagePullPolicy: Never
        command: [sh, -c, 'trap \"kill -9 -1\" TERM; httpd -f -p 80 -h /www & wait']
        readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}
        volumeMounts: [{name: page, mountPath: /www/cgi-bin}]
      volumes: [{name: page, configMap: {name: page, defaultMode: 0755}}]
";

#[test]
fn in_flight_requests_complete_during_a_rolling_update() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(SLOW);
        roll_under_load(machine, "/cgi-bin/page", 40);
    });
}
