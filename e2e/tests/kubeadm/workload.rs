//! A Deployment with a Service, and a client that polls it while components are replaced.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use knarr_e2e::{Machine, PATIENCE, eventually};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Below the time after which TCP repeats a lost SYN for the third time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Workload<'a> {
    machine: &'a Machine,
    name: String,
    service: SocketAddr,
}

impl<'a> Workload<'a> {
    /// Creates the objects, and waits until the Service answers.
    pub(super) fn create(machine: &'a Machine, name: &str) -> Self {
        machine.apply(&include_str!("workload.yaml").replace("NAME", name));
        machine.wait(&format!("deployment/{name}"), "jsonpath={.status.readyReplicas}=1");
        let ip = machine.value(&format!("service/{name}"), ".spec.clusterIP");
        let service = SocketAddr::new(ip.parse().unwrap(), 80);
        eventually(PATIENCE, &format!("the Service {name} answers"), || get(service).is_ok());
        Self { machine, name: name.to_owned(), service }
    }

    pub(super) fn scale(&self, replicas: u32) {
        let deployment = format!("deployment/{}", self.name);
        self.machine.kubectl(&format!("scale {deployment} --replicas={replicas}"));
        self.machine.wait(&deployment, &format!("jsonpath={{.status.readyReplicas}}={replicas}"));
    }

    /// Deletes the objects, and waits until the Pods and their directories are gone.
    pub(super) fn delete(self) {
        let machine = self.machine;
        let name = &self.name;
        let uids = self.of_pods(".metadata.uid");
        machine.kubectl(&format!("delete deployment/{name} service/{name}"));
        eventually(PATIENCE, "the Pods are gone", || self.of_pods(".metadata.uid").is_empty());
        let is_gone =
            |uid: &String| !std::fs::exists(format!("/var/lib/kubelet/pods/{uid}")).unwrap();
        eventually(PATIENCE, "the Pods' directories are gone", || uids.iter().all(is_gone));
    }

    /// The ID and restart count of each container, and the Pods' addresses.
    pub(super) fn containers(&self) -> Vec<String> {
        let fields = ["containerID", "restartCount"];
        let paths = fields.map(|field| format!(".status.containerStatuses[*].{field}"));
        let paths = paths.iter().map(String::as_str).chain([".status.podIP"]);
        let mut values: Vec<_> = paths.flat_map(|path| self.of_pods(path)).collect();
        values.sort();
        values
    }

    fn of_pods(&self, path: &str) -> Vec<String> {
        self.machine.values(&format!("pods -l app={}", self.name), &format!(".items[*]{path}"))
    }

    /// Checks logs and exec, that the init container ran once, and that volumes are still updated.
    pub(super) fn check_pod(&self, value: &str) {
        let machine = self.machine;
        let name = &self.name;
        assert_eq!(machine.kubectl(&format!("logs deployment/{name} -c shell")), "started\n");
        let cat = |files| machine.kubectl(&format!("exec deploy/{name} -c shell -- cat {files}"));
        assert_eq!(cat("/disk/file /memory/file"), "disk\nmemory\n");
        assert_eq!(cat("/var/run/secrets/kubernetes.io/serviceaccount/namespace"), "default");

        machine.kubectl(&format!(r#"patch configmap {name} -p {{"data":{{"value":"{value}"}}}}"#));
        // Upstream's kubelet updates volumes once a minute, or when the Pod changes.
        let mut change = 0;
        eventually(PATIENCE, "the ConfigMap's volume is updated", || {
            change += 1;
            machine.kubectl(&format!("annotate pods -l app={name} --overwrite n={value}{change}"));
            cat("/config/value") == value
        });
    }

    /// Makes a container exit, and checks its replacement's volumes and resolver.
    pub(super) fn check_restart(&self) {
        let machine = self.machine;
        let pod = &self.of_pods(".metadata.name")[0];
        let exec =
            |command: &str| machine.try_kubectl(&format!("exec {pod} -c shell -- {command}"));
        let resolver = || {
            let mut lines: Vec<_> =
                exec("cat /etc/resolv.conf").out.lines().map(String::from).collect();
            lines.sort();
            lines
        };

        let before = resolver();
        assert!(before.contains(&"nameserver 10.96.0.10".to_owned()), "{before:?}");

        exec("killall sleep");
        let status = r#".status.containerStatuses[?(@.name=="shell")]"#;
        machine.wait(&format!("pod/{pod}"), &format!("jsonpath={{{status}.restartCount}}=1"));
        machine.wait(&format!("pod/{pod}"), "condition=Ready");
        assert_eq!(exec("cat /disk/file /memory/file").success(), "disk\nmemory\n");
        assert_eq!(resolver(), before);
    }

    pub(super) fn poll(&self) -> Client {
        let service = self.service;
        let began = Instant::now();
        let (stop, stopped) = channel();
        let thread = std::thread::spawn(move || {
            let mut results = Vec::new();
            while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let describe = |error| format!("after {:.1?}: {error}", began.elapsed());
                results.push(get(service).map_err(describe));
            }
            results
        });
        Client { stop, thread }
    }
}

/// Sends requests to a Service, each on a new connection.
pub(super) struct Client {
    stop: Sender<()>,
    thread: JoinHandle<Vec<Result<(), String>>>,
}

impl Client {
    #[track_caller]
    pub(super) fn assert_no_request_failed(self) {
        drop(self.stop);
        let results = self.thread.join().unwrap();
        let failed: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
        assert!(!results.is_empty() && failed.is_empty(), "of {}: {failed:#?}", results.len());
    }
}

fn get(address: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if response.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(io::Error::other(response)) }
}
