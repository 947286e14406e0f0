//! The manifests directory, `--disable`, and the first commands of a new user.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::Signal;

fn start(machine: &Machine, args: &str) -> Running {
    let running = machine.start(args);
    running.line("Ready", |line| line.starts_with("Ready"));
    running
}

const DEFINITION: &str = "---
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: hats.example.org}
spec:
  group: example.org
  scope: Namespaced
  names: {kind: Hat, plural: hats}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: shop}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
{apiVersion: example.org/v1, kind: Hat, metadata: {name: red, namespace: shop}}
";

fn maps(names: &str) -> String {
    let map = |name| format!("---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n");
    names.split(' ').map(map).collect()
}

#[test]
fn manifests_are_pruned_unless_their_file_is_broken_or_missing() {
    alone(|machine| {
        let file = |name: &str| machine.path(&format!("manifests/{name}"));
        let write = |name: &str, text: &str| fs::write(file(name), text).unwrap();
        let until = |lines: &[&str]| {
            eventually(PATIENCE, &format!("{lines:?}"), || {
                let status = machine.knarr("manifests @data").out;
                let status = status.split_whitespace().collect::<Vec<_>>().join(" ");
                lines.iter().all(|line| status.contains(line))
            });
        };
        let left = || machine.kubectl("get configmaps -o name").replace("configmap/", "");
        fs::create_dir_all(file("sub")).unwrap();
        write("a.yaml", &(maps("moved pruned") + DEFINITION));
        write("sub/b.yml", &maps("b"));
        write("c.yaml", &maps("c"));
        write("open.yaml", &maps("open"));
        fs::set_permissions(file("open.yaml"), fs::Permissions::from_mode(0o666)).unwrap();
        let flags = "--bind-address 127.0.0.1 --manifests-dir @manifests";
        let _server = start(machine, &format!("server @data @kubeconfig {flags}"));
        until(&["a.yaml Applied 6", "sub/b.yml Applied 1", "open.yaml Failed 0 another user"]);
        machine.knarr("manifests @data").failure();

        write("sub/b.yml", &(maps("moved") + "---\nkind: ["));
        write("a.yaml", "# nothing\n");
        ["c.yaml", "open.yaml"].iter().for_each(|name| fs::remove_file(file(name)).unwrap());
        until(&["a.yaml Failed 6", "sub/b.yml Failed 1 document 2", "c.yaml Missing 1"]);
        assert_eq!(left(), "b\nc\nkube-root-ca.crt\nmoved\npruned\n");

        let uid = machine.value("configmap/moved", ".metadata.uid");
        write("sub/b.yml", &maps("moved"));
        until(&["a.yaml Pruning 6"]);
        assert!(left().contains("pruned"));
        until(&["a.yaml Applied 0", "sub/b.yml Applied 1"]);
        assert_eq!(left(), "c\nkube-root-ca.crt\nmoved\n");
        assert_eq!(machine.value("configmap/moved", ".metadata.uid"), uid);
        assert_eq!(machine.kubectl("get hats -A -o name"), "");
        for kept in ["namespace/shop", "crd/hats.example.org", "-n shop pvc/data"] {
            assert_eq!(machine.value(kept, ".metadata.deletionTimestamp"), "");
        }
        machine.knarr("manifests @data").success();
    });
}

#[test]
fn disabled_add_ons_remove_their_objects_and_rules() {
    alone(|machine| {
        let kernel = || {
            let script = "nft list ruleset; ip address";
            Outcome::of(Command::new("sh").args(["-ec", script])).success()
        };
        let objects = [
            "ingressclass/knarr",
            "storageclass/local-path",
            "-n kube-system svc/kube-dns",
            "-n kube-system svc/gateway",
        ];
        let exist = || objects.map(|it| machine.try_kubectl(&format!("get {it}")).status.success());
        let has_metrics = || machine.kubectl("api-versions").contains("metrics.k8s.io");
        let mut up = machine.up();
        let traces = ["nat-postrouting", "10.43.0.10/32"];
        eventually(PATIENCE, "the add-ons run", || traces.iter().all(|it| kernel().contains(it)));
        machine.kubectl("create ingress a --rule a.example/=a:80");
        eventually(PATIENCE, "the add-ons have their objects", || exist() == [true; 4]);
        assert!(has_metrics());
        up.end(Signal::TERM);

        let config = "disable: [traefik, servicelb, local-storage, metrics-server, coredns]\n\
            disable-kube-proxy: true\ndisable-network-policy: true\nflannel-backend: none\n";
        fs::write(machine.path("k3s.yaml"), config).unwrap();
        let up = start(machine, &format!("{UP} --config @k3s.yaml"));
        assert!(exist() == [false; 4] && !has_metrics());
        machine.try_kubectl("get --raw /apis/metrics.k8s.io/v1beta1/nodes").failure();
        up.until_output("network policies are not enforced", 1);
        machine.wait("node/node-1", "condition=Ready=false");
        assert!(!kernel().contains("10.43.0.1"), "{}", kernel());
        let metrics =
            "curl -sk --cert $0/admin.crt --key $0/admin.key https://127.0.0.1:10257/metrics";
        let mut curl = Command::new("sh");
        let metrics =
            Outcome::of(curl.args(["-c", metrics]).arg(machine.path("data/pki"))).success();
        assert!(metrics.contains("workqueue_depth"), "{metrics}");
        assert!(!metrics.contains("service-lb") && !metrics.contains("local-path"), "{metrics}");
    });
}

#[test]
fn common_setup_errors_suggest_a_fix() {
    alone(|machine| {
        let token = format!("K10{}::abcdef.0123456789abcdef", "0".repeat(64));
        let agent = |server, token| format!("agent @root --server {server} --token {token}");

        for (args, expected) in [
            (agent("127.0.0.1:6443", &*token), "use https://127.0.0.1:6443"),
            (agent("https://127.0.0.1:6443", &token[..85]), "the join token is cut off"),
            (agent("https://127.0.0.1:6443", &*token), "connect to https://127.0.0.1:6443"),
            ("check upgrade --data-dir @none --root-dir @none".to_owned(), "no state in"),
        ] {
            let error = machine.knarr(&args).failure();
            assert!(error.contains(expected) && !error.contains("0123456"), "{error}");
        }

        fs::create_dir(machine.path("data")).unwrap();
        assert!(machine.knarr("check upgrade @data @root").success().contains("can use the state"));
    });
}

mod long {
    use super::*;

    #[test]
    fn imported_images_reach_a_node_that_is_added_later() {
        alone(|machine| {
            machine.import("busybox");
            let _up = start(machine, &format!("{UP} --nodes 2"));
            let spec = r#"{"spec":{"nodeName":"node-1-2"}}"#;
            let flags = format!("--image busybox:1 --image-pull-policy Never --overrides {spec}");
            machine.kubectl(&format!("run p {flags} -- sleep 1000"));
            machine.wait("pod/p", "condition=Ready");
        });
    }
}

#[test]
fn built_in_objects_return_with_their_crds() {
    alone(|machine| {
        let args = "server @data @kubeconfig --load-balancer-ip-range 192.0.2.0/28";
        let _server = start(machine, args);

        for (crd, name) in [
            ("gatewayclasses.gateway.networking.k8s.io", "knarr"),
            ("ippools.network.knarr.io", "default"),
        ] {
            let exists = || machine.try_kubectl(&format!("get {crd} -o name")).out.contains(name);
            eventually(PATIENCE, "the object is created", exists);

            let mut manifest = machine.json(&format!("get crd {crd}"));
            manifest["metadata"]["resourceVersion"].take();
            machine.kubectl(&format!("delete crd {crd}"));
            machine.kubectl_with("create -f -", &manifest.to_string());
            eventually(PATIENCE, "the object is created again", exists);
        }
    });
}
