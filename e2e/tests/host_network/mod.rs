//! The Pod network on a machine where other software changes links, routes and packet rules.
//!
//! The periodic comparison is set to an hour, so every repair here follows a notification or the
//! poll of sysctls.

mod exposure;
mod software;

use std::io::Write;
use std::net::UdpSocket;
use std::process::{Command, Stdio};

use knarr_e2e::{Machine, Neighbour, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::Signal;

use self::software::{Bus, Udev, ufw};
use crate::manifests::busybox;

const DUAL_STACK: &str = "--cluster-cidr 10.42.0.0/16,fd42::/48 \
                          --service-cidr 10.43.0.0/16,fd43::/108";
const DNS: &str = "10.43.0.10";

#[track_caller]
fn sh(script: &str) -> String {
    Outcome::of(Command::new("sh").args(["-ec", script])).success()
}

fn start(machine: &Machine, flags: &str, bus: Option<&Bus>) -> Running {
    // Pods reach no API server that listens on the loopback address only.
    let up = UP.replace("--bind-address 127.0.0.1", "");
    let mut command = machine.command(&format!("{up} {flags}"));
    command.env("KNARR_NETWORK_RESYNC_PERIOD", "1h");
    command.envs(bus.map(|bus| ("DBUS_SYSTEM_BUS_ADDRESS", &bus.address)));
    let up = Running::start("knarr", &mut command);
    up.line("Ready", |line| line.starts_with("Ready"));
    machine.import("busybox");
    up
}

/// A Pod with a web server.
struct Pod {
    ip: String,
    pid: String,
}

impl Pod {
    fn start(machine: &Machine, name: &str) -> Self {
        Self::start_with(machine, name, "")
    }

    /// With more lines in its container.
    fn start_with(machine: &Machine, name: &str, more: &str) -> Self {
        let labelled = format!("  name: {name}\n  labels: {{app: {name}}}\n");
        let pod = busybox(name, "exec httpd -f -p 80 -h /tmp") + more;
        machine.apply(&pod.replacen(&format!("  name: {name}\n"), &labelled, 1));
        let object = format!("pod/{name}");
        machine.wait(&object, "condition=Ready");
        let id = machine.value(&object, ".status.containerStatuses[0].containerID");
        let pid = machine.container_process(&id).as_raw_nonzero().to_string();
        let this = Self { ip: machine.value(&object, ".status.podIP"), pid };
        eventually(PATIENCE, "its server listens", || this.reaches("127.0.0.1", 80));
        this
    }

    /// Runs one of the machine's programs in its network namespace.
    fn run(&self, script: &str) -> Outcome {
        Outcome::of(Command::new("nsenter").args(["-n", "-t", &self.pid, "sh", "-ec", script]))
    }

    /// Only connects: a new policy cuts open connections, and `-w` does not limit their reads.
    fn reaches(&self, address: &str, port: u16) -> bool {
        self.run(&format!("busybox nc -w 1 {address} {port} -e true")).status.success()
    }

    /// The host end of the Pod's link.
    fn link(&self) -> String {
        sh(&format!("ip -o route get {}", self.ip)).split(' ').nth(2).unwrap().to_owned()
    }

    /// Waits until it reaches another Pod, the cluster's DNS and the API server's Service.
    #[track_caller]
    fn until_connected(&self, other: &Self) {
        eventually(PATIENCE, "Pods have their network", || {
            self.reaches(&other.ip, 80) && self.reaches(DNS, 53) && self.reaches("10.43.0.1", 443)
        });
    }
}

fn links(prefix: &str) -> Vec<String> {
    let output = sh("ip -brief link");
    let names = output.lines().filter_map(|line| line.split([' ', '@']).next());
    names.filter(|name| name.starts_with(prefix)).map(str::to_owned).collect()
}

#[track_caller]
pub(crate) fn until_event(machine: &Machine, node: &str, reason: &str, words: &str) {
    let selector = format!("involvedObject.name={node},involvedObject.kind=Node,reason={reason}");
    eventually(PATIENCE, &format!("an Event {reason} says {words:?}"), || {
        machine.kubectl(&format!("get events --field-selector {selector}")).contains(words)
    });
}

fn deny_ingress(machine: &Machine, app: &str) {
    machine.apply(&format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: {app}}},
          spec: {{podSelector: {{matchLabels: {{app: {app}}}}}}}}}"
    ));
}

fn reset(machine: &Machine, bus: Option<&Bus>) {
    let mut command = machine.command("reset --yes @data @root");
    command.envs(bus.map(|bus| ("DBUS_SYSTEM_BUS_ADDRESS", &bus.address)));
    let done = Outcome::of(&mut command);
    assert!(done.status.success() && !done.err.contains("failed"), "{done}");
}

#[test]
fn udev_does_not_replace_link_mac_addresses() {
    alone(|machine| {
        let udev = Udev::start();
        let up = start(machine, "--nodes 2 --cni-bin-dir /nonexistent", None);
        machine.kubectl("cordon node-1-2");
        let [a, b] = ["a", "b"].map(|name| Pod::start(machine, name));
        a.until_connected(&b);

        let dir = machine.path("root/etc/cni/net.d");
        let addresses = machine.path("addresses");
        let list = format!(
            r#"{{"cniVersion": "1.0.0", "name": "test", "plugins": [
              {{"type": "bridge", "bridge": "cnitest", "isGateway": true, "ipam":
                {{"type": "host-local", "dataDir": {addresses:?}, "subnet": "10.88.0.0/24"}}}}]}}"#
        );
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("10.conflist"), list).unwrap();
        Pod::start(machine, "bridged");

        // Two Pods, DNS, the nodes' bridge and its port; the plugin's bridge and its port.
        let interfaces = [links("kn"), links("cnitest"), links("veth")].concat();
        assert_eq!(interfaces.len(), 7, "{interfaces:?}");
        let replaced: Vec<&String> =
            interfaces.iter().filter(|link| udev.replaced_mac(link)).collect();
        assert!(replaced.is_empty(), "udev replaced the MACs of {replaced:?}");
        assert!(!up.output().contains("restored"), "{}", up.output());
    });
}

#[test]
fn tables_are_restored_after_a_firewall_reload() {
    alone(|machine| {
        let up = start(machine, "", None);
        let client = Pod::start(machine, "client");
        let web = Pod::start_with(machine, "web", "    ports: [{containerPort: 80, hostPort: 81}]");
        let closed = Pod::start(machine, "closed");
        deny_ingress(machine, "closed");
        eventually(PATIENCE, "the policy holds", || !client.reaches(&closed.ip, 80));
        client.until_connected(&web);
        assert!(!up.output().contains("restored"), "own changes are no drift: {}", up.output());

        let tables = || sh("nft list tables | sort");
        let before = tables();
        for round in 1..=2 {
            assert!(sh("nft flush ruleset; nft list tables").contains("-policies"));
            eventually(PATIENCE, "all tables are back", || tables() == before);
            client.until_connected(&web);
            assert!(client.reaches("198.51.100.10", 81) && !client.reaches(&closed.ip, 80));
            let repairs = || up.output().matches("restored nftables table").count();
            // A ruleset flush skips the tables that a process owns.
            let owned = ["knarr-dns-", "-policies", "-exposure"];
            let is_owned = |table: &&str| owned.iter().any(|name| table.contains(name));
            let flushed = before.lines().filter(|table| !is_owned(table)).count();
            eventually(PATIENCE, "each repair is logged once", || repairs() == round * flushed);
        }
        until_event(machine, "node-1", "HostNetworkRestored", "-sources, changed by nft");
    });
}

#[test]
fn node_reports_network_policy_unavailable_while_it_cannot_enforce() {
    alone(|machine| {
        let mut up = start(machine, "", None);
        let [client, closed] = ["client", "closed"].map(|name| Pod::start(machine, name));
        deny_ingress(machine, "closed");
        eventually(PATIENCE, "the policy holds", || !client.reaches(&closed.ip, 80));

        // The table outlives its owner. The kernel lets only its next owner write it.
        assert!(up.end(Signal::TERM).success());
        assert!(!client.reaches(&closed.ip, 80));
        let table = sh("nft list tables | grep policies");
        let table = table.trim();
        let mut owner = Command::new("nft").arg("-i").stdin(Stdio::piped()).spawn().unwrap();
        let take = format!("delete {table}; add {table} {{ flags owner; }}");
        writeln!(owner.stdin.as_ref().unwrap(), "{take}").unwrap();
        eventually(PATIENCE, "the table is taken", || {
            !sh(&format!("nft list {table}")).contains("chain")
        });
        let mut up = start(machine, "", None);
        machine.wait("node/node-1", "condition=NetworkPolicyUnavailable");

        // The node's own status updates, such as that of a restart, keep the condition.
        let since = ".status.conditions[?(@.type=='NetworkPolicyUnavailable')].lastTransitionTime";
        let before = machine.value("node/node-1", since);
        assert!(up.end(Signal::TERM).success());
        let up = start(machine, "", None);
        eventually(PATIENCE, "the node has registered and tried again", || {
            let output = up.output();
            output.contains("node registered")
                && output.contains("failed to update network policy rules")
        });
        machine.wait("node/node-1", "condition=NetworkPolicyUnavailable");
        assert_eq!(machine.value("node/node-1", since), before);
        drop(owner.stdin.take());
        owner.wait().unwrap();
        machine.wait("node/node-1", "condition=NetworkPolicyUnavailable=False");
        assert!(!client.reaches(&closed.ip, 80));
    });
}

#[test]
fn node_is_no_router_unless_its_machine_forwards() {
    alone(|machine| {
        // The default route makes the first link an uplink, and the node's address the second.
        let [public, private] =
            [("public", 2), ("private", 3)].map(|(name, n)| Neighbour::build(name, n));
        sh("echo 0 >/proc/sys/net/ipv4/ip_forward; ip link set dev private nomaster
            ip address add 10.9.0.1/24 dev lan; ip address add 10.8.0.1/24 dev private
            ip route replace default via 10.9.0.2");
        public.run("ip route replace default via 10.9.0.1");
        private.run("ip address flush dev eth0");
        private.run("ip address add 10.8.0.2/24 dev eth0");
        private.run("ip route replace default via 10.8.0.1");
        let reaches = |address: &str| {
            Outcome::of(public.inside("busybox").args(["ping", "-c1", "-W1", address]))
                .status
                .success()
        };

        let mut up = start(machine, "--node-ip 10.8.0.1", None);
        let web = Pod::start_with(machine, "web", "    ports: [{containerPort: 80, hostPort: 81}]");
        public.run("busybox nc -w 10 10.9.0.1 81 -e true");
        assert!(web.run("busybox ping -c1 -W10 10.8.0.2").status.success());
        assert!(!reaches("10.8.0.2"));

        assert!(up.end(Signal::TERM).success());
        machine.knarr("reset --yes @data @root").success();
        assert!(!reaches("10.8.0.2"));

        sh("echo 1 >/proc/sys/net/ipv4/ip_forward");
        let _up = start(machine, "--node-ip 10.8.0.1", None);
        eventually(PATIENCE, "a router keeps routing", || reaches("10.8.0.2"));
    });
}

#[test]
fn pod_cannot_spoof_its_source_address_without_rp_filter() {
    alone(|machine| {
        let _up = start(machine, "", None);
        let pod = Pod::start(machine, "pod");
        // As systemd-sysctl does where a file has `net.ipv4.conf.*.rp_filter = 0`.
        sh("for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $file; done");

        let listener = UdpSocket::bind("198.51.100.10:9000").unwrap();
        listener.set_read_timeout(Some(PATIENCE)).unwrap();
        let send = |from: &str| {
            format!(
                "/usr/bin/python3 -c \"import socket; s = socket.socket(type=socket.SOCK_DGRAM); \
                 s.bind(('{from}', 0)); s.sendto(b'x', ('198.51.100.10', 9000))\""
            )
        };

        let spoofed = send("10.42.0.200");
        let genuine = send(&pod.ip);
        pod.run(&format!("ip address add 10.42.0.200/32 dev lo; {spoofed}; {genuine}")).success();
        assert_eq!(listener.recv_from(&mut [0; 9]).unwrap().1.ip().to_string(), pod.ip);
    });
}

#[test]
fn links_and_their_routes_neighbours_addresses_and_sysctls_are_restored() {
    alone(|machine| {
        let mut up = start(machine, "", None);
        let [a, b] = ["a", "b"].map(|name| Pod::start(machine, name));
        a.until_connected(&b);
        let link = a.link();
        let ip = &a.ip;
        let dns = sh(&format!("ip -o address show to {DNS}"));
        let dns = dns.split(' ').nth(1).unwrap();
        sh(&format!("ip route add 192.0.2.7 dev {}", b.link()));
        for (change, repair) in [
            (format!("ip route del {ip}"), format!("{link} (route {ip})")),
            (format!("ip neighbour del {ip} dev {link}"), format!("{link} (neighbour {ip})")),
            (format!("ip link set {link} down"), format!("{link} (state up")),
            (format!("ip link set {link} address 02:00:00:00:00:01"), format!("{link} (MAC")),
            (format!("ip link del {link}"), format!("{link} (deleted)")),
            (format!("ip address flush dev {dns}"), format!("{dns} (address {DNS}/32)")),
            (format!("ip link del {dns}"), format!("{dns} (deleted)")),
            (format!("echo 1 > /proc/sys/net/ipv6/conf/{link}/accept_ra"), "accept_ra=0".into()),
            // A second sysctl in a row: repairing the first sent no netlink notification that could
            // trigger this repair.
            (format!("echo 1 > /proc/sys/net/ipv6/conf/{link}/accept_redirects"), {
                "accept_redirects=0".into()
            }),
            ("cd /proc/sys/net/ipv4; echo 1 > ip_forward; echo 0 > ip_forward".into(), {
                "uplink (ipv4 forwarding=1)".into()
            }),
        ] {
            sh(&change);
            up.line(&repair, |line| line.contains("restored link") && line.contains(&repair));
            a.until_connected(&b);
        }
        until_event(machine, "node-1", "HostNetworkRestored", &link);
        assert!(sh("ip route").contains("192.0.2.7"), "what others added stays");

        // Earlier releases left Pods like this where udev ran.
        assert!(up.end(Signal::TERM).success());
        sh(&format!("ip link set {link} address 02:00:00:00:00:02"));
        let _up = start(machine, "", None);
        a.until_connected(&b);
        sh(&format!("ip link del {link}"));
        eventually(PATIENCE, "an adopted link is restored too", || links(&link).len() == 1);
        a.until_connected(&b);

        machine.kubectl("delete pod a --now");
        eventually(PATIENCE, "a deleted Pod's link stays deleted", || links(&link).is_empty());
    });
}

#[test]
fn routes_to_other_nodes_are_restored_after_a_link_flap_or_flush() {
    alone(|machine| {
        let up = start(machine, "--nodes 2", None);
        let netns = machine.path("root/var/lib/knarr/nodes/node-1-2/netns");
        let second = |command: &str| sh(&format!("nsenter --net={} {command}", netns.display()));
        let show = "ip route show proto 107 type unicast";
        let routes = || [sh(show), second(show)];
        eventually(PATIENCE, "both nodes have routes", || {
            routes().iter().all(|found| !found.is_empty())
        });
        let before = routes();

        // The new MTU changes what the node wants to install while its route is lost.
        second("ip link set eth0 down mtu 1400");
        up.line("the failure", |line| line.contains("failed to change the routes"));
        second("ip link set eth0 up");
        eventually(PATIENCE, "the second node's route is back", || routes() == before);
        until_event(machine, "node-1-2", "HostNetworkRestored", "routes to other nodes");

        let bridge = before[0].split(' ').nth(4).unwrap();
        for change in ["ip route flush proto 107".to_owned(), format!("ip link del {bridge}")] {
            sh(&change);
            eventually(PATIENCE, "the first node's route is back", || routes() == before);
        }
        eventually(PATIENCE, "the nodes reach each other", || {
            sh("ip -o link show type veth").contains(&format!("master {bridge}"))
        });
    });
}

#[test]
fn tunnel_and_its_rules_are_restored() {
    alone(|machine| {
        let up = start(machine, "--nodes 2 --node-cidr 10.9.0.0/24", None);
        // The first node keeps a route to the second, but is no longer on its subnet.
        let bridge = links("kn").into_iter().find(|link| link.ends_with("br")).unwrap();
        sh(&format!(
            "ip address add 10.9.0.1/32 dev {bridge}; ip address del 10.9.0.1/24 dev {bridge}
             ip route add 10.9.0.2/32 dev {bridge}"
        ));

        let tunnel = format!("{}vx", &bridge[..6]);
        let is_whole = || {
            sh("ip route show proto 107").contains(&tunnel)
                && sh("nft list tables").contains("-tunnels")
        };
        eventually(PATIENCE, "the first node has a tunnel", is_whole);

        for (change, repair) in [
            ("nft flush ruleset".to_owned(), "-tunnels, changed by nft"),
            (format!("ip link del {tunnel}"), "restored routes to other nodes"),
        ] {
            sh(&change);
            up.line(repair, |line| line.contains(repair));
            eventually(PATIENCE, "the tunnel is back", is_whole);
        }

        sh(&format!("ip link set {bridge} mtu 1400"));
        eventually(PATIENCE, "its MTU follows", || {
            sh(&format!("ip link show {tunnel}")).contains(" mtu 1344 ")
        });
    });
}

/// Changes the chain as Docker does at its start; `variant` is `nft` or `legacy`.
fn start_docker(variant: &str) {
    for program in ["iptables", "ip6tables"] {
        sh(&format!(
            "{program}-{variant} -P FORWARD DROP; {program}-{variant} -N DOCKER-USER
             {program}-{variant} -I FORWARD -j DOCKER-USER"
        ));
    }
}

fn beside_docker(machine: &Machine, variant: &str) {
    let rules = || sh(&format!("iptables-{variant} -S; ip6tables-{variant} -S"));
    start_docker(variant);
    let dockers = rules();
    let up = start(machine, "", None);
    let [a, b] = ["a", "b"].map(|name| Pod::start(machine, name));
    a.until_connected(&b);
    up.until_output(&format!("FORWARD of ip6tables-{variant}"), 2);
    let added = rules();
    let added: Vec<&str> = added.lines().filter(|line| !dockers.contains(line)).collect();
    assert_eq!(added.len(), 6, "{added:?}");
    let published = "--ctstate DNAT -m connmark --mark 0x2000/0x2000 -j ACCEPT";
    let own = [format!(" {}+ -j ACCEPT", &a.link()[..6]), published.into()];
    assert!(added.iter().all(|rule| own.iter().any(|end| rule.ends_with(end))), "{added:?}");

    // An administrator's rules still count.
    sh(&format!("iptables-{variant} -A DOCKER-USER -d {} -j DROP", b.ip));
    assert!(!a.reaches(&b.ip, 80));

    // Docker starts after knarr.
    for program in ["iptables", "ip6tables"] {
        sh(&format!("i={program}-{variant}; $i -P FORWARD ACCEPT; $i -F; $i -X"));
    }
    start_docker(variant);
    a.until_connected(&b);
    drop(up);
    reset(machine, None);
    assert_eq!(rules(), dockers);
}

#[test]
fn pods_work_beside_docker_with_iptables_nft() {
    alone(|machine| beside_docker(machine, "nft"));
}

#[test]
fn pods_work_beside_docker_with_iptables_legacy() {
    alone(|machine| beside_docker(machine, "legacy"));
}

#[test]
fn pods_work_beside_ufw() {
    alone(|machine| {
        let up = start(machine, "", None);
        let [a, b] = ["a", "b"].map(|name| Pod::start(machine, name));
        for command in ["--force enable", "default reject incoming", "reload"] {
            ufw(machine, command);
            a.until_connected(&b);
        }
        assert!(sh("iptables -S").contains("-P FORWARD DROP"));

        // A hand-written nftables firewall is not edited, but named.
        sh("nft add table inet own
            nft 'add chain inet own in { type filter hook forward priority 0; policy drop; }'");
        until_event(machine, "node-1", "HostFirewallBlocksPods", "inet own in");
        drop(up);
        reset(machine, None);
        assert!(!sh("iptables -S; ip6tables -S").contains(" kn"));
    });
}

#[test]
fn pods_work_beside_firewalld() {
    alone(|machine| {
        let bus = Bus::start(machine);
        let up = start(machine, "", Some(&bus));
        let [a, b] = ["a", "b"].map(|name| Pod::start(machine, name));
        let trusted = || bus.firewall_cmd("--zone trusted --list-interfaces").success();

        let _firewalld = bus.firewalld();
        a.until_connected(&b);
        bus.firewall_cmd("--reload").success();
        a.until_connected(&b);
        assert_eq!(trusted().trim(), format!("{}+", &a.link()[..6]));

        drop(up);
        reset(machine, Some(&bus));
        assert_eq!(trusted().trim(), "");
    });
}

/// Starts a manager before knarr; `is_managed` is `None` while it does not know a link.
fn beside_manager(
    machine: &Machine,
    manager: fn(&Bus) -> Running,
    is_managed: fn(&Bus, &str) -> Option<bool>,
) {
    let bus = Bus::start(machine);
    let _manager = manager(&bus);
    sh("ip link add name canary type veth peer name other; ip link set canary up");
    eventually(PATIENCE, "it manages veths", || is_managed(&bus, "canary") == Some(true));

    let up = start(machine, "", Some(&bus));
    let [a, b] = ["a", "b"].map(|name| Pod::start(machine, name));
    eventually(PATIENCE, "it leaves Pods alone", || is_managed(&bus, &a.link()) == Some(false));
    a.until_connected(&b);

    drop(up);
    reset(machine, Some(&bus));
    assert_eq!(sh("find /run -name '*knarr*'"), "");
}

#[test]
fn systemd_networkd_leaves_pod_links_alone() {
    alone(|machine| {
        beside_manager(machine, Bus::networkd, |_, link| {
            let index = sh(&format!("ip -o link show {link} | cut -d: -f1"));
            let file = format!("/run/systemd/netif/links/{}", index.trim());
            let state = std::fs::read_to_string(file).ok()?;
            let managed = state.contains("ADMIN_STATE=configur");
            (managed || state.contains("ADMIN_STATE=unmanaged")).then_some(managed)
        });
    });
}

#[test]
fn network_manager_leaves_pod_links_alone() {
    alone(|machine| {
        beside_manager(machine, Bus::network_manager, |bus, link| {
            let state = bus.device_state(link);
            (!state.is_empty()).then(|| !state.contains("unmanaged"))
        });
    });
}

#[test]
fn dual_stack_pod_keeps_the_router_advertised_default_route() {
    alone(|machine| {
        // A router on a link of its own sends one advertisement.
        sh("ip link add name wan type veth peer name router; ip link set router addrgenmode none
            ip address add fe80::1/64 dev router nodad; ip link set router up; ip link set wan up");
        let advertise = "import socket
s = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
to = ('ff02::1', 0, 0, socket.if_nametoindex('router'))
s.sendto(bytes([134, 0, 0, 0, 64, 0, 7, 8] + [0] * 8), to)";

        let has_route = || sh("ip -6 route show default").contains("proto ra");
        eventually(PATIENCE, "the host has learned its route", || {
            Outcome::of(Command::new("/usr/bin/python3").args(["-c", advertise]));
            has_route()
        });

        let _up = start(machine, &format!("--nodes 2 {DUAL_STACK}"), None);
        machine.kubectl("cordon node-1-2");
        let pod = Pod::start(machine, "pod");
        assert!(has_route());
        assert_eq!(sh(&format!("cat /proc/sys/net/ipv6/conf/{}/accept_ra", pod.link())), "0\n");
    });
}

#[test]
fn pods_get_the_mtu_of_the_uplink_or_of_the_flag() {
    alone(|machine| {
        let assert_mtu = |name: &str, mtu: u32| {
            let pod = Pod::start(machine, name);
            let both = [
                pod.run("ip link show eth0").success(),
                sh(&format!("ip link show {}", pod.link())),
            ];
            assert!(both.iter().all(|link| link.contains(&format!(" mtu {mtu} "))), "{both:?}");
        };

        sh("ip link set uplink mtu 1400");
        let mut up = start(machine, "", None);
        assert_mtu("first", 1400);
        sh("ip route change default via 198.51.100.1 mtu 1380");
        assert_mtu("second", 1380);

        assert!(up.end(Signal::TERM).success());
        let _up = start(machine, "--pod-mtu 1300", None);
        assert_mtu("third", 1300);
    });
}
