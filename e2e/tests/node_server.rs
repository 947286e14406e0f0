//! The kubelet's monitoring endpoints: authorization, and Pod and volume statistics.

use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, alone};
use serde_json::Value;

const POD: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: busy}
spec:
  terminationGracePeriodSeconds: 0
  volumes:
  - {name: scratch, emptyDir: {}}
  - {name: kept, persistentVolumeClaim: {claimName: data}}
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, 'head -c 3000000 /dev/zero > /scratch/zeros; touch /scratch/done;
      exec sleep 1000']
    readinessProbe: {exec: {command: [test, -e, /scratch/done]}, periodSeconds: 1}
    volumeMounts: [{name: scratch, mountPath: /scratch}, {name: kept, mountPath: /kept}]
    resources: {limits: {memory: 64Mi}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: monitor}
";

/// A GET to the kubelet, with or without a token: the body and the status.
pub fn get(machine: &Machine, path: &str, token: Option<&str>) -> (String, String) {
    let address = machine.value("node/node-1", ".status.addresses[0].address");
    let mut command = Command::new("curl");
    command.args(["--silent", "--insecure", "--max-time", "60", "--write-out", "\n%{http_code}"]);
    if let Some(token) = token {
        command.args(["--header", &format!("Authorization: Bearer {token}")]);
    }
    let said = Outcome::of(command.arg(format!("https://{address}:10250/{path}"))).success();
    let (text, code) = said.rsplit_once('\n').unwrap();
    (code.to_owned(), text.to_owned())
}

#[test]
fn kubelet_metrics_and_stats_require_authorization() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(POD);
        machine.wait("pod/busy", "condition=Ready");
        let token = machine.kubectl("create token monitor");
        let token = Some(token.trim());
        assert_eq!(get(machine, "metrics/resource", None).0, "401");
        assert_eq!(get(machine, "metrics/resource", Some("wrong")).0, "401");
        let (code, why) = get(machine, "metrics/resource", token);
        let user =
            "Forbidden (user=system:serviceaccount:default:monitor, verb=get, resource=nodes";
        assert!(code == "403" && why.starts_with(user), "{code} {why}");

        // The permissions that monitoring needs; they do not allow exec.
        machine
            .kubectl("create clusterrole reader --verb=get --resource=nodes/metrics,nodes/stats");
        let binding = "create clusterrolebinding reader --clusterrole=reader";
        machine.kubectl(&format!("{binding} --serviceaccount=default:monitor"));
        let token = machine.kubectl("create token monitor --duration=1h");
        let token = Some(token.trim());
        let (code, page) = get(machine, "metrics/cadvisor", token);
        assert_eq!(code, "200", "{page}");
        let has = |page: &str, metric: &str, label: &str| {
            let mut lines = page.lines().filter(|line| line.starts_with(metric));
            assert!(lines.any(|line| line.contains(label)), "{metric} {label}:\n{page}");
        };
        has(&page, "container_cpu_usage_seconds_total", "container=\"main\"");
        has(&page, "container_spec_memory_limit_bytes", " 67108864");
        has(&page, "container_network_receive_bytes_total", "interface=\"eth0\"");
        assert_eq!(get(machine, "exec/default/busy/main?command=id", token).0, "403");
        let (_, page) = get(machine, "metrics/resource", token);
        let has_timestamp = |metric| {
            page.lines().find(|line| line.starts_with(metric)).unwrap().split(' ').count() == 3
        };
        assert!(has_timestamp("container_cpu_usage_seconds_total"), "{page}");
        assert!(!has_timestamp("container_start_time_seconds"), "{page}");
        let (_, page) = get(machine, "metrics/probes", token);
        has(&page, "prober_probe_total", "probe_type=\"Readiness\",result=\"successful\"");
        let (_, page) = get(machine, "metrics", token);
        has(&page, "kubelet_volume_stats_capacity_bytes", "persistentvolumeclaim=\"data\"");
        check_stats_summary(machine);
        what_administrators_read(machine);
    });
}

fn check_stats_summary(machine: &Machine) {
    let raw = |path: &str| machine.kubectl(&format!("get --raw /api/v1/nodes/node-1/proxy/{path}"));
    let summary: Value = serde_json::from_str(&raw("stats/summary")).unwrap();
    let find = |list: &Value, key: &str, name: &str| -> Value {
        let list = list.as_array().unwrap();
        list.iter().find(|it| it.pointer(key).unwrap() == name).unwrap().clone()
    };

    let pod = find(&summary["pods"], "/podRef/name", "busy");
    let container = find(&pod["containers"], "/name", "main");
    let working_set = container["memory"]["workingSetBytes"].as_u64().unwrap();
    assert!((1..64 << 20).contains(&working_set), "{container}");

    let scratch = find(&pod["volume"], "/name", "scratch")["usedBytes"].as_u64().unwrap();
    assert!((3_000_000..4_000_000).contains(&scratch), "{pod}");
    assert_eq!(find(&pod["volume"], "/name", "kept")["pvcRef"]["name"], "data");
    assert!(pod["ephemeral-storage"]["usedBytes"].as_u64().unwrap() >= scratch, "{pod}");
    assert!(summary["node"]["fs"]["capacityBytes"].as_u64().unwrap() > 0, "{summary}");

    // CPU usage needs two samples.
    let has_cpu_usage = || {
        let summary: Value = serde_json::from_str(&raw("stats/summary")).unwrap();
        summary["node"]["cpu"]["usageNanoCores"].as_u64().is_some_and(|rate| rate > 0)
    };
    let began = std::time::Instant::now();
    while !has_cpu_usage() {
        assert!(began.elapsed() < PATIENCE, "nobody says how busy the node is");
    }
}

fn what_administrators_read(machine: &Machine) {
    let raw = |path: &str| machine.kubectl(&format!("get --raw /api/v1/nodes/node-1/proxy/{path}"));
    assert!(raw("logs/").contains("<a href=\"pods/\">"));
    let log = raw("logs/pods/");
    assert!(log.contains("default_busy_"), "{log}");
    let pods: Value = serde_json::from_str(&raw("pods")).unwrap();
    assert_eq!((&pods["kind"], pods["items"].as_array().unwrap().len()), (&"PodList".into(), 1));
    let configuration: Value = serde_json::from_str(&raw("configz")).unwrap();
    assert_eq!(configuration["kubeletconfig"]["maxPods"], 110);
}

#[test]
fn idle_kubelet_connection_is_closed() {
    alone(|machine| {
        let _up = machine.up();
        let address = machine.value("node/node-1", ".status.addresses[0].address");
        let mut client = Command::new("timeout");
        client.args([
            "80",
            "openssl",
            "s_client",
            "-quiet",
            "-connect",
            &format!("{address}:10250"),
        ]);

        let outcome = Outcome::of(&mut client);
        assert!(outcome.err.contains("depth="), "no handshake: {outcome}");
        assert_ne!(outcome.status.code(), Some(124), "it is still open");
    });
}
