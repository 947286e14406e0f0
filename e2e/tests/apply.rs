//! Server-side apply with upstream's kubectl: conflicts, migration from and to client-side apply,
//! `diff`, and pruning.

use std::fs;

use knarr_e2e::{Machine, Outcome, alone};
use serde_json::Value;

/// Writes a Deployment manifest and returns its path.
fn deployment(machine: &Machine, replicas: u8, image: &str) -> String {
    let text = format!(
        "apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: {replicas}
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec: {{containers: [{{name: c, image: {image}}}]}}
"
    );
    file(machine, "web.yaml", &text)
}

fn file(machine: &Machine, name: &str, text: &str) -> String {
    let path = machine.path(name);
    fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// `MANAGER OPERATION` for each `managedFields` entry of an object.
fn managers(machine: &Machine, object: &str) -> Vec<String> {
    let object = machine.json(&format!("get {object} --show-managed-fields"));
    let word = |entry: &Value, key: &str| entry[key].as_str().unwrap().to_owned();
    let entries = object["metadata"]["managedFields"].as_array().unwrap().iter();
    entries.map(|entry| word(entry, "manager") + " " + &word(entry, "operation")).collect()
}

#[test]
fn server_side_apply_reports_conflicts_unless_forced() {
    alone(|machine| {
        let _server = machine.server();
        let file = deployment(machine, 0, "a:1");
        let applied = machine.kubectl(&format!("apply --server-side -f {file}"));
        assert_eq!(applied.trim(), "deployment.apps/web serverside-applied");
        let version = || machine.value("deployment/web", ".metadata.generation");
        assert_eq!(version(), "1");

        let file = deployment(machine, 0, "a:2");
        let other = format!("apply --server-side --field-manager=ci -f {file}");
        let conflict = machine.try_kubectl(&other).failure();
        let wanted = "Apply failed with 1 conflict: conflict with \"kubectl\": \
                      .spec.template.spec.containers[name=\"c\"].image";
        assert!(conflict.contains(wanted), "{conflict}");
        assert_eq!(version(), "1");
        machine.kubectl(&format!("{other} --force-conflicts"));
        let image = ".spec.template.spec.containers[0].image";
        assert_eq!(machine.value("deployment/web", image), "a:2");

        // Scaling takes ownership of `replicas` from the applier.
        machine.kubectl("scale deployment/web --replicas=1");
        let conflict = machine.try_kubectl(&other).failure();
        let scaled = "conflicts with \"kubectl\" with subresource \"scale\" using apps/v1";
        assert!(conflict.contains(".spec.replicas"), "{conflict}");
        assert!(conflict.contains(&scaled.replace("conflicts", "conflict")), "{conflict}");
        assert!(managers(machine, "deployment/web").contains(&"ci Apply".to_owned()));
    });
}

#[test]
fn server_side_diff_shows_changes_without_applying_them() {
    alone(|machine| {
        let _server = machine.server();
        let path = deployment(machine, 0, "a:1");
        machine.kubectl(&format!("apply --server-side -f {path}"));

        let diff = |path: &str| machine.try_kubectl(&format!("diff --server-side -f {path}"));
        let same = diff(&path);
        assert!(same.status.success() && same.out.is_empty(), "{same}");

        let path = deployment(machine, 0, "a:2");
        let differs: Outcome = diff(&path);
        assert_eq!(differs.status.code(), Some(1), "{differs}");
        assert!(differs.out.contains("-      - image: a:1"), "{differs}");
        assert!(differs.out.contains("+      - image: a:2"), "{differs}");
        let image = ".spec.template.spec.containers[0].image";
        assert_eq!(machine.value("deployment/web", image), "a:1");
    });
}

#[test]
fn objects_migrate_between_client_side_and_server_side_apply() {
    alone(|machine| {
        let _server = machine.server();
        let config = |data: &str| {
            let text =
                format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a}}\ndata: {data}\n");
            file(machine, "a.yaml", &text)
        };
        let data = || machine.json("get configmap a")["data"].to_string();
        machine.kubectl(&format!("apply -f {}", config("{one: '1', two: '2'}")));
        assert_eq!(managers(machine, "configmap/a"), ["kubectl-client-side-apply Update"]);

        machine.kubectl(&format!("apply --server-side -f {}", config("{one: '3', two: '2'}")));
        assert_eq!(data(), r#"{"one":"3","two":"2"}"#);
        // Client-side apply's fields were migrated to this manager, so omitted ones are removed.
        machine.kubectl(&format!("apply --server-side -f {}", config("{one: '3'}")));
        assert_eq!(data(), r#"{"one":"3"}"#);
        let left = managers(machine, "configmap/a");
        assert!(left.contains(&"kubectl Apply".to_owned()), "{left:?}");
        assert!(!left.contains(&"kubectl-client-side-apply Update".to_owned()), "{left:?}");

        machine.kubectl(&format!("apply -f {}", config("{three: '3'}")));
        assert_eq!(data(), r#"{"three":"3"}"#);
    });
}

#[test]
fn apply_set_prunes_removed_objects() {
    alone(|machine| {
        let _server = machine.server();
        let map = |name: &str| {
            format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n---\n")
        };
        let apply = |text: &str| {
            let path = file(machine, "set.yaml", text);
            let args = format!("apply -n default --server-side --prune --applyset=mine -f {path}");
            Outcome::of(machine.kubectl_command(&args).env("KUBECTL_APPLYSET", "true")).success()
        };

        apply(&(map("a") + &map("b")));
        let output = apply(&map("a"));
        assert!(output.contains("configmap/b pruned"), "{output}");
        let left = machine.kubectl("get configmaps -o name");
        assert!(left.contains("/a\n") && !left.contains("/b\n"), "{left}");
    });
}

#[test]
fn preinstalled_crd_is_replaced_without_conflicts() {
    alone(|machine| {
        let _server = machine.server();
        for name in ["httproutes.gateway.networking.k8s.io", "ippools.network.knarr.io"] {
            machine.wait(&format!("crd/{name}"), "create");
            let mut crd = machine.json(&format!("get crd {name}"));
            crd["metadata"] = serde_json::json!({"name": name,
                "annotations": crd["metadata"]["annotations"]});

            let mut apply = |manager: &str| {
                crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["description"] =
                    manager.into();
                let file = machine.path("crd.json");
                std::fs::write(&file, crd.to_string()).unwrap();
                let flags = format!("--server-side --field-manager {manager}");
                machine.try_kubectl(&format!("apply {flags} -f {}", file.display()))
            };

            apply("installer").success();
            let refusal = apply("other").failure();
            assert!(refusal.contains(r#"with "installer""#), "{refusal}");
        }
    });
}

/// The server does not validate them when it creates them.
#[test]
fn built_in_crds_are_valid() {
    alone(|machine| {
        let _server = machine.server();
        machine.wait("crd/gatewayclasses.gateway.networking.k8s.io", "create");
        // The class is created after the last CRD.
        machine.wait("gatewayclass/knarr", "create");

        let mut copies = machine.json("get crd");
        let mut groups = std::collections::BTreeSet::new();
        for crd in copies["items"].as_array_mut().unwrap() {
            let group = crd["spec"]["group"].as_str().unwrap().to_owned();
            crd["spec"]["names"]["plural"] = "copies".into();
            crd["metadata"] = serde_json::json!({"name": format!("copies.{group}"),
                "annotations": crd["metadata"]["annotations"]});
            groups.insert(group);
        }
        assert_eq!(groups.len(), 5, "{groups:?}");

        let file = machine.path("copies.json");
        let flags = "--dry-run=server --validate=false --warnings-as-errors";
        let create = |list: &str| {
            std::fs::write(&file, list).unwrap();
            machine.try_kubectl(&format!("create {flags} -f {}", file.display()))
        };

        create(&copies.to_string()).success();
        let refusal = create(&copies.to_string().replace("self.", "other.")).failure();
        assert!(refusal.contains("undeclared reference to 'other'"), "{refusal}");
    });
}

#[test]
fn deleting_a_manifest_that_starts_with_its_namespace_succeeds() {
    alone(|machine| {
        let _server = machine.server();
        let mut file = "{apiVersion: v1, kind: Namespace, metadata: {name: app}}\n".to_owned();
        for at in 0..5 {
            let metadata = format!("{{name: c{at}, namespace: app}}");
            file += &format!("---\n{{apiVersion: v1, kind: ConfigMap, metadata: {metadata}}}\n");
        }
        let file = format!("---\n{file}");
        machine.apply(&file);
        assert_eq!(machine.kubectl_with("delete -f -", &file).lines().count(), 6);
    });
}
