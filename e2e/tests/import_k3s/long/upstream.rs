//! Imports a cluster that upstream's control plane has written with k3s's flags, and compares the
//! dry run with what happens.

use std::fs;
use std::process::Command;

use knarr_e2e::{Etcd, Machine, Outcome, PATIENCE, Running, alone, eventually, eventually_some};
use serde_json::{Value, json};

use crate::import_k3s::prediction::{section, subjects};
use crate::import_k3s::{IMPORT, build, start};
use crate::kubeadm::cluster::upstream;

/// The flags of k3s's `pkg/daemons/control/server.go`, without those for kubelets and aggregation.
/// The one Node sends no heartbeat.
const COMPONENTS: [(&str, &str); 3] = [
    (
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379 --allow-privileged=true --anonymous-auth=false \
         --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction \
         --enable-bootstrap-token-auth=true --profiling=false --bind-address=127.0.0.1 \
         --service-cluster-ip-range=10.43.0.0/16 --client-ca-file=tls/client-ca.crt \
         --tls-cert-file=tls/serving.crt --tls-private-key-file=tls/serving.key \
         --service-account-key-file=tls/service.key \
         --service-account-signing-key-file=tls/service.key \
         --service-account-issuer=https://kubernetes.default.svc.cluster.local \
         --api-audiences=https://kubernetes.default.svc.cluster.local,k3s \
         --encryption-provider-config=cred/encryption-config.json",
    ),
    (
        "kube-controller-manager",
        "--kubeconfig=../../etc/k3s/k3s.yaml --leader-elect=false --secure-port=0 \
         --controllers=*,tokencleaner,-service,-route,-cloud-node-lifecycle \
         --allocate-node-cidrs=true --cluster-cidr=10.42.0.0/16 --configure-cloud-routes=false \
         --service-cluster-ip-range=10.43.0.0/16 --root-ca-file=tls/server-ca.crt \
         --service-account-private-key-file=tls/service.key \
         --use-service-account-credentials=true --node-monitor-grace-period=1h",
    ),
    ("kube-scheduler", "--kubeconfig=../../etc/k3s/k3s.yaml --leader-elect=false --secure-port=0"),
];

const CERTIFICATES: &str = "
cd k3s/server/tls
issue() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$1 \
        -CA server-ca.crt -CAkey server-ca.key -addext basicConstraints=CA:FALSE \
        -addext subjectAltName=$2 -keyout $1.key -out $1.crt
}
issue serving IP:127.0.0.1; issue wildcard 'DNS:*.k3s.example'";

/// Replaces the rows of kine's table with etcd's keys.
const COPY_TO_SQLITE: &str = r#"
ETCDCTL_API=3 etcdctl get --prefix /registry/ -w json | python3 -c '
import base64, json, sqlite3, sys
with sqlite3.connect("k3s/server/db/state.db") as db:
    db.execute("DELETE FROM kine")
    for kv in sorted(json.load(sys.stdin)["kvs"], key=lambda kv: kv["mod_revision"]):
        key, value = (base64.b64decode(kv.get(name, "")) for name in ("key", "value"))
        db.execute("INSERT INTO kine VALUES (NULL, ?, 1, 0, 0, 0, 0, ?, NULL)",
            (key.decode(), value))'"#;

/// Each Ingress: `NAMESPACE/HOST`, class, annotation, and the status of a request over HTTPS if it
/// is served.
const INGRESSES: [(&str, &str, &str, &str); 12] = [
    ("default/plain", "traefik", "", "200"),
    ("strict/plain", "traefik", "", ""),
    ("default/secure", "traefik", "router.entrypoints=websecure", "200"),
    ("default/tls", "traefik", "router.tls=true", "200"),
    ("default/internal", "traefik", "router.entrypoints=internal", ""),
    ("default/office", "traefik", "router.middlewares=default-office@kubernetescrd", "403"),
    ("default/login", "traefik", "router.middlewares=default-login@kubernetescrd", "401"),
    ("default/plugin", "traefik", "router.middlewares=default-plugin@kubernetescrd", ""),
    ("default/upload", "nginx", "proxy-body-size=1m", "200"),
    ("default/listed", "nginx", "whitelist-source-range=192.0.2.0/24", "403"),
    ("default/snippet", "nginx", "configuration-snippet=deny all;", ""),
    ("default/orphan", "contour", "", ""),
];

fn shell(machine: &Machine, script: &str) {
    Outcome::of(Command::new("sh").args(["-ec", script]).current_dir(machine.path(""))).success();
}

fn helm(machine: &Machine, args: &str) -> Outcome {
    let mut helm = Command::new(upstream("helm"));
    helm.env("KUBECONFIG", machine.path("etc/k3s/k3s.yaml")).env("HOME", machine.path("home"));
    Outcome::of(helm.args(args.split(' ')).current_dir(machine.path("")))
}

fn install_chart(machine: &Machine, name: &str, namespace: &str, template: &str) {
    fs::create_dir_all(machine.path(name).join("templates")).unwrap();
    let chart = format!("{{apiVersion: v2, name: {name}, version: 1.0.0}}");
    fs::write(machine.path(name).join("Chart.yaml"), chart).unwrap();
    fs::write(machine.path(name).join("templates/all.yaml"), template).unwrap();
    helm(machine, &format!("install {name} ./{name} --namespace {namespace}")).success();
}

fn start_upstream(machine: &Machine) -> [Running; 3] {
    shell(machine, CERTIFICATES);
    fs::copy(machine.path("etc/k3s/k3s.yaml"), machine.kubeconfig()).unwrap();
    COMPONENTS.map(|(name, flags)| {
        let mut command = Command::new(upstream(name));
        command.args(flags.split_whitespace()).current_dir(machine.path("k3s/server"));
        let running = Running::start(name, &mut command);
        let is_ready = || machine.try_kubectl("get --raw /readyz").status.success();
        eventually(PATIENCE, "the API server is ready", is_ready);
        running
    })
}

fn create_objects(machine: &Machine) {
    machine.apply(include_str!("definitions.yaml"));
    machine.wait("crd --all", "condition=Established");
    let wildcard = machine.path("k3s/server/tls/wildcard").display().to_string();
    let files = format!("--cert {wildcard}.crt --key {wildcard}.key");
    machine.kubectl(&format!("create secret tls wildcard -n kube-system {files}"));

    install_chart(machine, "traefik", "kube-system", include_str!("traefik.yaml"));
    let map = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: shop}\n\
               data: {revision: '{{ .Release.Revision }}'}";
    install_chart(machine, "shop", "default", map);
    machine.apply(include_str!("cluster.yaml"));

    for (name, class, annotation, _) in INGRESSES {
        let (namespace, host) = name.split_once('/').unwrap();
        let mut create = machine.kubectl_command(&format!(
            "create ingress {host} -n {namespace} --class {class} \
             --rule {host}.k3s.example/{namespace}*=web:80"
        ));
        if !annotation.is_empty() {
            create.arg(format!("--annotation={class}.ingress.kubernetes.io/{annotation}"));
        }
        Outcome::of(&mut create).success();
    }

    let bound = || machine.values("pods -l app", ".items[*].spec.nodeName").len();
    eventually(PATIENCE, "the Pods are scheduled", || bound() == 4);
}

/// The status of a request over HTTPS, which must have the default certificate.
fn status(machine: &Machine, ingress: &str, args: &[&str]) -> String {
    let (namespace, host) = ingress.split_once('/').unwrap();
    let mut curl = Command::new("curl");
    curl.args("--silent --output /dev/null --write-out %{http_code} --noproxy *".split(' '));
    curl.args(["--connect-to", "::127.0.0.1:", "--cacert"]).arg(machine.path("data/pki/ca.crt"));
    Outcome::of(curl.args(args).arg(format!("https://{host}.k3s.example/{namespace}"))).out
}

fn assert_ingresses(machine: &Machine, report: &str) {
    let not_served = subjects(report, "Will not be served");
    for (name, _, _, expected) in INGRESSES {
        let is_listed = not_served.contains(&&*format!("Ingress {name}"));
        assert_eq!(is_listed, expected.is_empty(), "{name} in {report}");
        let expected = if is_listed { &["404", "503"][..] } else { &[expected] };
        let has_status = || expected.contains(&&*status(machine, name, &[]));
        eventually(PATIENCE, &format!("{name} answers {expected:?}"), has_status);

        let ingress = format!("ingress -n {}", name.replace('/', " "));
        let has_address = || !machine.value(&ingress, ".status.loadBalancer.ingress").is_empty();
        eventually(PATIENCE, &format!("the status of {name}"), || has_address() != is_listed);
    }

    assert_eq!(section(report, "Will be partly served"), [""; 0]);
    let lost = subjects(report, "Will lose a protection");
    assert_eq!(lost, ["ConfigMap kube-system/ingress-nginx-controller"]);
    let from_proxy = ["--interface", "127.0.0.2", "--header", "X-Forwarded-For: 192.0.2.1"];
    assert_eq!(status(machine, "default/listed", &from_proxy), "200");
    assert_eq!(status(machine, "default/login", &["--user", "a:b"]), "200");
}

/// Each of `objects` is either listed and fails for the predicted cause, or gets a ready Pod.
fn assert_pods(machine: &Machine, report: &str, objects: &Value) {
    let refused = section(report, "Will not run");
    assert_eq!(refused.len(), 5, "{report}");
    for object in objects["items"].as_array().unwrap() {
        let text = |pointer| object.pointer(pointer).and_then(Value::as_str).unwrap();
        let [kind, namespace, name, app] =
            ["/kind", "/metadata/namespace", "/metadata/name", "/metadata/labels/app"].map(text);
        let subject = format!("{kind} {namespace}/{name}: ");
        let pods = format!("pods -n {namespace} -l app={app}");

        let Some(line) = refused.iter().find(|line| line.starts_with(&subject)) else {
            machine.wait(&pods, "condition=Ready");
            continue;
        };

        let causes = ["net.core.somaxconn", "\"spin\"", "violates PodSecurity"];
        let cause = causes.into_iter().find(|cause| line.contains(cause)).unwrap();
        eventually(PATIENCE, &format!("{subject}{cause}"), || {
            machine.value(&format!("events,pods -n {namespace}"), "..message").contains(cause)
        });
        assert!(!machine.value(&pods, "..status.phase").contains("Running"), "{subject}");
    }
}

#[test]
fn dry_run_on_the_state_of_upstream_equals_the_result() {
    alone(|machine| {
        build(machine);
        let mut etcd = Etcd::start(machine, 1, "http", "");
        shell(machine, "ln -s $PWD/etcd-0 k3s/server/db/etcd");
        let control_plane = start_upstream(machine);
        create_objects(machine);
        let objects = machine.json("get pods,deployments,daemonsets,statefulsets,jobs -A -l app");
        let import = format!("{IMPORT} --ingress-classes nginx --allow-unprotected");
        // etcd writes its file some time after it has acknowledged a write.
        let running = eventually_some(PATIENCE, "etcd's file has the last writes", || {
            let report = machine.knarr(&format!("{import} --dry-run")).success();
            report.contains("default/orphan").then_some(report)
        });
        assert!(machine.knarr(&format!("{import} --yes")).failure().contains("stop k3s first"));
        assert!(running.contains("ValidatingWebhookConfiguration policy: "), "{running}");

        drop(control_plane);
        shell(machine, &format!("rm k3s/server/db/etcd admin.kubeconfig; {COPY_TO_SQLITE}"));
        etcd.stop(0);
        let stopped = machine.knarr(&format!("{import} --yes"));
        for title in ["Will not run", "Will not be served", "Will stop the start"] {
            assert_eq!(subjects(&stopped.err, title), subjects(&running, title), "{stopped}");
        }
        stopped.success();
        ["nginx", "busybox"].into_iter().for_each(|image| machine.import(image));
        let _up = start(machine, "up @root");
        assert_pods(machine, &running, &objects);
        assert_ingresses(machine, &running);

        let widget = json!({"size": 10});
        let refusal = machine.try_kubectl(&format!("patch widget small --type merge -p {widget}"));
        assert!(refusal.failure().contains("less than or equal to 9"));
        assert_eq!(machine.value("helmcharts,helmchartconfigs -A", "..metadata.name"), "shop");
        assert!(!machine.value("helmcharts -A", "..finalizers").contains("wrangler"));
        assert_eq!(helm(machine, "list --all-namespaces --short").success(), "shop\n");
        assert!(helm(machine, "upgrade shop ./shop").failure().contains("policy.example.com"));
        machine.kubectl("delete validatingwebhookconfiguration policy");
        helm(machine, "upgrade shop ./shop").success();
        assert_eq!(machine.value("configmap/shop", ".data.revision"), "2");
    });
}
