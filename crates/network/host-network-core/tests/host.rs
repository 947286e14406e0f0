//! Decisions about the host: table drift, link repairs, and rules in its firewall.

use std::collections::BTreeMap;
use std::net::IpAddr;

use knarr_host_network_core::drift::{TableSummary, VerifiedGeneration};
use knarr_host_network_core::host_firewall::{FilterChain, Presence, parse_iptables_chain};
use knarr_host_network_core::links::{LinkSpec, LinkState, link_mtu, local_mac};
use knarr_kube_proxy_core::{HostPorts, host_ports};

#[test]
fn gap_in_ruleset_generations_requires_verification() {
    let mut verified = VerifiedGeneration::at(7);
    [7, 8, 9].into_iter().for_each(|generation| verified.advance(generation));
    assert!(verified.covers(9));
    [11, 12].into_iter().for_each(|generation| verified.advance(generation));
    assert!(!verified.covers(12));
}

#[test]
fn incremental_table_summary_equals_the_full_summary() {
    let port = |port: u16| {
        host_ports(&format!(
            r#"[{{"hostPort":{port},"containerPort":80,"protocol":"tcp","hostIP":""}}]"#
        ))
    };

    let mut ports = HostPorts::default();
    let mut changed = TableSummary::default();
    changed.apply(&ports.everything("kn0"));
    let empty = changed.clone();

    changed.apply(&ports.add("a", &port(1), &[[10, 0, 0, 1].into()]));
    changed.apply(&ports.add("b", &port(2), &[[10, 0, 0, 2].into()]));
    changed.apply(&ports.remove("a"));

    let mut whole = TableSummary::default();
    whole.apply(&ports.everything("kn0"));
    assert_eq!(changed, whole);
    assert_ne!(changed, empty);
}

#[test]
fn link_repair_changes_only_what_differs() {
    const LINK: &str = "knaaaa00000001";
    let pod = IpAddr::from([10, 42, 0, 2]);
    let peers = BTreeMap::from([(pod, [2; 6])]);
    let spec = LinkSpec { up: true, mac: Some([6; 6]), peers, ..LinkSpec::default() };
    let neighbours = spec.peers.clone();
    let good = LinkState { up: true, mac: spec.mac, neighbours, ..LinkState::default() };

    let changes = |state: &LinkState, route: &str| {
        format!("{:?}", spec.changes(LINK, state, &[(pod, route.to_owned())].into()))
    };
    assert_eq!(changes(&good, LINK), "[]");
    assert_eq!(changes(&good, "eth0"), "[Route(10.42.0.2)]");
    assert_eq!(changes(&good, "knbbbb00000001"), r#"[RouteConflict(10.42.0.2, "knbbbb00000001")]"#);
    assert_eq!(
        changes(&LinkState { mac: Some([8; 6]), ..good }, LINK),
        "[Mac([6, 6, 6, 6, 6, 6]), Neighbour(10.42.0.2, [2, 2, 2, 2, 2, 2])]"
    );
}

#[test]
fn new_links_get_a_usable_mac_and_mtu() {
    assert_eq!([local_mac([0xff; 6])[0], local_mac([0; 6])[0]], [0xfe, 2]);
    let [v4, v6]: [IpAddr; 2] = ["10.0.0.1", "fd00::1"].map(|ip| ip.parse().unwrap());
    assert_eq!(link_mtu([], &[v4]), 1500);
    assert_eq!(link_mtu([9000, 1400], &[v4]), 1400);
    assert_eq!([link_mtu([1200], &[v4]), link_mtu([1200], &[v4, v6])], [1200, 1280]);
}

#[test]
fn accept_rules_are_inserted_just_before_the_default_verdict() {
    let edits = |lines: &[&str], presence| {
        let (drops, rules) = parse_iptables_chain(&lines.join("\n"), "kn0");
        format!("{:?}", FilterChain::Forward.edits(&rules, drops, presence))
    };
    let add = |lines: &[&str]| edits(lines, Presence::Present);

    let drop = "-P FORWARD DROP";
    let docker = "-A FORWARD -j DOCKER-USER";
    let managed = ["-A FORWARD -i kn0+ -j ACCEPT", "-A FORWARD -o kn0+ -j ACCEPT"];
    let other = "-A FORWARD -i kn1+ -j ACCEPT";
    let reject = "-A FORWARD -j REJECT --reject-with x";

    assert_eq!(add(&["-P FORWARD ACCEPT", docker]), "[]");
    assert_eq!(add(&[drop, docker, other]), "[Insert(2, FromPods), Insert(2, ToPods)]");
    assert_eq!(add(&[drop, managed[0], docker, managed[1]]), "[Insert(3, Published)]");
    let published =
        "-A FORWARD -m conntrack --ctstate DNAT -m connmark --mark 0x2000/0x2000 -j ACCEPT";
    assert_eq!(add(&[drop, managed[0], published, managed[1]]), "[]");
    assert_eq!(add(&[managed[0], reject, managed[1]]), "[Delete(2), Insert(1, ToPods)]");
    let ufw = "-A FORWARD -j ufw6-after-logging-forward";
    assert_eq!(add(&[drop, managed[1], ufw]), "[Insert(1, FromPods)]");
    assert_eq!(
        edits(&[drop, managed[0], other, managed[1]], Presence::Absent),
        "[Delete(2), Delete(0)]"
    );
}
