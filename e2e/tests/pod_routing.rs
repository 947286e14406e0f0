//! Routes between nodes on one subnet: networks that check addresses, and ICMP redirects.

use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;

use crate::ingress_access::{policy, serve, until_status};
use crate::nodes::{SECOND, import, ip, shell, sleeper, two_nodes, until_traced};

const DUAL_STACK: &str =
    "--cluster-cidr 10.42.0.0/16,fd42::/48 --service-cidr 10.43.0.0/16,fd43::/108";
/// A cloud's source/destination check.
const ADDRESS_CHECK: &str = "ip saddr 10.42.0.0/16 drop; ip daddr 10.42.0.0/16 drop; \
                             ip6 saddr fd42::/48 drop; ip6 daddr fd42::/48 drop";
/// A security group without the tunnel's port.
const CLOSED_PORT: &str = "udp dport 4790 drop";

fn nft(script: &str) {
    Outcome::of(Command::new("nft").arg(script)).success();
}

/// Applies rules to all frames between the nodes. They come before br_netfilter, which would show
/// them the addresses after the first node's NAT, and not those on the wire.
fn add_filter(name: &str, rules: &str) {
    for hook in ["prerouting", "output"] {
        let chain = format!("type filter hook {hook} priority -300; {rules};");
        nft(&format!("table bridge {name} {{ chain {hook} {{ {chain} }}; }}"));
    }
}

fn on_second_node(machine: &Machine, script: &str) -> String {
    let netns = machine.path("root/var/lib/knarr/nodes").join(SECOND).join("netns");
    let netns = format!("--net={}", netns.display());
    Outcome::of(Command::new("nsenter").args([&netns, "sh", "-ec", script])).success()
}

/// The number of routes to Pods through the tunnel, on both nodes.
fn tunnel_routes(machine: &Machine) -> usize {
    let second = on_second_node(machine, "ip route show table all proto 107");
    let routes = ip("route show table all proto 107") + &second;
    routes.lines().filter(|route| route.contains("encap") && !route.contains(" table ")).count()
}

fn start_pods(machine: &Machine) {
    import(machine, "busybox");
    machine.apply(&(sleeper("one", "node-1") + &sleeper("two", SECOND)));
    ["pod/one", "pod/two"].iter().for_each(|pod| machine.wait(pod, "condition=Ready"));
    shell(machine, "two", "head -c 300000 /dev/zero >/tmp/big; httpd -p 80 -h /tmp");
}

/// Downloads a file in full-size packets, over each IP family.
fn assert_pods_connect(machine: &Machine) {
    for address in machine.values("pod/two", ".status.podIPs[*].ip") {
        let host = if address.contains(':') { format!("[{address}]") } else { address };
        let size = shell(machine, "one", &format!("wget -q -O- http://{host}/big | wc -c"));
        assert_eq!(size.trim(), "300000");
    }
}

#[test]
fn network_that_checks_addresses_is_crossed_by_the_tunnel() {
    alone(|machine| {
        ip("address add fd99::10/64 dev uplink nodad");
        ip("-6 route add default via fd99::1");
        add_filter("cloud", ADDRESS_CHECK);
        add_filter("firewall", CLOSED_PORT);
        std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1").unwrap();
        let mut up = two_nodes(machine, DUAL_STACK);
        on_second_node(machine, "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter");
        start_pods(machine);

        let remedy = "allow UDP port 4790 between the nodes";
        eventually(PATIENCE, "`why` names the cause", || {
            machine.knarr("why node/node-1 @kubeconfig").out.contains(remedy)
        });
        let check = machine.check_network("@kubeconfig");
        assert!(!check.status.success() && check.out.contains(remedy), "{check}");
        assert_eq!(tunnel_routes(machine), 0);

        nft("delete table bridge firewall");
        eventually(PATIENCE, "all routes use the tunnel", || tunnel_routes(machine) == 4);
        assert_pods_connect(machine);
        eventually(PATIENCE, "the nodes report the tunnel", || {
            !machine.knarr("why node/node-1 @kubeconfig").out.contains(remedy)
        });
        let check = machine.check_network("@kubeconfig").success();
        assert!(check.contains("own address is expected"), "{check}");

        let monitor = Running::start("monitor", Command::new("ip").args(["monitor", "route"]));
        assert!(up.end(Signal::TERM).success());
        let up = two_nodes(machine, DUAL_STACK);
        up.until_output("tunnelling Pod traffic", 4);
        assert_pods_connect(machine);
        assert!(!monitor.output().contains("proto 107"), "{}", monitor.output());

        nft("delete table bridge cloud");
        eventually(PATIENCE, "all routes are direct", || tunnel_routes(machine) == 0);
        monitor.until_output("proto 107", 2);
        assert_pods_connect(machine);
    });
}

#[test]
fn gateway_reaches_remote_pods_through_the_tunnel_from_its_node_address() {
    alone(|machine| {
        add_filter("cloud", ADDRESS_CHECK);
        let mut up = two_nodes(machine, "");
        on_second_node(machine, "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter");
        import(machine, "nginx");
        eventually(PATIENCE, "both routes use the tunnel", || tunnel_routes(machine) == 2);

        serve(machine, "two", SECOND);
        until_status("two", "127.0.0.1", "200");
        machine.page(&machine.value("pod/two", ".status.podIP"));
        let cluster_ip = machine.value("service/two", ".spec.clusterIP");
        eventually(PATIENCE, "the node reaches the Service", || {
            let mut curl = Command::new("curl");
            Outcome::of(curl.args(["--fail", "--max-time", "5", &cluster_ip])).status.success()
        });

        // The gateway is neither a Pod of the cluster nor the tunnel's address.
        let system = "{matchLabels: {kubernetes.io/metadata.name: kube-system}}";
        policy(machine, "[{from: [{ipBlock: {cidr: 10.42.0.0/16}}]}]");
        until_status("two", "127.0.0.1", "502");
        policy(machine, &format!("[{{from: [{{namespaceSelector: {system}}}]}}]"));
        until_status("two", "127.0.0.1", "200");
        policy(machine, "[]");
        until_status("two", "127.0.0.1", "502");
        policy(machine, "[{from: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.42.0.0/16]}}]}]");
        until_status("two", "127.0.0.1", "200");

        let has_rule = || ip("rule").contains("fwmark 0x1000/0x1000");
        ip("rule del priority 107");
        eventually(PATIENCE, "the rule is restored", has_rule);

        assert!(up.end(Signal::TERM).success());
        machine.knarr("reset --yes @data @root").success();
        assert!(!has_rule());
    });
}

#[test]
fn preferred_tunnel_is_not_used_until_it_works() {
    alone(|machine| {
        // As with a kernel without VXLAN, the first node cannot open its tunnel.
        let port = std::net::UdpSocket::bind("0.0.0.0:4790").unwrap();
        let up = two_nodes(machine, "--pod-routing prefer-vxlan --network-resync-period 1s");
        start_pods(machine);

        up.until_output("a free UDP port 4790", 1);
        until_traced(machine, "the VXLAN tunnel on UDP port 4790 does not answer");
        assert_eq!(tunnel_routes(machine), 0);
        assert_pods_connect(machine);

        drop(port);
        until_traced(machine, "--pod-routing selects the tunnel");
        eventually(PATIENCE, "both routes use the tunnel", || tunnel_routes(machine) == 2);
        assert_pods_connect(machine);
    });
}

#[test]
fn unused_pod_address_causes_no_icmp_redirect() {
    alone(|machine| {
        let _up = two_nodes(machine, "");
        let range = machine.value(&format!("node/{SECOND}"), ".spec.podCIDR");
        let unused = range.replace(".0/24", ".99");
        let is_rejected =
            || on_second_node(machine, "ip route show type unreachable").contains(&range);

        eventually(PATIENCE, "the node rejects its unused addresses", is_rejected);
        eventually(PATIENCE, "the other node has a route", || ip("route").contains(&range));
        let error = std::net::TcpStream::connect((&*unused, 80)).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::HostUnreachable);

        // A node with an earlier release still sends redirects.
        eventually(PATIENCE, "redirects are ignored", || {
            on_second_node(machine, "cat /proc/sys/net/ipv4/conf/eth0/accept_redirects") == "0\n"
        });

        on_second_node(machine, "ip route add 10.42.0.0/16 dev eth0");
        eventually(PATIENCE, "a provider's wider route is not hidden", || !is_rejected());
        on_second_node(machine, "ip route del 10.42.0.0/16 dev eth0");
        eventually(PATIENCE, "the route is back", is_rejected);
    });
}
