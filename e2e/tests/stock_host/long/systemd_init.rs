//! systemd as the first process of a container. It needs cgroup v2.

use std::fs;

use knarr_e2e::{alone_within, cached, eventually};

use crate::stock_host::{Host, LIMIT, PATIENCE};

const POD: &str = "apiVersion: v1
kind: Pod
metadata: {name: init}
spec:
  volumes: [{name: run, emptyDir: {medium: Memory}}]
  containers:
  - name: systemd
    image: systemd:1
    imagePullPolicy: Never
    command: [/usr/lib/systemd/systemd, --unit=basic.target]
    env: [{name: container, value: oci}]
    securityContext: {privileged: true}
    volumeMounts: [{name: run, mountPath: /run}]
    readinessProbe: {exec: {command: [systemctl, is-active, basic.target]}, timeoutSeconds: 60}";

#[test]
fn systemd_in_a_container_runs_a_limited_service_and_is_cleaned_up() {
    alone_within(LIMIT, |machine| {
        let mut host = Host::boot(machine, &[&cached("../programs/systemd.tar")]);
        host.run("dpkg -i /mnt/in/*.deb; systemctl start knarr");
        host.run("knarr images import /mnt/in/systemd.tar");
        fs::write(machine.kubeconfig(), host.run("knarr kubeconfig -")).unwrap();
        machine.apply(POD);
        let is_ready = || machine.value("pod/init", ".status.containerStatuses[*].ready") == "true";
        eventually(PATIENCE, "the exec probe passes", is_ready);

        let service = "systemd-run -q -u job -p MemoryMax=32M -p Type=exec sleep 100000
            cat /sys/fs/cgroup$(systemctl show -P ControlGroup job)/memory.max";
        assert_eq!(host.exec("init", service).success().trim(), (32 << 20).to_string());
        let uid = machine.value("pod/init", ".metadata.uid");
        assert!(host.run("cat /proc/$(pgrep -fx '.*sleep 100000')/cgroup").contains(&uid));

        machine.kubectl("delete pod init --grace-period=1 --timeout=300s");
        let left = format!("pgrep -fx '.*sleep 100000' || find /sys/fs/cgroup -name '*{uid}*'");
        eventually(PATIENCE, "its processes and cgroups are gone", || host.run(&left).is_empty());
    });
}
