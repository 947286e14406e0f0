//! IPv6-only and dual-stack clusters, which need no flag but their ranges.

use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;

use crate::manifests::busybox;

const UP: &str = "up @data @root @kubeconfig --node-name node-1";
const IPV6_ONLY: &str = "--cluster-cidr fd42::/48 --service-cluster-ip-range fd43::/108";
const IPV6_FIRST: &str =
    "--cluster-cidr fd42::/48,10.42.0.0/16 --service-cluster-ip-range fd43::/108,10.43.0.0/16";
const IPV4_FIRST: &str =
    "--cluster-cidr 10.42.0.0/16,fd42::/48 --service-cluster-ip-range 10.43.0.0/16,fd43::/108";
const ADDRESS: &str = "2001:db8::10";

fn sh(script: &str) -> String {
    Outcome::of(Command::new("sh").args(["-ec", script])).success()
}

/// Gives the machine a stable address, and a temporary one that the kernel prefers.
fn add_ipv6() {
    sh(&format!(
        "cd /proc/sys/net/ipv6/conf; echo 1 >all/forwarding
         echo 2 >uplink/use_tempaddr; echo 0 >uplink/accept_dad; echo 0 >all/accept_dad
         ip address add {ADDRESS}/64 dev uplink nodad mngtmpaddr valid_lft 9999 preferred_lft 9999
         ip -6 route add default via 2001:db8::1"
    ));
    eventually(PATIENCE, "the temporary address is preferred", || {
        !sh("ip route get 2001:db8:1::1").contains(&format!("src {ADDRESS} "))
    });
}

fn up(machine: &Machine, flags: &str) -> Running {
    let up = machine.start(&format!("{UP} {flags}"));
    up.line("Ready", |line| line.starts_with("Ready"));
    up
}

#[track_caller]
fn assert_pod_reaches_the_api(machine: &Machine, cluster_ip: &str) {
    machine.import("busybox");
    machine.apply(&busybox("pod", "sleep 1000"));
    machine.wait("pod/pod", "condition=Ready");
    eventually(PATIENCE, "the Pod reaches the API server", || {
        machine
            .try_kubectl(&format!("exec pod -- nc -w 2 {cluster_ip} 443 -e true"))
            .status
            .success()
    });
}

/// kubectl verifies the certificate for each address.
#[track_caller]
fn assert_api_has_both_families(machine: &Machine) {
    for host in ["198.51.100.10", &format!("[{ADDRESS}]")] {
        machine.kubectl(&format!("--server https://{host}:6443 get --raw /readyz"));
    }
}

/// Asserts the addresses in an Ingress's status, and that a gateway answers at each.
#[track_caller]
fn assert_ingress_addresses(machine: &Machine, expected: &[&str]) {
    machine.kubectl("create ingress web --rule web.example/*=web:80");
    eventually(PATIENCE, "the status has the addresses", || {
        machine.values("ingress/web", ".status.loadBalancer.ingress[*].ip") == expected
    });

    for address in expected {
        let host =
            if address.contains(':') { format!("[{address}]") } else { (*address).to_owned() };
        assert!(sh(&format!("curl -sg --noproxy '*' http://{host}/")).contains("no route matches"));
    }
}

#[test]
fn ipv6_only_cluster_works_on_an_ipv6_only_machine_also_after_a_restore() {
    alone(|machine| {
        add_ipv6();
        sh("ip -4 address flush dev uplink");
        let mut first = up(machine, IPV6_ONLY);
        machine.knarr("backup @cluster.knarr @data").success();
        first.end(Signal::TERM);
        std::fs::remove_dir_all(machine.path("data")).unwrap();
        machine.knarr("restore @cluster.knarr @data").success();

        let _up = up(machine, IPV6_ONLY);
        assert_eq!(machine.value("node/node-1", ".status.addresses[0].address"), ADDRESS);
        assert_pod_reaches_the_api(machine, "fd43::1");
        assert_ingress_addresses(machine, &[ADDRESS]);
    });
}

#[test]
fn dual_stack_cluster_works_with_ipv6_first() {
    alone(|machine| {
        add_ipv6();
        let _up = up(machine, IPV6_FIRST);
        assert_api_has_both_families(machine);
        assert_pod_reaches_the_api(machine, "fd43::1");
        assert_ingress_addresses(machine, &["198.51.100.10", ADDRESS]);
    });
}

#[test]
fn dual_stack_cluster_works_with_ipv4_first() {
    alone(|machine| {
        add_ipv6();
        sh("echo 1 >/proc/sys/net/ipv6/bindv6only");
        up(machine, IPV4_FIRST).end(Signal::TERM);
        sh("echo 0 >/proc/sys/net/ipv6/bindv6only");

        let _up = up(machine, IPV4_FIRST);
        assert_api_has_both_families(machine);
        assert_pod_reaches_the_api(machine, "10.43.0.1");
        assert_ingress_addresses(machine, &["198.51.100.10", ADDRESS]);
    });
}

#[test]
fn existing_cluster_is_warned_and_does_not_start_to_listen_on_ipv6() {
    alone(|machine| {
        add_ipv6();
        up(machine, &format!("{IPV6_ONLY} --advertise-address 198.51.100.10")).end(Signal::TERM);
        // As a release that did not listen on IPv6 has left it.
        std::fs::remove_file(machine.path("data/pki/listen-ipv6")).unwrap();

        let up = up(machine, &format!("{IPV6_FIRST} --forget all"));
        up.until_output("Pods cannot reach the API server", 1);
        up.until_output("10.43.0.0/16 has no effect", 1);
        up.until_output("changing the nodes' clusterCIDRs", 1);
        assert!(std::net::TcpStream::connect((ADDRESS, 6443)).is_err());
    });
}

#[test]
fn existing_cluster_on_an_ipv6_only_machine_is_warned() {
    alone(|machine| {
        add_ipv6();
        sh("ip -4 address flush dev uplink");
        up(machine, &format!("{IPV6_ONLY} --bind-address 127.0.0.1")).end(Signal::TERM);
        let up = up(machine, &format!("{IPV6_ONLY} --forget all"));
        up.until_output("Pods cannot reach the API server", 1);
    });
}
