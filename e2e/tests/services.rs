//! Services through the node's own packet rules, with upstream's kubectl and a real nginx.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use knarr_e2e::{Outcome, PATIENCE, alone, eventually};

use crate::host_network::until_event;
use crate::manifests::{READY_3, nginx};

const ADDRESS: &str = "10.43.0.50";

const SERVICE: &str = "\
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  clusterIP: 10.43.0.50
  ports: [{name: http, port: 80, targetPort: 80}]
";

fn slice(addresses: &[String]) -> String {
    let ready = |ip| format!("- {{addresses: [{ip}], conditions: {{ready: true}}}}\n");
    let rows: String = addresses.iter().map(ready).collect();
    format!(
        "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\naddressType: IPv4\n\
         metadata: {{name: web-own, labels: {{kubernetes.io/service-name: web}}}}\n\
         ports: [{{name: http, port: 80, protocol: TCP}}]\nendpoints:\n{rows}"
    )
}

/// Waits until the Service answers; the rules follow the API without saying when they have.
fn until_served(address: &str) {
    let to = format!("{address}:80").parse().unwrap();
    // Short timeout: the attempt is repeated.
    let connects = || TcpStream::connect_timeout(&to, Duration::from_secs(1)).is_ok();
    eventually(PATIENCE, "the Service accepts connections", connects);
}

#[test]
fn service_without_a_selector_reaches_its_endpoints() {
    alone(|machine| {
        let up = machine.up();
        machine.import("nginx");
        machine.apply(&nginx(2));
        machine.wait("deployment/web", "jsonpath={.status.readyReplicas}=2");
        machine.apply(SERVICE);
        machine.apply(&slice(&machine.values("pods -l app=web", ".items[*].status.podIP")));
        until_served(ADDRESS);
        let pages: BTreeSet<String> = (0..40).map(|_| machine.page(ADDRESS)).collect();
        assert!(pages.len() >= 2, "one endpoint only: {pages:?}");

        // A load balancer's address is the node's.
        machine.kubectl("patch service web --patch={\"spec\":{\"type\":\"LoadBalancer\"}}");
        machine.wait("service/web", "jsonpath={.status.loadBalancer.ingress[0].ip}");
        let address = machine.value("service/web", ".status.loadBalancer.ingress[0].ip");
        assert_eq!(address, machine.value("node/node-1", ".status.addresses[0].address"));
        until_served(&address);
        drop(up);
        machine.knarr("reset --yes @data @root").success();
        machine.assert_as_before();
    });
}

#[test]
fn kube_proxy_runs_standalone() {
    alone(|machine| {
        let address = |verb| {
            let args = ["address", verb, "192.0.2.9/32", "dev", "lo"];
            assert!(Command::new("ip").args(args).status().unwrap().success());
        };
        address("add");
        let backend = TcpListener::bind("192.0.2.9:80").unwrap();

        let server = machine.server();
        let kubeconfig = machine.kubeconfig();
        let line = format!("kube-proxy --kubeconfig {} @root", kubeconfig.display());
        let proxy = machine.start(&line);
        machine.apply(SERVICE);
        machine.apply(&slice(&["192.0.2.9".to_owned()]));

        until_served(ADDRESS);
        assert!(get("127.0.0.1:10256", "/healthz").starts_with("HTTP/1.1 200"));
        let metrics = get("127.0.0.1:10249", "/metrics");
        assert!(metrics.contains("\nkubeproxy_sync_proxy_rules_service_changes_total "));

        drop((proxy, server, backend));
        machine.knarr("reset --yes @data @root").success();
        address("del");
        machine.assert_as_before();
    });
}

#[test]
fn node_reports_or_raises_a_small_conntrack_table() {
    alone(|machine| {
        // The table is the real machine's, so files stand in for its sysctls.
        let [max, buckets] = ["max", "buckets"].map(|name| {
            let file = machine.path(name);
            std::fs::write(&file, "7680\n").unwrap();
            let sysctl = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
            let mounted = Command::new("mount").arg("--bind").arg(&file).arg(sysctl).status();
            assert!(mounted.unwrap().success());
            move || std::fs::read_to_string(&file).unwrap().trim().parse::<u64>().ok()
        });

        let remount = |mode: &str| {
            let options = format!("remount,bind,{mode}");
            let sysctl = "/proc/sys/net/netfilter/nf_conntrack_max";
            Outcome::of(Command::new("mount").args(["-o", &options, sysctl])).success();
        };
        let check = || machine.knarr("check host @data @root").success();
        let remedy = "set net.netfilter.nf_conntrack_max=";

        // As in a container.
        remount("ro");
        assert!(check().contains(remedy));
        let _up = machine.up();
        until_event(machine, "node-1", "ConntrackTableSmall", "from 7680 entries");
        let why = machine.knarr("why node/node-1 @kubeconfig").out;
        assert!(why.contains(remedy), "{why}");

        remount("rw");
        assert!(!check().contains(remedy));
        let data_plane = crate::data_plane::process(machine, "data plane of node").unwrap();
        Outcome::of(Command::new("busybox").args(["kill", "-9", &data_plane.to_string()]))
            .success();
        eventually(PATIENCE, "both are raised", || {
            max() >= Some(131_072) && buckets() >= Some(32_768)
        });
    });
}

fn get(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

const STICKY: &str = "\
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80}]
  externalIPs: [203.0.113.7]
---
apiVersion: v1
kind: ReplicationController
metadata: {name: web}
spec:
  replicas: 3
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}
";

#[test]
fn session_affinity_and_external_ips_reach_a_replication_controller() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("nginx");
        machine.apply(STICKY);
        machine.wait("replicationcontroller/web", READY_3);
        let external = "203.0.113.7";
        until_served(external);
        let backends = || (0..30).map(|_| machine.page(external)).collect::<BTreeSet<_>>().len();
        eventually(PATIENCE, "all three Pods serve", || backends() == 3);
        machine.kubectl(r#"patch service web -p {"spec":{"sessionAffinity":"ClientIP"}}"#);
        eventually(PATIENCE, "the client stays with one Pod", || backends() == 1);
    });
}
