//! Golden scripts: a cluster in YAML, then questions about it, each with what is answered.
//!
//! The objects end at a line of `===`. A question is a line `why KIND/NAME`, `denied MESSAGE`,
//! `connection FROM TO:PORT`, `trace FROM TO:PORT` or `store KEY…`; the answer is the lines that
//! open with `=> `. `KNARR_BLESS=1` rewrites the answers.
//!
//! After `tenant`, the question comes from a user who may read only the namespace `default`,
//! without its Secrets. After `large`, the cluster has too many objects to list them all. A Pod's
//! log is its annotation `log`, and its facts are its field `facts`; if that is `false`, its node
//! reports none. The field `before` of an object is its past version. `survey` takes the arguments
//! of `why` for several objects, and `json` prints the JSON output of `why`. `named` also takes a
//! bare name, a host or a URL. After `ahead`, the client's clock is two minutes ahead.
//!
//! After `past`, the question is about revision 9, and `edits FROM TO` lists the edits on a trace.
//! An object with the field `deleted` exists only under `/at/`, and its field `edits` is its
//! timeline. With `unreadable`, its list fails with that message, and so does reading a Secret. A
//! Node's `usage` is its metrics.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::json::{items, text};
use knarr_api_core::{Catalog, LabelSelector};
use knarr_diagnosis_core::DiagnosisError;
use knarr_diagnosis_core::{
    Answer, Explanation, FACTS, LOG, LOOKUP, Limits, Projection, Selection, Snapshot, Target,
    connection, denied, edits_on_trace, store_keys, trace, why, why_named,
};
use knarr_gostd_core::percent;
use knarr_json_core::{Value, json};
use knarr_network_api_core::cluster_network_policy::{ClusterNetworkPolicy, Peer, SLICES_IN};
use knarr_network_api_core::network_policy::{NetworkPolicy, PEERS, PodPeers};
use knarr_test_runner::{golden, test_path};

const NOW: &str = "2027-01-01T00:00:00Z";

/// An API server of these objects, by path.
#[derive(Clone)]
pub(crate) struct Server {
    objects: BTreeMap<String, Value>,
    /// Also has the deleted objects.
    history: BTreeMap<String, Value>,
    is_past: bool,
    is_tenant: bool,
    is_large: bool,
    now: Timestamp,
}

impl Server {
    pub(crate) fn new(objects: &str) -> Self {
        let documents = objects.split("\n---\n").filter(|text| !text.trim().is_empty());
        let objects = documents.map(|text| serde_saphyr::from_str::<Value>(text).unwrap());
        let mut objects: Vec<Value> = objects.collect();
        objects.extend(peers(&objects));

        let history: BTreeMap<_, _> = objects.into_iter().map(|it| (path(&it), it)).collect();
        let mut objects = history.clone();
        objects.retain(|_, it| it["deleted"].is_null());
        let now = NOW.parse().unwrap();
        Self { objects, history, is_past: false, is_tenant: false, is_large: false, now }
    }

    /// The same objects, some seconds later.
    pub(crate) fn after(&self, seconds: i64) -> Self {
        Self { now: self.now + SignedDuration::from_secs(seconds), ..self.clone() }
    }

    fn answer(&self, path: &str) -> Answer {
        let (projection, path) = Projection::of(path);
        match self.whole_answer(path) {
            Answer::Found(tree) => {
                Answer::Found(projection.decode(tree.to_string().as_bytes()).unwrap())
            }
            other => other,
        }
    }

    fn whole_answer(&self, path: &str) -> Answer {
        if let Some(pod) = path.strip_prefix(FACTS).and_then(|it| it.strip_suffix("/facts")) {
            return match self.objects[pod].get("facts") {
                Some(Value::Bool(false)) => Answer::Absent,
                facts => Answer::Found(facts.cloned().unwrap_or(json!({}))),
            };
        }
        if let Some((_, name)) = path.split_once("/metrics.k8s.io/v1beta1/nodes/") {
            let node = self.objects.get(&format!("/api/v1/nodes/{name}"));
            return node.cloned().map_or(Answer::Absent, Answer::Found);
        }
        if let Some(answer) = self.history_answer(path) {
            return answer;
        }

        let route = percent::decode(path.split('?').next().unwrap());
        assert!(!route.contains("/pods/p/proxy/") && !path.contains(' '), "requested {path}");
        if let Some(document) = self.discovery(path) {
            return Answer::Found(document);
        }
        if self.is_tenant && (!path.contains("/namespaces/default/") || path.contains("/secrets")) {
            return Answer::Refused(DiagnosisError::Forbidden(format!("{path} is forbidden")));
        }

        if let Some(object) = self.objects.get(path) {
            return match object["unreadable"].as_str().filter(|_| object["kind"] == "Secret") {
                Some(message) => Answer::Refused(DiagnosisError::Request(message.into())),
                None => Answer::Found(object.clone()),
            };
        }
        if let Some(name) = path.strip_prefix(LOOKUP) {
            let addresses = if name == "example.com" { json!(["192.0.2.80"]) } else { json!([]) };
            return Answer::Found(addresses);
        }
        if let Some((pod, query)) = path.strip_prefix(LOG).and_then(|it| it.split_once("/log?")) {
            let log = text(&self.objects[pod], "/metadata/annotations/log");
            return Answer::Found(log_since(log, query).into());
        }

        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let segments: Vec<&str> = path.trim_start_matches('/').split('/').collect();
        let prefix_length = usize::from(segments[0] == "apis") + 2;
        let (namespace, wanted) = match *segments.get(prefix_length..).unwrap_or_default() {
            ["nodes" | "pods" | "services" | "endpointslices"] if self.is_large => {
                return Answer::Refused(DiagnosisError::Request(format!("{path} is too long")));
            }
            [plural] => ("", plural),
            ["namespaces", namespace, plural] => (namespace, plural),
            _ => return Answer::Absent,
        };

        let fits = |(path, object): &(&String, &Value)| {
            path.rsplit('/').nth(1) == Some(wanted)
                && (namespace.is_empty() || object["metadata"]["namespace"] == namespace)
                && matches(object, query)
        };
        let items: Vec<_> = self.objects.iter().filter(fits).map(|(_, object)| object).collect();
        match items.iter().find_map(|it| it["unreadable"].as_str()) {
            Some(message) => Answer::Refused(DiagnosisError::Request(message.into())),
            None => Answer::Found(json!({"items": items})),
        }
    }

    fn history_answer(&self, path: &str) -> Option<Answer> {
        if let Some(query) = path.strip_prefix("/history/timeline?") {
            return Some(Answer::Found(json!({"entries": self.edits(query), "warnings": []})));
        }

        let (prefix, rest) = path.split_once("/at/")?;
        let path = &rest[rest.find('/')?..];
        if let Some(object) = self.history.get(path) {
            return Some(object.get("before").cloned().map_or(Answer::Absent, Answer::Found));
        }
        let past = Self { objects: self.history.clone(), ..self.clone() };
        Some(past.whole_answer(&format!("{prefix}{path}")))
    }

    fn edits(&self, query: &str) -> Vec<Value> {
        let mut entries = Vec::new();
        for object in self.history.values() {
            let name = text(object, "/metadata/name");
            let is_selected = query.starts_with(&format!("resource={}", plural(object)))
                && (query.contains(&format!("&name={name}&")) || query.contains("&name=&"));

            for mut entry in items(object, "/edits").filter(|_| is_selected).cloned() {
                entry["object"] = json!({"apiVersion": object["apiVersion"], "kind": object["kind"],
                    "plural": plural(object), "name": name,
                    "namespace": text(object, "/metadata/namespace")});
                entries.push(entry);
            }
        }
        entries
    }

    /// Discovery documents for the custom objects.
    fn discovery(&self, path: &str) -> Option<Value> {
        let custom = self.objects.values().filter(|it| {
            let version = text(it, "/apiVersion");
            version.starts_with("example.com/") || version.starts_with("gateway.")
        });
        if path == "/version" {
            let has_rule = self.objects.values().any(|it| it["kind"] == "DeviceTaintRule");
            return Some(json!({"minor": if has_rule { "37" } else { "36" }}));
        }
        if path == "/apis" {
            let groups = custom.map(|it| json!({"versions": [{"groupVersion": it["apiVersion"]}]}));
            return Some(json!({"groups": groups.collect::<Vec<_>>()}));
        }

        let in_version =
            custom.filter(|it| path.strip_prefix("/apis/") == it["apiVersion"].as_str());
        let resources = in_version.map(|it| {
            let short = text(it, "/kind")[..3].to_lowercase();
            let namespaced = it["metadata"]["namespace"].is_string();
            json!({"name": plural(it), "kind": it["kind"], "shortNames": [short],
                "verbs": ["list", "watch"], "namespaced": namespaced})
        });
        let resources: Vec<Value> = resources.collect();
        (!resources.is_empty()).then(|| json!({"resources": resources}))
    }

    /// Repeats a diagnosis, fetching the missing paths, until it is complete.
    pub(crate) fn ask<T>(&self, question: impl Fn(&Snapshot) -> T) -> T {
        let known = Snapshot::new(self.now);
        let mut known = if self.is_past { known.at_moment("9") } else { known.with_nodes() };
        loop {
            let answer = question(&known);
            let missing = known.take_missing();
            if missing.is_empty() {
                return answer;
            }
            missing.into_iter().for_each(|path| known.insert(path.clone(), self.answer(&path)));
        }
    }

    fn store(&self, arguments: &str) -> String {
        let (keys, namespace) = arguments.split_once(" -n ").unwrap_or((arguments, ""));
        let words: Vec<String> = keys.split(' ').map(str::to_owned).collect();
        let definitions =
            || self.objects.values().filter(|it| it["kind"] == "CustomResourceDefinition");
        let namespace = Some(namespace).filter(|it| !it.is_empty());
        let keys = store_keys(&words, namespace, || definitions().cloned().collect()).into_iter();
        let lines = keys.map(|it| it.key + it.unknown_kind.map_or("\n", |_| " (unknown kind)\n"));
        lines.collect()
    }

    fn survey(&self, arguments: &str) -> String {
        let (arguments, selector) = arguments.split_once(" -l ").unwrap_or((arguments, ""));
        let words = arguments.split(' ').filter(|it| !it.starts_with('-')).map(str::to_owned);
        let words: Vec<String> = words.collect();
        let namespace = if arguments.contains("-A") { "" } else { "default" };
        let selection = Selection { words: &words, namespace, selector, manifests: &[] };
        let survey = self.ask(|known| selection.survey(Limits { listed: 50, explained: 9 }, known));
        survey.map_or_else(|error| error.to_string(), |survey| survey.to_string())
    }

    pub(crate) fn reply(&self, question: &str) -> String {
        let (verb, rest) = question.split_once(' ').unwrap();
        match verb {
            "tenant" => Self { is_tenant: true, ..self.clone() }.reply(rest),
            "large" => Self { is_large: true, ..self.clone() }.reply(rest),
            "ahead" => self.after(120).reply(rest),
            "past" => Self { is_past: true, ..self.clone() }.reply(rest),
            "edits" => {
                let (from, to) = rest.split_once(' ').unwrap_or((rest, ""));
                let path = self.ask(|snapshot| trace(from, to, "default", snapshot)).unwrap();
                self.ask(|snapshot| edits_on_trace(&path, "1", snapshot)).to_string()
            }
            "store" => self.store(rest),
            "survey" => self.survey(rest),
            "denied" => {
                let finding = self.ask(|snapshot| denied(rest, snapshot));
                finding.map_or("not known".into(), |finding| finding.to_string())
            }
            "connection" => self.ask(|snapshot| {
                let words: Vec<String> = rest.split(' ').map(str::to_owned).collect();
                let result = connection(&words, "default", snapshot);
                result.map_or_else(|error| error.to_string(), |finding| finding.to_string())
            }),
            "trace" => self.ask(|snapshot| {
                let (from, to) = rest.split_once(' ').unwrap_or((rest, ""));
                trace(from, to, "default", snapshot)
                    .map_or_else(|error| error.to_string(), |trace| trace.to_string())
            }),
            _ => self.ask(|snapshot| {
                let (rest, namespace) = rest.split_once(" -n ").unwrap_or((rest, "default"));
                let words: Vec<String> = rest.split(' ').map(str::to_owned).collect();
                if verb == "named" {
                    return match why_named(&words, namespace, snapshot) {
                        Ok(Some(it)) => Explanation::of(&it.finding).to_string(),
                        Ok(None) => "several objects".into(),
                        Err(error) => error.to_string(),
                    };
                }
                match Target::parse(&words, namespace, snapshot) {
                    Err(error) => error.to_string(),
                    Ok(target) if verb == "json" => why(&target, snapshot).map_or_else(
                        |error| error.to_string(),
                        |finding| finding.to_json().to_string(),
                    ),
                    Ok(target) => why(&target, snapshot).map_or_else(
                        |error| error.to_string(),
                        |it| Explanation::of(&it).to_string(),
                    ),
                }
            }),
        }
    }
}

/// A log without the dated lines before the `sinceSeconds` of a query, by the node's clock.
fn log_since(log: &str, query: &str) -> String {
    let Some(seconds) = query.split('&').find_map(|it| it.strip_prefix("sinceSeconds=")) else {
        return log.to_owned();
    };

    let start =
        NOW.parse::<Timestamp>().unwrap() - SignedDuration::from_secs(seconds.parse().unwrap());
    let time = |line: &str| line.split_once(' ')?.0.parse::<Timestamp>().ok();
    log.split_inclusive('\n').filter(|line| time(line).is_none_or(|it| it >= start)).collect()
}

/// The peer slices that the network policy controllers would publish.
fn peers(objects: &[Value]) -> Vec<Value> {
    let of_kind = |kind: &'static str| objects.iter().filter(move |it| it["kind"] == kind);
    let slice = |object: &Value, policy_namespace: &Value, peers: &PodPeers| {
        let is_selected = |it: &&Value| {
            let namespace = &it["metadata"]["namespace"];
            let namespace_object =
                of_kind("Namespace").find(|it| it["metadata"]["name"] == *namespace);
            let labels = namespace_object.map_or(&Value::Null, |it| &it["metadata"]["labels"]);
            let namespace_selector = peers.namespaces.as_ref();
            namespace_selector
                .map_or(namespace == policy_namespace, |selector| selector.matches(labels))
                && peers.pods.matches(&it["metadata"]["labels"])
        };

        let dns = of_kind("Service").filter(|it| it["metadata"]["name"] == "kube-dns");
        let selected = of_kind("Pod").chain(dns).filter(is_selected);
        let addresses = selected.map(|it| match it["kind"] == "Pod" {
            true => json!({"addresses": [it["status"]["podIP"]]}),
            false => json!({"addresses": it["spec"]["clusterIPs"]}),
        });

        let name = format!("{}-{}", object["metadata"]["name"].as_str().unwrap(), peers.id);
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"namespace": policy_namespace, "name": name, "labels": {PEERS: peers.id}},
            "endpoints": addresses.collect::<Vec<_>>()})
    };

    let mut slices = Vec::new();
    for object in of_kind("NetworkPolicy") {
        let policy: NetworkPolicy = knarr_json_core::from_value(object.clone()).unwrap();
        let policy_namespace = &object["metadata"]["namespace"];
        slices.extend(policy.pod_peers().map(|peers| slice(object, policy_namespace, peers)));
    }

    for object in of_kind("ClusterNetworkPolicy") {
        let policy: ClusterNetworkPolicy = knarr_json_core::from_value(object.clone()).unwrap();
        for (_, peer) in policy.peers() {
            let Peer::Pods(peers) = peer else { panic!("only Pods are known here") };
            slices.push(slice(object, &SLICES_IN.into(), peers));
        }
    }
    slices
}

/// Whether an object matches the selector of a query.
fn matches(object: &Value, query: &str) -> bool {
    query.split('&').filter_map(|it| it.split_once('=')).all(|(name, value)| {
        let selector = percent::decode(value);
        match (name, selector.split_once('=')) {
            ("labelSelector", _) => {
                LabelSelector::parse(&selector).unwrap().matches(&object["metadata"]["labels"])
            }
            (_, Some(("spec.unschedulable", _))) => object["spec"]["unschedulable"] == true,
            (_, Some((field, value))) => {
                text(object, &format!("/{}", field.replace('.', "/"))) == value
            }
            _ => name == "limit",
        }
    })
}

fn plural(object: &Value) -> String {
    static CATALOG: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);
    let name = text(object, "/kind");
    match CATALOG.kind(text(object, "/apiVersion"), name) {
        Some(kind) => kind.plural.clone(),
        None => format!("{}s", name.to_lowercase()).replace("cys", "cies").replace("sss", "sses"),
    }
}

fn path(object: &Value) -> String {
    let text = |at: &str| text(object, at);
    let api_version = text("/apiVersion");
    let plural = plural(object);
    let root = if api_version.contains('/') { "apis" } else { "api" };
    let name = knarr_api_core::encoded(text("/metadata/name"));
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
fn diagnoses_match_golden_scripts() {
    golden::check_scripts(&test_path!("scripts"), run);
}
