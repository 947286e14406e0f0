//! Golden scripts: a cluster in YAML, then questions about it, each with what is answered.
//!
//! The objects end at a line of `===`. A question is a line `why KIND/NAME`, `denied MESSAGE`,
//! `connection FROM TO:PORT` or `trace FROM TO:PORT`; the answer are the lines that open with
//! `=> `. `KNARR_BLESS=1` rewrites the answers.

use std::collections::BTreeMap;

use knarr_api_core::cluster_network_policy::{ClusterNetworkPolicy, Peer, SLICES_IN};
use knarr_api_core::network_policy::{NetworkPolicy, PEERS, PodPeers};
use knarr_api_core::{Catalog, encoded};
use knarr_diagnosis_core::{Answer, LOOKUP, Snapshot, Target, connection, denied, trace, why};
use knarr_test_runner::{golden, test_path};
use serde_json::{Value, json};

/// An API server of these objects, by path.
struct Server(BTreeMap<String, Value>);

impl Server {
    fn new(objects: &str) -> Self {
        let documents = objects.split("\n---\n").filter(|text| !text.trim().is_empty());
        let objects = documents.map(|text| serde_saphyr::from_str::<Value>(text).unwrap());
        let mut objects: Vec<Value> = objects.collect();
        objects.extend(peers(&objects));
        Self(objects.into_iter().map(|object| (path(&object), object)).collect())
    }

    fn answer(&self, path: &str) -> Answer {
        if let Some(object) = self.0.get(path) {
            return Answer::Found(object.clone());
        }
        if let Some(name) = path.strip_prefix(LOOKUP) {
            let known = if name == "example.com" { json!(["192.0.2.80"]) } else { json!([]) };
            return Answer::Found(known);
        }
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let catalog = Catalog::builtin();
        let words: Vec<&str> = path.trim_start_matches('/').split('/').collect();
        let at = usize::from(words[0] == "apis") + 2;
        let (namespace, plural) = match words[at..] {
            [plural] => ("", plural),
            ["namespaces", namespace, plural] => (namespace, plural),
            _ => return Answer::Absent,
        };
        let (group, version) = if at == 3 { (words[1], words[2]) } else { ("", words[1]) };
        let kind = catalog.resource(group, version, plural);
        let kind = kind.map_or("ClusterNetworkPolicy", |kind| &*kind.kind);
        let at = |object: &Value| {
            let address = object["status"]["podIP"].as_str().unwrap_or("none");
            encoded(&format!("status.podIP={address}"))
        };
        let fits = |object: &&Value| {
            let uid = object["involvedObject"]["uid"].as_str().unwrap_or_default();
            let about = encoded(&format!("involvedObject.uid={uid}"));
            let namespaces = [&json!(namespace), &Value::Null];
            object["kind"] == kind
                && (namespace.is_empty() || namespaces.contains(&&object["metadata"]["namespace"]))
                && (query.is_empty() || query.ends_with(&about) || query.ends_with(&at(object)))
        };
        Answer::Found(json!({"items": self.0.values().filter(fits).collect::<Vec<_>>()}))
    }

    /// Asks until nothing is missing.
    fn ask<T>(&self, question: impl Fn(&Snapshot) -> T) -> T {
        let mut known = Snapshot::default();
        loop {
            let answer = question(&known);
            let missing = known.take_missing();
            if missing.is_empty() {
                return answer;
            }
            missing.into_iter().for_each(|path| known.insert(path.clone(), self.answer(&path)));
        }
    }

    fn reply(&self, question: &str) -> String {
        let (verb, rest) = question.split_once(' ').unwrap();
        match verb {
            "denied" => {
                let finding = self.ask(|known| denied(rest, known));
                finding.map_or("not known".into(), |finding| finding.to_string())
            }
            "connection" => self.ask(|known| {
                let words: Vec<String> = rest.split(' ').map(str::to_owned).collect();
                let told = connection(&words, "default", known);
                told.map_or_else(|why| why, |finding| finding.to_string())
            }),
            "trace" => self.ask(|known| {
                let (from, to) = rest.split_once(' ').unwrap();
                trace(from, to, "default", known).map_or_else(|why| why, |trace| trace.to_string())
            }),
            _ => self.ask(|known| {
                let words: Vec<String> = rest.split(' ').map(str::to_owned).collect();
                match Target::parse(&words, "default", known) {
                    Err(error) => error.to_string(),
                    Ok(target) => why(&target, known).map_or_else(|why| why, |f| f.to_string()),
                }
            }),
        }
    }
}

/// What the controllers of network policies tell the nodes: whom each peer means.
fn peers(objects: &[Value]) -> Vec<Value> {
    let of_kind = |kind: &'static str| objects.iter().filter(move |it| it["kind"] == kind);
    let slice = |object: &Value, own: &Value, peers: &PodPeers| {
        let is_meant = |it: &&Value| {
            let namespace = &it["metadata"]["namespace"];
            let found = of_kind("Namespace").find(|it| it["metadata"]["name"] == *namespace);
            let labels = found.map_or(&Value::Null, |it| &it["metadata"]["labels"]);
            let there = peers.namespaces.as_ref();
            there.map_or(namespace == own, |selector| selector.matches(labels))
                && peers.pods.matches(&it["metadata"]["labels"])
        };
        let dns = of_kind("Service").filter(|it| it["metadata"]["name"] == "kube-dns");
        let meant = of_kind("Pod").chain(dns).filter(is_meant);
        let addresses = meant.map(|it| match it["kind"] == "Pod" {
            true => json!({"addresses": [it["status"]["podIP"]]}),
            false => json!({"addresses": it["spec"]["clusterIPs"]}),
        });
        let name = format!("{}-{}", object["metadata"]["name"].as_str().unwrap(), peers.id);
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"namespace": own, "name": name, "labels": {PEERS: peers.id}},
            "endpoints": addresses.collect::<Vec<_>>()})
    };
    let mut slices = Vec::new();
    for object in of_kind("NetworkPolicy") {
        let policy: NetworkPolicy = serde_json::from_value(object.clone()).unwrap();
        let own = &object["metadata"]["namespace"];
        slices.extend(policy.pod_peers().map(|peers| slice(object, own, peers)));
    }
    for object in of_kind("ClusterNetworkPolicy") {
        let policy: ClusterNetworkPolicy = serde_json::from_value(object.clone()).unwrap();
        for (_, peer) in policy.peers() {
            let Peer::Pods(peers) = peer else { panic!("only Pods are known here") };
            slices.push(slice(object, &SLICES_IN.into(), peers));
        }
    }
    slices
}

fn path(object: &Value) -> String {
    let text = |at: &str| object.pointer(at).and_then(Value::as_str).unwrap_or_default();
    let catalog = Catalog::builtin();
    let api_version = text("/apiVersion");
    let plural = match catalog.kind(api_version, text("/kind")) {
        Some(kind) => kind.plural.clone(),
        None => format!("{}s", text("/kind").to_lowercase()),
    };
    let root = if api_version.contains('/') { "apis" } else { "api" };
    let name = encoded(text("/metadata/name"));
    match text("/metadata/namespace") {
        "" => format!("/{root}/{api_version}/{plural}/{name}"),
        namespace => format!("/{root}/{api_version}/namespaces/{namespace}/{plural}/{name}"),
    }
}

fn run(script: &str) -> String {
    let (objects, questions) = script.split_once("\n===\n").unwrap();
    let server = Server::new(objects);
    let mut out = format!("{objects}\n===\n");
    for question in questions.lines().filter(|line| !line.is_empty() && !line.starts_with("=>")) {
        out.push_str(&format!("{question}\n"));
        let reply = server.reply(question);
        reply.lines().for_each(|line| out.push_str(&format!("=> {line}\n")));
        out.push('\n');
    }
    out
}

#[test]
fn answers_are_as_written() {
    golden::check_scripts(&test_path!("scripts"), run);
}
