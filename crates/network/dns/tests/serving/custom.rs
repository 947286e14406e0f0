//! `coredns-custom` and node names. `custom.txt` has CoreDNS's answers.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use knarr_dns_core::custom::Custom;
use knarr_dns_core::{Code, Query, Record, Reply, addresses_in, kind, renamed};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::Change;
use knarr_test_runner::wait::PATIENCE;
use knarr_test_runner::{golden, test_path};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::{Served, Upstream, code};

const SCRIPT: &str = include_str!("../custom.txt");
const KINDS: [(&str, u16); 6] = [
    ("A", kind::A),
    ("AAAA", kind::AAAA),
    ("MX", kind::MX),
    ("PTR", kind::PTR),
    ("SRV", kind::SRV),
    ("TXT", kind::TXT),
];

fn reply(query: &Query, address: Option<[u8; 4]>, limit: usize) -> Vec<u8> {
    let mut reply = Reply::new(query, address.map_or(Code::NxDomain, |_| Code::NoError), limit);
    if let Some(address) = address.filter(|_| query.kind == kind::A) {
        reply.answer(None, &Record::Address(address.into()), 60);
    }
    reply.finish()
}

/// The default upstream server, and the one that the script calls CORP.
async fn upstreams() -> [Upstream; 2] {
    let public = Upstream::answering(|query, limit| match query.name.as_str() {
        "www.example.com" => reply(query, Some([192, 0, 2, 1]), limit),
        "web.a.svc.cluster.local" => reply(query, Some([10, 43, 0, 5]), limit),
        _ => reply(query, None, limit),
    });
    [
        public.await,
        Upstream::answering(|query, limit| reply(query, Some([10, 9, 9, 9]), limit)).await,
    ]
}

/// The data of the script's ConfigMap.
fn keys(corp: SocketAddr) -> Value {
    let sections = SCRIPT.split("\n== ").skip(1).filter_map(|section| section.split_once('\n'));
    let keys = sections.map(|(key, text)| {
        let lines = text.lines().filter(|line| !line.starts_with(['?', '=']));
        (key, Vec::from_iter(lines).join("\n").replace("CORP", &corp.to_string()) + "\n")
    });
    keys.collect()
}

/// The script with a server's answers. Each query is repeated until the server has started.
async fn answers(server: SocketAddr) -> String {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut out = String::new();
    for (id, line) in (1_u16..).zip(SCRIPT.lines().filter(|line| !line.starts_with("= "))) {
        writeln!(out, "{line}").unwrap();
        let Some((name, kind)) = line.strip_prefix("? ").and_then(|it| it.split_once(' ')) else {
            continue;
        };

        let query = Query::new(id, name, KINDS.iter().find(|it| it.0 == kind).unwrap().1);
        let ask = async {
            let mut buffer = vec![0; 4096];
            // After some rewrites, CoreDNS responds with the new name in the question.
            while buffer[..2] != id.to_be_bytes() {
                socket.send_to(&query.bytes(), server).await.unwrap();
                // Short timeout: it only repeats the query.
                timeout(Duration::from_secs(1), socket.recv(&mut buffer)).await.ok();
            }
            buffer
        };
        writeln!(out, "= {}", describe(&query, &timeout(PATIENCE, ask).await.expect(line)))
            .unwrap();
    }
    out
}

/// The response code, and the addresses or else the data of the first record.
fn describe(query: &Query, reply: &[u8]) -> String {
    let code = ["NOERROR", "", "SERVFAIL", "NXDOMAIN", "", "REFUSED"][usize::from(code(reply))];
    if matches!(query.kind, kind::A | kind::AAAA) {
        return format!("{code} {:?}", addresses_in(reply));
    }
    // Without compression, the data follows the question and a record's 12 bytes. The last 11
    // bytes of both messages are their OPT record.
    let plain = renamed(query, reply, 4096);
    format!("{code} {}", plain[query.bytes().len() + 1..plain.len() - 11].escape_ascii())
}

async fn served(public: &Upstream, data: Value) -> Served {
    let dns = Served::with_stub("", vec![public.address.into()], knarr_pki::Trust::System).await;
    dns.known.write().unwrap().custom = Custom::new(&json!({"data": data}));
    dns
}

#[tokio::test]
async fn custom_answers_match_those_of_coredns() {
    let [public, corp] = upstreams().await;
    let dns = served(&public, keys(corp.address)).await;
    assert_eq!(dns.known.read().unwrap().custom.problems, [""; 0]);
    let found = answers(dns.address).await;
    let differences = SCRIPT.lines().zip(found.lines()).zip(1..).filter(|((a, b), _)| a != b);
    assert_eq!(Vec::from_iter(differences), []);
}

#[tokio::test]
async fn changed_forwarding_does_not_serve_the_old_servers_answers() {
    let [public, corp] = upstreams().await;
    let dns = served(&public, json!({})).await;
    assert_eq!(dns.addresses("www.example.com").await, ["192.0.2.1"]);
    let data = json!({"data": {"a.override": format!("forward . {}", corp.address)}});
    dns.known.write().unwrap().custom = Custom::new(&data);
    assert_eq!(dns.addresses("www.example.com").await, ["10.9.9.9"]);
    assert_eq!(dns.addresses("host.knarr.internal").await, ["192.0.2.99"]);
    assert_eq!(dns.addresses("web.a.svc.cluster.local").await, ["10.43.0.5"]);
}

#[tokio::test]
async fn alias_loops_end() {
    let [public, _] = upstreams().await;
    let text = "rewrite name www.example.com far.a.svc.cluster.local";
    let dns = served(&public, json!({"a.override": text})).await;
    assert_eq!(code(&dns.ask("www.example.com").await), Code::ServFail as u8);
}

#[tokio::test]
async fn node_names_resolve_but_hide_no_other_name() {
    let [public, _] = upstreams().await;
    let dns = served(&public, json!({})).await;

    for (name, expected) in [
        ("pi", "10.1.1.1"),
        ("pi.example.com", "10.1.1.1"),
        ("www.example.com", "192.0.2.1"),
        ("web.a.svc.cluster.local", "10.43.0.5"),
    ] {
        let node = json!({"metadata": {"name": name},
            "status": {"addresses": [{"type": "InternalIP", "address": "10.1.1.1"}]}});
        dns.known.write().unwrap().nodes.apply(&Change::Put(node.to_string().into(), 1)).unwrap();
        assert_eq!(dns.addresses(name).await, [expected], "{name}");
    }
}

/// Needs `scripts/fetch-upstream`.
mod long {
    use super::*;

    /// With `KNARR_BLESS=1`, it records the answers.
    #[tokio::test]
    async fn recorded_answers_are_those_of_coredns() {
        let [public, corp] = upstreams().await;
        let dir = tempfile::tempdir().unwrap();
        let mount = format!("{}/", dir.path().display());
        for (key, text) in keys(corp.address).as_object().unwrap() {
            let text = text.as_str().unwrap().replace(":53 ", " ");
            std::fs::write(dir.path().join(&**key), text.replace("/etc/coredns/custom/", &mount))
                .unwrap();
        }

        let corefile =
            format!(". {{\nimport *.override\nforward . {}\n}}\nimport *.server\n", public.address);
        std::fs::write(dir.path().join("Corefile"), corefile).unwrap();

        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let mut coredns = crate::serving::coredns();
        let coredns = coredns.arg(format!("-dns.port={}", address.port())).current_dir(dir.path());
        let mut coredns = coredns.spawn().expect("scripts/fetch-upstream installs CoreDNS");
        let found = tokio::spawn(answers(address)).await;
        coredns.kill().and_then(|()| coredns.wait()).unwrap();

        let found = found.unwrap();
        golden::check_script(&test_path!("custom.txt"), |_| found.clone());
    }
}
