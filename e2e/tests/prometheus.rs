//! A real Prometheus scrapes a cluster as kube-prometheus does, and finds the series that its
//! control plane rules and dashboards select.

use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};
use serde_json::{Value, json};

use crate::manifests::busybox;

/// Selectors with the labels that kube-prometheus filters or groups by.
const SELECTORS: &str = include_str!("prometheus/selectors.txt");
const CHART_VALUES: &str = include_str!("../../examples/kube-prometheus-stack.yaml");
/// Job, scheme and port, and the paths below `/metrics`.
const TARGETS: [(&str, &str, u16, &[&str]); 5] = [
    ("apiserver", "https", 6443, &["", "/slis"]),
    ("kube-controller-manager", "https", 10257, &["", "/slis"]),
    ("kube-scheduler", "https", 10259, &["", "/slis"]),
    ("kubelet", "https", 10250, &["", "/slis", "/cadvisor", "/probes"]),
    ("kube-proxy", "http", 10249, &["", "/slis"]),
];
/// An APIService without a server.
const UNAVAILABLE: &str = "
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.example.com}
spec:
  {group: example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1,
   service: {namespace: default, name: missing}}
";
const WIDGETS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";

fn curl(args: &[&str]) -> String {
    Outcome::of(Command::new("curl").args(["-sk", "--noproxy", "*"]).args(args)).out
}

fn token(machine: &Machine, account: &str) -> String {
    machine.kubectl(&format!("create serviceaccount {account}"));
    machine.kubectl(&format!("create token {account}")).trim().to_owned()
}

fn monitoring_token(machine: &Machine) -> String {
    let token = token(machine, "prometheus");
    let account = "--serviceaccount default:prometheus";
    machine
        .kubectl(&format!("create clusterrolebinding p --clusterrole system:monitoring {account}"));
    token
}

fn start_prometheus(machine: &Machine) -> Running {
    let token = monitoring_token(machine);
    let node = machine.value("node/node-1", ".status.addresses[0].address");
    let mut jobs = Vec::new();
    for (job, scheme, port, paths) in TARGETS {
        let host = if job == "kubelet" { &node } else { "127.0.0.1" };
        jobs.extend(paths.iter().map(|path| {
            json!({"job_name": format!("{job}{path}"), "metrics_path": format!("/metrics{path}"),
                "scheme": scheme, "tls_config": {"insecure_skip_verify": true},
                "authorization": {"credentials": token}, "honor_labels": true,
                "static_configs": [{"targets": [format!("{host}:{port}")],
                    "labels": {"job": job, "metrics_path": format!("/metrics{path}")}}]})
        }));
    }
    run_prometheus(machine, &jobs)
}

fn run_prometheus(machine: &Machine, jobs: &[Value]) -> Running {
    let global = json!({"scrape_interval": "2s"});
    let file = machine.path("prometheus.yml");
    fs::write(&file, json!({"global": global, "scrape_configs": jobs}).to_string()).unwrap();
    let mut command = Command::new("prometheus");
    command.arg("--config.file").arg(file).arg("--web.listen-address=127.0.0.1:9090");
    Running::start("prometheus", command.arg("--storage.tsdb.path").arg(machine.path("tsdb")))
}

fn has_series(query: &str) -> bool {
    let query = format!("query={query}");
    let answer = curl(&["http://127.0.0.1:9090/api/v1/query", "--data-urlencode", &query]);
    let answer: Value = serde_json::from_str(&answer).unwrap_or_default();
    assert_ne!(answer["status"], "error", "{query}: {answer}");
    answer["data"]["result"][0].is_object()
}

#[test]
fn series_used_by_kube_prometheus_exist() {
    alone(|machine| {
        let _up = machine.up();
        let _prometheus = start_prometheus(machine);
        machine.import("busybox");
        machine.apply(&busybox("box", "sleep 1000000"));
        machine.wait("pod/box", "condition=Ready");
        machine.kubectl("label pod box app=box");
        machine.kubectl("expose pod box --port 80");
        machine.kubectl("exec box -- nslookup -type=a kubernetes.default.svc.cluster.local.");
        machine.apply(UNAVAILABLE);
        assert_eq!(curl(&["https://127.0.0.1:10259/healthz"]), "ok");
        assert!(curl(&["http://127.0.0.1:10256/healthz"]).contains("healthy"));

        let targets: usize = TARGETS.iter().map(|target| target.3.len()).sum();
        let all_up = format!("sum(up) == {targets}");
        let selectors = SELECTORS.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        for query in [&*all_up].into_iter().chain(selectors) {
            eventually(PATIENCE, query, || has_series(query));
        }
    });
}

#[test]
fn controller_and_scheduler_metrics_require_authorization() {
    alone(|machine| {
        let up = machine.start("up @data @root @kubeconfig --component-bind-address 0.0.0.0");
        up.line("readiness", |line| line.starts_with("Ready"));
        let bearer = format!("Authorization: Bearer {}", token(machine, "stranger"));

        for port in [10257, 10259] {
            let code = |scheme: &str, header: &str| {
                let url = format!("{scheme}://127.0.0.2:{port}/metrics");
                curl(&["-o", "/dev/null", "-w", "%{http_code}", "-H", header, &url])
            };
            assert_eq!(code("https", "Accept: */*"), "401");
            assert_eq!(code("https", "Authorization: Bearer wrong"), "401");
            assert_eq!(code("https", &bearer), "403");
            assert_eq!(code("http", "Accept: */*"), "000");
        }
    });
}

#[test]
fn metrics_and_large_lists_are_compressed_on_request() {
    alone(|machine| {
        let _up = machine.up();
        let bearer = format!("Authorization: Bearer {}", token(machine, "a"));
        machine.kubectl(
            "create clusterrolebinding a --clusterrole cluster-admin --serviceaccount default:a",
        );

        // The Content-Encoding, after checking that the body does not depend on it.
        let encoding = |url: &str, start: &str| {
            let get = |flag| curl(&[flag, "-H", &bearer, "-w", "\n%header{content-encoding}", url]);
            eventually(PATIENCE, url, || get("--no-compressed").starts_with(start));
            assert!(get("--no-compressed").ends_with('\n'), "{url}");
            let answer = get("--compressed");
            assert!(answer.starts_with(start), "{url}");
            answer.rsplit('\n').next().unwrap().to_owned()
        };

        let node = machine.value("node/node-1", ".status.addresses[0].address");
        for (job, scheme, port, _) in TARGETS {
            let host = if job == "kubelet" { &node } else { "127.0.0.1" };
            assert_eq!(
                encoding(&format!("{scheme}://{host}:{port}/metrics"), "# "),
                "gzip",
                "{job}"
            );
        }

        let list = "https://127.0.0.1:6443/api/v1/namespaces/default/configmaps";
        assert_eq!(encoding(list, "{"), "");
        let data = json!({"a": "x".repeat(128 << 10)});
        let large = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "l"},
            "data": data});
        let json = "Content-Type: application/json";
        fs::write(machine.path("large.json"), large.to_string()).unwrap();
        let file = format!("@{}", machine.path("large.json").display());
        curl(&["-H", &bearer, "-H", json, "-d", &file, list]);
        assert_eq!(encoding(list, "{"), "gzip");
        assert_eq!(encoding(&format!("{list}?watch=1&timeoutSeconds=1"), "{"), "");
    });
}

#[test]
fn every_component_serves_its_z_pages_to_authorized_clients() {
    alone(|machine| {
        let _up = machine.up();
        let [admin, nobody] =
            ["a", "b"].map(|name| format!("Authorization: Bearer {}", token(machine, name)));
        machine.kubectl(
            "create clusterrolebinding a --clusterrole cluster-admin --serviceaccount default:a",
        );

        for (job, scheme, port, _) in TARGETS {
            for (page, line) in [("statusz", "\nUp: "), ("flagz", "\nfeature-gates=")] {
                let url = format!("{scheme}://127.0.0.1:{port}/{page}");
                let get = |bearer: &str| curl(&["-H", bearer, "-w", "%{http_code}", &url]);
                eventually(PATIENCE, &url, || get(&admin).starts_with(&format!("\n{job} {page}")));
                assert!(get(&admin).contains(line), "{url}");
                assert_eq!(get(&nobody).ends_with("403"), job != "kube-proxy", "{url}");
            }
        }
    });
}

#[test]
fn series_follow_the_deletion_of_a_large_namespace_and_of_a_crd() {
    alone(|machine| {
        let _server = machine.server();
        machine.apply(WIDGETS);
        machine.kubectl("wait crd/widgets.example.com --for=condition=Established");
        machine.kubectl("create namespace large");

        let widgets = (0..=40).map(|n| {
            let namespace = if n == 0 { "default" } else { "large" };
            json!({"apiVersion": "example.com/v1", "kind": "Widget",
                "metadata": {"name": format!("w{n}"), "namespace": namespace}})
        });
        let list = json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(widgets)});
        machine.apply(&list.to_string());

        let series = |parts: &[&str]| {
            let page = machine.kubectl("get --raw /metrics");
            let lines = page.lines().filter(|line| parts.iter().all(|part| line.contains(part)));
            Vec::from_iter(lines.map(|line| line.rsplit(' ').next().unwrap().to_owned()))
        };
        assert_eq!(series(&["apiserver_resource_objects", "widgets"]), ["41"]);

        machine.kubectl("delete namespace large");
        assert_eq!(series(&["apiserver_storage_objects", "widgets.example.com"]), ["1"]);
        // A controller whose cache lags may also try objects that are already gone.
        let deletes = |scope| {
            series(&["apiserver_request_total", "widgets", "DELETE", "code=\"200\"", scope])
        };
        assert_eq!(deletes("scope=\"resource\""), [""; 0]);
        assert_eq!(deletes("scope=\"namespace\"").len(), 1);

        machine.kubectl("delete crd widgets.example.com");
        eventually(PATIENCE, "the CRD's series are gone", || series(&["widgets"]).is_empty());
    });
}

#[test]
fn chart_values_scrape_the_components_without_pods() {
    alone(|machine| {
        let up = machine.start("up @data @root @kubeconfig --component-bind-address 0.0.0.0");
        up.line("readiness", |line| line.starts_with("Ready"));

        // Prometheus runs outside the cluster, without a mounted ServiceAccount.
        fs::write(machine.path("token"), monitoring_token(machine)).unwrap();
        fs::copy(machine.path("data/pki/ca.crt"), machine.path("ca.crt")).unwrap();
        let values = CHART_VALUES.replace("/var/run/secrets/kubernetes.io/serviceaccount/", "");
        let mut values: Value = serde_saphyr::from_str(&values).unwrap();
        let jobs = &mut values["prometheus"]["prometheusSpec"]["additionalScrapeConfigs"];
        let jobs = jobs.as_array_mut().unwrap();

        // Debian builds Prometheus without Kubernetes discovery.
        let server = machine.value("endpointslice/kubernetes", ".endpoints[0].addresses[0]");
        for job in jobs.iter_mut() {
            job.as_object_mut().unwrap().remove("kubernetes_sd_configs").unwrap();
            job["static_configs"] = json!([{"targets": [format!("{server}:6443")]}]);
        }

        let _prometheus = run_prometheus(machine, jobs);
        for query in [
            "sum(up) == 4 and count(up) == 4",
            "etcd_server_has_leader{job='kube-etcd'} == 1",
            "etcd_disk_wal_fsync_duration_seconds_count{job='kube-etcd'} > 0",
        ] {
            eventually(PATIENCE, query, || has_series(query));
        }
    });
}
