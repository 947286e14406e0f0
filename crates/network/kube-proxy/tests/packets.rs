//! Sends real packets through a node's nftables table: a node, two Pods and an outside machine,
//! each in its own network namespace. Needs root.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use bytes::Bytes;
use knarr_api_core::Resource;
use knarr_kube_proxy::{Proxy, ProxyConfig};
use knarr_kube_proxy_core::{Cidr, Services};
use knarr_pod_routes_core::NodeTable;
use knarr_reconcile_core::Change;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::namespaces::{Namespace, block_on, ip, nft, open};

struct Fixture {
    node: Namespace,
    one: Namespace,
    two: Namespace,
    outside: Namespace,
    proxy: Proxy,
}

impl Fixture {
    /// A node 192.0.2.1 with Pods 10.88.0.2 and 10.88.0.3, and 203.0.113.5 outside.
    fn new() -> Self {
        let [node, one, two, outside] = [(); 4].map(|()| Namespace::new());
        let rows = [
            ("kxone", &one, ["10.88.0.2", "fd88::2"]),
            ("kxtwo", &two, ["10.88.0.3", "fd88::3"]),
            ("kxout", &outside, ["203.0.113.5", "2001:db8::5"]),
        ];
        node.attach(rows);

        let proxy = node.run(move || {
            ip("addr add 192.0.2.1/32 dev lo");
            ip("addr add 2001:db8:1::1/128 dev lo");
            ip("route add default dev kxout");
            // External packets for a Service without endpoints would leave by their input link, and
            // the ICMP redirects for that would exhaust the kernel's ICMP rate limit.
            for link in ["all", "kxout"] {
                let path = format!("/proc/sys/net/ipv4/conf/{link}/send_redirects");
                std::fs::write(path, "0").expect("set");
            }
            ip("-6 route add default dev kxout");

            let range = |text: &str| text.parse::<Cidr>().expect("a range");
            let config = ProxyConfig {
                node_name: "n1".to_owned(),
                instance: "test".to_owned(),
                cluster_cidrs: ["10.88.0.0/16", "fd88::/64"].map(range).to_vec(),
                node_port_addresses: Vec::new(),
                local_node_cidrs: Vec::new(),
            };
            Proxy::open(&config).expect("netfilter")
        });

        one.answer("one");
        two.answer("two");
        outside.answer("outside");

        let mut fixture = Self { node, one, two, outside, proxy };
        fixture.put(
            NodeTable::NODES,
            r#"{"metadata":{"name":"n1"},"status":{"addresses":[
                {"type":"InternalIP","address":"192.0.2.1"},
                {"type":"InternalIP","address":"2001:db8:1::1"},
                {"type":"Hostname","address":"n1"}]}}"#,
        );
        for resource in [Services::SERVICES, Services::SLICES, NodeTable::NODES] {
            fixture.proxy.apply_change(resource, &Change::Synced(1));
        }
        fixture.commit();
        fixture
    }

    fn put(&mut self, resource: Resource, text: &str) {
        self.proxy.apply_change(resource, &Change::Put(Bytes::copy_from_slice(text.as_bytes()), 1));
    }

    fn commit(&mut self) {
        block_on(self.proxy.commit());
    }

    /// A Service `web`, with these endpoints: (address, node).
    fn service(&mut self, spec: &str, status: &str, endpoints: &[(&str, &str)]) {
        let text = format!(
            r#"{{"metadata":{{"namespace":"a","name":"web"}},
            "spec":{{"clusterIP":"10.96.0.1","clusterIPs":["10.96.0.1","fd96::1"],{spec}}},
            "status":{{{status}}}}}"#
        );
        self.put(Services::SERVICES, &text);
        self.endpoints(endpoints);
    }

    fn endpoints(&mut self, endpoints: &[(&str, &str)]) {
        let rows = endpoints
            .iter()
            .map(|(address, node)| format!(r#"{{"addresses":["{address}"],"nodeName":"{node}"}}"#));
        let rows = rows.collect::<Vec<_>>().join(",");
        let text = format!(
            r#"{{"metadata":{{"namespace":"a","name":"web-1",
            "labels":{{"kubernetes.io/service-name":"web"}}}},"endpoints":[{rows}],
            "ports":[{{"name":"","port":8080,"protocol":"TCP"}},
            {{"name":"udp","port":8080,"protocol":"UDP"}}]}}"#
        );
        self.put(Services::SLICES, &text);
        self.commit();
    }
}

const TCP: &str = r#""ports":[{"port":80,"protocol":"TCP"}]"#;
const NODE_PORT: &str =
    r#""type":"NodePort","ports":[{"port":80,"protocol":"TCP","nodePort":30080}]"#;
const BOTH: [(&str, &str); 2] = [("10.88.0.2", "n1"), ("10.88.0.3", "n1")];

fn set(words: &[&str]) -> BTreeSet<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

#[test]
fn cluster_ip_reaches_all_endpoints() {
    let mut fixture = Fixture::new();
    fixture.service(TCP, "", &BOTH);
    let expected = set(&["one 192.0.2.1", "two 192.0.2.1"]);
    assert_eq!(fixture.node.who("10.96.0.1:80"), expected, "from the node");
    assert_eq!(fixture.outside.who("10.96.0.1:80"), expected, "from outside, masqueraded");
    // A Pod that reaches itself must be masqueraded, or it would answer itself directly.
    assert_eq!(fixture.two.who("10.96.0.1:80"), set(&["one 10.88.0.3", "two 192.0.2.1"]));
    fixture.endpoints(&[("fd88::2", "n1"), ("fd88::3", "n1")]);
    let seen = fixture.two.who("[fd96::1]:80");
    assert_eq!(seen, set(&["one fd88::3", "two 2001:db8:1::1"]), "the same with IPv6");
    assert_eq!(fixture.one.ask("10.96.0.1:80"), Err(ErrorKind::ConnectionRefused));
}

#[test]
fn service_without_endpoints_refuses_tcp_connections() {
    let mut fixture = Fixture::new();
    fixture.service(NODE_PORT, "", &[]);

    let refused = Err(ErrorKind::ConnectionRefused);
    for to in ["10.96.0.1:80", "192.0.2.1:30080"] {
        for (name, from) in
            [("node", &fixture.node), ("one", &fixture.one), ("outside", &fixture.outside)]
        {
            assert_eq!(from.ask(to), refused, "{name} to {to}");
        }
    }
    assert_eq!(fixture.one.ask("[fd96::1]:80"), refused);

    fixture.endpoints(&BOTH);
    assert_eq!(fixture.one.ask("10.96.0.1:81"), refused, "a port that the Service does not have");
    assert!(fixture.one.ask("10.96.0.1:80").is_ok());
}

#[test]
fn service_without_endpoints_refuses_udp_datagrams() {
    let mut fixture = Fixture::new();
    fixture.service(r#""ports":[{"name":"udp","port":53,"protocol":"UDP"}]"#, "", &[]);
    let refusal = |namespace: &Namespace| {
        namespace.run(|| {
            let socket = UdpSocket::bind("0.0.0.0:0").expect("bound");
            socket.connect("10.96.0.1:53").expect("there is a route");
            socket.set_read_timeout(Some(Duration::from_secs(60))).expect("set");
            socket.send(b"x").expect("sent");
            socket.recv(&mut [0]).expect_err("nobody answers").kind()
        })
    };

    // The node's own packets are rejected on output, which gives another error.
    for from in [&fixture.one, &fixture.outside] {
        assert_eq!(refusal(from), ErrorKind::ConnectionRefused);
    }
}

#[test]
fn node_ports_follow_the_external_traffic_policy() {
    let mut fixture = Fixture::new();
    fixture.service(NODE_PORT, "", &BOTH);
    let to = "192.0.2.1:30080";
    let masqueraded = set(&["one 192.0.2.1", "two 192.0.2.1"]);
    assert_eq!(fixture.outside.who(to), masqueraded);
    assert_eq!(fixture.node.who(to), masqueraded, "from the node itself");

    let local = NODE_PORT.replace("\"type\"", "\"externalTrafficPolicy\":\"Local\",\"type\"");
    fixture.service(&local, "", &[("10.88.0.2", "n1"), ("10.88.0.3", "n2")]);
    assert_eq!(fixture.outside.who(to), set(&["one 203.0.113.5"]), "local only, source kept");
    assert_eq!(fixture.node.who(to), masqueraded, "the node is not outside");
    assert_eq!(fixture.one.who(to), set(&["one 192.0.2.1", "two 10.88.0.2"]), "nor are Pods");
    fixture.endpoints(&[("10.88.0.3", "n2")]);
    assert_eq!(fixture.outside.ask(to), Err(ErrorKind::TimedOut), "dropped, not refused");

    let local = r#""internalTrafficPolicy":"Local","ports":[{"port":80,"protocol":"TCP"}]"#;
    fixture.service(local, "", &[("10.88.0.2", "n1"), ("10.88.0.3", "n2")]);
    assert_eq!(fixture.node.who("10.96.0.1:80"), set(&["one 192.0.2.1"]));
    fixture.endpoints(&[("10.88.0.3", "n2")]);
    assert_eq!(fixture.one.ask("10.96.0.1:80"), Err(ErrorKind::TimedOut));
}

#[test]
fn client_ip_affinity_keeps_clients_on_their_endpoint() {
    let mut fixture = Fixture::new();
    let sticky = format!(r#""sessionAffinity":"ClientIP",{NODE_PORT}"#);
    fixture.service(&sticky, "", &BOTH);

    for to in ["10.96.0.1:80", "192.0.2.1:30080"] {
        fixture.endpoints(&BOTH);
        let first = fixture.outside.who(to);
        assert_eq!(first.len(), 1, "{first:?}");

        let one = first.contains("one 192.0.2.1");
        let (other, name) = if one { (BOTH[1], "two") } else { (BOTH[0], "one") };
        fixture.endpoints(&[other]);
        let second = set(&[&format!("{name} 192.0.2.1")]);
        assert_eq!(fixture.outside.who(to), second, "the one it had is gone");
        fixture.endpoints(&BOTH);
        assert_eq!(fixture.outside.who(to), second, "and it keeps the new one");
    }

    fixture.endpoints(&[("fd88::2", "n1"), ("fd88::3", "n1")]);
    assert_eq!(fixture.outside.who("[fd96::1]:80").len(), 1, "the same with IPv6");
    for command in ["list ruleset", "-j list ruleset"] {
        assert!(
            fixture.node.run(move || nft(command)).contains("203.0.113.5"),
            "nft shows clients"
        );
    }
}

/// The remaining timeout of the only entry in the affinity map.
fn kept_for(node: &Namespace) -> Duration {
    let listed = node.run(|| nft("list map inet knarr-test clients-4"));
    let (_, rest) = listed.split_once("timeout 1m expires ").expect("there is a client");
    let text = rest.split_whitespace().next().expect("a time");
    if text == "1m" {
        return Duration::from_secs(60);
    }
    let (seconds, millis) = text.split_once('s').expect("59s or 59s996ms");
    let number = |text: &str| text.parse::<u64>().expect("a number");
    let millis = millis.strip_suffix("ms").map_or(0, number);
    Duration::from_secs(number(seconds)) + Duration::from_millis(millis)
}

#[test]
fn affinity_timeout_counts_from_the_last_connection() {
    let mut fixture = Fixture::new();
    let minute = r#""sessionAffinity":"ClientIP",
        "sessionAffinityConfig":{"clientIP":{"timeoutSeconds":60}}"#;
    fixture.service(&format!("{minute},{TCP}"), "", &BOTH);

    let began = Instant::now();
    loop {
        fixture.outside.who("10.96.0.1:80");
        if began.elapsed() >= Duration::from_millis(200) {
            break;
        }
    }

    let last = Instant::now();
    fixture.outside.ask("10.96.0.1:80").expect("somebody answers");
    let gone_by = Duration::from_secs(60).checked_sub(kept_for(&fixture.node)).expect("a minute");
    // The kernel counts in hundredths of a second, or finer.
    assert!(last.elapsed() >= gone_by.saturating_sub(Duration::from_millis(20)), "{gone_by:?}");
}

#[test]
fn source_ranges_guard_load_balancer_addresses() {
    let mut fixture = Fixture::new();
    let ingress = r#""loadBalancer":{"ingress":[{"ip":"198.51.100.1"}]}"#;
    let spec = |range: &str| {
        format!(r#""type":"LoadBalancer","loadBalancerSourceRanges":["{range}"],{TCP}"#)
    };
    fixture.service(&spec("203.0.113.0/24"), ingress, &BOTH);
    assert!(fixture.outside.ask("198.51.100.1:80").is_ok());
    fixture.service(&spec("203.0.113.6/32"), ingress, &BOTH);
    assert_eq!(fixture.outside.ask("198.51.100.1:80"), Err(ErrorKind::TimedOut));
    assert!(fixture.outside.ask("10.96.0.1:80").is_ok(), "other addresses are not guarded");
    fixture.service(&spec("0.0.0.0/0"), ingress, &BOTH);
    assert!(fixture.outside.ask("198.51.100.1:80").is_ok());
}

#[test]
fn source_ranges_guard_node_ports_against_clients_outside_the_cluster() {
    let mut fixture = Fixture::new();
    let spec = |range: &str| {
        format!(
            r#""loadBalancerSourceRanges":["{range}"],{}"#,
            NODE_PORT.replace("NodePort", "LoadBalancer")
        )
    };
    fixture.service(&spec("203.0.113.0/24"), "", &BOTH);
    assert!(fixture.outside.ask("192.0.2.1:30080").is_ok());

    fixture.service(&spec("203.0.113.6/32"), "", &BOTH);
    assert_eq!(fixture.outside.ask("192.0.2.1:30080"), Err(ErrorKind::TimedOut));
    assert!(
        fixture.one.ask("192.0.2.1:30080").is_ok() && fixture.node.ask("192.0.2.1:30080").is_ok()
    );
}

#[test]
fn external_and_load_balancer_ips_follow_external_traffic_policy() {
    let mut fixture = Fixture::new();
    let ingress = r#""loadBalancer":{"ingress":[{"ip":"198.51.100.1"}]}"#;
    let spec = format!(r#""type":"LoadBalancer","externalIPs":["198.51.100.2"],{TCP}"#);
    let masqueraded = set(&["one 192.0.2.1", "two 192.0.2.1"]);
    for (policy, seen) in [("Cluster", masqueraded), ("Local", set(&["one 203.0.113.5"]))] {
        let spec = format!(r#""externalTrafficPolicy":"{policy}",{spec}"#);
        fixture.service(&spec, ingress, &[("10.88.0.2", "n1"), ("10.88.0.3", "n2")]);
        for to in ["198.51.100.1:80", "198.51.100.2:80"] {
            assert_eq!(fixture.outside.who(to), seen, "{policy} at {to}");
        }
    }
}

#[test]
fn only_pod_traffic_leaving_the_cluster_is_masqueraded() {
    let fixture = Fixture::new();
    assert_eq!(fixture.one.ask("203.0.113.5:8080").expect("reachable"), "outside 192.0.2.1");
    assert_eq!(fixture.one.ask("10.88.0.3:8080").expect("reachable"), "two 10.88.0.2");
    assert_eq!(fixture.outside.ask("10.88.0.3:8080").expect("reachable"), "two 203.0.113.5");
    fixture.node.answer("node");
    assert_eq!(fixture.one.ask("192.0.2.1:8080").expect("reachable"), "node 10.88.0.2");
}

#[test]
fn established_connections_survive_endpoint_changes() {
    let mut fixture = Fixture::new();
    fixture.service(TCP, "", &[BOTH[0]]);
    let to = "10.96.0.1:80".parse().expect("an address");
    let (_, mut stream) = fixture.two.run(move || open(to)).expect("connected");
    fixture.endpoints(&[BOTH[1]]);
    let mut echo = move || {
        stream.write_all(b"x").expect("still connected");
        stream.read(&mut [0]).expect("ended well, by the other side")
    };
    assert_eq!(echo(), 0);
    assert_eq!(fixture.two.who("10.96.0.1:80"), set(&["two 192.0.2.1"]));
}

#[test]
fn udp_flows_move_off_removed_endpoints() {
    let mut fixture = Fixture::new();
    let udp = r#""ports":[{"name":"udp","port":53,"protocol":"UDP"}]"#;
    fixture.service(udp, "", &[BOTH[0]]);

    let socket = fixture.outside.run(|| UdpSocket::bind("203.0.113.5:4000").expect("it is free"));
    socket.set_read_timeout(Some(Duration::from_secs(60))).expect("set");
    let ask = || {
        socket.send_to(b"x", "10.96.0.1:53").expect("sent");
        let mut text = [0; 64];
        let (length, from) = socket.recv_from(&mut text).expect("answered");
        assert_eq!(from.to_string(), "10.96.0.1:53");
        String::from_utf8_lossy(&text[..length]).into_owned()
    };

    assert_eq!(ask(), "one 192.0.2.1");
    assert_eq!(ask(), "one 192.0.2.1");
    fixture.endpoints(&[BOTH[1]]);
    assert_eq!(ask(), "two 192.0.2.1", "the same socket, another endpoint");
}

/// The status and the endpoint count at health check port 31000.
async fn health(host: &str) -> Option<String> {
    let mut stream = tokio::net::TcpStream::connect((host, 31000)).await.ok()?;
    stream.write_all(b"GET /healthz HTTP/1.1\r\n\r\n").await.ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.ok()?;
    let count = answer.split("\"localEndpoints\":").nth(1)?.split(',').next()?;
    Some(format!("{} {count}", answer.split(' ').nth(1)?))
}

#[test]
fn health_check_node_port_counts_local_endpoints_per_ip_family() {
    let mut fixture = Fixture::new();
    fixture.endpoints(&[BOTH[0], BOTH[1], ("fd88::2", "n1"), ("10.88.1.2", "n2")]);
    let Fixture { node, mut proxy, .. } = fixture;
    let service = |name: &str, port: u16| {
        let text = format!(
            r#"{{"metadata":{{"namespace":"a","name":"{name}"}},"spec":{{"type":"LoadBalancer",
            "clusterIPs":["10.96.0.1","fd96::1"],"externalTrafficPolicy":"Local",
            "healthCheckNodePort":{port},{TCP}}}}}"#
        );
        Change::Put(text.into(), 1)
    };

    let checks = async move {
        proxy.apply_change(Services::SERVICES, &service("web", 31000));
        proxy.commit().await;
        assert_eq!(health("192.0.2.1").await.as_deref(), Some("200 2"));
        assert_eq!(health("::1").await.as_deref(), Some("200 1"));

        proxy.apply_change(Services::SERVICES, &service("web", 0));
        proxy.apply_change(Services::SERVICES, &service("next", 31000));
        proxy.commit().await;
        assert_eq!(health("192.0.2.1").await.as_deref(), Some("503 0"), "another has the port");

        proxy.apply_change(Services::SERVICES, &service("next", 0));
        proxy.commit().await;
        assert_eq!(health("192.0.2.1").await, None);
    };
    node.run(|| block_on(checks));
}
