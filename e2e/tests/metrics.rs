//! `kubectl top` and the HorizontalPodAutoscaler work without installing metrics-server.

use std::path::Path;

use knarr_e2e::alone;

/// It would use all that it gets, and gets a fifth of a processor.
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

/// It should use half of that.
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
