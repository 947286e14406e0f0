//! The gateway's addresses: its Service's name, the statuses with several gateways, and IPPools.

use std::net::TcpStream;
use std::process::Command;

use knarr_e2e::{Machine, Neighbour, Outcome, PATIENCE, UP, alone, eventually};
use rustix::process::Signal;

const SERVICE: &str = "service/gateway -n kube-system";
const ADDRESSES: &str = ".status.loadBalancer.ingress[*].ip";
const CREATE_INGRESS: &str = "create ingress web --rule web.example/*=web:80";

/// A server whose page `/cgi-bin/client` has the client's address, as the gateway reports it.
const WEB: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: busybox:1
    command:
    - sh
    - -c
    - |
      mkdir /tmp/cgi-bin; cd /tmp/cgi-bin
      echo '#!/bin/sh' >client
      echo 'printf "Content-Type: text/plain\r\n\r\n$HTTP_X_FORWARDED_FOR"' >>client
      chmod +x client
      exec httpd -f -h /tmp
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  selector: {app: web}
  ports: [{name: http, port: 80}, {name: https, port: 443, targetPort: 80}]
"#;

fn start_web(machine: &Machine) {
    machine.import("busybox");
    let nodes = machine.values("nodes", ".items[*].metadata.name");
    machine.apply(&WEB.replace("NODE", nodes.last().unwrap()));
    machine.wait("pod/web", "condition=Ready");
}

/// The client address that the backend gets for a request to `url`; empty unless the gateway
/// forwarded it.
fn client_address(mut curl: Command, url: &str) -> String {
    curl.args(["-skf", "-m", "2", "-H", "Host: web.example", &format!("{url}/cgi-bin/client")]);
    Outcome::of(&mut curl).out
}

#[track_caller]
fn wait_for_addresses(machine: &Machine, expected: &str) {
    for object in ["ingress/web", SERVICE] {
        let get = format!("get {object} -o jsonpath={{{ADDRESSES}}}");
        eventually(PATIENCE, expected, || machine.try_kubectl(&get).out == expected);
    }
}

#[test]
fn service_name_answers_on_ports_80_and_443_from_another_node() {
    alone(|machine| {
        let flags = "--nodes 2 --gateway-http-port 8080 --gateway-https-port 8443";
        let up = machine.start(&format!("{UP} {flags}"));
        up.line("Ready", |line| line.starts_with("Ready: nodes"));
        start_web(machine);
        machine.kubectl(CREATE_INGRESS);

        let fetch = "exec web -- timeout 3 wget -qO- --header Host:web.example \
                     http://gateway.kube-system.svc/cgi-bin/client";
        let pod = machine.value("pod/web", ".status.podIP");
        eventually(PATIENCE, "the Pod's address", || machine.try_kubectl(fetch).out == pod);

        let https = format!("https://{}", machine.value(SERVICE, ".spec.clusterIP"));
        eventually(PATIENCE, "HTTPS", || !client_address(Command::new("curl"), &https).is_empty());
        assert!(!machine.values("service/web", ADDRESSES).is_empty(), "port 80 is not reserved");

        let forward = format!("kubectl @kubeconfig port-forward {SERVICE} 8000:80");
        let refusal = machine.knarr(&forward).failure();
        assert!(refusal.contains("the gateway runs on the servers"), "{refusal}");
    });
}

#[test]
fn gateway_works_beside_a_pool_service_and_gets_a_pool_address() {
    alone(|machine| {
        let client = Neighbour::build("client", 9);
        Outcome::of(Command::new("ip").args("address add 10.9.0.1/24 dev lan".split(' ')))
            .success();
        let flags = "--node-ip 10.9.0.1 --load-balancer-ip-range 10.9.0.100/31";
        let up = machine.start(&format!("{UP} {flags}"));
        up.line("Ready", |line| line.starts_with("Ready"));

        start_web(machine);
        machine.kubectl("annotate service web metallb.io/loadBalancerIPs=10.9.0.101");
        machine.wait("service/web", "jsonpath={.status.loadBalancer.ingress[0].ip}=10.9.0.101");
        eventually(PATIENCE, "the forwarder", || TcpStream::connect("127.0.0.1:443").is_ok());

        let wait_for_page = |url: &str| {
            eventually(PATIENCE, url, || client_address(client.inside("curl"), url) == "10.9.0.9");
        };
        machine.kubectl(CREATE_INGRESS);
        wait_for_page("http://10.9.0.1");
        wait_for_page("https://10.9.0.1");

        let local = r#"{"spec":{"externalTrafficPolicy":"Local"}}"#;
        machine.kubectl(&format!("patch {SERVICE} -p {local}"));
        machine.kubectl(&format!("annotate {SERVICE} metallb.io/loadBalancerIPs=10.9.0.100"));
        wait_for_addresses(machine, "10.9.0.100");
        wait_for_page("http://10.9.0.100");

        machine.kubectl("delete ingress web");
        machine.wait(SERVICE, "jsonpath={.spec.ports[0].name}=udp-9");
        machine.kubectl(CREATE_INGRESS);
        wait_for_addresses(machine, "10.9.0.100");
        wait_for_page("https://10.9.0.100");

        machine.kubectl(&format!("annotate {SERVICE} metallb.io/loadBalancerIPs-"));
        wait_for_addresses(machine, "10.9.0.1");
    });
}

#[test]
fn status_names_all_gateways_until_one_stops() {
    alone(|machine| {
        let server = machine.start("server @data @kubeconfig --gateway-address 192.0.2.1");
        server.line("Ready", |line| line.starts_with("Ready"));
        let flags = "--gateway-address 192.0.2.2 --gateway-http-port 81 --gateway-https-port 0";
        let mut second = machine.start(&format!("gateway @kubeconfig {flags}"));

        machine.kubectl(CREATE_INGRESS);
        wait_for_addresses(machine, "192.0.2.1 192.0.2.2");

        second.end(Signal::TERM);
        let slices = "endpointslices -n kube-system -l kubernetes.io/service-name=gateway";
        assert_eq!(machine.values(slices, ".items[*].metadata.name").len(), 1);
        wait_for_addresses(machine, "192.0.2.1");
    });
}

const NO_NODES: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: no-nodes}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [nodes]}]
  validations: [{expression: "false"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: no-nodes}
spec: {policyName: no-nodes, validationActions: [Deny]}
"#;

#[test]
fn gateway_stays_out_until_its_node_has_routes_to_pods() {
    alone(|machine| {
        let mut server = machine.server();
        machine.apply(NO_NODES);
        machine.kubectl(CREATE_INGRESS);
        server.end(Signal::TERM);

        let command = format!("{UP} --gateway-address 192.0.2.1");
        let mut up = machine.start(&command);
        wait_for_addresses(machine, "192.0.2.1");

        let flags = "--gateway-address 192.0.2.2 --gateway-http-port 81 --gateway-https-port 0";
        let _second = machine.start(&format!("gateway @kubeconfig {flags}"));
        wait_for_addresses(machine, "192.0.2.2");

        machine.kubectl("delete validatingadmissionpolicybinding no-nodes");
        wait_for_addresses(machine, "192.0.2.2 192.0.2.1");

        // A changed setting replaces the gateway's process, which takes nothing out.
        let version = machine.value(SERVICE, ".metadata.resourceVersion");
        up.end(Signal::KILL);
        let up = machine.start(&format!("{command} --gateway-access-log"));
        up.line("Ready", |line| line.starts_with("Ready"));
        assert_eq!(machine.value(SERVICE, ".metadata.resourceVersion"), version);
    });
}

#[test]
fn server_without_routes_leaves_its_node_name_to_another_hosts_gateway() {
    const HOLDER: &str = r#"{"node-1":{"isServing":true,"nodeName":"node-1","httpPort":80,
        "hostAddresses":["192.0.2.9"],"addresses":["192.0.2.9"],"ports":{"tcp":[80]}}}"#;

    alone(|machine| {
        let mut server = machine.server();
        machine.apply(NO_NODES);
        machine.kubectl(CREATE_INGRESS);
        server.end(Signal::TERM);

        let up = machine.start(&format!("{UP} --gateway-address 192.0.2.1"));
        wait_for_addresses(machine, "192.0.2.1");

        let holder: String = HOLDER.split_whitespace().collect();
        let annotate = "annotate --overwrite lease gateway -n kube-system knarr.io/gateways";
        machine.kubectl(&format!("{annotate}={holder}"));
        up.until_output("not published until its node has routes to Pods", 1);

        wait_for_addresses(machine, "192.0.2.9");
        let slices = "endpointslices -n kube-system -l kubernetes.io/service-name=gateway";
        eventually(PATIENCE, "the holder is the only endpoint", || {
            machine.values(slices, ".items[*].endpoints[*].addresses[*]") == ["192.0.2.9"]
        });
    });
}

#[test]
fn dns_and_gateway_have_endpoints_until_they_are_disabled() {
    alone(|machine| {
        let mut up = machine.up();
        machine.kubectl(CREATE_INGRESS);

        let addresses = || {
            let endpoints = ".items[*].subsets[*].addresses[*].ip";
            let slices = ".items[*].endpoints[*].addresses[*]";
            [("endpoints", endpoints), ("endpointslices", slices)].map(|(resource, path)| {
                let mut found = machine.values(&format!("{resource} -n kube-system"), path);
                found.sort();
                found
            })
        };
        eventually(PATIENCE, "both have endpoints", || {
            let [endpoints, slices] = addresses();
            endpoints == slices && slices.len() == 2 && slices.contains(&"10.43.0.10".to_owned())
        });

        up.end(Signal::TERM);
        let up = machine.start(&format!("{UP} --disable dns,gateway"));
        up.line("Ready", |line| line.starts_with("Ready"));
        eventually(PATIENCE, "none are left", || addresses().iter().all(Vec::is_empty));
    });
}

#[test]
fn gateway_gets_an_address_from_another_load_balancer() {
    alone(|machine| {
        let client = Neighbour::build("client", 9);
        Outcome::of(Command::new("ip").args("address add 10.9.0.1/24 dev lan".split(' ')))
            .success();
        let up = machine.start(&format!("{UP} --node-ip 10.9.0.1 --disable load-balancer"));
        up.line("Ready", |line| line.starts_with("Ready"));
        start_web(machine);
        machine.kubectl("patch service web -p {\"spec\":{\"type\":\"ClusterIP\"}}");
        machine.kubectl(CREATE_INGRESS);
        wait_for_addresses(machine, "10.9.0.1");

        let external = "service/gateway-external -n kube-system";
        let exists = || machine.try_kubectl(&format!("get {external}")).status.success();
        machine.kubectl(&format!("annotate {SERVICE} metallb.io/loadBalancerIPs=10.8.0.100"));
        eventually(PATIENCE, "the Service for MetalLB", exists);
        assert_eq!(machine.value(external, ".spec.loadBalancerClass"), "");

        // These two steps are MetalLB's.
        let status = r#"{"status":{"loadBalancer":{"ingress":[{"ip":"10.8.0.100"}]}}}"#;
        machine.kubectl(&format!("patch {external} --subresource status -p {status}"));
        client.run("ip route add 10.8.0.100 via 10.9.0.1");

        wait_for_addresses(machine, "10.8.0.100");
        for url in ["http://10.8.0.100", "https://10.8.0.100"] {
            eventually(PATIENCE, url, || client_address(client.inside("curl"), url) == "10.9.0.9");
        }

        machine.kubectl(&format!("annotate {SERVICE} metallb.io/loadBalancerIPs-"));
        wait_for_addresses(machine, "10.9.0.1");
        assert!(!exists());
    });
}

const INTERNAL_GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: local}
spec:
  gatewayClassName: knarr
  addresses: [{type: knarr.io/ClusterIP}]
  listeners: [{name: http, port: 80, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: local}
spec:
  parentRefs: [{name: local}]
  hostnames: [web.default]
  rules: [{backendRefs: [{name: web, port: 80}]}]
";

#[test]
fn internal_gateway_and_cluster_names_serve_only_the_cluster() {
    alone(|machine| {
        let outsider = Neighbour::build("client", 9);
        let node = Neighbour::build("node", 8);
        Outcome::of(Command::new("ip").args("address add 10.9.0.1/24 dev lan".split(' ')))
            .success();
        let up = machine.start(&format!("{UP} --node-ip 10.9.0.1 --disable load-balancer"));
        up.line("Ready", |line| line.starts_with("Ready"));
        start_web(machine);
        machine.kubectl("patch service web -p {\"spec\":{\"type\":\"ClusterIP\"}}");
        machine.apply(
            "{apiVersion: v1, kind: Node, metadata: {name: other}, \
             status: {addresses: [{type: InternalIP, address: 10.9.0.8}]}}",
        );

        let status = |client: &Neighbour, host: &str| {
            let args = ["-s", "-m", "2", "-o", "/dev/null", "-w", "%{http_code}", "-H"];
            let mut curl = client.inside("curl");
            curl.args(args).arg(format!("Host: {host}")).arg("http://10.9.0.1/cgi-bin/client");
            Outcome::of(&mut curl).out
        };
        let check = |host: &str| {
            let fetch = format!(
                "exec web -- timeout 3 wget -qO- --header Host:{host} \
                 http://gateway.kube-system.svc/cgi-bin/client"
            );
            eventually(PATIENCE, host, || machine.try_kubectl(&fetch).status.success());
            assert_eq!(status(&node, host), "200");
            assert_eq!(status(&outsider, host), "403");
        };

        machine.kubectl("create ingress web --rule web.default.svc.cluster.local/*=web:80");
        check("web.default.svc.cluster.local");

        machine.apply(INTERNAL_GATEWAY);
        check("web.default");
        let cluster_ip = machine.value(SERVICE, ".spec.clusterIP");
        machine.wait(
            "gateway/local",
            &format!("jsonpath={{.status.addresses[0].value}}={cluster_ip}"),
        );
    });
}
