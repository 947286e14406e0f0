//! Golden scripts: what the API says in, who announces which address out.
//!
//! A line changes something (`node NAME STATUS`, `pool NAME SPEC`, `service NAME SPEC`, `ready
//! SERVICE NODE…` for its endpoints, `gone KIND NAME`, `heard NODE`, `left NODE`, `wait
//! MILLISECONDS`, `cut NODE` for one that cannot reach the API until `back NODE`); an empty line
//! ends a step, and its answer are the lines that open with `=> `. Specs are YAML in one line;
//! `router NAME SPEC` is a BGPPeer, and `annotations` in its spec or a pool's go to the metadata;
//! `ingress` in a Service's spec goes to its status. `KNARR_BLESS=1` rewrites the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;

use bytes::Bytes;
use knarr_api_core::Resource;
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::Services;
use knarr_lb_speaker_core::{
    Cluster, Contact, Duties, Health, Heartbeat, Peers, Report, Standing, Time,
};
use knarr_network_api_core::bgp_peer::BGP_PEERS;
use knarr_network_api_core::ip_pool::IP_POOLS;
use knarr_pod_routes_core::{LINKS, NodeTable};
use knarr_reconcile_core::Change;
use knarr_test_runner::{golden, test_path};

const HEALTHY: Report = Report { health: Health::Healthy, last_change: 0, networks: Vec::new() };

/// The cluster as each of its nodes sees it.
#[derive(Default)]
pub struct Fixture {
    pub views: BTreeMap<String, Cluster>,
    /// The nodes that are cut off from the API.
    cut: BTreeSet<String>,
    history: Vec<(Resource, Change)>,
    peers: Peers,
    now: Time,
}

impl Fixture {
    fn apply(&mut self, resource: Resource, object: &Value, gone: bool) {
        let bytes = Bytes::from(serde_json::to_vec(object).unwrap());
        let revision = self.history.len() as u64 + 1;
        let change =
            if gone { Change::Deleted(bytes, revision) } else { Change::Put(bytes, revision) };
        for (name, view) in &mut self.views {
            if !self.cut.contains(name) {
                view.apply(resource, &change).unwrap();
            }
        }
        self.history.push((resource, change));
    }

    /// Adds a node, whose view starts with all past events.
    fn join(&mut self, name: &str) {
        let history = &self.history;
        self.views.entry(name.to_owned()).or_insert_with(|| {
            let mut view = Cluster::new(name);
            for (resource, change) in history {
                view.apply(*resource, change).unwrap();
            }
            view
        });
    }

    pub fn line(&mut self, line: &str) {
        let mut words = line.splitn(3, ' ');
        let verb = words.next().unwrap();
        let name = words.next().unwrap_or_default();
        let rest = words.next().unwrap_or_default();
        let yaml = |text: &str| -> Value { serde_saphyr::from_str(text).unwrap() };

        match verb {
            "node" => {
                self.join(name);
                self.apply(NodeTable::NODES, &node(name, &yaml(rest)), false);
            }
            "pool" | "router" => {
                let spec = yaml(rest);
                let metadata = json!({"name": name, "annotations": spec["annotations"]});
                let object = json!({"metadata": metadata, "spec": spec});
                self.apply(if verb == "pool" { IP_POOLS } else { BGP_PEERS }, &object, false);
            }
            "service" => {
                let mut spec = yaml(rest);
                spec["type"] = "LoadBalancer".into();
                spec["clusterIPs"] = json!(["10.43.0.9"]);
                let ingress = spec.as_object_mut().unwrap().remove("ingress").unwrap();
                let ingress = ingress.as_array().unwrap().iter().map(|ip| json!({"ip": ip}));
                let status = json!({"loadBalancer": {"ingress": ingress.collect::<Value>()}});
                let metadata = json!({"namespace": "a", "name": name});
                let object = json!({"metadata": metadata, "spec": spec, "status": status});
                self.apply(Services::SERVICES, &object, false);
            }
            "ready" => {
                let nodes = rest.split(' ').filter(|word| !word.is_empty());
                let endpoints = nodes.map(|node| {
                    json!({"addresses": ["10.42.0.9"], "nodeName": node,
                        "conditions": {"ready": true}})
                });
                let labels = json!({"kubernetes.io/service-name": name});
                let metadata = json!({"namespace": "a", "name": name, "labels": labels});
                let object = json!({"metadata": metadata, "addressType": "IPv4",
                    "ports": [{"port": 80}], "endpoints": endpoints.collect::<Value>()});
                self.apply(Services::SLICES, &object, false);
            }
            "gone" => {
                let (resource, namespace) = match name {
                    "node" => (NodeTable::NODES, ""),
                    "pool" => (IP_POOLS, ""),
                    _ => (Services::SERVICES, "a"),
                };
                let object = json!({"metadata": {"namespace": namespace, "name": rest}});
                self.apply(resource, &object, true);
            }
            "heard" | "left" => {
                let peer = self.views.values().next().unwrap().peer(name).unwrap();
                let heartbeat =
                    if verb == "left" { Heartbeat::Leaving } else { Heartbeat::Report(HEALTHY) };
                self.peers.receive_heartbeat(peer.address, heartbeat, self.now);
            }
            "cut" => drop(self.cut.insert(name.to_owned())),
            "back" => {
                self.cut.remove(name);
                self.views.remove(name);
                self.join(name);
            }
            "wait" => self.now += Time::from_millis(name.parse().unwrap()),
            other => panic!("no verb {other}"),
        }
    }

    /// The announcements of all nodes, each from its own view.
    fn answer(&self) -> String {
        let mut by_arp = BTreeMap::<IpAddr, BTreeSet<&str>>::new();
        let mut by_bgp = BTreeMap::<IpAddr, BTreeSet<&str>>::new();
        for (name, view) in &self.views {
            for (address, standing) in
                Duties::of(view, &self.peers, &HEALTHY, Contact::Confirmed, self.now).addresses
            {
                if !matches!(standing, Standing::Fallback { asks_first: true, .. }) {
                    by_arp.entry(address).or_default().insert(name);
                }
            }
            for prefix in view.routes().into_keys() {
                by_bgp.entry(prefix.network()).or_default().insert(name);
            }
        }

        let mut out = String::new();
        let any = self.views.values().next();
        for (address, candidates) in any.iter().flat_map(|view| view.layer2()) {
            let now = by_arp.get(&address).into_iter().flatten().copied().collect::<Vec<_>>();
            match candidates {
                [] => writeln!(out, "=> {address}: nobody"),
                _ => writeln!(out, "=> {address}: {} of {}", now.join("+"), candidates.join(", ")),
            }
            .unwrap();
        }

        for (address, names) in by_bgp {
            let names: Vec<&str> = names.into_iter().collect();
            writeln!(out, "=> {address}: routes to {}", names.join(", ")).unwrap();
        }

        for (name, view) in &self.views {
            for (router, peer) in view.routers() {
                for pods in view.pod_routes(peer).keys() {
                    writeln!(out, "=> {pods}: {name} tells {router}").unwrap();
                }
            }
        }
        if out.is_empty() { "=> nothing\n".into() } else { out }
    }
}

fn node(name: &str, node: &Value) -> Value {
    let ready = if node["ready"] == false { "False" } else { "True" };
    let status = json!({
        "conditions": [{"type": "Ready", "status": ready}],
        "addresses": [{"type": "InternalIP", "address": node["address"]}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}});
    let labels = node.get("labels").cloned().unwrap_or(json!({}));
    let mut metadata = json!({"name": name, "labels": labels});
    if let Some(links) = node.get("links") {
        metadata["annotations"] = json!({LINKS: links});
    }
    let spec = json!({"podCIDRs": node.get("pods").unwrap_or(&json!([]))});
    json!({"metadata": metadata, "spec": spec, "status": status})
}

fn run(script: &str) -> String {
    let mut world = Fixture::default();
    let mut out = String::new();
    for step in script.trim_end().split("\n\n") {
        for line in step.lines().filter(|line| !line.starts_with("=> ")) {
            writeln!(out, "{line}").unwrap();
            if !line.starts_with('#') {
                world.line(line);
            }
        }
        writeln!(out, "{}", world.answer()).unwrap();
    }
    out.trim_end().to_owned() + "\n"
}

#[test]
fn announcer_sends_heartbeats_to_a_not_ready_successor() {
    let mut world = Fixture::default();
    let script = "node n1 {address: 192.0.2.1}
        node n2 {address: 192.0.2.2}
        pool lan {addresses: [192.0.2.0/24]}
        service mail {ingress: [192.0.2.12]}
        cut n1
        node n1 {address: 192.0.2.1, ready: false}";
    script.lines().for_each(|line| world.line(line.trim()));
    let duties =
        Duties::of(&world.views["n2"], &world.peers, &HEALTHY, Contact::Confirmed, world.now);
    assert_eq!(duties.addresses.len(), 1);
    let successors: Vec<IpAddr> = duties.successors.iter().map(|peer| peer.address).collect();
    assert_eq!(successors, ["192.0.2.1".parse::<IpAddr>().unwrap()]);
}

#[test]
fn speaker_decisions_match_golden_scripts() {
    golden::check_scripts(&test_path!("scripts"), run);
}
