//! Compares the gateway with the recorded answers of Debian's nginx.
//!
//! `differential/compare.py` runs the backends and the clients. Never edit a record: fix the
//! gateway, or add its answer and the reason to `accepted.txt`.

use std::fs;
use std::io::{BufRead, BufReader, Write, read_to_string};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use knarr_gateway::Config;
use knarr_gateway_core::Kind;
use knarr_json_core::{Value, json};

use crate::world::{CAPACITY, Gateway, free_port};

/// The seed of the recorded messages.
const SEED: u64 = 0;

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/differential").join(name)
}

fn record(suite: &str) -> PathBuf {
    path(&format!("records/{suite}.txt"))
}

fn script(proxy: &str, suite: &str, seed: u64) -> Command {
    let mut command = Command::new("/usr/bin/python3");
    command.arg("-B").arg(path("compare.py")).args([proxy, suite, &seed.to_string()]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
    command
}

/// Adds an Ingress and a Service for one of the script's hosts.
fn add_host(gateway: &Gateway, host: &Value) {
    let name = host["name"].as_str().unwrap();
    gateway.service(name, &[host["endpoint"].as_str().unwrap().parse().unwrap()]);

    let backend = json!({"service": {"name": name, "port": {"number": 80}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    let rules = json!([{"host": name, "http": {"paths": paths}}]);
    let ingress = json!({"metadata": {"annotations": host["annotations"]},
        "spec": {"ingressClassName": "nginx", "rules": rules}});
    gateway.apply_object(Kind::Ingress, name, ingress);
}

fn gateway_answers(suite: &str, seed: u64) -> String {
    let mut child = script("knarr", suite, seed).spawn().unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap());
    let hosts = (&mut output).lines().next().unwrap().unwrap();

    let http_port = free_port();
    let https_port = free_port();
    let config = Config { http_port, https_port, ..Config::default() };
    let gateway = Gateway::with(config, CAPACITY);
    gateway.put(Kind::IngressClass, "nginx", "{controller: knarr.io/gateway}");
    for host in serde_json::from_str::<Vec<Value>>(&hosts).unwrap() {
        add_host(&gateway, &host);
    }

    writeln!(child.stdin.take().unwrap(), "{http_port} {https_port}").unwrap();
    let answers = read_to_string(output).unwrap();
    assert!(child.wait().unwrap().success(), "{answers}");
    answers
}

fn compare(suite: &str, seed: u64, nginx: &str) {
    let accepted = fs::read_to_string(path("accepted.txt")).unwrap();
    let answers = gateway_answers(suite, seed);
    assert_eq!(answers.lines().count(), nginx.lines().count(), "{answers}");

    let mut differences = String::new();
    for (ours, theirs) in answers.lines().zip(nginx.lines()) {
        let name = theirs.split_inclusive(" => ").next().unwrap();
        let expected = accepted.lines().find(|line| line.starts_with(name)).unwrap_or(theirs);
        if ours != expected {
            differences += &format!("\nexpected {expected}\n     got {ours}");
        }
    }
    assert!(differences.is_empty(), "{differences}");
}

fn compare_with_record(suite: &str) {
    compare(suite, SEED, &fs::read_to_string(record(suite)).unwrap());
}

#[test]
fn messages_are_forwarded_as_by_nginx() {
    compare_with_record("messages");
}

#[test]
fn grpc_websockets_and_vanishing_peers_behave_as_with_nginx() {
    compare_with_record("peers");
}

mod long {
    use knarr_test_runner::{golden, seeds};

    use super::*;

    fn nginx_answers(suite: &str, seed: u64) -> String {
        let output = script("nginx", suite, seed).output().unwrap();
        assert!(output.status.success());
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn nginx_records_are_current() {
        for suite in ["messages", "peers", "timeouts"] {
            golden::check(&record(suite), &nginx_answers(suite, SEED));
        }
    }

    #[test]
    fn messages_of_other_seeds_are_forwarded_as_by_a_live_nginx() {
        seeds::for_each(10, |seed| compare("messages", seed, &nginx_answers("messages", seed)));
    }

    #[test]
    fn silent_peers_time_out_as_with_nginx() {
        compare_with_record("timeouts");
    }
}
