//! `kubectl top` and the HorizontalPodAutoscaler work without installing metrics-server.

use std::path::Path;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, alone, eventually};

/// Waits until the component on `port` exports a positive value for `name`, and returns it.
pub(crate) fn positive_sample(machine: &Machine, port: u16, name: &str) -> String {
    let mut curl = Command::new("curl");
    curl.current_dir(machine.path("data/pki"));
    curl.args("-fsSk --noproxy * --cert admin.crt --key admin.key".split(' '));
    curl.arg(format!("https://127.0.0.1:{port}/metrics"));

    let mut sample = None;
    eventually(PATIENCE, &format!("{name} is positive"), || {
        let metrics = Outcome::of(&mut curl).success();
        let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        sample = value.filter(|value| value.parse::<f64>().unwrap() > 0.0).map(str::to_owned);
        sample.is_some()
    });
    sample.unwrap()
}

/// A CPU-bound workload, limited to a fifth of a CPU.
const BUSY: &str = "\
apiVersion: apps/v1
kind: Deployment
metadata: {name: busy}
spec:
  replicas: 1
  selector: {matchLabels: {app: busy}}
  template:
    metadata: {labels: {app: busy}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command: [sh, -c, 'while :; do :; done']
        resources: {limits: {cpu: 200m, memory: 64Mi}}
";

/// An autoscaler that targets half of that.
const AUTOSCALER: &str = "\
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: busy}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: busy}
  maxReplicas: 2
  metrics:
  - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}
";

#[test]
fn kubectl_top_shows_cpu_usage_and_the_hpa_scales_up() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(BUSY);
        machine.wait("deployment/busy", "condition=Available");
        let top = machine.kubectl("top pod --no-headers");
        let columns: Vec<&str> = top.split_whitespace().collect();
        let used: u32 = columns[1].strip_suffix('m').unwrap().parse().unwrap();
        assert!(columns[0].starts_with("busy-") && (1..=300).contains(&used), "{top}");
        assert!(machine.kubectl("top pod --containers").contains("main"));
        assert!(machine.kubectl("top node").contains("node-1"));

        machine.apply(AUTOSCALER);
        machine.wait("hpa/busy", "jsonpath={.status.desiredReplicas}=2");
        machine.wait("deployment/busy", "jsonpath={.status.readyReplicas}=2");
        let shown = machine.kubectl("get hpa busy --no-headers");
        assert!(shown.contains("Deployment/busy") && shown.contains("%/50%"), "{shown}");
    });
}

/// A metrics adapter that reports 30 for a custom metric and 40 for an external one.
const ADAPTER: &str = r#"
import http.server, json, ssl, sys

class Adapter(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        _, _, group, version, *rest = self.path.split("?")[0].split("/") + ["", ""]
        value = "30" if group.startswith("custom") else "40"
        discovery = {"kind": "APIResourceList", "groupVersion": f"{group}/{version}"}
        tree = {"items": [{"value": value}]} if any(rest) else discovery | {"resources": []}
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(json.dumps(tree))))
        self.end_headers()
        self.wfile.write(json.dumps(tree).encode())

server = http.server.ThreadingHTTPServer(("0.0.0.0", 8443), Adapter)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1] + "/cert.pem", sys.argv[1] + "/key.pem")
server.socket = context.wrap_socket(server.socket, server_side=True)
print("serving", flush=True)
server.serve_forever()
"#;

const ADAPTED: &str = "
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.NAME.metrics.k8s.io}
spec:
  group: NAME.metrics.k8s.io
  version: v1beta1
  groupPriorityMinimum: 100
  versionPriority: 100
  service: {namespace: default, name: adapter, port: 8443}
  insecureSkipTLSVerify: true
";

const ADAPTED_AUTOSCALER: &str = "
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: NAME}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: NAME}
  maxReplicas: 10
  metrics: [{SOURCE metric: {name: qps}, target: {type: AverageValue, averageValue: 10}}}]
";

#[test]
fn hpa_scales_on_custom_and_external_metrics() {
    alone(|machine| {
        let _server = machine.server();
        let _adapter = machine.serve("adapter", ADAPTER, "DNS:localhost");
        machine.kubectl("create service externalname adapter --external-name localhost");

        let object = "type: Object, object: {describedObject: \
                      {apiVersion: v1, kind: Service, name: adapter},";
        let external = "type: External, external: {";
        for (name, source, replicas) in [("custom", object, 3), ("external", external, 4)] {
            machine.apply(&ADAPTED.replace("NAME", name));
            let api = format!("apiservice/v1beta1.{name}.metrics.k8s.io");
            machine.wait(&api, "condition=Available");

            let deployment = format!("deployment/{name}");
            machine.kubectl(&format!("create deployment {name} --image none --replicas 2"));
            machine.wait(&deployment, "jsonpath={.status.replicas}=2");
            machine.apply(&ADAPTED_AUTOSCALER.replace("NAME", name).replace("SOURCE", source));
            machine.wait(&deployment, &format!("jsonpath={{.spec.replicas}}={replicas}"));
        }
    });
}

#[test]
fn hpa_example_scales_up_and_down_with_load() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");

        let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/elastic.yaml");
        let example = std::fs::read_to_string(example).unwrap();
        let here = "image: busybox:1\n        imagePullPolicy: Never";
        machine.apply(&example.replace("image: busybox:1", here));
        machine.wait("deployment/shop", "condition=Available");

        machine.kubectl("scale deployment visitors --replicas 2");
        machine.wait("deployment/shop", "jsonpath={.status.readyReplicas}=3");
        machine.kubectl("scale deployment visitors --replicas 0");
        machine.wait("deployment/shop", "jsonpath={.status.replicas}=1");
    });
}
