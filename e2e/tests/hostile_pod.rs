//! A user who may create Pods must not be able to escape to the node. MARK is a file on the node.

use std::fs;

use knarr_e2e::{Machine, UP, alone};

/// The content of MARK.
const SECRET: &str = "the node's own";
const TTL: &str = "/proc/sys/net/ipv4/ip_default_ttl";

/// A busybox Pod; `spec` and `container` are extra fields.
fn pod(name: &str, spec: &str, container: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  {spec}
  containers:
  - name: main
    image: docker.io/library/busybox:1
    {container}
---
"
    )
}

fn shell(script: &str) -> String {
    format!("command: [sh, -c, {script:?}]")
}

/// Waits for a Pod's container to exit and returns its log.
fn output(machine: &Machine, name: &str) -> String {
    let ended = "jsonpath={.status.containerStatuses[0].state.terminated}";
    machine.wait(&format!("pod/{name}"), ended);
    machine.kubectl(&format!("logs {name}"))
}

/// The API server's error for a manifest.
fn refusal(machine: &Machine, manifest: &str) -> String {
    let file = machine.path("refused.yaml");
    fs::write(&file, manifest).unwrap();
    machine.try_kubectl(&format!("create -f {}", file.display())).failure()
}

#[test]
fn hostile_pods_cannot_escape_to_the_node() {
    alone(|machine| {
        let mark = machine.path("mark");
        fs::write(&mark, SECRET).unwrap();
        let mark = mark.display().to_string();
        machine.import("busybox");
        let _up = machine.up();
        refused_by_the_api(machine, &mark);

        machine.kubectl("create secret generic s --from-literal=k=v");
        let through_init = format!("cat /proc/1/root{mark}");
        let ptrace = "securityContext: {capabilities: {add: [SYS_PTRACE]}}";
        let share = "shareProcessNamespace: true";
        let hunt = format!(
            "while [ ! -e /tmp/end ]; do cat /proc/[1-9]*/root{mark} 2>/dev/null; done; echo end"
        );
        let volumes = "volumes: [{name: s, secret: {secretName: s}}, {name: d, downwardAPI: \
                       {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}}]";
        let mounts = "volumeMounts: [{name: s, mountPath: /s}, {name: d, mountPath: /d}]";
        let df = "for at in s d var/run/secrets/kubernetes.io/serviceaccount; do \
                  grep -c \" /$at tmpfs \" /proc/mounts; done";

        let pods = [
            pod(
                "sysctl",
                "securityContext: {sysctls: [{name: net.ipv4.ip_default_ttl, value: \
                 \"77\"}]}",
                &shell("true"),
            ),
            pod("folder", share, &format!("workingDir: /proc/1/root\n    {}", shell("cat .*"))),
            pod("first", share, &format!("{ptrace}\n    {}", shell(&through_init))),
            pod("hunter", "", &format!("{ptrace}\n    {}", shell(&hunt))),
            pod("users", "hostUsers: false", &shell("cat /proc/self/uid_map; id -u")),
            pod("memory", volumes, &format!("{mounts}\n    {}", shell(df))),
            null_through_a_link(),
        ];
        machine.apply(&pods.concat());

        machine.wait("pod/sysctl", "jsonpath={.status.reason}=SysctlForbidden");
        let message = machine.value("pod/sysctl", ".status.phase")
            + " "
            + &machine.value("pod/sysctl", ".status.message");
        let reason =
            "Pod was rejected: forbidden sysctl: \"net.ipv4.ip_default_ttl\" not allowlisted";
        assert_eq!(message, format!("Failed {reason}"));

        machine.wait("pod/hunter", "condition=Ready");
        for _ in 0..10 {
            machine.kubectl("exec hunter -- true");
        }
        // The container may exit, and end this exec, before exec reports success.
        machine.try_kubectl("exec hunter -- touch /tmp/end");
        assert_eq!(output(machine, "hunter"), "end\n");

        assert_eq!(output(machine, "mask"), "64\n");
        assert_eq!(output(machine, "memory"), "1\n1\n1\n");
        assert!(output(machine, "first").contains("No such file or directory"));
        let map = output(machine, "users");
        assert!(map.ends_with("      65536\n0\n") && !map.contains("0          0"), "{map}");

        machine.wait("pod/folder", "jsonpath={.status.containerStatuses[0].state.terminated}");
        let reason = ".status.containerStatuses[0].state.terminated.message";
        let reason = machine.value("pod/folder", reason);
        assert!(reason.contains("outside of container mount namespace root"), "{reason}");

        assert_eq!(fs::read_to_string(machine.path("mark")).unwrap(), SECRET);
        machine.kubectl("delete pods --all --now");
    });
}

fn refused_by_the_api(machine: &Machine, mark: &str) {
    let sysctl = format!("securityContext: {{sysctls: [{{name: {mark}, value: x}}]}}");
    let unmasked = "securityContext: {procMount: Unmasked}";
    for (spec, container, why) in [
        (sysctl.as_str(), "", "must have at most 253 characters and match regex"),
        ("", unmasked, "`hostUsers` must be false to use `Unmasked`"),
        ("hostUsers: false\n  hostPID: true", "", "when `hostUsers` is false"),
    ] {
        let refused = refusal(machine, &pod("refused", spec, container));
        assert!(refused.contains("is invalid") && refused.contains(why), "{refused}");
    }
}

/// An init container plants a symlink at the next container's /dev/null, which masks /proc/keys.
fn null_through_a_link() -> String {
    let init = "initContainers: [{name: init, image: \"docker.io/library/busybox:1\", \
                command: [ln, -s, /proc/sys/net/ipv4/ip_default_ttl, /v/null], \
                volumeMounts: [{name: v, mountPath: /v}]}]\n  volumes: [{name: v, emptyDir: {}}]";
    let script = shell(&format!("echo 77 >/proc/keys; cat {TTL}"));
    let mount = "volumeMounts: [{name: v, mountPath: /dev}]";
    pod("mask", init, &format!("{mount}\n    {script}"))
}

#[test]
fn node_applies_seccomp_profiles_and_allowed_unsafe_sysctls() {
    alone(|machine| {
        machine.import("busybox");
        let profiles = machine.path("root/var/lib/kubelet/seccomp");
        fs::create_dir_all(&profiles).unwrap();
        let profile = r#"{"defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_X86_64"],
            "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO"}]}"#;
        fs::write(profiles.join("no-mkdir.json"), profile).unwrap();

        let flags = "--seccomp-default --allowed-unsafe-sysctls net.ipv4.ip_def*";
        let up = machine.start(&format!("{UP} {flags}"));
        up.line("Ready", |line| line.starts_with("Ready"));

        let local = |name: &str| {
            format!(
                "securityContext: {{seccompProfile: {{type: Localhost, localhostProfile: {name}}}}}"
            )
        };
        let status = shell("grep Seccomp: /proc/self/status; mkdir /tmp/x && echo made");
        let sysctl = "securityContext: {sysctls: [{name: net/ipv4/ip_default_ttl, value: \"77\"}]}";
        let free = "securityContext: {seccompProfile: {type: Unconfined}}";
        machine.apply(
            &[
                pod("default", "", &status),
                pod("free", free, &status),
                pod("local", &local("no-mkdir.json"), &status),
                pod("absent", &local("absent.json"), &status),
                pod("sysctl", sysctl, &shell(&format!("cat {TTL}"))),
            ]
            .concat(),
        );

        assert_eq!(output(machine, "default"), "Seccomp:\t2\nmade\n");
        assert_eq!(output(machine, "free"), "Seccomp:\t0\nmade\n");
        let local = output(machine, "local");
        assert!(local.starts_with("Seccomp:\t2\nmkdir: "), "{local}");
        assert_eq!(output(machine, "sysctl"), "77\n");

        // In one read: the state changes with each attempt.
        knarr_e2e::eventually(knarr_e2e::PATIENCE, "the container cannot be created", || {
            let waiting = machine.value("pod/absent", ".status.containerStatuses[0].state.waiting");
            waiting.contains("CreateContainerError")
                && waiting.contains("cannot load seccomp profile")
        });
        machine.kubectl("delete pods --all --now");
    });
}
