//! The life of releases: installation, upgrade, adoption, failure and removal.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, cached, eventually};
use serde_json::{Value, json};

const REPOSITORY: &str = "http://198.51.100.10:8879";

pub fn helm_binary() -> PathBuf {
    cached("").with_file_name("upstream").join("bin/helm")
}

pub fn helm(machine: &Machine, args: &str) -> String {
    let mut helm = Command::new(helm_binary());
    helm.env("KUBECONFIG", machine.kubeconfig()).env("HOME", machine.path("home"));
    Outcome::of(helm.args(args.split(' ')).current_dir(machine.path(""))).success()
}

/// A HelmChart of the repository, with more fields.
fn chart(name: &str, fields: Value) -> Value {
    let mut spec = json!({"repo": REPOSITORY, "chart": "greeter", "targetNamespace": "default",
        "authSecret": {"name": "repository"}});
    spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "spec": spec,
        "metadata": {"name": name, "namespace": "kube-system"}})
}

/// Prints Helm's output for a chart if the test fails.
struct LogsOnFailure<'a>(&'a Machine, &'a str);

impl Drop for LogsOnFailure<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = format!("logs -n kube-system job/helm-install-{}", self.1);
            eprintln!("helm: {}", self.0.try_kubectl(&logs).out);
        }
    }
}

fn wait_for_text(machine: &Machine, name: &str, text: &str) {
    let get = format!("get configmap {name} -o jsonpath={{.data.text}}");
    let _logs = LogsOnFailure(machine, name);
    eventually(PATIENCE, text, || machine.try_kubectl(&get).out == text);
}

fn wait_until_applied(machine: &Machine, name: &str) {
    eventually(PATIENCE, "the Job has finished and lost its binding", || {
        let chart = machine.json(&format!("get helmchart {name} -n kube-system"));
        let applied = chart["metadata"]["annotations"]["knarr.io/helm-applied"].as_str();
        let binding = format!("get clusterrolebinding knarr:helm:kube-system:{name}");
        applied.is_some_and(|it| !it.is_empty()) && !machine.try_kubectl(&binding).status.success()
    });
}

fn wait_for_cause(machine: &Machine, object: &str, cause: &str) {
    let why = || machine.knarr(&format!("why helmchart/{object} @kubeconfig")).out;
    eventually(PATIENCE, cause, || why().contains(cause));
}

fn manifest_is_installed_upgraded_and_never_pruned(machine: &Machine) {
    let file = machine.path("root/etc/knarr/manifests/web.yaml");
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    let spec = json!({"version": "1.0.0", "valuesContent": "a: content\nb: content\nc: content",
        "set": {"d": "x,$(NAME)"}});
    let other = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "other"}});
    fs::write(&file, format!("{}\n---\n{other}", chart("web", spec))).unwrap();
    wait_for_text(machine, "web", "1.0.0 content content content x,$(NAME)");

    let values = |text: &str| {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "stringData": {"more": text},
            "metadata": {"name": "values", "namespace": "kube-system"}});
        machine.apply(&secret.to_string());
    };
    values("c: secret");
    let config = json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig",
        "metadata": {"name": "web", "namespace": "kube-system"},
        "spec": {"valuesContent": "b: config",
            "valuesSecrets": [{"name": "values", "keys": ["more"]}]}});
    machine.apply(&config.to_string());
    wait_for_text(machine, "web", "1.0.0 content config secret x,$(NAME)");
    values("c: changed");
    wait_for_text(machine, "web", "1.0.0 content config changed x,$(NAME)");
    wait_until_applied(machine, "web");

    fs::write(&file, "# Nothing.\n").unwrap();
    eventually(PATIENCE, "pruning", || {
        !machine.try_kubectl("get configmap other").status.success()
    });
    eventually(PATIENCE, "the status", || machine.knarr("manifests @data").out.contains("Applied"));
    assert_eq!(machine.value("helmchart/web -n kube-system", ".metadata.deletionTimestamp"), "");
    machine.kubectl("delete helmchart web -n kube-system");
    machine.try_kubectl("get configmap web").failure();
}

fn existing_release_keeps_its_objects_and_version(machine: &Machine) {
    helm(machine, "install old repo/greeter-1.0.0.tgz --set b=kept");
    let uid = machine.value("configmap/old", ".metadata.uid");
    machine.apply(&chart("old", json!({})).to_string());
    wait_until_applied(machine, "old");
    wait_for_text(machine, "old", "1.0.0 chart kept chart chart");
    let log = machine.kubectl("logs -n kube-system job/helm-install-old");
    assert!(log.contains("mapped old"), "{log}");

    // The API server refuses this name, which fails the upgrade.
    machine
        .apply(&chart("old", json!({"set": {"name": "No_Name"}, "backOffLimit": 0})).to_string());
    machine.wait("helmchart/old -n kube-system", "condition=Failed");
    wait_for_cause(machine, "old -n kube-system", "No_Name");
    machine.apply(&chart("old", json!({})).to_string());
    wait_for_text(machine, "old", "2.0.0 chart chart chart chart");
    assert_eq!(machine.value("configmap/old", ".metadata.uid"), uid);
}

/// As after a crash during `helm install`.
fn pending_release_is_repaired_in_place(machine: &Machine) {
    helm(machine, "install stuck repo/greeter-1.0.0.tgz");
    let secret = "secret/sh.helm.release.v1.stuck.v1";
    let uid = machine.value("cm/stuck", ".metadata.uid");

    let edit = "echo $0 | base64 -d | base64 -d | gunzip | sed s/deployed/pending-install/ | gzip \
                | base64 -w0 | base64 -w0";
    let mut shell = Command::new("sh");
    let release =
        Outcome::of(shell.args(["-c", edit, &machine.value(secret, ".data.release")])).out;
    let labels = json!({"status": "pending-install"});
    let patch = json!({"metadata": {"labels": labels}, "data": {"release": release}});
    machine.kubectl(&format!("patch {secret} -p {patch}"));

    machine.apply(&chart("stuck", json!({"set": {"a": "repaired"}})).to_string());
    wait_for_text(machine, "stuck", "1.0.0 repaired chart chart chart");
    assert_eq!(machine.value("cm/stuck", ".metadata.uid"), uid);
}

#[test]
fn helm_charts_are_installed_upgraded_adopted_and_uninstalled() {
    alone(|machine| {
        let mut build = Command::new("sh");
        build.args(["-c", include_str!("build.sh"), "sh"]).arg(helm_binary());
        Outcome::of(build.current_dir(machine.path(""))).success();
        let mut httpd = Command::new("busybox");
        httpd
            .args(["httpd", "-f", "-p", "8879", "-h", "repo", "-c"])
            .arg(machine.path("httpd.conf"));
        let _repository = Running::start("the repository", httpd.current_dir(machine.path("")));
        let up =
            machine.start(&(UP.replace("127.0.0.1", "198.51.100.10") + " --helm-job-image helm:1"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.knarr("images import @helm.tar @root").success();
        machine.kubectl(
            "create secret generic repository -n kube-system --from-literal username=user \
             --from-literal password=secret",
        );

        let archive = fs::read_to_string(machine.path("chart.base64")).unwrap();
        let inline = json!({"chartContent": archive, "bootstrap": true, "values": {"a": "inline"}});
        machine.apply(&chart("inline", inline).to_string());
        wait_for_text(machine, "inline", "1.0.0 inline chart chart chart");
        let mut tenant = chart("tenant", json!({}));
        tenant["metadata"]["namespace"] = "default".into();
        machine.apply(&tenant.to_string());
        wait_for_cause(machine, "tenant", "default is not in --helm-namespaces");

        manifest_is_installed_upgraded_and_never_pruned(machine);
        existing_release_keeps_its_objects_and_version(machine);
        pending_release_is_repaired_in_place(machine);
        assert_eq!(helm(machine, "list --short"), "inline\nold\nstuck\n");
    });
}

/// An Ingress as the podinfo chart renders it without a `className`.
const INGRESS: &str = "\
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: site}
spec:
  ingressClassName: {{ .Values.className }}
  rules:
  - host: {{ .Values.host }}
    http:
      paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]
";

/// The Service is missing, so a served host gets status 503, and any other 404.
fn is_served(host: &str) -> bool {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--include", "--header", &format!("Host: {host}"), "127.0.0.1"]);
    Outcome::of(&mut curl).out.starts_with("HTTP/1.1 503")
}

#[test]
fn unchanged_upgrade_keeps_an_ingress_without_a_class_served() {
    alone(|machine| {
        let _server = machine.server();
        machine.wait("ingressclass/knarr", "create");
        fs::create_dir_all(machine.path("site/templates")).unwrap();
        let metadata = "apiVersion: v2\nname: site\nversion: 1.0.0\n";
        fs::write(machine.path("site/Chart.yaml"), metadata).unwrap();
        fs::write(machine.path("site/templates/ingress.yaml"), INGRESS).unwrap();

        let upgrade = "upgrade --install site ./site --set host=site.example";
        let class = || machine.value("ingress/site", ".spec.ingressClassName");
        helm(machine, upgrade);
        assert_eq!(class(), "knarr");
        eventually(PATIENCE, "the site", || is_served("site.example"));

        helm(machine, upgrade);
        assert_eq!(class(), "");

        // The gateway's watch delivers the upgrade before this Ingress.
        machine.kubectl("create ingress later --class knarr --rule later.example/*=web:80");
        eventually(PATIENCE, "the later Ingress", || is_served("later.example"));
        assert!(is_served("site.example"));
    });
}
