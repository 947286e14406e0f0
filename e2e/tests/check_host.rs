//! `knarr check host`, and the same preflight checks at startup.

use std::net::TcpListener;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, UP, alone, eventually};
use serde_json::Value;

fn sh(machine: &Machine, script: &str) {
    Outcome::of(Command::new("sh").args(["-ec", script]).current_dir(machine.path(""))).success();
}

/// Whether the check succeeds, and its findings other than "ok". The conntrack table is left out:
/// it is the real machine's.
fn check(machine: &Machine) -> (bool, Vec<String>) {
    let outcome = machine.knarr("check host @data @root -o json");
    let tree: Value = serde_json::from_str(&outcome.out).unwrap();
    let findings = tree["findings"].as_array().unwrap().iter();
    let findings = findings.filter(|it| it["check"] != "conntrack");
    let line = |it: &Value| {
        ["severity", "check", "message"].map(|key| it[key].as_str().unwrap()).join(" ")
    };
    (outcome.status.success(), findings.map(line).filter(|line| !line.starts_with("ok")).collect())
}

#[track_caller]
fn assert_finds(findings: &[String], start: &str, remedy: &str) {
    let is_it = |line: &String| line.starts_with(start) && line.contains(remedy);
    assert!(findings.iter().any(is_it), "{findings:#?}");
}

#[test]
fn host_check_passes_on_a_good_host_and_changes_nothing() {
    alone(|machine| {
        assert_finds(&check(machine).1, "warning mounts / is not a shared", "--make-rshared");
        sh(machine, "mount --make-rshared /");
        assert_eq!(check(machine), (true, Vec::new()));
        machine.assert_as_before();
        let _up = machine.up();
        assert_eq!(check(machine), (true, Vec::new()), "its own ports and routes are no findings");
    });
}

#[test]
fn host_check_reports_port_route_and_firewall_conflicts() {
    alone(|machine| {
        sh(machine, "ip route add 10.43.128.0/17 via 198.51.100.1");
        let (passes, findings) = check(machine);
        assert!(passes);
        let overlap = "warning ranges 10.43.0.0/16 overlaps the route to 10.43.128.0/17 on uplink";
        assert_finds(&findings, overlap, "--service-cluster-ip-range");
        machine.up().until_output("overlaps the route to 10.43.128.0/17", 1);

        sh(
            machine,
            "nft 'add table inet own; add chain inet own forward \
            { type filter hook forward priority 0; policy drop; }'",
        );
        assert_finds(&check(machine).1, "warning firewall nftables chain inet own", "accepts");

        let _taken = TcpListener::bind("127.0.0.1:6443").unwrap();
        let (passes, findings) = check(machine);
        assert!(!passes);
        assert_finds(&findings, "error ports failed to listen on port 6443", "--secure-port");
    });
}

#[test]
fn node_refuses_to_start_with_its_state_on_overlayfs() {
    alone(|machine| {
        sh(
            machine,
            "mkdir lower upper work root
             mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work root",
        );
        assert_finds(&check(machine).1, "error overlayfs", "use a volume");
        let refusal = machine.knarr(UP).failure();
        assert!(refusal.contains("use a volume"), "{refusal}");
        assert!(!machine.path("data").exists());
    });
}

#[test]
fn node_refuses_to_start_over_the_pods_of_another_kubelet() {
    alone(|machine| {
        sh(machine, "mkdir -p root/var/lib/kubelet/pods/of-k3s root/var/lib/knarr/image-archives");
        assert_finds(&check(machine).1, "error kubelet", "--root-dir");
        let refusal = machine.knarr(UP).failure();
        assert!(refusal.contains("Pods of another kubelet"), "{refusal}");
        machine.knarr("reset @data @root --yes").success();
        assert!(machine.path("root/var/lib/kubelet/pods/of-k3s").exists());
    });
}

#[test]
fn node_refuses_to_start_with_read_only_cgroups() {
    alone(|machine| {
        let mounts = "awk '$3 ~ /^cgroup/ { print $2 }' /proc/mounts";
        sh(machine, &format!("for at in $({mounts}); do mount -o remount,bind,ro $at; done"));
        assert_finds(&check(machine).1, "error cgroups", "privileged");
        let refusal = machine.knarr(UP).failure();
        assert!(refusal.contains("cgroups: "), "{refusal}");
    });
}

#[test]
fn host_check_reports_a_missing_br_netfilter() {
    alone(|machine| {
        sh(
            machine,
            "mount -t tmpfs none /proc/sys/net/bridge
             [ ! -e /sbin/modprobe ] || mount --bind /bin/false /sbin/modprobe",
        );
        assert_finds(&check(machine).1, "warning bridge", "br_netfilter");
    });
}

#[test]
fn propagation_on_a_private_host_works_for_an_empty_dir_and_is_refused_elsewhere() {
    alone(|machine| {
        sh(machine, "mkdir private; mount -t tmpfs none private; mount --make-private private");
        let _up = machine.up();
        machine.import("busybox");

        let pod = |name: &str, volume: &str| {
            format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{\
                 terminationGracePeriodSeconds: 0, volumes: [{{name: v, {volume}}}], containers: [\
                 {{name: main, image: 'busybox:1', securityContext: {{privileged: true}}, command: \
                 [sh, -c, 'mkdir /v/m && mount -t tmpfs from-{name} /v/m && exec sleep 1000'], \
                 volumeMounts: [{{name: v, mountPath: /v, mountPropagation: Bidirectional}}]}}]}}}}"
            )
        };
        let private = format!("hostPath: {{path: {}}}", machine.path("private").display());
        machine.apply(&pod("private", &private));
        machine.apply(&pod("disk", "emptyDir: {}"));

        eventually(PATIENCE, "the node sees the container's mount", || {
            std::fs::read_to_string("/proc/self/mounts").unwrap().contains("from-disk")
        });
        eventually(PATIENCE, "the hostPath is refused", || {
            machine.kubectl("get events").contains("but it is not a shared mount")
        });
    });
}

/// CVE-2024-25621: other users could read containerd's images and volumes, and reach its socket.
#[test]
fn state_directories_are_private() {
    use std::os::unix::fs::PermissionsExt;
    alone(|machine| {
        let _up = machine.up();
        for dir in ["data", "root/var/lib/knarr"] {
            let mode = machine.path(dir).metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o700, "{dir}");
        }
    });
}

#[test]
fn busy_gateway_port_is_reported_by_check_up_status_and_trace() {
    alone(|machine| {
        let holder = format!(", process {})", std::process::id());
        let api_port = TcpListener::bind("127.0.0.1:6443").unwrap();
        assert_finds(&check(machine).1, "error ports failed to listen on port 6443", &holder);
        let refusal = machine.knarr(UP).failure();
        assert!(refusal.contains(&holder), "{refusal}");
        drop(api_port);

        let web_server = TcpListener::bind("0.0.0.0:80").unwrap();
        let (passes, findings) = check(machine);
        assert!(passes);
        assert_finds(&findings, "warning gateway port 80 is in use", &holder);

        let up = machine.up();
        up.until_output("port 80 is in use", 1);
        let status = || machine.knarr("status @data @root").success();
        assert!(status().contains("warning: port 80 is in use"), "{}", status());

        machine.kubectl("create ingress shop --class knarr --rule shop.localhost/*=shop:80");
        let is_unbound = || {
            let trace = machine.knarr("trace @kubeconfig http://shop.localhost/");
            trace.out.contains("no gateway has bound the host port for 80")
        };
        eventually(PATIENCE, "the trace ends at the port", is_unbound);

        assert!(status().contains("; see `knarr why -A --kubeconfig "), "{}", status());
        let json = machine.knarr("status @data @root -o json").success();
        assert!(serde_json::from_str::<Value>(&json).unwrap()["problems"].as_u64() > Some(0));

        drop(web_server);
        eventually(PATIENCE, "the gateway has the port", || !is_unbound());
        assert!(!status().contains("warning"), "{}", status());
    });
}
