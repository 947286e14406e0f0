//! Golden scripts: lines with `> ` are requests, and the lines below them the responses.
//! `KNARR_BLESS=1` rewrites the responses, with etcd's where etcd can give them.
//!
//! `> WHO PATH JSON` posts to `/v3/PATH` as each user of `a,b,-` (`-` has no token), with bytes
//! written as text. `> WHO PATH N JSON…` streams messages and reads N responses. `> raw PATH BODY`
//! sends the body unchanged and shows the whole response. `> login NAME PASSWORD` gets a token, and
//! `> forge NAME TOKEN` forges one. For knarr only: `> serve OPTION=…` starts over with these
//! settings, `> advance MS` advances the clock, `> restart` reopens the disk, and `> own-put KEY
//! lease=ID` writes directly to the store.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use knarr_etcd::EtcdConfig;
use knarr_json_core::Value;
use knarr_mvcc_core::{LeaseId, Op, Revision, Txn};
use knarr_store::sim::{SimClock, SimDisk};
use knarr_store::{Store, StoreConfig};
use knarr_test_runner::golden;

use super::etcd::Etcd;
use super::served::{Client, Served, quick};

/// The fields of type bytes.
const BYTES: &[&str] = &["key", "value", "range_end"];

#[tokio::test(flavor = "multi_thread")]
async fn responses_match_the_scripts_recorded_from_etcd() {
    for path in scripts("etcd") {
        play(&path, Played::own(), false).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn real_etcd_matches_the_recorded_scripts() {
    for path in scripts("etcd") {
        let etcd = Etcd::start().await;
        let address = etcd.endpoint().trim_start_matches("http://").parse().unwrap();
        play(&path, Played::at(address), true).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn knarr_specific_responses_match_golden_scripts() {
    for path in scripts("own") {
        play(&path, Played::own(), true).await;
    }
}

fn scripts(kind: &str) -> Vec<PathBuf> {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/server/golden").join(kind);
    let mut paths: Vec<_> = dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(!paths.is_empty(), "no scripts in {}", dir.display());
    paths
}

async fn play(path: &PathBuf, mut played: Played, is_reference: bool) {
    let text = std::fs::read_to_string(path).unwrap();
    let mut out = String::new();
    for line in text.lines() {
        if let Some(command) = line.strip_prefix("> ") {
            let answer = tokio::time::timeout(Duration::from_secs(60), played.run(command)).await;
            let answer = answer.unwrap_or_else(|_| panic!("{}: {line}: no answer", path.display()));
            writeln!(out, "{line}\n{answer}").unwrap();
        } else if line.is_empty() || line.starts_with('#') {
            writeln!(out, "{line}").unwrap();
        }
    }

    if is_reference && golden::is_blessing() {
        return std::fs::write(path, out).unwrap();
    }
    let differing = text.lines().zip(out.lines()).find(|(wanted, is)| wanted != is);
    assert!(text == out, "{}: {differing:?} in\n{out}", path.display());
}

/// The server that a script runs against.
struct Played {
    address: SocketAddr,
    tokens: HashMap<String, String>,
    knarr: Option<KnarrServer>,
}

struct KnarrServer {
    disk: SimDisk,
    clock: Arc<SimClock>,
    store: Store,
    served: Option<Served>,
    server: EtcdConfig,
    config: StoreConfig,
}

impl KnarrServer {
    fn open(disk: SimDisk, server: EtcdConfig, config: StoreConfig) -> Self {
        let clock = Arc::<SimClock>::default();
        let store = Store::open(Arc::new(disk.clone()), clock.clone(), config.clone()).unwrap();
        Self { disk, clock, store, served: None, server, config }
    }
}

impl KnarrServer {
    /// Writes a key with a lease directly to the store.
    async fn write(&self, what: &str) -> String {
        let (key, lease) = what.split_once(" lease=").unwrap();
        let lease = LeaseId(lease.parse().unwrap());
        self.store.lease_grant(lease, 600).await.unwrap();
        self.store.txn(put(key, lease)).await.unwrap();
        "written".to_owned()
    }
}

fn put(key: &str, lease: LeaseId) -> Txn {
    Txn {
        success: vec![Op::Put { key: key.to_owned().into(), value: "x".into(), lease }],
        ..Txn::default()
    }
}

impl Played {
    fn at(address: SocketAddr) -> Self {
        Self { address, tokens: HashMap::new(), knarr: None }
    }

    fn own() -> Self {
        let server = KnarrServer::open(SimDisk::default(), quick(), StoreConfig::default());
        Self { knarr: Some(server), ..Self::at(([127, 0, 0, 1], 0).into()) }
    }

    async fn run(&mut self, line: &str) -> String {
        let (who, rest) = line.split_once(' ').unwrap_or((line, ""));
        match who {
            "login" => return self.log_in(rest).await,
            "forge" => {
                let (name, token) = rest.split_once(' ').unwrap();
                self.tokens.insert(name.to_owned(), token.to_owned());
                return "forged".to_owned();
            }
            "serve" => return self.serve(rest),
            "restart" => return self.restart().await,
            "own-put" => return self.knarr.as_ref().unwrap().write(rest).await,
            "advance" => {
                let server = self.knarr.as_ref().unwrap();
                server.clock.advance(rest.parse().unwrap());
                server.store.wake();
                // Work that is due now runs before this request is answered.
                server.store.compact(Revision(0)).await.unwrap_err();
                return "advanced".to_owned();
            }
            _ => {}
        }

        let (path, body) = rest.split_once(' ').unwrap_or((rest, ""));
        if who == "raw" {
            let mut answer = self.client("-").await.post(path, body.to_owned()).await.unwrap();
            let text = answer.rest().await;
            return format!("{} {}", answer.code, without_ids(text.trim_end()));
        }

        let (count, body) = match body.split_once(' ') {
            Some((count, body)) if count.parse::<usize>().is_ok() => (count.parse().unwrap(), body),
            _ => (0, body),
        };
        let mut messages = String::new();
        for message in serde_json::Deserializer::from_str(body).into_iter::<Value>() {
            let mut message = message.unwrap_or_else(|error| panic!("{line}: {error}"));
            each_bytes(&mut message, path, &|text| BASE64_STANDARD.encode(text));
            messages += &message.to_string();
        }

        let mut answers = Vec::new();
        for user in who.split(',') {
            let answer = self.ask(user, path, &messages, count).await;
            answers.push(if who.contains(',') { format!("{user}: {answer}") } else { answer });
        }
        answers.join("\n")
    }

    async fn ask(&mut self, who: &str, path: &str, body: &str, count: usize) -> String {
        let client = self.client(who).await;
        let mut answer = match client.post(path, body.to_owned()).await {
            Ok(answer) => answer,
            Err(error) => panic!("{who} {path} {body}: {error}"),
        };

        if count == 0 {
            return show(answer.code, &answer.rest().await);
        }
        let mut lines = Vec::new();
        while lines.len() < count
            && let Some(line) = answer.line().await
        {
            lines.push(show(answer.code, &line));
        }
        lines.join("\n")
    }

    async fn client(&mut self, who: &str) -> Client {
        if let Some(server) = &mut self.knarr {
            if server.served.is_none() {
                server.served = Some(Served::new(&server.store, server.server.clone(), None).await);
            }
            self.address = server.served.as_ref().unwrap().address;
        }
        let token = (who != "-").then(|| self.tokens[who].clone());
        Client { address: self.address, tls: None, token }
    }

    async fn log_in(&mut self, rest: &str) -> String {
        let (name, password) = rest.split_once(' ').unwrap();
        let body = knarr_json_core::json!({ "name": name, "password": password });
        let (code, answer) = self.client("-").await.ask("auth/authenticate", &body).await;
        match answer["token"].as_str() {
            None => show(code, &answer.to_string()),
            Some(token) => {
                self.tokens.insert(name.to_owned(), token.to_owned());
                "ok".to_owned()
            }
        }
    }

    fn serve(&mut self, options: &str) -> String {
        let mut server = quick();
        let mut config = StoreConfig::default();

        for option in options.split_whitespace() {
            let (name, value) = option.split_once('=').unwrap();
            let number = || value.parse::<usize>().unwrap();
            match name {
                "protected" => server.protected = Some(value.to_owned().into()),
                "max-txn-ops" => server.max_txn_ops = number(),
                "max-request-bytes" => server.max_request_bytes = number(),
                "memory" => config.memory_bytes = number(),
                "command" => config.command_bytes = number(),
                other => panic!("unknown option {other}"),
            }
        }

        self.knarr = Some(KnarrServer::open(SimDisk::default(), server, config));
        "served".to_owned()
    }

    async fn restart(&mut self) -> String {
        let KnarrServer { disk, store, served, server, config, .. } = self.knarr.take().unwrap();
        drop(served);
        store.close().await;
        self.knarr = Some(KnarrServer::open(disk, server, config));
        "restarted".to_owned()
    }
}

/// Formats a response with its revision.
fn show(code: u16, text: &str) -> String {
    let Ok(answer) = serde_json::from_str::<Value>(text) else {
        return format!("{code} {}", text.trim_end());
    };

    let is_stream = answer.get("result").is_some() || answer["error"].is_object();
    let mut answer = match is_stream {
        false => answer,
        true => answer.get("result").or(answer.get("error")).unwrap().clone(),
    };
    if let Some(message) = answer["message"].as_str() {
        return format!("refused: {} {message}", answer["code"]);
    }

    let revision = answer["header"]["revision"].as_str().unwrap_or("0").to_owned();
    strip(&mut answer);
    if let Some(Value::String(reason)) = answer.get_mut("cancel_reason") {
        // etcd 3.4 adds a prefix.
        *reason = reason.rsplit(" desc = ").next().unwrap().into();
    }
    each_bytes(&mut answer, "", &|text| {
        String::from_utf8_lossy(&BASE64_STANDARD.decode(text).unwrap()).into_owned()
    });
    format!("@{revision} {answer}")
}

/// Removes the fields that vary between runs.
fn strip(answer: &mut Value) {
    match answer {
        Value::Object(fields) => {
            fields.remove("header");
            fields.values_mut().for_each(strip);
        }
        Value::Array(values) => values.iter_mut().for_each(strip),
        _ => {}
    }
}

/// Converts every field of type bytes.
fn each_bytes(value: &mut Value, path: &str, convert: &impl Fn(&str) -> String) {
    let is_queue = path.starts_with("lock/") || path.starts_with("election/");
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                match value {
                    Value::String(text)
                        if BYTES.contains(&name.as_str()) || is_queue && name == "name" =>
                    {
                        *text = convert(text).into();
                    }
                    value => each_bytes(value, path, convert),
                }
            }
        }
        Value::Array(values) => {
            values.iter_mut().for_each(|value| each_bytes(value, path, convert))
        }
        _ => {}
    }
}

/// Removes the cluster and member IDs, which are random.
fn without_ids(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(at) = ["\"cluster_id\":\"", "\"member_id\":\"", "\"raft_term\":\""]
        .iter()
        .filter_map(|name| rest.find(name).map(|at| at + name.len()))
        .min()
    {
        let end = at + rest[at..].find('"').unwrap();
        out.push_str(&rest[..at]);
        out.push('N');
        rest = &rest[end..];
    }
    out + rest
}
