//! The caller's umask affects neither what Pods see nor the privacy of knarr's files.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use knarr_e2e::{Outcome, UP, alone};
use rustix::fs::Mode;

/// The files without secrets, which every user may read.
const PUBLIC_FILES: [&str; 6] =
    ["80-knarr.conflist", "format", "gateway-ports.json", "kubeconfigs", "last-start.json", "pid"];

const WORKLOAD: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {key: value}
---
apiVersion: v1
kind: Pod
metadata: {name: nobody}
spec:
  securityContext: {runAsUser: 65532, runAsGroup: 65532}
  volumes: [{name: settings, configMap: {name: settings, items: [{key: key, path: dir/file}]}}]
  containers:
  - name: c
    image: busybox:1
    imagePullPolicy: Never
    command: [sleep, '1000']
    volumeMounts: [{name: settings, mountPath: /settings}]
";

#[test]
fn strict_umask_does_not_reach_pods_and_private_files_stay_private() {
    alone(|machine| {
        // Only the modes of the files themselves protect them here.
        for dir in ["data", "root/var/lib/knarr"] {
            fs::create_dir_all(machine.path(dir)).unwrap();
        }
        machine.archive("busybox");
        let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata}]}";
        fs::write(machine.path("policy.yaml"), policy).unwrap();
        rustix::process::umask(Mode::from_raw_mode(0o077));
        let audit = "--audit-policy-file @policy.yaml --audit-log-path @data/audit.log";
        let up = machine.start(&format!("{UP} {audit}"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("busybox");
        machine.apply(WORKLOAD);
        machine.wait("pod/nobody", "condition=Ready");

        let script = "umask; stat -Lc %a / /etc/hosts /etc/hostname /etc/resolv.conf \
                      /settings/..data /settings/dir /settings/dir/file";
        let modes = Outcome::of(machine.kubectl_command("exec nobody -- sh -ec").arg(script));
        assert_eq!(modes.success(), "0022\n755\n644\n644\n644\n755\n755\n644\n");

        machine.knarr("images export busybox:1 @image.tar @root").success();
        let exported = fs::metadata(machine.path("image.tar")).unwrap();
        assert_eq!(exported.permissions().mode() & 0o777, 0o600);

        let script = "setpriv --reuid=4242 --regid=4242 --clear-groups \
                      find data root admin.kubeconfig -type f -readable -size +0 -printf '%f\\n'";
        let mut find = Command::new("sh");
        let readable = Outcome::of(find.args(["-c", script]).current_dir(machine.path(""))).out;
        assert!(readable.contains("format"), "{readable}");
        assert!(readable.lines().all(|name| PUBLIC_FILES.contains(&name)), "{readable}");
    });
}
