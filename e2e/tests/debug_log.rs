//! The debug log shows what a controller saw and planned, and no secret.

use knarr_e2e::{UP, alone};

const OBJECTS: &str = "
apiVersion: v1
kind: Secret
metadata: {name: password}
stringData: {name: swordfish}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: web, image: web, env: [{name: PASSWORD, value: swordfish}]}]
";
const ENCODED_PASSWORD: &str = "c3dvcmRmaXNo";

#[test]
fn filtered_modules_log_their_plans_in_spans_and_no_secret() {
    alone(|machine| {
        let filter = "controller-manager=debug,kubelet=debug,apiserver=debug,apiserver::http=info";
        let knarr = machine.start(&format!("{UP} --log-filter {filter}"));
        knarr.line("Ready", |line| line.starts_with("Ready"));

        machine.apply(OBJECTS);

        let expected_lines = [
            ["watch event", "key=default/password", ".data=*"],
            ["key=default/web}", "planned write", "Post /api/v1/namespaces/default/pods"],
            ["key=default/web}:request{", "in-process request", "code=201"],
            ["pod_worker{pod=default/web-", "plan", "RunSandbox"],
        ];
        for parts in expected_lines {
            knarr.line(parts[1], |line| parts.iter().all(|part| line.contains(part)));
        }

        let log = knarr.output();
        assert!(!log.contains("swordfish") && !log.contains(ENCODED_PASSWORD), "{log}");
        assert!(!log.contains("request method="), "{log}");
    });
}
