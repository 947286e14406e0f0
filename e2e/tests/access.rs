//! RBAC applies to users and to knarr's own components.

use std::fs;

use knarr_e2e::{Machine, Outcome, alone};

use crate::manifests::nginx;

/// A kubeconfig with nothing in it but the server and a token.
fn kubeconfig_of(machine: &Machine, token: &str) -> String {
    let cluster_field = |field: &str| {
        machine.kubectl(&format!("config view --raw -o jsonpath={{.clusters[0].cluster.{field}}}"))
    };
    let server = cluster_field("server");
    let ca = cluster_field("certificate-authority-data");

    let text = format!(
        "apiVersion: v1
kind: Config
current-context: it
clusters: [{{name: it, cluster: {{server: \"{server}\", certificate-authority-data: {ca}}}}}]
users: [{{name: it, user: {{token: \"{token}\"}}}}]
contexts: [{{name: it, context: {{cluster: it, user: it}}}}]
"
    );
    let path = machine.path("other.kubeconfig");
    fs::write(&path, text).unwrap();
    path.display().to_string()
}

fn as_other(machine: &Machine, kubeconfig: &str, args: &str) -> Outcome {
    Outcome::of(machine.kubectl_command(args).env("KUBECONFIG", kubeconfig))
}

#[test]
fn service_account_lists_secrets_only_with_a_role_binding() {
    alone(|machine| {
        let _server = machine.server();
        machine.wait("serviceaccount/default", "create");
        let token = machine.kubectl("create token default");
        let config = kubeconfig_of(machine, token.trim());

        let whoami = as_other(machine, &config, "auth whoami").success();
        assert!(whoami.contains("system:serviceaccount:default:default"), "{whoami}");
        let refused = as_other(machine, &config, "get secrets").failure();
        assert!(
            refused.contains("Error from server (Forbidden)")
                && refused.contains("User \"system:serviceaccount:default:default\" cannot list"),
            "{refused}"
        );

        machine.kubectl("create role reader --verb=list --resource=secrets");
        machine.kubectl("create rolebinding reader --role=reader --serviceaccount=default:default");
        as_other(machine, &config, "get secrets").success();
        as_other(machine, &config, "get secrets -n kube-system").failure();
    });
}

#[test]
fn legacy_token_is_valid_until_its_secret_is_deleted() {
    alone(|machine| {
        let _server = machine.server();
        machine.wait("serviceaccount/default", "create");
        machine.apply(
            r#"
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata: {name: lasting, annotations: {kubernetes.io/service-account.name: default}}
"#,
        );
        machine.wait("secret/lasting", "jsonpath={.data.token}");

        let encoded = "-o go-template={{.data.token|base64decode}}";
        let token = machine.kubectl(&format!("get secret lasting {encoded}"));
        let config = kubeconfig_of(machine, &token);
        let whoami = as_other(machine, &config, "auth whoami").success();
        assert!(whoami.contains("system:serviceaccount:default:default"), "{whoami}");
        assert_ne!(machine.value("secret/lasting", r".data.ca\.crt"), "");

        machine.kubectl("delete secret lasting");
        let refused = as_other(machine, &config, "auth whoami").failure();
        assert!(refused.contains("You must be logged in to the server"), "{refused}");
    });
}

#[test]
fn invalid_token_is_unauthorized() {
    alone(|machine| {
        let _up = machine.up();
        let config = kubeconfig_of(machine, "made-up");
        let refused = as_other(machine, &config, "get pods").failure();
        assert!(refused.contains("You must be logged in to the server"), "{refused}");
    });
}

/// Checks that a component is denied without its bootstrap binding, and recovers once it is back.
fn without_binding(machine: &Machine, binding: &str, user: &str, never: &str, after: &str) {
    let up = machine.up();
    machine.import("nginx");
    let object = format!("clusterrolebinding/{binding}");
    let mut kept = machine.json(&format!("get {object}"));
    kept["metadata"].as_object_mut().unwrap().remove("resourceVersion");
    machine.kubectl(&format!("delete {object}"));
    machine.apply(&nginx(1));
    up.line("that it was refused", |line| line.contains("forbidden") && line.contains(user));
    assert_eq!(machine.kubectl(&format!("get {never} -o name")), "");
    machine.kubectl_with("create -f -", &kept.to_string());
    machine.wait("deployment/web", after);
}

#[test]
fn deployment_controller_is_forbidden_without_its_role_binding() {
    alone(|machine| {
        let user = "system:serviceaccount:kube-system:deployment-controller";
        let binding = "system:controller:deployment-controller";
        without_binding(machine, binding, user, "replicasets", "condition=Available");
    });
}

#[test]
fn replica_set_controller_is_forbidden_without_its_role_binding() {
    alone(|machine| {
        let user = "system:serviceaccount:kube-system:replicaset-controller";
        let binding = "system:controller:replicaset-controller";
        without_binding(machine, binding, user, "pods", "condition=Available");
    });
}

#[test]
fn scheduler_is_forbidden_without_its_role_binding() {
    alone(|machine| {
        let never = "pods --field-selector=spec.nodeName!=";
        let binding = "system:kube-scheduler";
        let user = "system:kube-scheduler";
        without_binding(machine, binding, user, never, "condition=Available");
    });
}

#[test]
fn node_identity_cannot_delete_namespaces_or_list_secrets() {
    alone(|machine| {
        let _up = machine.up();
        let config = machine.path("root/var/lib/knarr/node/kubeconfig").display().to_string();
        let who = as_other(machine, &config, "auth whoami").success();
        assert!(who.contains("system:node:node-1"), "{who}");
        as_other(machine, &config, "get node node-1").success();
        let refused = as_other(machine, &config, "delete namespace default").failure();
        assert!(refused.contains("Forbidden"), "{refused}");
        let refused = as_other(machine, &config, "get secrets -A").failure();
        assert!(refused.contains("Forbidden"), "{refused}");
    });
}

#[test]
fn startup_restores_missing_parts_of_bootstrap_objects() {
    alone(|machine| {
        let serve = || {
            let server = machine.start("-v 1 kube-apiserver @data @kubeconfig");
            server.line("that it serves", |line| line.contains("API server ready"));
            server
        };
        let kubectl = |args: &str| {
            let file = machine.path("data/admin.kubeconfig");
            machine.kubectl(&format!("--kubeconfig {} {args}", file.display()))
        };

        let server = serve();
        let field = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/peerPort";
        let objects = [
            ("clusterrole/system:controller:gateway", "/rules"),
            ("clusterrolebinding/system:discovery", "/subjects"),
            ("crd/bgppeers.network.knarr.io", field),
            ("clusterrolebinding/system:public-info-viewer", "/subjects"),
        ];
        let read = || {
            objects.map(|(object, path)| {
                let tree: serde_json::Value =
                    kubectl(&format!("get {object} -o json")).parse().unwrap();
                tree.pointer(path).cloned()
            })
        };

        let mut expected = read();
        for (object, path) in objects {
            kubectl(&format!(
                r#"patch {object} --type json -p [{{"op":"remove","path":"{path}"}}]"#
            ));
        }
        let no_autoupdate = "rbac.authorization.kubernetes.io/autoupdate=false --overwrite";
        kubectl(&format!("annotate {} {no_autoupdate}", objects[3].0));
        expected[3] = None;

        drop(server);
        let server = serve();
        assert_eq!(read(), expected);
        assert_eq!(server.output().matches("bootstrap object ").count(), 3);
    });
}
