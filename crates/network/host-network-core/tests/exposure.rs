//! The reading of a host's firewall. `knarr-net` compares the verdicts with the kernel's.

use std::collections::BTreeSet;

use knarr_host_network_core::exposure::{
    Connection, Firewall, Port, Report, Ruleset, iptables, nftables, pod_ports, service_ports,
};
use knarr_kube_proxy_core::Family;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

const BANNED: &str = "create banned hash:net family inet
add banned 203.0.113.0/24 timeout 60
add banned 203.0.113.7 nomatch";

fn iptables(lines: &[&str]) -> Firewall {
    let sets = |name: &str| (name == "banned").then(|| BANNED.to_owned());
    Firewall::new(&[iptables::parse(&lines.join("\n"), Family::V4, "nft", "filter", &sets)])
}

/// The parts of ufw's chains that decide, with these rules of the user.
fn ufw(rules: &[&str]) -> Firewall {
    let rules = Vec::from_iter(rules.iter().map(|rule| format!("-A ufw-user-input {rule}")));
    let frame = ["-P INPUT DROP", "-N ufw-user-input", "-A INPUT -j ufw-user-input"];
    iptables(&Vec::from_iter(frame.into_iter().chain(rules.iter().map(String::as_str))))
}

fn port(text: &str) -> Port {
    Port::parse(text).unwrap()
}

/// The rule that blocks a client, and the command that admits it.
fn block(firewall: &Firewall, source: &str, to: &str) -> Option<(String, String)> {
    let (source, port) = (source.parse().ok(), port(to));
    let connection = Connection { link: "eth0", source, destination: [10, 0, 0, 1].into(), port };
    let block = firewall.block(&connection)?;
    Some((block.to_string(), block.allow_command(source, port).unwrap_or_default()))
}

fn is_open(firewall: &Firewall, source: &str, to: &str) -> bool {
    block(firewall, source, to).is_none()
}

#[test]
fn rules_for_forwarding_are_no_firewall() {
    assert!(iptables(&["-P INPUT ACCEPT", "-P FORWARD DROP", "-A FORWARD -j DROP"]).is_open());
}

#[test]
fn rules_against_unusual_packets_and_floods_spare_an_ordinary_client() {
    for condition in [
        "-p tcp -m tcp ! --tcp-flags FIN,SYN,RST,ACK SYN -m conntrack --ctstate NEW",
        "-p tcp -m tcp --tcp-flags FIN,SYN,RST,PSH,ACK,URG NONE",
        "-m conntrack --ctstate INVALID",
        "-m rt --rt-type 0",
        "-f",
        "-m addrtype ! --dst-type LOCAL",
        "-m mark --mark 0x8000/0x8000",
        "-p tcp -m tcp --sport 0:1023",
        "-m recent --update --seconds 30 --hitcount 6 --name DEFAULT --rsource",
        "-p tcp -m connlimit --connlimit-above 50 --connlimit-mask 32 --connlimit-saddr",
        "-p udp -m comment --comment \"not \\\" -j ACCEPT\"",
    ] {
        assert!(
            is_open(&iptables(&[&format!("-A INPUT {condition} -j DROP")]), "", "80/tcp"),
            "{condition}"
        );
    }
    assert!(is_open(
        &ufw(&["-m limit --limit 3/min -m comment --comment -j -j ACCEPT"]),
        "",
        "80/tcp"
    ));
}

#[test]
fn unknown_condition_never_opens_a_port() {
    let geo = "-p tcp -m tcp --dport 80 -m geoip --source-country DE";
    assert!(!is_open(&ufw(&[&format!("{geo} -j ACCEPT")]), "", "80/tcp"));

    let firewall = iptables(&[&format!("-A INPUT {geo} -j DROP")]);
    assert!(block(&firewall, "", "80/tcp").unwrap().0.ends_with("assumes to match"));
    assert!(is_open(&firewall, "", "443/tcp"));
    assert_eq!(firewall.guesses().count(), 1);

    let jump = format!("-A INPUT {geo} -j check");
    let firewall = iptables(&["-P INPUT DROP", "-N check", &jump, "-A check -j ACCEPT"]);
    assert!(!is_open(&firewall, "", "80/tcp"));
}

#[test]
fn ip_sets_are_read_and_a_missing_one_is_unknown() {
    let firewall = iptables(&["-A INPUT -m set --match-set banned src -j DROP"]);
    let verdicts =
        ["203.0.113.6", "203.0.113.7", "192.0.2.1"].map(|it| is_open(&firewall, it, "80/tcp"));
    assert_eq!(verdicts, [false, true, true]);

    let firewall = iptables(&["-A INPUT -m set --match-set other src -j DROP"]);
    assert!(!is_open(&firewall, "192.0.2.1", "80/tcp"));
}

#[test]
fn rules_that_expand_without_bound_close_the_ports() {
    // Each chain calls the next one twice.
    let chain = |n: u32| format!("-N c{n}\n-A c{n} -j c{0}\n-A c{n} -j c{0}", n + 1);
    let chains = Vec::from_iter((0..30).map(chain)).join("\n");

    let (rule, _) = block(&iptables(&[&chains, "-A INPUT -j c0"]), "", "80/tcp").unwrap();
    assert!(rule.contains("cannot read: they expand to more than"), "{rule}");
}

#[test]
fn upgrade_keeps_only_the_ports_that_no_rule_names() {
    let firewall = ufw(&[
        "-s 203.0.113.66/32 -j DROP",
        "-p tcp -m tcp --dport 5432 -j DROP",
        "-s 192.168.0.0/16 -p tcp -m tcp --dport 6379 -j ACCEPT",
    ]);
    let service = r#"{"spec": {"type": "LoadBalancer", "ports": [{"port": 80, "nodePort": 30080},
        {"port": 5432, "nodePort": 30432}, {"port": 6379}, {"port": 53, "protocol": "UDP"}]}}"#;
    let pod = r#"{"spec": {"containers": [{"ports": [{"hostPort": 81}, {"containerPort": 82}]}]}}"#;
    let in_use =
        [service_ports(service.as_bytes()).unwrap(), pod_ports(pod.as_bytes()).unwrap()].concat();

    let kept = firewall.ports_to_keep(&in_use);
    assert_eq!(kept, BTreeSet::from(["53/udp", "80/tcp", "81/tcp", "30080/tcp"].map(port)));
    assert_eq!(
        firewall.upgrade_warnings(&in_use)[2..4],
        [
            "the published port 81/tcp stays open until a rule names it, although it falls under \
             the default policy of chain INPUT of ufw; to allow it, run: ufw allow 81/tcp",
            "the published port 5432/tcp will be closed to other machines by the rule `-p tcp -m \
             tcp --dport 5432 -j DROP` in chain ufw-user-input of ufw; to allow it, run: ufw allow \
             5432/tcp"
        ]
    );

    let firewall = firewall.with_open_ports(&kept);
    assert!(is_open(&firewall, "192.0.2.1", "80/tcp"));
    assert!(!is_open(&firewall, "192.0.2.1", "80/udp"));
    assert!(!is_open(&firewall, "203.0.113.66", "80/tcp"));
}

#[test]
fn large_report_loses_its_banned_clients_first() {
    let ban = |n: u32| format!("-s 100.64.{}.{}/32 -j DROP", n / 250, n % 250);
    let bans = Vec::from_iter((0..2000).map(ban));
    let firewall = ufw(&Vec::from_iter(bans.iter().map(String::as_str)));

    let report = Report::parse(&Report { firewall, ..Report::default() }.annotation()).unwrap();
    assert!(report.is_truncated);
    assert_eq!(block(&report.firewall, "", "80/tcp").unwrap().1, "ufw allow 80/tcp");
}

#[test]
fn command_has_no_shell_syntax_from_a_nodes_report() {
    let json = r#"{"nftables": [{"table": {"family": "inet", "name": "a;$(b)"}},
        {"chain": {"name": "in put", "type": "filter", "hook": "input", "policy": "drop"}}]}"#;
    let firewall = Firewall::new(&nftables::parse(json, "").unwrap());

    let (_, command) = block(&firewall, "192.0.2.1", "53/udp").unwrap();
    assert_eq!(
        command,
        "nft insert rule inet a___b_ in_put ip saddr 192.0.2.1 udp dport 53 accept"
    );
}

const RULE: &str =
    r#"( (!|-s|-p|-i|-m|--dport|--tcp-flags|--comment|tcp|é|"|\\|[0-9:,./-]{1,9}|-j RETURN)){0,8}"#;

fn statement() -> impl Strategy<Value = String> {
    let keys = [
        "match", "vmap", "op", "left", "right", "key", "data", "set", "range", "prefix", "concat",
        "&", "payload", "field", "jump", "target", "drop",
    ];
    let leaves = [
        r#""==""#,
        r#""<""#,
        r#""dport""#,
        r#""flags""#,
        r#""@s""#,
        r#""in""#,
        "0",
        "70000",
        "null",
    ];
    prop::sample::select(leaves.to_vec()).prop_map(String::from).prop_recursive(
        5,
        40,
        3,
        move |inner| {
            let field = (prop::sample::select(keys.to_vec()), inner.clone())
                .prop_map(|(key, value)| format!("{key:?}: {value}"));
            prop_oneof![
                prop::collection::vec(inner, 0..3).prop_map(|it| format!("[{}]", it.join(","))),
                prop::collection::vec(field, 1..4).prop_map(|it| format!("{{{}}}", it.join(","))),
            ]
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn no_iptables_rule_opens_a_chain_that_only_drops(
        rule in RULE,
    ) {
        let firewall = iptables(&["-P INPUT DROP", &format!("-A INPUT{rule} -j DROP")]);
        prop_assert!(!is_open(&firewall, "192.0.2.1", "80/tcp"));
    }

    #[test]
    fn no_nftables_statement_opens_a_chain_that_only_drops(statement in statement()) {
        let json = format!(
            r#"{{"nftables": [{{"table": {{"family": "ip", "name": "t"}}}},
            {{"chain": {{"name": "in", "type": "filter", "hook": "input", "policy": "drop"}}}},
            {{"rule": {{"chain": "in", "handle": 1, "expr": [{statement}, {{"drop": null}}]}}}}]}}"#
        );
        let rulesets: Vec<Ruleset> = nftables::parse(&json, "").unwrap();
        prop_assert!(!is_open(&Firewall::new(&rulesets), "192.0.2.1", "80/tcp"));
    }
}

#[test]
fn bans_and_built_in_rules_do_not_end_a_kept_port() {
    let firewall = iptables(&[
        "-P INPUT DROP",
        "-N ufw-skip-to-policy-input",
        "-A INPUT -s 203.0.113.66/32 -p tcp -m multiport --dports 80,443 -j REJECT",
        "-A INPUT -i virbr0 -p udp -m udp --dport 53 -j ACCEPT",
        "-A INPUT -d 224.0.0.251/32 -p udp -m udp --dport 5353 -j ACCEPT",
        "-A INPUT -p tcp -m tcp --dport 445 -j ufw-skip-to-policy-input",
        "-A ufw-skip-to-policy-input -j DROP",
    ]);
    for name in ["80/tcp", "53/udp", "5353/udp", "445/tcp"] {
        assert!(!firewall.names(port(name)), "{name}");
    }
}

#[test]
fn any_number_of_bans_closes_nothing_else() {
    let ban =
        |n: u32| format!("-A INPUT -s 100.64.{}.{}/32 -p tcp --dport 22 -j DROP", n / 250, n % 250);
    let firewall = iptables(&[&Vec::from_iter((0..10_100).map(ban)).join("\n")]);

    assert!(is_open(&firewall, "", "80/tcp") && is_open(&firewall, "100.65.0.1", "22/tcp"));
    assert!(!is_open(&firewall, "100.64.40.1", "22/tcp"));
}

#[test]
fn port_that_both_sides_of_an_unknown_jump_accept_is_open() {
    let firewall = iptables(&[
        "-P INPUT DROP",
        "-N home",
        "-A INPUT -m mac --mac-source 02:00:00:00:00:01 -g home",
        "-A INPUT -p tcp -m multiport --dports 80,81 -j ACCEPT",
        "-A home -p tcp -m multiport --dports 80,82 -j ACCEPT",
        "-A home -j REJECT",
    ]);
    assert_eq!(
        ["80/tcp", "81/tcp", "82/tcp"].map(|it| is_open(&firewall, "", it)),
        [true, false, false]
    );
}

#[test]
fn port_for_ipsec_only_is_closed() {
    let firewall = iptables(&["-A INPUT -m policy --dir in --pol none -j DROP"]);
    assert!(!is_open(&firewall, "", "80/tcp") && firewall.guesses().next().is_none());
}
