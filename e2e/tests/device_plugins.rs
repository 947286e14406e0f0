//! Device plugins, with the test plugin in `e2e/src/bin/device-plugin.rs`.

use std::fs;
use std::process::Command;

use knarr_csi::pod_resources_wire::ListPodResourcesRequest;
use knarr_csi::pod_resources_wire::pod_resources_lister_client::PodResourcesListerClient;
use knarr_e2e::{Machine, Running, UP, alone};
use rustix::process::Signal;
use tonic::transport::Endpoint;

const PLUGINS: &str = "root/var/lib/kubelet/device-plugins";

pub(crate) fn plugin(machine: &Machine, resource: &str, ids: &[&str]) -> Running {
    let mut command = Command::new(machine.program("device-plugin"));
    command.arg(machine.path(PLUGINS)).arg(resource).args(ids);
    Running::start("device-plugin", &mut command)
}

fn up(machine: &Machine) -> Running {
    let up = machine.start(&format!("{UP} --topology-manager-policy restricted"));
    up.line("Ready", |line| line.starts_with("Ready"));
    up
}

/// Asserts that the kubelet rejects a Pod with this reason and message.
fn assert_refused(machine: &Machine, name: &str, count: u32, reason: &str, message: &str) {
    machine.apply(&pod(name, count).replace("limits: {test.io/thing", "limits: {test.io/odd"));
    machine.wait(&format!("pod/{name}"), "jsonpath={.status.phase}=Failed");
    let status = |field: &str| machine.value(&format!("pod/{name}"), &format!(".status.{field}"));
    assert_eq!((&*status("reason"), &*status("message")), (reason, message));
}

pub(crate) fn pod(name: &str, count: u32) -> String {
    format!(
        "---
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, 'echo $THINGS; head -c 1 /dev/thing | wc -c; exec sleep 1000']
    resources: {{limits: {{test.io/thing: {count}}}}}
"
    )
}

/// Waits until the Node reports this capacity and allocatable count.
pub(crate) fn offered(machine: &Machine, capacity: u32, allocatable: u32) {
    for (field, count) in [("capacity", capacity), ("allocatable", allocatable)] {
        let path = format!("jsonpath={{.status.{field}.test\\.io/thing}}={count}");
        machine.wait("node/node-1", &path);
    }
}

/// Pods and their devices, from the PodResources API.
fn listed(machine: &Machine) -> Vec<String> {
    let socket = machine.path("root/var/lib/kubelet/pod-resources/kubelet.sock");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listed = runtime.block_on(async {
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).unwrap();
        let mut client = PodResourcesListerClient::new(endpoint.connect().await.unwrap());
        client.list(ListPodResourcesRequest {}).await.unwrap().into_inner().pod_resources
    });

    let lines = listed.into_iter().map(|pod| {
        let devices = pod.containers.into_iter().flat_map(|it| it.devices);
        let ids: Vec<String> = devices.flat_map(|it| it.device_ids).collect();
        format!("{}/{} {}", pod.namespace, pod.name, ids.join(","))
    });
    let mut lines: Vec<String> = lines.collect();
    lines.sort();
    lines
}

/// Replaces the list of unhealthy devices atomically: while it is empty, all are offered.
fn set_broken(machine: &Machine, ids: &str) {
    fs::write(machine.path("broken"), ids).unwrap();
    fs::rename(machine.path("broken"), machine.path(PLUGINS).join("thing.broken")).unwrap();
}

#[test]
fn device_plugin_devices_are_allocated_to_containers() {
    alone(|machine| {
        let mut up = up(machine);
        machine.import("busybox");
        fs::create_dir_all(machine.path(PLUGINS)).unwrap();
        set_broken(machine, "broken");
        let mut things = plugin(machine, "thing", &["one", "two", "three", "broken"]);
        offered(machine, 4, 3);

        machine.apply(&(pod("a", 2) + &pod("b", 1)));
        machine.wait("pod/a", "condition=Ready");
        machine.wait("pod/b", "condition=Ready");
        let log = machine.logs("a", 2);
        let ids_of_a = log.lines().next().unwrap().to_owned();
        assert!(log.ends_with("\n1\n") && ids_of_a.contains(','), "{log}");
        things.line("its start", |line| line == format!("PreStartContainer {ids_of_a}"));

        let mut allocated: Vec<String> = ["a", "b"]
            .iter()
            .flat_map(|name| {
                let log = machine.logs(name, 2);
                log.lines().next().unwrap().split(',').map(str::to_owned).collect::<Vec<_>>()
            })
            .collect();
        allocated.sort();
        assert_eq!(allocated, ["one", "three", "two"], "no device is given twice");

        machine.apply(&pod("c", 1));
        let events = machine.follow("events --for pod/c --watch");
        events.line("that there is none left", |line| line.contains("Insufficient test.io/thing"));

        // An unhealthy device is shown in the status of the container that uses it.
        let health = |id: &str, health: &str| {
            let device = format!(r#"?(@.resourceID=="{id}")"#);
            let status = ".status.containerStatuses[0].allocatedResourcesStatus[0].resources";
            machine.wait("pod/a", &format!("jsonpath={{{status}[{device}].health}}={health}"));
        };
        let first = ids_of_a.split(',').next().unwrap();
        health(first, "Healthy");
        set_broken(machine, &format!("broken\n{first}"));
        health(first, "Unhealthy");
        set_broken(machine, "broken");
        health(first, "Healthy");

        // Allocating `refused` fails, and `far` is on a NUMA node that does not exist.
        let _odd = plugin(machine, "odd", &["far", "refused"]);
        machine.wait("node/node-1", "jsonpath={.status.allocatable.test\\.io/odd}=2");
        let message = "Pod was rejected: Allocate failed due to rpc error: code = Internal desc = \
                   it is on fire, which is unexpected";
        assert_refused(machine, "d", 1, "UnexpectedAdmissionError", message);
        let message = "Pod was rejected: Resources cannot be allocated with Topology locality";
        assert_refused(machine, "e", 2, "TopologyAffinityError", message);

        // Allocations survive a restart of the kubelet and a new registration.
        assert!(up.end(Signal::TERM).success());
        let _up = self::up(machine);
        things.line("that it registers again", |line| line == "registered");
        offered(machine, 4, 3);
        assert!(
            listed(machine).contains(&format!("default/a {ids_of_a}")),
            "{:?}",
            listed(machine)
        );

        things.end(Signal::KILL);
        offered(machine, 4, 0);
        let mut things = plugin(machine, "thing", &["one", "two", "three", "broken"]);
        offered(machine, 4, 3);

        machine.kubectl("delete pod a --timeout=60s");
        machine.wait("pod/c", "condition=Ready");
        let log = machine.logs("c", 2);
        assert!(ids_of_a.split(',').any(|id| log.starts_with(id)), "{log} of {ids_of_a}");
        things.end(Signal::KILL);
    });
}
