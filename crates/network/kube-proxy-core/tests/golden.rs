//! Golden scripts: Services and EndpointSlices in, nftables changes out.
//!
//! Each line makes a change: `service NAME SPEC`, `slice NAME SERVICE REST`, `delete service NAME`,
//! `node NAME ZONE ADDRESS…` or `cidr RANGE…`. An empty line ends a step, and the result follows in
//! lines that begin with `=> `. `all` shows the whole table. Specs are one line of YAML; `ingress`
//! in a Service's spec moves to its status, and `annotations` to its metadata. `KNARR_BLESS=1`
//! rewrites the results.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use bytes::Bytes;
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::nft::{show_element, show_rule};
use knarr_kube_proxy_core::{Config, Delta, Key, NodeTopology, Nodes, Rules, Services};
use knarr_reconcile_core::Change;
use knarr_test_runner::{golden, test_path};

#[derive(Default)]
struct Fixture {
    services: Services,
    rules: Rules,
    /// A second instance that only receives the changes, without planning deltas.
    learned: Rules,
    changed: BTreeSet<Key>,
    output: String,
}

impl Fixture {
    fn new() -> Self {
        let rules = || Rules::new(Config::default());
        Self { rules: rules(), learned: rules(), ..Self::default() }
    }

    fn apply(&mut self, resource: knarr_api_core::Resource, object: &Value, gone: bool) {
        let bytes = Bytes::from(serde_json::to_vec(object).unwrap());
        let change = if gone { Change::Deleted(bytes, 1) } else { Change::Put(bytes, 1) };
        self.changed.extend(self.services.apply(resource, &change).unwrap());
    }

    fn line(&mut self, line: &str) {
        let mut words = line.splitn(3, ' ');
        let verb = words.next().unwrap();
        let name = words.next().unwrap_or_default();
        let rest = words.next();
        let rest = rest.unwrap_or_default();
        let (namespace, short) = name.split_once('/').unwrap_or(("a", name));
        let mut metadata = json!({"namespace": namespace, "name": short});

        match verb {
            "service" => {
                let mut spec: Value = serde_saphyr::from_str(rest).unwrap();
                let ingress = spec.as_object_mut().unwrap().remove("ingress");
                metadata["annotations"] = spec["annotations"].take();
                let status = json!({"loadBalancer": {"ingress": ingress}});
                let object = json!({"metadata": metadata, "spec": spec, "status": status});
                self.apply(Services::SERVICES, &object, false);
            }
            "slice" => {
                let (service, rest) = rest.split_once(' ').unwrap();
                let mut object: Value = serde_saphyr::from_str(rest).unwrap();
                object["metadata"] = metadata;
                object["metadata"]["labels"] = json!({"kubernetes.io/service-name": service});
                if object.get("ports").is_none() {
                    object["ports"] = json!([{"name": "", "port": 8080, "protocol": "TCP"}]);
                }
                self.apply(Services::SLICES, &object, false);
            }
            "delete" => {
                let service = name == "service";
                let resource = if service { Services::SERVICES } else { Services::SLICES };
                let object = json!({"metadata": {"namespace": "a", "name": rest}});
                self.apply(resource, &object, true);
            }
            "node" => self.node(name, rest),
            "cidr" => {
                let ranges = line.split(' ').skip(1).map(|range| range.parse().unwrap());
                let config = Config { cluster_cidrs: ranges.collect(), ..Config::default() };
                self.rules = Rules::new(config.clone());
                self.learned = Rules::new(config);
            }
            "all" => {
                let everything = self.rules.everything();
                self.publish(&everything);
            }
            other => panic!("no verb {other}"),
        }
    }

    fn node(&mut self, name: &str, rest: &str) {
        let mut words = rest.split(' ');
        let zone = words.next().unwrap().replace('-', "");
        let addresses: BTreeSet<_> = words.map(|word| word.parse().unwrap()).collect();
        let place = NodeTopology { node: name.to_owned(), zone };
        let nodes = Nodes {
            topology: place,
            cluster_addresses: addresses.clone(),
            local_addresses: addresses,
            kubelet_ports: [10_250].into(),
        };
        self.learned.learn(Some(nodes.clone()), &self.services, &BTreeSet::new());
        let delta = self.rules.set_nodes(nodes, &self.services);
        self.publish(&delta);
    }

    fn publish(&mut self, delta: &Delta) {
        for element in &delta.remove {
            writeln!(self.output, "=> - {}", show_element(element)).unwrap();
        }

        for chain in &delta.chains {
            let hook = chain.base.map_or(String::new(), |(purpose, hook, priority)| {
                format!(" ({} {} {priority})", purpose.name(), hook.row().1)
            });
            writeln!(self.output, "=> + chain {}{hook}", chain.name).unwrap();
            for rule in &chain.rules {
                writeln!(self.output, "=>     {}", show_rule(rule)).unwrap();
            }
        }

        for element in &delta.add {
            writeln!(self.output, "=> + {}", show_element(element)).unwrap();
        }
    }

    fn step(&mut self) -> String {
        let changed = std::mem::take(&mut self.changed);
        let delta = self.rules.plan(&self.services, &changed);
        self.learned.learn(None, &self.services, &changed);
        assert_eq!(self.learned.everything(), self.rules.everything());
        self.publish(&delta);
        if self.output.is_empty() {
            self.output.push_str("=> nothing\n");
        }
        std::mem::take(&mut self.output)
    }
}

fn run(script: &str) -> String {
    let mut world = Fixture::new();
    let mut out = String::new();

    for step in script.trim_end().split("\n\n") {
        let lines: Vec<&str> = step.lines().filter(|line| !line.starts_with("=> ")).collect();
        for line in lines {
            writeln!(out, "{line}").unwrap();
            if !line.starts_with('#') {
                world.line(line);
            }
        }
        out.push_str(&world.step());
        out.push('\n');
    }
    out.trim_end().to_owned() + "\n"
}

#[test]
fn service_rules_match_golden_scripts() {
    golden::check_scripts(&test_path!("scripts"), run);
}
