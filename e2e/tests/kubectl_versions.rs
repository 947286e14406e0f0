//! What the built-in kubectl has of 1.37, against a mock server of either version.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;
use std::sync::{Arc, Mutex};

use knarr_e2e::{Machine, Outcome, alone};
use serde_json::{Value, json};

/// The responses of a mock server, by path and query.
type Responses = Mutex<BTreeMap<String, Value>>;

struct Server {
    url: String,
    responses: Arc<Responses>,
}

impl Server {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let responses = Arc::new(Responses::default());

        let shared = responses.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                respond(&stream.unwrap(), &shared);
            }
        });

        let server = Self { url, responses };
        server.set("/api", discovery("", "v1", "Pod"));
        server.set("/apis", json!({"kind": "APIGroupDiscoveryList"}));
        server
    }

    fn set(&self, target: &str, response: Value) {
        self.responses.lock().unwrap().insert(target.to_owned(), response);
    }

    fn kubectl(&self, machine: &Machine, line: &str) -> Outcome {
        machine.knarr(&format!("kubectl --server {} {line}", self.url))
    }
}

fn respond(mut stream: &TcpStream, responses: &Responses) {
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let target = head[0].split(' ').nth(1).unwrap();

    let (status, body) = match responses.lock().unwrap().get(target) {
        Some(response) => ("200 OK", response.to_string()),
        None => ("404 Not Found", String::new()),
    };
    let headers = format!("Connection: close\r\nContent-Length: {}", body.len());
    stream.write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}").as_bytes()).unwrap();
}

/// The discovery document of a group whose only resource is `pods`.
fn discovery(group: &str, version: &str, kind: &str) -> Value {
    let pods = json!({"resource": "pods", "responseKind": {"kind": kind}, "scope": "Namespaced"});
    let versions = json!([{"version": version, "resources": [pods]}]);
    let group = json!({"metadata": {"name": group}, "versions": versions});
    json!({"kind": "APIGroupDiscoveryList", "items": [group]})
}

fn list(kind: &str, names: &[&str]) -> Value {
    let item = |name: &&str| json!({"metadata": {"namespace": "default", "name": name}});
    let items: Vec<Value> = names.iter().map(item).collect();
    json!({"apiVersion": "v1", "kind": format!("{kind}List"), "items": items})
}

#[test]
fn ignored_arguments_are_a_warning_on_1_36_and_an_error_on_1_37() {
    alone(|machine| {
        let server = Server::start();
        server.set("/api/v1/namespaces/default/pods?limit=500", list("Pod", &["web"]));
        let get = "get pods -L app -o custom-columns=NAME:.metadata.name";
        let exec = "exec missing sh -- true";

        server.set("/version", json!({"minor": "36"}));
        let listed = server.kubectl(machine, get);
        assert!(listed.err.contains("Warning: --label-columns is ignored"), "{listed}");
        assert_eq!(listed.success(), "NAME\nweb\n");
        let refusal = server.kubectl(machine, exec).failure();
        assert!(refusal.contains("ignored: sh") && refusal.contains("NotFound"), "{refusal}");

        server.set("/version", json!({"minor": "37"}));
        let refusal = server.kubectl(machine, get).failure();
        assert!(refusal.contains("error: --label-columns option cannot be used"), "{refusal}");
        let refusal = server.kubectl(machine, exec).failure();
        assert!(refusal.contains("Use exec [POD] -- [COMMAND] instead"), "{refusal}");
    });
}

#[test]
fn probe_description_follows_the_version_of_the_server() {
    alone(|machine| {
        let server = Server::start();
        let container = json!({"name": "web", "livenessProbe": {"successThreshold": 1}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [container]}});
        server.set("/api/v1/namespaces/default/pods/web", pod);

        for (minor, expected) in [("36", " #success=1 "), ("37", " successThreshold=1 ")] {
            server.set("/version", json!({"minor": minor}));
            let text = server.kubectl(machine, "describe pod web --show-events=false").success();
            assert!(text.contains(expected), "{text}");
        }
    });
}

#[test]
fn dump_is_private_on_1_37() {
    alone(|machine| {
        let server = Server::start();
        server.set("/api/v1/nodes", list("Node", &[]));
        let mode = |path: &str| fs::metadata(machine.path(path)).unwrap().permissions().mode();
        fs::write(machine.path("ordinary"), "").unwrap();

        // The mock has only Nodes, so each dump ends after its first file.
        for minor in ["36", "37"] {
            server.set("/version", json!({"minor": minor}));
            let dir = machine.path(minor);
            let line = format!("cluster-info dump --output-directory {}", dir.display());
            server.kubectl(machine, &line).failure();
        }

        assert_eq!(mode("36/nodes.json"), mode("ordinary"));
        assert_eq!([mode("37") & 0o777, mode("37/nodes.json") & 0o777], [0o700, 0o600]);
    });
}

#[test]
fn top_follows_the_served_version_and_selects_by_fields_of_pods() {
    alone(|machine| {
        let server = Server::start();
        let selected = "/api/v1/namespaces/default/pods?fieldSelector=spec.nodeName%3Da";
        server.set(selected, list("Pod", &["web"]));

        // In the second round, the discovery cache has a version that is gone.
        for version in ["v1", "v1beta1"] {
            let metrics = format!("/apis/metrics.k8s.io/{version}/namespaces/default/pods");
            server.set("/apis", discovery("metrics.k8s.io", version, "PodMetrics"));
            server.set(&metrics, list("PodMetrics", &["db", "web"]));

            let line = "top pod --no-headers --field-selector spec.nodeName=a";
            let table = server.kubectl(machine, line).success();
            assert_eq!(Vec::from_iter(table.split_whitespace()), ["web", "0m", "0Mi"]);

            server.responses.lock().unwrap().remove(&metrics);
        }
    });
}

#[test]
fn run_with_a_file_and_proxy_with_an_empty_filter_warn() {
    alone(|machine| {
        let server = Server::start();

        let run = server.kubectl(machine, "run web --image web -f missing --dry-run=client");
        assert!(run.err.contains("Flag --filename has been deprecated"), "{run}");
        assert_eq!(run.success(), "pod/web created (dry run)\n");

        // The invalid port ends the command before it listens.
        let refusal = server.kubectl(machine, "proxy --reject-paths= --port 65536").failure();
        assert!(refusal.contains("Request filter has been relaxed"), "{refusal}");
    });
}

#[test]
fn plugin_runs_this_kubectl_through_kubectl_path() {
    alone(|machine| {
        let bin = machine.path("plugins");
        let plugin = bin.join("kubectl-which");
        let script = "#!/bin/sh\necho \"$KUBECTL_PATH\"; \"$KUBECTL_PATH\" version --client\n";
        fs::create_dir(&bin).unwrap();
        fs::write(&plugin, script).unwrap();
        fs::set_permissions(&plugin, fs::Permissions::from_mode(0o755)).unwrap();

        let run = |command: &mut Command| {
            command.env("PATH", &bin).env("KUBECTL_PATH", "/inherited");
            let output = Outcome::of(command).success();
            assert!(output.contains("Client Version: ") && output.contains("+knarr"), "{output}");
            output.lines().next().unwrap().to_owned()
        };

        // Another kubectl in PATH is not used. The second run finds the link of the first.
        symlink(machine.kubectl_binary(), bin.join("kubectl")).unwrap();
        for _ in 0..2 {
            let path = run(&mut machine.command("kubectl which"));
            assert!(path.contains("/.kube/cache/"), "{path}");
        }

        let link = machine.path("kubectl");
        symlink(machine.binary(), &link).unwrap();
        assert_eq!(run(Command::new(&link).arg("which")), link.display().to_string());
    });
}
