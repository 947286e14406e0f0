//! Tests the nftables table for `hostPort` as sandboxes are added and removed.

use std::net::IpAddr;

use knarr_kube_proxy_core::nft::show_element;
use knarr_kube_proxy_core::{Delta, Flow, HostPort, HostPorts, host_ports, outdated};

fn mappings(lines: &[&str]) -> Vec<HostPort> {
    let rows = lines.iter().map(|line| {
        let [protocol, ip, port, to] = line.split(' ').collect::<Vec<_>>()[..] else { panic!() };
        let ip = if ip == "*" { "" } else { ip };
        format!(
            r#"{{"protocol":"{protocol}","hostIP":"{ip}","hostPort":{port},"containerPort":{to}}}"#
        )
    });
    host_ports(&format!("[{}]", rows.collect::<Vec<_>>().join(",")))
}

fn ips(texts: &[&str]) -> Vec<IpAddr> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

fn shown(delta: &Delta) -> Vec<String> {
    let lines = |sign: &'static str, list: &[_]| -> Vec<String> {
        list.iter().map(|element| format!("{sign}{}", show_element(element))).collect()
    };
    let mut changes = lines("-", &delta.remove);
    changes.extend(lines("+", &delta.add));
    changes.retain(|line| line.contains("@host-ports"));
    changes
}

#[test]
fn host_port_is_mapped_per_host_ip_and_protocol() {
    let mut ports = HostPorts::default();
    let pod = ips(&["10.0.0.1", "fd00::1"]);

    assert_eq!(
        shown(&ports.add("one", &mappings(&["tcp 127.0.0.1 80 8080"]), &pod)),
        ["+@host-ports-4 { 127.0.0.1 . tcp . 80 : 10.0.0.1 . 8080 }"]
    );
    assert_eq!(
        shown(&ports.add("two", &mappings(&["udp * 80 9"]), &ips(&["10.0.0.2", "fd00::2"]))),
        [
            "+@host-ports-4 { 0.0.0.0 . udp . 80 : 10.0.0.2 . 9 }",
            "+@host-ports-6 { :: . udp . 80 : fd00::2 . 9 }"
        ]
    );
    assert_eq!(
        shown(&ports.add("three", &mappings(&["sctp :: 80 9"]), &ips(&["10.0.0.3", "fd00::3"]))),
        ["+@host-ports-6 { :: . sctp . 80 : fd00::3 . 9 }"]
    );
}

#[test]
fn host_port_stays_with_its_first_pod_until_removal() {
    let mut ports = HostPorts::default();
    let wanted = mappings(&["tcp * 80 1"]);
    ports.add("old", &wanted, &ips(&["10.0.0.1"]));
    assert_eq!(shown(&ports.add("new", &wanted, &ips(&["10.0.0.2"]))), [""; 0]);

    assert_eq!(
        shown(&ports.remove("old")),
        [
            "-@host-ports-4 { 0.0.0.0 . tcp . 80 : 10.0.0.1 . 1 }",
            "+@host-ports-4 { 0.0.0.0 . tcp . 80 : 10.0.0.2 . 1 }"
        ]
    );
    assert!(!ports.is_empty());

    assert_eq!(shown(&ports.remove("new")).len(), 1);
    assert!(ports.is_empty() && ports.remove("new").is_empty());
}

#[test]
fn only_wildcard_and_ipv4_loopback_host_ports_serve_loopback() {
    let at = |line: &str| mappings(&[line])[0].is_at_loopback();
    assert!(at("tcp * 80 1") && at("tcp 127.0.0.1 80 1") && at("tcp 0.0.0.0 80 1"));
    assert!(!at("tcp 192.0.2.1 80 1") && !at("tcp :: 80 1") && !at("tcp ::1 80 1"));
}

#[test]
fn stale_udp_conntrack_entries_of_a_host_port_are_found() {
    let flow = |to: &str, port: u16, answers: &str| Flow {
        source: (ips(&["192.0.2.9"])[0], 4000),
        destination: (ips(&[to])[0], port),
        reply_source: (ips(&[answers])[0], 1),
    };
    let led = flow("192.0.2.1", 53, "10.0.0.1");
    let lost = flow("192.0.2.1", 53, "10.0.0.7");
    let others = [flow("192.0.2.1", 54, "10.0.0.7"), flow("192.0.2.2", 53, "10.0.0.7")];
    let flows = [led, lost, others[0], others[1]];
    let pod = ips(&["10.0.0.1"]);
    assert_eq!(outdated(&mappings(&["udp 192.0.2.1 53 1"]), &pod, flows), [lost]);
    assert_eq!(outdated(&mappings(&["tcp * 53 1"]), &pod, flows), []);
}
