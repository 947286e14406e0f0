//! knarr under the name `kind`. Expected names and defaults are from kind's source.

use knarr_cluster_config_core::as_kind::{DEFAULT_FILE, check_name, node_name, translate};
use knarr_cluster_config_core::kind_args::{adapt, normalize};
use knarr_cluster_config_core::{Context, Translation};

fn read(file: &str) -> Translation {
    translate(file.as_bytes(), Context { dir: "/", variable: &|_| None }, "a")
}

fn settings(fields: &str) -> String {
    let translation = read(&format!("{DEFAULT_FILE}{fields}"));
    assert!(translation.errors.is_empty(), "{translation:?}");

    let settings = translation.settings.into_iter();
    Vec::from_iter(settings.map(|(key, value)| format!("{key}={}", value.unwrap()))).join(" ")
}

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(String::from).collect()
}

#[test]
fn default_cluster_is_private_and_has_no_gateway() {
    let expected = "bind-address=127.0.0.1 host-only-network=true node-name=a-control-plane \
        kind-control-planes=1 private-host-paths=true disable=gateway disable=load-balancer \
        disable=metrics storage-classes=standard";
    assert_eq!(settings(""), expected);
    assert_eq!(read("apiVersion: k3d.io/v1alpha5\nkind: Simple").errors.len(), 1);
}

#[test]
fn control_plane_beside_workers_is_tainted_unless_a_patch_applies() {
    let is_tainted = |version: &str| {
        let patch = format!("{version}kind: InitConfiguration, nodeRegistration: {{taints: []}}");
        let nodes = "nodes: [{role: worker}, {role: control-plane}]";
        let settings = settings(&format!("{nodes}\nkubeadmConfigPatches: ['{{{patch}}}']"));
        settings.contains("per-node=1:register-with-taints=node-role.kubernetes.io/control-plane")
    };

    assert!(!is_tainted(""));
    assert!(is_tainted("apiVersion: kubeadm.k8s.io/v1beta2, "));
}

#[test]
fn names_are_those_of_kind() {
    let names = [1, 2, 3, 4].map(|number| node_name("a", 2, number));
    assert_eq!(names, ["a-control-plane", "a-control-plane2", "a-worker", "a-worker2"]);

    assert!(check_name("k8s-1.36").is_ok());
    for name in ["", "A", "a_b", "a/../b", &"a".repeat(50)] {
        assert!(check_name(name).is_err(), "{name}");
    }
}

#[test]
fn flags_may_precede_the_command() {
    for (line, expected) in [
        ("--kubeconfig f -q create -v7 cluster", "create cluster --kubeconfig f -q -v7"),
        ("load -n load docker-image a b", "load docker-image -n load a b"),
        ("get kubeconfig --internal=false --quiet=true", "get kubeconfig --quiet"),
        ("create cluster --config - --name=true", "create cluster --config - --name=true"),
    ] {
        assert_eq!(normalize(&words(line)), words(expected));
    }
}

#[test]
fn knarrs_own_commands_accept_the_flags_of_kind() {
    for (line, expected) in [
        ("create cluster -n a --image i --retain --nodes 2", "create cluster --name a --nodes 2"),
        ("create cluster --wait=0s -q --kubeconfig f", "create cluster --kubeconfig f"),
        ("delete cluster --kubeconfig f -n=kind", "delete cluster --name=kind"),
        ("delete cluster --kubeconfig --name=a", "delete cluster --kubeconfig --name=a"),
        ("load docker-image --name kind a --nodes=n", "load docker-image a --only-nodes=n"),
    ] {
        for line in [line, expected] {
            assert_eq!(adapt(&words(line), Some("kind")).args, words(expected));
        }
    }
}
