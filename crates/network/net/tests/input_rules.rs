//! Compares the verdicts that knarr reads from a firewall with those of the kernel.
//!
//! All of 127.0.0.0/8 is local, so one namespace has many clients that pass the input hook.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::process::{Command, Stdio};
use std::time::Duration;

use knarr_host_network_core::exposure::{Connection, Port};
use knarr_kube_proxy_core::Protocol;
use knarr_net::InputRules;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

const SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 1);
const CLIENTS: [[u8; 4]; 4] = [[127, 1, 0, 1], [127, 1, 0, 2], [127, 1, 1, 1], [127, 2, 0, 1]];
const PORTS: [u16; 4] = [80, 81, 82, 90];
/// Every ruleset accepts this port first. Its datagram follows the others.
const LAST_PORT: u16 = 9;
const CHAINS: usize = 4;

/// The same condition for `iptables` and for `nft`.
const CONDITIONS: [(&str, &str); 14] = [
    ("-s 127.1.0.1", "ip saddr 127.1.0.1"),
    ("-s 127.1.0.0/24", "ip saddr 127.1.0.0/24"),
    ("! -s 127.1.0.0/16", "ip saddr != 127.1.0.0/16"),
    ("-m iprange --src-range 127.1.0.2-127.1.1.1", "ip saddr 127.1.0.2-127.1.1.1"),
    ("-p udp --dport 80", "udp dport 80"),
    ("-p udp ! --dport 81:82", "udp dport != 81-82"),
    ("-p udp -m multiport --dports 80,82:90", "udp dport { 80, 82-90 }"),
    ("-p udp --dport 82:", "udp dport >= 82"),
    ("-p tcp --dport 80", "tcp dport 80"),
    ("! -p tcp -s 127.1.0.0/16", "meta l4proto != tcp ip saddr 127.1.0.0/16"),
    ("-i l+ -p udp --dport 81", "iifname \"l*\" udp dport 81"),
    ("! -i lo", "iifname != \"lo\""),
    ("! -d 127.0.0.1", "ip daddr != 127.0.0.1"),
    ("-m conntrack --ctstate NEW", "ct state new"),
];

fn feed(program: &str, args: &[&str], input: &str) {
    let mut child = Command::new(program).args(args).stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "{program} refused:\n{input}");
}

fn in_own_namespace(test: impl FnOnce() + Send) {
    let run = || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("this needs root");
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        test();
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap());
}

/// The clients and ports whose datagrams arrive.
fn admitted_by_the_kernel() -> BTreeSet<(IpAddr, u16)> {
    let servers = PORTS.map(|port| UdpSocket::bind((SERVER, port)).unwrap());
    for client in CLIENTS {
        let socket = UdpSocket::bind(SocketAddr::from((client, 0))).unwrap();
        PORTS.iter().for_each(|port| drop(socket.send_to(b"x", (SERVER, *port))));
    }
    let last = UdpSocket::bind((SERVER, LAST_PORT)).unwrap();
    last.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    last.send_to(b"x", (SERVER, LAST_PORT)).unwrap();
    last.recv(&mut [0; 1]).unwrap();

    let mut admitted = BTreeSet::new();
    for (server, port) in servers.iter().zip(PORTS) {
        server.set_nonblocking(true).unwrap();
        while let Ok((_, client)) = server.recv_from(&mut [0; 1]) {
            admitted.insert((client.ip(), port));
        }
    }
    admitted
}

/// Returns how many connections are admitted.
#[track_caller]
fn compare(rules: &str) -> usize {
    let read = InputRules::default().read().unwrap();
    let (firewall, failures) = (read.firewall(), read.failures);
    assert!(failures.is_empty() && firewall.guesses().next().is_none(), "{failures:?}\n{rules}");

    let is_admitted = |&(client, number): &(IpAddr, u16)| {
        let port = Port { number, protocol: Protocol::Udp };
        let connection =
            Connection { link: "lo", source: Some(client), destination: SERVER.into(), port };
        firewall.block(&connection).is_none()
    };
    let all = CLIENTS.into_iter().flat_map(|client| PORTS.map(|port| (client.into(), port)));
    let predicted = BTreeSet::from_iter(all.filter(is_admitted));

    assert_eq!(predicted, admitted_by_the_kernel(), "\n{rules}");
    predicted.len()
}

/// A ruleset for `iptables-restore`, and the same for `nft`.
fn ruleset() -> impl Strategy<Value = (String, String)> {
    let verdicts = ["accept", "drop", "return", "jump", "jump", "goto"];
    let rule = (0..CHAINS, select(&CONDITIONS[..]), select(verdicts.to_vec()), 1..CHAINS);

    (prop::collection::vec(rule, 4..24), select(vec!["accept", "drop"])).prop_map(
        |(rules, policy)| {
            let name = |chain| if chain == 0 { "INPUT".to_owned() } else { format!("c{chain}") };
            let mut iptables = format!("*filter\n:INPUT {} [0:0]\n", policy.to_uppercase());
            let mut nft = format!(
                "flush ruleset; add table inet own
             add chain inet own INPUT {{ type filter hook input priority 0; policy {policy}; }}
             add rule inet own INPUT udp dport {LAST_PORT} accept\n"
            );
            for chain in 1..CHAINS {
                iptables += &format!(":c{chain} - [0:0]\n");
                nft += &format!("add chain inet own c{chain}\n");
            }
            iptables += &format!("-A INPUT -p udp --dport {LAST_PORT} -j ACCEPT\n");

            for (chain, (for_iptables, for_nft), verdict, distance) in rules {
                let (target, verdict) = match (verdict, chain + distance) {
                    ("jump" | "goto", CHAINS..) => continue,
                    ("jump" | "goto", to) => {
                        (format!("-{} c{to}", &verdict[..1]), format!("{verdict} c{to}"))
                    }
                    _ => (format!("-j {}", verdict.to_uppercase()), verdict.to_owned()),
                };
                iptables += &format!("-A {} {for_iptables} {target}\n", name(chain));
                nft += &format!("add rule inet own {} {for_nft} {verdict}\n", name(chain));
            }
            (iptables + "COMMIT\n", nft)
        },
    )
}

fn compare_random_rulesets(load: impl Fn(&(String, String)) -> &str + Sync) {
    in_own_namespace(|| {
        let mut runner = TestRunner::deterministic();
        let counts =
            (0..60).map(|_| compare(load(&ruleset().new_tree(&mut runner).unwrap().current())));
        assert!(BTreeSet::from_iter(counts).len() > 5, "the rulesets are too alike");
    });
}

#[test]
fn verdicts_of_iptables_match_the_kernel() {
    for program in ["iptables-nft-restore", "iptables-legacy-restore"] {
        compare_random_rulesets(|(rules, _)| {
            feed(program, &["-w"], rules);
            rules
        });
    }
}

#[test]
fn verdicts_of_nftables_match_the_kernel() {
    compare_random_rulesets(|(_, rules)| {
        feed("nft", &["-f", "-"], rules);
        rules
    });
}

#[test]
fn sets_and_maps_of_nftables_match_the_kernel() {
    in_own_namespace(|| {
        for rule in [
            "ip saddr @banned drop; udp dport 80 accept",
            "ip saddr != @banned accept",
            "tcp flags & (fin | syn | rst | psh | ack | urg) == 0 drop; udp dport 80 accept",
            "tcp flags & (fin | syn) < fin drop; ct state & established == 0 udp dport 81 accept",
            "udp dport 80 meta ipsec missing drop; accept",
            "ip saddr . udp dport { 127.1.0.1 . 80, 127.2.0.1 . 90 } accept",
            "udp dport vmap { 80 : accept, 81 : drop, 82 : jump other }",
            "meta l4proto . th dport vmap @services",
            "ct state vmap { established : accept, invalid : drop, new : goto other }",
            "iif lo meta nfproto ipv4 fib daddr type local udp dport < 82 \
             limit rate 1000/second burst 100 packets accept",
            "limit rate over 1000/second burst 100 packets drop; ip6 saddr != ::1 drop; \
             meta mark & 1 == 1 drop; udp dport 81 counter accept",
            "tcp flags & (fin | syn | rst | ack) != syn drop; \
             icmp type != echo-request drop; th dport 90 accept",
        ] {
            let rules = format!(
                "flush ruleset
                table inet own {{
                    set banned {{ type ipv4_addr; flags interval, timeout
                        elements = {{ 127.1.0.0/24 timeout 1h }}; }}
                    map services {{ type inet_proto . inet_service : verdict
                        elements = {{ udp . 81 : accept, tcp . 80 : accept }}; }}
                    chain other {{ ip saddr 127.2.0.1 accept; }}
                    chain input {{
                        type filter hook input priority 0; policy drop
                        udp dport {LAST_PORT} accept; {rule}
                    }}
                }}\n"
            );
            feed("nft", &["-f", "-"], &rules);
            assert!(compare(&rules) > 0, "{rule}");
        }
    });
}

#[test]
fn table_that_neither_program_lists_in_full_closes_the_ports() {
    in_own_namespace(|| {
        feed("iptables-nft-restore", &[], "*filter\n-A INPUT -j REJECT\nCOMMIT\n");
        feed(
            "nft",
            &["-f", "-"],
            "insert rule ip filter INPUT udp dport { 80, 81 } ct count 9 accept\n",
        );

        let read = InputRules::default().read().unwrap();
        assert!(read.failures[0].contains("mixes"), "{:?}", read.failures);
        assert!(!read.firewall().is_open());
    });
}
