//! Announcement of IPPool load balancer addresses, as seen by neighbors on the link and by routers.

use std::fs::File;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, eventually, eventually_some};
use rustix::process::Signal;
use rustix::thread::move_into_link_name_space;

use crate::host_network::until_event;
use crate::manifests::nginx;

#[track_caller]
fn run(line: &str) -> String {
    let mut words = line.split(' ');
    Outcome::of(Command::new(words.next().unwrap()).args(words)).success()
}

/// Another machine on a link: a process in a network namespace of its own.
struct Neighbour(Running);

impl Neighbour {
    /// A machine without links.
    fn new() -> Self {
        let script = "ip link set lo up && echo there && exec sleep 1000";
        let process = Running::start(
            "neighbour",
            Command::new("unshare").args(["--net", "sh", "-c", script]),
        );
        process.line("namespace", |line| line == "there");
        Self(process)
    }

    /// A machine that is connected to a bridge.
    fn plug(bridge: &str, addresses: &[&str]) -> Self {
        let this = Self::new();
        let process = this.0.pid().as_raw_nonzero();
        run(&format!("ip link add beside type veth peer name eth0 netns {process}"));
        run(&format!("ip link set beside master {bridge} up"));
        this.run("ip link set eth0 up");
        for address in addresses {
            let no_wait = if address.contains(':') { " nodad" } else { "" };
            this.run(&format!("ip address add {address} dev eth0{no_wait}"));
        }
        this
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        let process = self.0.pid().as_raw_nonzero().to_string();
        command.args(["--net", "--target", &process]).args(line.split(' '));
        command
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        Outcome::of(&mut self.command(line)).success()
    }

    /// Starts BIRD there, and waits until it listens.
    fn bird(&self, machine: &Machine, config: &str) -> Running {
        let file = machine.path("bird.conf");
        let socket = machine.path("bird.ctl");
        std::fs::write(&file, config).unwrap();
        let line = format!("bird -f -c {} -s {}", file.display(), socket.display());
        let bird = Running::start("bird", &mut self.command(&line));
        eventually(PATIENCE, "BIRD listens", || self.run("ss -ltn").contains(":179"));
        bird
    }

    /// Whether the machine gets a page without a noticeable delay.
    fn gets_page(&self, address: &str) -> bool {
        let host = if address.contains(':') { format!("[{address}]") } else { address.to_owned() };
        let line = format!("curl -sf -g -m 0.3 -o /dev/null http://{host}/");
        self.command(&line).status().unwrap().success()
    }

    /// The MAC address in the machine's neighbour table for an IP address.
    fn neighbour(&self, address: &str) -> String {
        let output = self.run(&format!("ip neigh show {address}"));
        let mut words = output.split_whitespace().skip_while(|word| *word != "lladdr");
        words.nth(1).unwrap_or_default().to_owned()
    }
}

fn pool(spec: &str) -> String {
    format!(
        "---
apiVersion: network.knarr.io/v1
kind: IPPool
metadata: {{name: lan}}
spec: {spec}
"
    )
}

/// A Service of type LoadBalancer in front of `web`.
fn service(name: &str, spec: &str) -> String {
    format!(
        "---
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec: {{type: LoadBalancer, selector: {{app: web}}, ports: [{{port: 80}}], {spec}}}
"
    )
}

/// A server on the first node that listens on both IP families.
const BOTH_FAMILIES: &str = "apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: node-1
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, \"echo web >/tmp/index.html; exec httpd -f -p 80 -h /tmp\"]
    readinessProbe: {httpGet: {port: 80}, periodSeconds: 1}
";

fn two_nodes(machine: &Machine) -> Running {
    let ranges = "--cluster-cidr 10.42.0.0/16,fd42::/48 --service-cidr 10.43.0.0/16,fd43::/108";
    let up = machine.start(&format!("{UP} --nodes 2 --node-cidr 10.9.0.0/24,fd09::/64 {ranges}"));
    up.line("Ready", |line| line.starts_with("Ready: nodes"));
    up
}

#[test]
fn load_balancer_ip_range_flag_updates_the_pool_at_each_start() {
    alone(|machine| {
        let server = "server @data @kubeconfig --load-balancer-ip-range";
        let refused = machine.knarr(&format!("{server} 127.0.0.0/24")).failure();
        assert!(refused.contains("loopback"), "{refused}");

        for address in ["192.0.2.7", "192.0.2.8"] {
            let mut running = machine.start(&format!("{server} {address}/32"));
            running.line("Ready", |line| line.starts_with("Ready"));
            machine.apply(&service("web", ""));
            let given = format!("jsonpath={{.status.loadBalancer.ingress[0].ip}}={address}");
            machine.wait("service/web", &given);
            running.end(Signal::TERM);
        }
    });
}

#[test]
fn layer_2_address_fails_over_when_its_node_dies() {
    alone(|machine| {
        // Otherwise the first node's netfilter rules would handle packets bridged to the second
        // node.
        for family in ["ip", "ip6"] {
            let path = format!("/proc/sys/net/bridge/bridge-nf-call-{family}tables");
            std::fs::write(path, "0").ok();
        }

        let _up = two_nodes(machine);
        machine.import("busybox");
        let bridge = run("ip -o link show type bridge");
        let bridge = bridge.split(": ").find(|word| word.starts_with("kn")).unwrap().to_owned();
        let client = Neighbour::plug(&bridge, &["10.9.0.200/24", "fd09::200/64"]);

        let both = "ipFamilyPolicy: RequireDualStack";
        let services: String = (0..6).map(|n| service(&format!("web-{n}"), both)).collect();
        let addresses = "{addresses: [10.9.0.100-10.9.0.120, 'fd09::1:0/112']}";
        machine.apply(&(BOTH_FAMILIES.to_owned() + &pool(addresses) + &services));
        machine.wait("ippool/lan", "condition=Ready");
        machine.wait("pod/web", "condition=Ready");

        let ingress = ".status.loadBalancer.ingress[*].ip";
        let mut ingress_ips = Vec::new();
        for n in 0..6 {
            let name = format!("service/web-{n}");
            machine.wait(&name, "jsonpath={.status.loadBalancer.ingress[1].ip}");
            ingress_ips.extend(machine.values(&name, ingress));
        }

        let first_link = run(&format!("ip -o link show {bridge}"));
        for address in &ingress_ips {
            eventually(PATIENCE, address, || client.gets_page(address));
        }
        let on_second = |address: &&String| !first_link.contains(&client.neighbour(address));
        let moving: Vec<&String> = ingress_ips.iter().filter(on_second).collect();
        let has_family = |v6: bool| moving.iter().any(|address| address.contains(':') == v6);
        assert!(
            has_family(false) && has_family(true),
            "the second node answers for some: {ingress_ips:?}"
        );

        // The node is gone from the link, as if its power had failed.
        let ports = run("ip -o link show type veth");
        let port = ports.split(": ").find(|word| word.starts_with("kn") && word.contains("n2"));
        let port = port.unwrap().split('@').next().unwrap();
        under_load(&client, &ingress_ips, || drop(run(&format!("ip link set {port} down"))));
        assert!(!ingress_ips.iter().any(|address| on_second(&address)));
        let ready = ".status.conditions[?(@.type=='Ready')].status";
        assert_eq!(machine.value("node/node-1-2", ready), "True", "they moved before the API knew");
    });
}

/// The MAC address of the machine that serves an address now.
#[track_caller]
fn serving_mac(client: &Neighbour, address: &str) -> Option<String> {
    client.run("ip neigh flush all");
    client.gets_page(address).then(|| client.neighbour(address))
}

#[test]
fn layer_2_address_is_held_by_a_node_that_can_deliver() {
    alone(|machine| {
        let _up = two_nodes(machine);
        machine.import("busybox");
        let netns = machine.path("root/var/lib/knarr/nodes/node-1-2/netns");
        let on_second = |line: &str| run(&format!("nsenter --net={} {line}", netns.display()));

        // The pool is on a second link of each node, to a switch that is also the client.
        let client = Neighbour::new();
        let switch = client.0.pid().as_raw_nonzero();
        client.run("busybox sysctl -e -w net.bridge.bridge-nf-call-iptables=0");
        client.run("ip link add switch up type bridge");
        client.run("ip address add 203.0.113.200/24 dev switch");
        let macs = [1, 2].map(|n| {
            let ip = |args: String| if n == 1 { run(&args) } else { on_second(&args) };
            let mac = format!("02:00:00:00:00:0{n}");
            ip(format!(
                "ip link add pool up address {mac} type veth peer name port{n} netns {switch}"
            ));
            ip(format!("ip address add 203.0.113.{n}/24 dev pool"));
            client.run(&format!("ip link set port{n} master switch up"));
            mac
        });

        let services: String = (0..6).map(|n| service(&format!("web-{n}"), "")).collect();
        let range = "{addresses: [203.0.113.100-203.0.113.105]}";
        machine.apply(&(BOTH_FAMILIES.to_owned() + &pool(range) + &services));
        let mut addresses = (100..106).map(|n| format!("203.0.113.{n}")).cycle();
        let address = eventually_some(PATIENCE, "the second node serves an address", || {
            addresses.next().filter(|it| serving_mac(&client, it).as_ref() == Some(&macs[1]))
        });
        let until_served_by = |node: usize, when: &str| {
            eventually(PATIENCE, when, || {
                serving_mac(&client, &address).as_ref() == Some(&macs[node])
            });
        };

        client.run("ip link set port2 down");
        until_served_by(0, "after the second node's cable is pulled");
        eventually(PATIENCE, "`why` names the holder and the other node's fault", || {
            let report = |n| machine.knarr(&format!("why service/web-{n} @kubeconfig")).out;
            (0..6).map(report).any(|text| {
                text.contains(&format!("{address} of ippool/lan is held by node/node-1\n"))
                    && text.contains("node/node-1-2: stands by; has no live link")
            })
        });
        client.run("ip link set port2 up");
        until_served_by(1, "after it is plugged in again");

        // Only the first node has the Pod, and a paused knarr does not repair the route to it.
        let node_dir = machine.path("root/var/lib/knarr/nodes/node-1-2");
        let pid_file = run(&format!("find {} -name pid -print -quit", node_dir.display()));
        let knarr = std::fs::read_to_string(pid_file.trim()).unwrap();
        run(&format!("busybox kill -STOP {}", knarr.trim()));
        on_second("ip route delete 10.42.0.0/24");
        until_served_by(0, "while the second node has no route to the Pod");
        run(&format!("busybox kill -CONT {}", knarr.trim()));
        until_served_by(1, "after it has restored the route");

        on_second(
            "nft add table ip f ; add chain ip f in { type filter hook input priority 0 ; } ; \
             add rule ip f in iifname eth0 drop",
        );
        until_served_by(0, "while the second node receives nothing from the first");

        // The first node's new process has never heard the second, which the API calls Ready.
        on_second("ip link set pool down");
        on_second("ip link set eth0 down");
        let old = crate::data_plane::process(machine, "data plane of node").unwrap();
        run(&format!("busybox kill -9 {old}"));
        until_served_by(0, "after a restart of the first node's data plane");
        let ready = ".status.conditions[?(@.type=='Ready')].status";
        assert_eq!(machine.value("node/node-1-2", ready), "True", "it moved before the API knew");
    });
}

/// Runs a client per address that requests pages from before a failure until all succeed again.
/// Prints the longest gap; its bound is tested in `lb-speaker-core`.
fn under_load(client: &Neighbour, addresses: &[String], fail: impl FnOnce()) {
    let netns = File::open(format!("/proc/{}/ns/net", client.0.pid().as_raw_nonzero())).unwrap();
    // The start time of each successful request.
    let answered: Vec<Mutex<Vec<Instant>>> = addresses.iter().map(|_| Mutex::default()).collect();
    let all_since = |time| answered.iter().all(|times| times.lock().unwrap().last() > Some(&time));
    let began = Instant::now();

    std::thread::scope(|scope| {
        let running = Arc::new(());
        for (address, answered) in addresses.iter().zip(&answered) {
            let running = Arc::downgrade(&running);
            let netns = netns.as_fd();
            scope.spawn(move || {
                move_into_link_name_space(netns, None).unwrap();
                while running.strong_count() > 0 {
                    let time = Instant::now();
                    let is_page = page(address).is_ok_and(|page| page.ends_with("web\n"));
                    answered.lock().unwrap().extend(is_page.then_some(time));
                }
            });
        }

        eventually(PATIENCE, "all get pages", || all_since(began));
        fail();
        let failed = Instant::now();
        eventually(PATIENCE, "all get pages again", || all_since(failed));
    });

    let answered: Vec<_> = answered.into_iter().map(|times| times.into_inner().unwrap()).collect();
    let gap = answered.iter().flat_map(|times| times.windows(2).map(|two| two[1] - two[0])).max();
    let pages = answered.concat().len();
    eprintln!("{pages} pages in {:?}; the longest gap: {:?}", began.elapsed(), gap.unwrap());
}

/// Requests a page without waiting for a lost packet, which TCP would resend only after a second.
fn page(address: &str) -> std::io::Result<String> {
    let address = SocketAddr::new(address.parse().unwrap(), 80);
    // Short timeout: the attempt is repeated.
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_millis(50))?;
    // Short timeout: the attempt is repeated.
    stream.set_read_timeout(Some(Duration::from_millis(500)))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    std::io::read_to_string(stream)
}

const BIRD: &str = "router id 198.51.100.1;
protocol device {}
protocol direct { ipv4; }
protocol kernel { ipv4 { export all; }; }
protocol bgp node {
  local 198.51.100.1 as 64512;
  neighbor 198.51.100.10 as 64513;
  passive;
  ipv4 { import all; export none; };
  ipv6 { import all; export none; };
}
";

#[test]
fn bgp_route_of_a_service_is_announced_and_withdrawn() {
    alone(|machine| {
        let router = Neighbour::plug("uplink", &["198.51.100.1/24"]);
        let _bird = router.bird(machine, BIRD);
        let socket = machine.path("bird.ctl");
        let _up = machine.up();
        machine.import("nginx");

        let peer = "---
apiVersion: network.knarr.io/v1
kind: BGPPeer
metadata: {name: router}
spec: {peerAddress: 198.51.100.1, peerASN: 64512, myASN: 64513}
";
        let far = "{addresses: [203.0.113.10-203.0.113.10], announcement: BGP, \
                   bgp: {communities: ['64513:7']}}";
        machine.apply(&(nginx(1) + &pool(far) + peer + &service("web", "")));

        let route = || {
            let mut birdc = Command::new("birdc");
            let question = ["show", "route", "all", "203.0.113.10/32"];
            Outcome::of(birdc.arg("-s").arg(&socket).args(question)).out
        };
        eventually(PATIENCE, "the route", || route().contains("via 198.51.100.10"));
        assert!(route().contains("BGP.community: (64513,7)"), "{}", route());
        eventually(PATIENCE, "a page", || router.gets_page("203.0.113.10"));

        machine.kubectl("scale deployment/web --replicas 0");
        eventually(PATIENCE, "no route", || !route().contains("203.0.113.10"));
    });
}

const SECOND_RACK: &str = "protocol bgp far {
  local 203.0.113.1 as 64512;
  neighbor 203.0.113.10 as 64513;
  passive;
  ipv4 { import all; export none; };
}
";

/// A machine 203.0.113.10 on another link of a router.
fn behind(router: &Neighbour) -> Neighbour {
    let far = Neighbour::new();
    let process = far.0.pid().as_raw_nonzero();
    router.run(&format!("ip link add eth1 type veth peer name eth0 netns {process}"));
    router.run("ip address add 203.0.113.1/24 dev eth1");
    router.run("ip link set eth1 up");
    router.run("busybox sysctl -w net.ipv4.ip_forward=1");
    far.run("ip address add 203.0.113.10/24 dev eth0");
    far.run("ip link set eth0 up");
    far.run("ip route add default via 203.0.113.1");
    far
}

/// The nodes `near`, here, and `far`, each with a Pod of its name.
fn start_two_nodes(machine: &Machine, far: &Neighbour) -> [Running; 2] {
    let up = machine.start("up @data @root @kubeconfig --node-name near");
    up.line("Ready", |line| line.starts_with("Ready"));

    let token = std::fs::read_to_string(machine.path("data/token")).unwrap();
    let agent = machine.command(&format!(
        "agent --server https://198.51.100.10:6443 --token {token} --root-dir @far \
         --node-name far --node-index 1"
    ));
    let mut inside = far.command("env");
    let agent = Running::start("agent", inside.arg(agent.get_program()).args(agent.get_args()));

    machine.import("busybox");
    let archive = machine.archive("busybox");
    machine.knarr(&format!("images import {} --root-dir @far", archive.display())).success();

    machine.wait("node/far", "create");
    for name in ["near", "far"] {
        machine.apply(&BOTH_FAMILIES.replace("web", name).replace("node-1", name));
    }
    ["pod/near", "pod/far"].iter().for_each(|pod| machine.wait(pod, "condition=Ready"));
    [up, agent]
}

fn pod_router(node: &str, address: &str) -> String {
    format!(
        "---
apiVersion: network.knarr.io/v1
kind: BGPPeer
metadata: {{name: {node}}}
spec: {{peerAddress: {address}, peerASN: 64512, myASN: 64513, advertisePodCIDRs: true,
  nodeSelector: {{matchLabels: {{kubernetes.io/hostname: {node}}}}}}}
"
    )
}

#[test]
fn pod_traffic_uses_the_bgp_router_and_falls_back_to_the_tunnel() {
    alone(|machine| {
        let router = Neighbour::plug("uplink", &["198.51.100.1/24"]);
        let far = behind(&router);
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
        let mut bird = router.bird(machine, &(BIRD.to_owned() + SECOND_RACK));
        let _nodes = start_two_nodes(machine, &far);
        let get = format!("exec near -- wget -qO- {}", machine.value("pod/far", ".status.podIP"));
        let routes = || run("ip route show proto 107") + &far.run("ip route show proto 107");
        // The answer comes in by the node's own link, which has to forward it.
        machine.kubectl("exec near -- ping -c 1 -W 60 198.51.100.1");

        machine.apply(&(pod_router("near", "198.51.100.1") + &pod_router("far", "203.0.113.1")));
        eventually(PATIENCE, "both go by the router", || routes().matches(".1 dev").count() == 2);
        eventually(PATIENCE, "it knows both", || {
            router.run("ip route").matches("10.42.").count() == 2
        });
        assert_eq!(machine.kubectl(&get).trim(), "far");
        let trace = machine.knarr("trace pod/near pod/far:80 @kubeconfig").success();
        assert!(trace.contains("via the BGP router 198.51.100.1"), "{trace}");

        // The far node can neither publish the loss of its session, nor learn of the other's.
        router.run(
            "nft add table ip f ; add chain ip f c { type filter hook forward priority 0 ; } ; \
             add rule ip f c tcp dport 6443 drop",
        );
        let birdc =
            |order| run(&format!("birdc -s {} {order}", machine.path("bird.ctl").display()));
        birdc("disable far");
        eventually(PATIENCE, "both tunnel without the API", || {
            routes().matches("encap").count() == 2
        });
        assert_eq!(machine.kubectl(&get).trim(), "far");
        birdc("enable far");
        eventually(PATIENCE, "both are back", || routes().matches(".1 dev").count() == 2);
        router.run("nft delete table ip f");

        bird.end(Signal::TERM);
        eventually(PATIENCE, "both go by the tunnel", || routes().matches("encap").count() == 2);
        assert_eq!(machine.kubectl(&get).trim(), "far");
        eventually(PATIENCE, "`why` names the session", || {
            let why = machine.knarr("why node/near @kubeconfig").out;
            why.contains("node/near has no BGP session with bgppeer/near")
        });
        until_event(machine, "near", "BGPSessionFailed", "with near at 198.51.100.1 failed");
    });
}
