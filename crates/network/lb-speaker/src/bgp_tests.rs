//! Sessions with a real router (BIRD), each side in a network namespace. Needs root.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use knarr_kubeconfig::Kubeconfig;
use knarr_net::Namespace;
use knarr_network_api_core::bgp_peer::BGP_PEERS;
use knarr_network_api_core::ip_pool::IP_POOLS;
use knarr_pki::Authority;
use knarr_reconcile_core::Change;
use knarr_test_runner::eventually;

use super::*;

/// BIRD's configuration: it waits for the node's session, with TCP MD5.
const BIRD: &str = "router id 192.0.2.1;
protocol device {}
protocol direct { ipv4; }
protocol bgp node {
  local 192.0.2.1 as 64512;
  neighbor 192.0.2.2 as 64513;
  passive;
  password \"knock\";
  ipv4 { import all; export none; };
  ipv6 { import all; export none; };
}
";

fn run(line: &str) {
    let mut words = line.split(' ');
    let done = Command::new(words.next().unwrap()).args(words).output().unwrap();
    assert!(done.status.success(), "{line}: {}", String::from_utf8_lossy(&done.stderr));
}

/// A router on a link with this node.
struct Bird {
    dir: tempfile::TempDir,
    router: Namespace,
    node: Namespace,
    process: Child,
}

impl Drop for Bird {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        self.router.remove().unwrap();
        self.node.remove().unwrap();
    }
}

impl Bird {
    fn new(conf: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let namespace = |name: &str| Namespace::open_or_make(&dir.path().join(name)).unwrap();
        let router = namespace("router");
        let node = namespace("node");
        std::fs::write(dir.path().join("conf"), conf).unwrap();

        let path = router.path().display().to_string();
        let inside = |namespace: &Namespace, lines: &[&str]| {
            let namespace = File::open(namespace.path()).unwrap();
            knarr_net::inside(&namespace, || lines.iter().for_each(|line| run(line))).unwrap();
        };
        let cable = format!("ip link add eth0 type veth peer name eth0 netns {path}");
        inside(&node, &[&cable, "ip addr add 192.0.2.2/24 dev eth0", "ip link set eth0 up"]);
        inside(&router, &["ip addr add 192.0.2.1/24 dev eth0", "ip link set eth0 up"]);

        let mut command = Command::new("bird");
        command.arg("-f").arg("-c").arg(dir.path().join("conf"));
        let process = router.spawn({
            command.arg("-s").arg(dir.path().join("socket"));
            command
        });
        Self { process: process.unwrap(), dir, router, node }
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("socket")
    }

    /// Runs a session until `done` completes, and then sends it `last`.
    fn run_session(
        &self,
        graceful_restart: bool,
        done: impl Future<Output = ()> + Send,
        last: Directive,
    ) {
        let text = r#"{"spec": {"peerAddress": "192.0.2.1", "peerASN": 64512, "myASN": 64513}}"#;
        let peer: BgpPeer = serde_json::from_str(text).unwrap();
        let peer = BgpPeer { graceful_restart, ..peer };
        let router = Router {
            name: "bird".into(),
            peer,
            node_addresses: Vec::new(),
            pod_routers: PodRouters::default(),
            failed_sessions: FailedSessions::default(),
        };

        knarr_net::inside(&File::open(self.node.path()).unwrap(), || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let route = ("203.0.113.10/32".parse().unwrap(), Default::default());
                let (sender, mut directives) = watch::channel(Directive::Routes {
                    routes: [route].into(),
                    is_last_resort: true,
                });
                let session = async {
                    while !directives.borrow().is_last() {
                        // BIRD starts listening a moment after it starts.
                        router.run_connection(&mut directives, Some(b"knock")).await.ok();
                        tokio::time::sleep(Duration::from_millis(50)).await;
                    }
                };

                let ends = async {
                    done.await;
                    sender.send_replace(last);
                };
                tokio::join!(session, ends);
            });
        })
        .unwrap();
    }
}

fn ask(socket: &Path, question: &str) -> String {
    let asked = Command::new("birdc").arg("-s").arg(socket).args(question.split(' ')).output();
    String::from_utf8(asked.unwrap().stdout).unwrap()
}

fn has_route(socket: &Path) -> bool {
    ask(socket, "show route").contains("203.0.113.10")
}

fn has_session(socket: &Path) -> bool {
    ask(socket, "show protocols node").contains("Established")
}

#[test]
fn password_protected_peer_keeps_routes_during_graceful_restart() {
    let bird = Bird::new(BIRD);
    let socket = bird.socket();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let established = || async {
        eventually!("a session with a route", has_session(&socket) && has_route(&socket));
    };

    bird.run_session(true, established(), Directive::Restart);
    runtime.block_on(async { eventually!("the end of the session", !has_session(&socket)) });
    assert!(has_route(&socket), "{}", ask(&socket, "show protocols all node"));
    assert!(ask(&socket, "show route all").contains("as_path: 64513 64513"), "a last resort");

    // Routes are dropped after a farewell, and without graceful restart.
    for (graceful_restart, last) in [(true, Directive::Shutdown), (false, Directive::Restart)] {
        bird.run_session(graceful_restart, established(), last);
        runtime.block_on(async { eventually!("no route", !has_route(&socket)) });
    }
}

const ROUTER: &str = r#"{"metadata": {"name": "bird"}, "spec": {"peerAddress": "192.0.2.1",
    "peerASN": 64512, "myASN": 64513, "gracefulRestart": true}}"#;

/// A node's view of a cluster with this router.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new("node");
    let pool = r#"{"metadata": {"name": "public"},
        "spec": {"addresses": ["203.0.113.0/24"], "announcement": "BGP"}}"#;
    cluster.apply(IP_POOLS, &Change::Put(pool.into(), 1)).unwrap();
    for resource in cluster.resources().collect::<Vec<_>>() {
        cluster.apply(resource, &Change::Synced(1)).unwrap();
    }
    let node = r#"{"metadata": {"name": "node"},
        "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.2"}]}}"#;
    cluster.apply(Resource::new("v1", "nodes"), &Change::Put(node.into(), 1)).unwrap();
    cluster.apply(BGP_PEERS, &Change::Put(ROUTER.into(), 1)).unwrap();
    cluster
}

/// A client that is never used, because there is no password to read.
fn client(dir: &Path) -> Client {
    let ca = Authority::load_or_create(dir).unwrap().certificate().to_owned();
    Client::connect(&Kubeconfig::new("https://127.0.0.1:1", ca)).unwrap()
}

#[test]
fn deleted_bgp_peer_gets_an_administrative_shutdown() {
    let bird = Bird::new(&BIRD.replace("password \"knock\";", ""));
    let socket = bird.socket();
    let client = client(bird.dir.path());

    let scenario = async {
        let mut cluster = cluster();
        let runtime = Handle::current();
        let mut speakers = Speakers::new(
            Passwords { client, runtime },
            PodRouters::default(),
            FailedSessions::default(),
        );
        eventually!("a router that listens", socket.exists());
        speakers.reconcile(&cluster, false);
        eventually!("a session", has_session(&socket));

        cluster.apply(BGP_PEERS, &Change::Deleted(ROUTER.into(), 2)).unwrap();
        speakers.reconcile(&cluster, false);
        eventually!("no session", !has_session(&socket));
        let output = ask(&socket, "show protocols all node");
        assert!(output.contains("Received: Administrative shutdown"), "{output}");
        speakers.finish().await;
    };

    knarr_net::inside(&File::open(bird.node.path()).unwrap(), || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(scenario);
    })
    .unwrap();
}
