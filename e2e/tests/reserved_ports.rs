//! Protection of the ports that the cluster itself needs.

use std::net::{TcpListener, TcpStream};

use knarr_e2e::{Machine, PATIENCE, UP, alone, eventually};
use rustix::process::Signal;

const NODE: &str = "198.51.100.10";

/// Everything asks for port 2390. The host port 8080 shows when the Pod's rules are in place.
const CLAIMANTS: &str = "\
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  containers:
  - name: nginx
    image: nginx:1
    imagePullPolicy: Never
    ports: [{containerPort: 80, hostPort: 2390}, {containerPort: 80, hostPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 2390, targetPort: 80}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec: {gatewayClassName: knarr, listeners: [{name: peers, port: 2380, protocol: HTTP}]}
";

fn accepts(port: u16) -> bool {
    TcpStream::connect((NODE, port)).is_ok()
}

#[track_caller]
fn until_event(machine: &Machine, reason: &str) {
    let events = format!("get events --field-selector reason={reason}");
    eventually(PATIENCE, reason, || machine.kubectl(&events).contains("TCP/2390"));
}

#[test]
fn services_and_gateways_cannot_take_a_reserved_port() {
    alone(|machine| {
        let mut up = machine.up();
        machine.import("nginx");
        let has_gateways = || machine.try_kubectl("get gatewayclass knarr").status.success();
        eventually(PATIENCE, "the Gateway API", has_gateways);
        machine.apply(CLAIMANTS);
        machine.wait("pod/web", "condition=Ready");
        machine.wait(
            "service/web",
            &format!("jsonpath={{.status.loadBalancer.ingress[0].ip}}={NODE}"),
        );
        eventually(PATIENCE, "the free port is forwarded", || accepts(2390));

        // The stored objects lose the port to an etcd listener that only loopback reaches.
        up.end(Signal::TERM);
        let up = machine.start(&format!("{UP} --etcd-listen-client-urls https://127.0.0.1:2390"));
        up.line("Ready", |line| line.starts_with("Ready"));
        eventually(PATIENCE, "the reserved port is released", || !accepts(2390) && accepts(8080));
        until_event(machine, "SyncLoadBalancerFailed");
        until_event(machine, "ReservedPort");

        let reason = "{.status.listeners[0].conditions[?(@.type==\"Accepted\")].reason}";
        machine.wait("gateway/web", &format!("jsonpath={reason}=PortUnavailable"));
        TcpListener::bind(("0.0.0.0", 2380)).expect("the gateway has not bound the peer port");
    });
}

#[test]
fn pods_and_services_do_not_take_the_port_of_a_host_process() {
    alone(|machine| {
        let process = TcpListener::bind(("0.0.0.0", 2390)).unwrap();
        let _up = machine.up();
        machine.import("nginx");
        let pod_and_service = CLAIMANTS.rsplit_once("---").unwrap().0;
        machine.apply(pod_and_service);

        until_event(machine, "FailedCreatePodSandBox");
        until_event(machine, "SyncLoadBalancerFailed");
        for object in ["pod/web", "service/web"] {
            let report = machine.knarr(&format!("why {object} @kubeconfig")).out;
            assert!(report.contains("TCP/2390 is in use"), "{report}");
        }

        // knarr's own sockets, such as those of its DNS server, keep no further port from Services.
        let annotation = ".metadata.annotations.network\\.knarr\\.io/listening-ports";
        let ports = machine.value("node/node-1", annotation);
        assert_eq!(ports, "TCP/2390,TCP/10250");

        drop(process);
        machine.wait("pod/web", "condition=Ready");
        machine.wait(
            "service/web",
            &format!("jsonpath={{.status.loadBalancer.ingress[0].ip}}={NODE}"),
        );

        // A process that starts later takes nothing, and both holders report it.
        let _later = TcpListener::bind((NODE, 2390)).unwrap();
        for holder in ["Pod", "Service"] {
            let message = format!("reach this {holder} instead");
            eventually(PATIENCE, holder, || machine.kubectl("get events").contains(&message));
        }
    });
}

pub const NO_SERVICES: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: down}
webhooks:
- name: down.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {url: "https://127.0.0.1:9/"}
  rules:
  - {apiGroups: [""], apiVersions: [v1], operations: ["*"], resources: [services, configmaps]}
"#;

#[test]
fn unreachable_webhook_does_not_block_server_startup() {
    alone(|machine| {
        let start = |flags: &str| {
            let server = machine.start(&format!("kube-apiserver @data @kubeconfig {flags}"));
            server.line("Ready", |line| line.starts_with("Ready"));
            server
        };

        let mut first = start("");
        machine.kubectl("delete service kubernetes");
        machine.apply(NO_SERVICES);
        first.end(Signal::TERM);

        let _second = start("--etcd-listen-client-urls https://127.0.0.1:2390");
        machine.kubectl("delete validatingwebhookconfiguration down");
        let ports = || machine.value("service/reserved-ports -n kube-system", ".spec.ports");
        eventually(PATIENCE, "the port is reserved", || ports().contains("2390"));
        machine.wait("service/kubernetes", "create");
    });
}
