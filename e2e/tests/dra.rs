//! Dynamic resource allocation, with the test driver in `e2e/src/bin/dra-driver.rs`.

use std::fs;
use std::process::Command;

use knarr_csi::pod_resources_wire::ListPodResourcesRequest;
use knarr_csi::pod_resources_wire::pod_resources_lister_client::PodResourcesListerClient;
use knarr_e2e::{Machine, Running, alone};
use rustix::process::Signal;
use tonic::transport::Endpoint;

const NAME: &str = "test.dra";

/// Starts the driver as a host process.
fn driver(machine: &Machine) -> Running {
    let mut command = Command::new(machine.program("dra-driver"));
    command.env("KUBECTL", machine.kubectl_command("").get_program());
    command.env("KUBECONFIG", machine.kubeconfig());
    command.env("CDI_DIR", machine.path("root/var/run/cdi"));
    let registry = machine.path("root/var/lib/kubelet/plugins_registry");
    command.arg(NAME).arg(machine.path("driver")).arg(registry);
    let driver = Running::start(NAME, &mut command);
    driver.line("that it is registered", |line| line == "registered true ");
    driver
}

/// Two devices and their DeviceClass, and a template for claims of one sufficiently large device.
const OBJECTS: &str = r#"
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: node-1-test.dra}
spec:
  driver: test.dra
  nodeName: node-1
  pool: {name: node-1, generation: 1, resourceSliceCount: 1}
  devices:
  - name: gpu-0
    capacity: {memory: {value: 10Gi}}
  - name: gpu-1
    capacity: {memory: {value: 80Gi}}
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: gpu}
spec:
  selectors: [{cel: {expression: 'device.driver == "test.dra"'}}]
  extendedResourceName: example.com/gpu
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: large}
spec:
  spec:
    devices:
      requests:
      - name: gpu
        exactly:
          deviceClassName: gpu
          selectors:
          - cel: {expression: 'device.capacity["test.dra"].memory.isGreaterThan(quantity("20Gi"))'}
"#;

fn pod(name: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 1
  resourceClaims: [{{name: gpu, resourceClaimTemplateName: large}}]
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    resources: {{claims: [{{name: gpu}}]}}
    command: [sh, -c, 'test -c /dev/$GPU && echo $GPU; exec sleep 1000']
  - name: other
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, 'test -e /dev/gpu-1 || echo none$GPU; exec sleep 1000']
"
    )
}

/// Claims with their owners and devices, from the PodResources API.
fn claimed(machine: &Machine) -> Vec<String> {
    let socket = machine.path("root/var/lib/kubelet/pod-resources/kubelet.sock");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let pods = runtime.block_on(async {
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).unwrap();
        let mut client = PodResourcesListerClient::new(endpoint.connect().await.unwrap());
        client.list(ListPodResourcesRequest {}).await.unwrap().into_inner().pod_resources
    });

    let containers = pods.into_iter().flat_map(|pod| pod.containers);
    let claims = containers.flat_map(|it| it.dynamic_resources).flat_map(|claim| {
        // Strip the generated suffix.
        let name = claim.claim_name.rsplit_once('-').unwrap().0.to_owned();
        let devices = claim.claim_resources.into_iter();
        devices.map(move |it| {
            let device = format!("{} {}/{}", it.driver_name, it.pool_name, it.device_name);
            format!("{}/{name} {device}", claim.claim_namespace)
        })
    });
    claims.collect()
}

/// Asserts that no device is prepared and no record remains.
fn assert_let_go(machine: &Machine) {
    assert_eq!(fs::read_dir(machine.path("root/var/run/cdi")).unwrap().count(), 0);
    assert_eq!(fs::read_dir(machine.path("root/var/lib/kubelet/pods")).unwrap().count(), 0);
}

#[test]
fn container_gets_the_device_of_its_resource_claim() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        let driver = driver(machine);
        machine.apply(OBJECTS);
        machine.apply(&pod("a"));
        machine.wait("pod/a", "condition=Ready");
        assert_eq!(machine.logs("a -c main", 1), "gpu-1\n");
        assert_eq!(machine.logs("a -c other", 1), "none\n");
        let id =
            machine.value("pod/a", ".status.containerStatuses[?(@.name==\"main\")].containerID");
        let made_for = machine.kubectl("exec a -c main -- cat /made-for");
        assert!(id.ends_with(&format!("://{made_for}")), "{id} {made_for}");
        machine.try_kubectl("exec a -c other -- test -e /made-for").failure();
        assert_eq!(claimed(machine), ["default/a-gpu test.dra node-1/gpu-1"]);
        let health =
            "{.status.containerStatuses[0].allocatedResourcesStatus[0].resources[0].health}";
        machine.wait("pod/a", &format!("jsonpath={health}=Healthy"));
        fs::write(machine.path("driver/broken"), "gpu-1").unwrap();
        machine.wait("pod/a", &format!("jsonpath={health}=Unhealthy"));

        // The second Pod waits for the same device, and gets it when the first has ended.
        let events = machine.follow("events --for pod/b --watch");
        machine.apply(&pod("b"));
        events.line("why it waits", |line| line.contains("cannot allocate all claims"));
        machine.kubectl("delete pod a --timeout=60s");
        driver.line("that it is let go", |line| line.starts_with("NodeUnprepareResources a-gpu-"));
        machine.wait("pod/b", "condition=Ready");
        assert_eq!(machine.logs("b -c main", 1), "gpu-1\n");
        machine.kubectl("delete pod b --timeout=60s");
        machine.kubectl("wait --for=delete resourceclaims --all --timeout=60s");
        assert_let_go(machine);
    });
}

#[test]
fn pod_gets_a_dra_device_requested_as_an_extended_resource() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        let _driver = driver(machine);
        machine.apply(OBJECTS);
        machine.apply(
            "apiVersion: v1
kind: Pod
metadata: {name: plain}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    resources: {limits: {example.com/gpu: 1}}
    command: [sh, -c, 'test -c /dev/gpu-0 && echo gpu-0; exec sleep 1000']
  - name: other
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, 'test -e /dev/gpu-0 || echo none; exec sleep 1000']
",
        );

        machine.wait("pod/plain", "condition=Ready");
        assert_eq!(machine.logs("plain -c main", 1), "gpu-0\n");
        assert_eq!(machine.logs("plain -c other", 1), "none\n");

        machine.kubectl("delete pod plain --timeout=60s");
        machine.kubectl("wait --for=delete resourceclaims --all --timeout=60s");
        assert_let_go(machine);
    });
}

#[test]
fn device_is_unprepared_after_the_agent_is_killed_during_prepare() {
    alone(|machine| {
        let mut up = machine.up();
        machine.import("busybox");
        let driver = driver(machine);
        machine.apply(OBJECTS);

        let late = machine.path("driver/faults/NodePrepareResources");
        fs::write(&late, "late").unwrap();
        machine.apply(&pod("a"));
        driver.line("that it prepares", |line| line == "NodePrepareResources waits");

        machine.kubectl("delete pod a --force --grace-period=0 --wait=false");
        up.end(Signal::KILL);
        fs::remove_file(late).unwrap();

        let up = machine.up();
        driver.line("that it is let go", |line| line.starts_with("NodeUnprepareResources a-gpu-"));
        up.until_output("removed the directories of an orphaned Pod", 1);
        assert_let_go(machine);
    });
}
