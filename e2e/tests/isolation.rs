//! Each example in `examples/isolation` isolates what it claims to. All nodes but one exist only as
//! objects, which is enough to test scheduling.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use knarr_e2e::{Machine, Outcome, UP, alone};

/// Name, region, zone, rack and, where it has one, pool.
const NODES: [(&str, &str, &str, &str, &str); 6] = [
    ("n1", "north", "north-a", "r1", ""),
    ("n2", "north", "north-a", "r1", ""),
    ("n3", "north", "north-b", "r2", ""),
    ("s1", "south", "south-a", "r3", ""),
    ("db1", "south", "south-a", "r3", "database"),
    ("db2", "south", "south-a", "r3", "database"),
];

fn node((name, region, zone, rack, pool): (&str, &str, &str, &str, &str)) -> String {
    let (label, spec) = match pool {
        "" => (String::new(), "{}".to_owned()),
        pool => (
            format!("example.com/pool: {pool}, "),
            format!("{{taints: [{{key: example.com/pool, value: {pool}, effect: NoSchedule}}]}}"),
        ),
    };

    format!(
        "apiVersion: v1
kind: Node
metadata:
  name: {name}
  labels: {{{label}topology.kubernetes.io/region: {region}, topology.kubernetes.io/zone: {zone},
    topology.example.com/rack: {rack}, kubernetes.io/hostname: {name}}}
spec: {spec}
status:
  allocatable: {{cpu: '2', memory: 4Gi, pods: '100'}}
  conditions: [{{type: Ready, status: 'True'}}]
"
    )
}

fn example(name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("examples/isolation");
    fs::read_to_string(folder.join(format!("{name}.yaml"))).unwrap()
}

/// Applies an example and gives the nodes of an application's Pods, once all have one.
fn places(machine: &Machine, name: &str, app: &str) -> Vec<String> {
    machine.apply(&example(name));
    let deployment = format!("deployment/{app}");
    let replicas = machine.value(&deployment, ".spec.replicas");
    machine.wait(&deployment, &format!("jsonpath={{.status.replicas}}={replicas}"));
    let pods = format!("pod --selector=app={app}");
    machine.kubectl(&format!("wait {pods} --for=condition=PodScheduled --timeout=60s"));
    machine.values(&format!("pods --selector=app={app}"), ".items[*].spec.nodeName")
}

#[test]
fn isolation_examples_separate_workloads_at_every_level() {
    alone(|machine| {
        // The fake Nodes send no heartbeats; the long grace period keeps them Ready.
        let up = machine.start(&format!("{UP} --node-monitor-grace-period 10m"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("busybox");
        machine.apply(&NODES.map(node).join("---\n"));

        let by_node =
            |field: fn(&(&str, &str, &str, &str, &str)) -> String| -> BTreeMap<String, String> {
                NODES.iter().map(|node| (node.0.to_owned(), field(node))).collect()
            };
        let zones = by_node(|node| node.2.to_owned());
        let racks = by_node(|node| node.3.to_owned());
        for node in NODES {
            machine.wait(&format!("node/{}", node.0), "condition=Ready");
        }

        let regional = places(machine, "region", "regional");
        assert!(
            regional.iter().all(|node| node.starts_with('n') && node.len() == 2),
            "{regional:?}"
        );
        let zonal: BTreeSet<_> =
            places(machine, "zone", "zonal").iter().map(|node| zones.get(node).cloned()).collect();
        assert!(zonal.len() >= 3, "{zonal:?}");
        let racked: BTreeSet<_> =
            places(machine, "rack", "racked").iter().map(|node| racks[node].clone()).collect();
        assert_eq!(racked.len(), 2);

        let pooled = places(machine, "pool", "pooled");
        assert!(pooled.iter().all(|node| node.starts_with("db")), "{pooled:?}");
        let single = places(machine, "machine", "single");
        assert_eq!(single.iter().collect::<BTreeSet<_>>().len(), 3);

        check_team_isolation(machine);
        // The checkout service has the highest priority.
        places(machine, "service", "checkout");
        let priorities = machine.values("pods --selector=app=checkout", ".items[*].spec.priority");
        assert_eq!(priorities, ["100000"; 3]);
        machine.wait("pdb/checkout", "jsonpath={.status.desiredHealthy}=2");

        machine.apply(
            &example("container")
                .replace(
                    "image: busybox:1",
                    "image: busybox:1\n    \
            imagePullPolicy: Never",
                )
                .replace("  hostUsers", "  nodeName: node-1\n  hostUsers"),
        );
        machine.wait("pod/confined", "condition=Ready");

        let probe = "id -u; grep CapEff /proc/self/status; touch /x || true";
        let mut line = machine.kubectl_command("exec confined -- sh -c");
        let output = Outcome::of(line.arg(format!("({probe}) 2>&1"))).success();
        assert!(output.starts_with("1000\nCapEff:\t0000000000000000\n"), "{output}");
        assert!(output.contains("Read-only file system"), "{output}");
        machine.kubectl("delete pods --all --now --wait=false");
        machine.kubectl("delete pod confined --ignore-not-found");
    });
}

/// Checks a team's quota, RBAC and Pod security. Network isolation has its own tests.
fn check_team_isolation(machine: &Machine) {
    machine.apply(&example("product-line"));
    let as_team = "--as=ann --as-group=shop-team";
    let run = "--image=busybox:1 --restart=Never";
    machine.kubectl(&format!("run cart -n shop {as_team} {run}"));
    let refused = machine.try_kubectl(&format!("run cart {as_team} {run}")).failure();
    assert!(refused.contains("cannot create resource \"pods\""), "{refused}");

    let privileged = format!("run root -n shop {as_team} {run} --privileged");
    let refused = machine.try_kubectl(&privileged).failure();
    assert!(refused.contains("violates PodSecurity \"baseline:latest\""), "{refused}");

    let large = "{\"spec\":{\"containers\":[{\"name\":\"big\",\"image\":\"busybox:1\",\
                 \"resources\":{\"requests\":{\"cpu\":\"3\"}}}]}}";
    let refused =
        machine.try_kubectl(&format!("run big -n shop {as_team} {run} --overrides={large}"));
    let refused = refused.failure();
    assert!(refused.contains("exceeded quota: budget, requested: requests.cpu=3"), "{refused}");

    let policy = machine.values("networkpolicies -n shop", ".items[*].metadata.name");
    assert_eq!(policy, ["own-network"]);
}
