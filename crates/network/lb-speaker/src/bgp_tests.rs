//! Sessions with real routers, each side in a network namespace. Needs root.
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
use knarr_test_runner::{eventually, test_path};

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
struct Site {
    dir: tempfile::TempDir,
    router: Namespace,
    node: Namespace,
    process: Child,
}

impl Drop for Site {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        self.router.remove().unwrap();
        self.node.remove().unwrap();
    }
}

impl Site {
    fn with_bird(conf: &str) -> Self {
        Self::new(|dir| {
            std::fs::write(dir.join("conf"), conf).unwrap();
            let mut command = Command::new("bird");
            command.arg("-f").arg("-c").arg(dir.join("conf")).arg("-s").arg(dir.join("socket"));
            command
        })
    }

    /// `router_in` gets the directory for the router's files.
    fn new(router_in: impl FnOnce(&Path) -> Command) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let namespace = |name: &str| Namespace::open_or_make(&dir.path().join(name)).unwrap();
        let router = namespace("router");
        let node = namespace("node");

        let path = router.path().display().to_string();
        let inside = |namespace: &Namespace, lines: &[&str]| {
            let namespace = File::open(namespace.path()).unwrap();
            knarr_net::inside(&namespace, || lines.iter().for_each(|line| run(line))).unwrap();
        };
        let cable = format!("ip link add eth0 type veth peer name eth0 netns {path}");
        inside(&node, &[&cable]);
        for (namespace, number) in [(&router, 1), (&node, 2)] {
            let v4 = format!("ip addr add 192.0.2.{number}/24 dev eth0");
            let v6 = format!("ip addr add 2001:db8::{number}/64 dev eth0 nodad");
            inside(namespace, &[&v4, &v6, "ip link set eth0 up", "ip link set lo up"]);
        }

        let process = router.spawn(router_in(dir.path()));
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
    let bird = Site::with_bird(BIRD);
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
    let bird = Site::with_bird(&BIRD.replace("password \"knock\";", ""));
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

/// A router with one address family, which `tests/routers/router.sh` runs.
struct SingleFamily {
    site: Site,
    /// The script's arguments after the action.
    arguments: [&'static str; 3],
    router: Router,
}

impl SingleFamily {
    fn start(
        software: &'static str,
        family: &'static str,
        [peer, node]: [&'static str; 2],
    ) -> Self {
        let arguments = [software, family, node];
        let site = Site::new(|dir| {
            let mut command = Command::new("unshare");
            command.args(["--mount", "--pid", "--fork", "--kill-child"]);
            command.arg(test_path!("routers/router.sh")).arg("run").args(arguments);
            command.current_dir(dir);
            command
        });

        let peer = format!(
            r#"{{"spec": {{"peerAddress": "{peer}", "peerASN": 64512, "myASN": 64513,
                "holdTimeSeconds": 90, "gracefulRestart": true, "advertisePodCIDRs": true}}}}"#
        );
        let router = Router {
            name: software.into(),
            peer: serde_json::from_str(&peer).unwrap(),
            node_addresses: ["192.0.2.2", "2001:db8::2"].map(|it| it.parse().unwrap()).into(),
            pod_routers: PodRouters::default(),
            failed_sessions: FailedSessions::default(),
        };
        Self { site, arguments, router }
    }

    fn output_of(&self, command: &mut Command) -> String {
        let namespace = File::open(self.site.router.path()).unwrap();
        let output = knarr_net::inside(&namespace, || command.output()).unwrap();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }

    fn table(&self) -> String {
        let mut script = Command::new(test_path!("routers/router.sh"));
        script.arg("routes").args(self.arguments).current_dir(self.site.dir.path());
        self.output_of(&mut script)
    }

    /// The numbers of the [`numbered_routes`] that it has.
    fn routes(&self) -> Vec<u8> {
        let table = self.table();
        let has = |number: &u8| {
            table.contains(&format!("203.0.113.{number}/"))
                || table.contains(&format!("2001:db8:1::{number}/"))
        };
        (1..=3).filter(has).collect()
    }

    fn has_connection(&self) -> bool {
        !self.output_of(Command::new("ss").args(["-Htn", "sport", "=", ":179"])).is_empty()
    }

    /// Connects, and sends each set of routes once the router has the previous one. The session
    /// must last until `last` ends it.
    async fn announce(&self, steps: &[&[u8]], last: Directive) {
        let (sender, mut directives) = watch::channel(numbered_routes(steps[0]));
        self.router.pod_routers.send_replace(BTreeMap::new());
        let is_established = || !self.router.pod_routers.borrow().is_empty();

        let session = async {
            // A router refuses connections while it starts, and GoBGP also after a session.
            let ended = loop {
                let ended = self.router.run_connection(&mut directives, None).await;
                if is_established() {
                    break ended;
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            };
            assert!(directives.borrow().is_last(), "{:?}: {ended:?}", self.arguments);
        };
        let changes = async {
            for step in steps {
                sender.send_replace(numbered_routes(step));
                let what = format!("{:?} has the routes {step:?}", self.arguments);
                eventually!(what, is_established() && self.routes() == *step);
            }
            assert!(self.table().contains("64513 64513"), "a last resort: {}", self.table());
            sender.send_replace(last);
        };
        tokio::join!(session, changes);
    }

    async fn restart_and_shut_down(&self) {
        self.announce(&[&[1, 3], &[1, 2]], Directive::Restart).await;
        eventually!("the router has closed the connection", !self.has_connection());
        assert_eq!(self.routes(), [1, 2], "{:?} keeps them during a restart", self.arguments);

        // Only End-of-RIB removes the second route (RFC 4724, 4.2).
        self.announce(&[&[1]], Directive::Shutdown).await;
        eventually!("no route", self.routes().is_empty());
    }
}

/// A route of each family for each number.
fn numbered_routes(numbers: &[u8]) -> Directive {
    let prefixes = numbers
        .iter()
        .flat_map(|it| [format!("203.0.113.{it}/32"), format!("2001:db8:1::{it}/128")]);
    let routes = prefixes.map(|prefix| (prefix.parse().unwrap(), Default::default())).collect();
    Directive::Routes { routes, is_last_resort: true }
}

fn check_each_family_alone(software: &'static str) {
    for (family, addresses) in
        [("ipv4", ["192.0.2.1", "192.0.2.2"]), ("ipv6", ["2001:db8::1", "2001:db8::2"])]
    {
        let router = SingleFamily::start(software, family, addresses);
        knarr_net::inside(&File::open(router.site.node.path()).unwrap(), || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(router.restart_and_shut_down());
        })
        .unwrap();
    }
}

#[test]
fn bird_with_one_family_follows_a_graceful_restart() {
    check_each_family_alone("bird");
}

#[test]
fn frr_with_one_family_follows_a_graceful_restart() {
    check_each_family_alone("frr");
}

#[test]
fn gobgp_with_one_family_follows_a_graceful_restart() {
    check_each_family_alone("gobgp");
}

#[test]
fn openbgpd_with_one_family_follows_a_graceful_restart() {
    check_each_family_alone("openbgpd");
}
