//! Cluster DNS: custom records, and a host's resolvers, one bound to `*:53` and systemd-resolved.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::Signal;
use serde_json::json;

use crate::manifests::busybox;

const ADDRESSES: [&str; 2] = ["10.43.0.10", "fd43::10"];
const API: &str = "kubernetes.default.svc.cluster.local";

fn up(machine: &Machine, flags: &str) -> Running {
    let up = machine.start(&format!("{UP} {flags}"));
    up.line("Ready", |line| line.starts_with("Ready"));
    up
}

/// A query for the A records of a name.
fn query(name: &str) -> Vec<u8> {
    let labels =
        name.split('.').flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat());
    [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0].into_iter().chain(labels).chain([0, 0, 1, 0, 1]).collect()
}

/// Sends a query; the socket takes replies from port 53 only.
fn send(server: &str, name: &str) -> UdpSocket {
    let server: IpAddr = server.parse().unwrap();
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).unwrap();
    socket.connect((server, 53)).unwrap();
    // Sent in two parts, a datagram has its checksum computed and verified even on loopback.
    let query = query(name);
    rustix::net::send(&socket, &query[..2], rustix::net::SendFlags::MORE).unwrap();
    socket.send(&query[2..]).unwrap();
    socket
}

fn receive(socket: &UdpSocket) -> Vec<u8> {
    let mut buffer = [0; 512];
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let length = socket.recv(&mut buffer).unwrap();
    buffer[..length].to_vec()
}

fn assert_answers(machine: &Machine) {
    let has_address = |reply: &[u8]| reply.windows(4).any(|bytes| bytes == [10, 43, 0, 1]);
    for address in ADDRESSES {
        assert!(has_address(&receive(&send(address, API))), "{address} by UDP");

        let mut stream = TcpStream::connect((address, 53)).unwrap();
        let query = query(API);
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(&[&[0, query.len() as u8], &query[..]].concat()).unwrap();

        let mut length = [0; 2];
        stream.read_exact(&mut length).unwrap();
        let mut reply = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut reply).unwrap();
        assert!(has_address(&reply), "{address} by TCP");
    }

    let output = machine.kubectl(&format!("exec one -- nslookup -type=a {API}. {}", ADDRESSES[0]));
    assert!(output.contains("Address: 10.43.0.1\n"), "{output}");
}

fn nft(rules: &str) {
    Outcome::of(Command::new("nft").arg(rules)).success();
}

#[test]
fn cluster_dns_coexists_with_a_host_resolver_on_port_53() {
    alone(|machine| {
        let resolver =
            || (UdpSocket::bind("[::]:53").unwrap(), TcpListener::bind("[::]:53").unwrap());
        let flags = format!("--cluster-dns {}", ADDRESSES.join(","));
        let first = resolver();
        let mut running = up(machine, &flags);
        machine.import("busybox");
        machine.apply(&busybox("one", "sleep 3600"));
        machine.wait("pod/one", "condition=Ready");
        assert_answers(machine);
        assert!(running.end(Signal::TERM).success());
        drop(first);

        let _running = up(machine, &flags);
        let second = resolver();
        send("198.51.100.10", "the.hosts.own");
        assert_eq!(receive(&second.0), query("the.hosts.own"));
        // A firewall reload, a firewall that knows port 53 only, and Docker's `-p 53:53`.
        nft("flush ruleset");
        nft("table inet host {
            chain input { type filter hook input priority 10; ct state established accept;
                ip daddr 10.43.0.10 th dport != 53 drop; }
            chain published { type nat hook prerouting priority -100;
                fib daddr type local udp dport 53 dnat ip to 198.51.100.99; }
        }");
        assert_answers(machine);

        let other = machine.path("other").display().to_string();
        let refused = machine.knarr(&format!("dns @kubeconfig --root-dir {other}")).failure();
        assert!(refused.contains("another cluster"), "{refused}");
    });
}

#[test]
fn pods_and_the_forwarder_handle_the_systemd_resolved_stub() {
    alone(|machine| {
        Outcome::of(Command::new("mount").args(["-t", "tmpfs", "run", "/run"])).success();
        fs::create_dir_all("/run/systemd/resolve").unwrap();
        let stub_file = "/run/systemd/resolve/stub-resolv.conf";
        fs::write(stub_file, "nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch .\n").unwrap();
        let uplink_file = "/run/systemd/resolve/resolv.conf";
        fs::write(uplink_file, "nameserver 198.51.100.10\nsearch .\n").unwrap();
        let [stub, uplink] = ["127.0.0.53:53", "198.51.100.10:53"].map(UdpSocket::bind);
        let stub = stub.unwrap();
        let uplink = uplink.unwrap();
        let is_forwarded_to = |server: &UdpSocket| {
            send(ADDRESSES[0], "outside.example");
            receive(server).windows(7).any(|bytes| bytes.eq_ignore_ascii_case(b"outside"))
        };

        let mut running = up(machine, &format!("--resolv-conf {stub_file}"));
        assert!(is_forwarded_to(&stub));
        machine.import("busybox");
        machine.apply(&(busybox("one", "sleep 3600") + "  dnsPolicy: Default\n"));
        machine.wait("pod/one", "condition=Ready");
        assert_eq!(
            machine.kubectl("exec one -- cat /etc/resolv.conf"),
            "nameserver 198.51.100.10\n"
        );
        let code = |name| receive(&send(ADDRESSES[0], name))[3] & 15;
        assert_eq!(code("1-2-3-4.default.pod.cluster.local"), 0);
        assert_eq!(code("1-2-3-4.nonamespace.pod.cluster.local"), 3);
        assert!(running.end(Signal::TERM).success());

        // As for a node in a network namespace of its own.
        drop(stub);
        let _running = up(machine, &format!("--resolv-conf {stub_file}"));
        assert!(is_forwarded_to(&uplink));
    });
}

#[test]
fn custom_records_and_node_names_resolve_without_a_restart() {
    alone(|machine| {
        let _running = up(machine, "");
        let resolves_to = |name: &str, address: [u8; 4]| {
            receive(&send(ADDRESSES[0], name)).windows(4).any(|bytes| bytes == address)
        };
        eventually(PATIENCE, "the node's name", || resolves_to("node-1", [198, 51, 100, 10]));

        for last in [1, 2] {
            let text = format!("hosts {{\n192.0.2.{last} nas.lan\n}}\nrewrite name api.lan {API}");
            let config_map = json!({"apiVersion": "v1", "kind": "ConfigMap",
                "metadata": {"name": "coredns-custom", "namespace": "kube-system"},
                "data": {"lan.override": text}});
            machine.apply(&config_map.to_string());
            eventually(PATIENCE, "the record", || resolves_to("nas.lan", [192, 0, 2, last]));
        }
        assert!(resolves_to("api.lan", [10, 43, 0, 1]));

        machine.kubectl("delete configmap coredns-custom -n kube-system");
        eventually(PATIENCE, "the record is gone", || !resolves_to("nas.lan", [192, 0, 2, 2]));
    });
}
