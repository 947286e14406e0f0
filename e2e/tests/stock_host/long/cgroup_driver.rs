//! The systemd cgroup driver, which kubeadm and most distributions' containerd use.

use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, alone_within, cached, eventually};

use crate::stock_host::{Host, LIMIT, PATIENCE};

const START_CONTAINERD: &str = r#"
    systemctl stop docker.socket docker containerd
    cp /mnt/in/{containerd*,ctr,kubelet} /usr/local/bin; dpkg -i /mnt/in/*.deb
    cat >/containerd.toml <<END
version = 3
plugins.'io.containerd.cri.v1.images'.pinned_images.sandbox = 'registry.k8s.io/pause:3.10'
plugins.'io.containerd.cri.v1.runtime'.containerd.runtimes.runc.options.SystemdCgroup = true
END
    systemd-run -p Type=notify -p Delegate=yes /usr/local/bin/containerd -c /containerd.toml
    for image in /mnt/in/{pause,busybox}*; do ctr -n k8s.io images import $image; done
    cat >/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: systemd
systemReserved: {memory: 100Mi}
END"#;

const RESOURCES: &str = "{requests: {cpu: 300m}, limits: {cpu: 1500m, memory: 64Mi}}";

fn run_kubelet(host: &mut Host<'_>, program: &str) {
    host.run(&format!(
        "systemctl stop knarr-kubelet || true
         systemd-run -G -u knarr-kubelet {program} --kubeconfig /kubeconfig --config /kubelet.yaml
         until curl -sf 127.0.0.1:10248/healthz; do
             systemctl is-active knarr-kubelet; sleep 1
         done"
    ));
}

/// Starts a Pod, and returns the name of its slice.
fn run_pod(machine: &Machine, name: &str) -> String {
    eventually(PATIENCE, "the Node", || machine.try_kubectl("get node guest").status.success());
    let spec = format!(
        "spec:\n  nodeName: guest\n  hostNetwork: true\n  tolerations: [{{operator: Exists}}]\n  \
         resources: {RESOURCES}"
    );
    let pod = crate::manifests::busybox(name, "trap exit TERM; sleep 100000 & wait");
    machine.apply(&pod.replace("spec:", &spec));

    let pod = format!("pod/{name}");
    eventually(PATIENCE, &pod, || machine.value(&pod, ".status.phase") != "Pending");
    assert_eq!(
        machine.value(&pod, ".status.phase"),
        "Running",
        "{}",
        machine.value(&pod, ".status")
    );

    format!(
        "kubepods-burstable-pod{}.slice",
        machine.value(&pod, ".metadata.uid").replace('-', "_")
    )
}

/// The kernel's cgroup limits after a `daemon-reload`, which makes systemd rewrite them.
fn limits(host: &mut Host<'_>, slice: &str) -> String {
    host.run(&format!(
        "systemctl daemon-reload; cd /sys/fs/cgroup/kubepods.slice; cat memory.max cpu.weight
         cd kubepods-burstable.slice/{slice}; cat memory.max cpu.max cpu.weight; ls | grep -c scope"
    ))
}

fn delete_pod(host: &mut Host<'_>, name: &str, slice: &str) {
    host.machine.kubectl(&format!("delete pod {name} --timeout=300s"));
    eventually(PATIENCE, "the slice is gone", || !host.run("systemctl -t slice").contains(slice));
}

fn assert_containers_have_metrics(machine: &Machine, slices: [&str; 2]) {
    let token = machine.kubectl("create token default");
    let binding = "--clusterrole=cluster-admin --serviceaccount=default:default";
    machine.kubectl(&format!("create clusterrolebinding monitor {binding}"));

    let mut curl = Command::new("curl");
    curl.args(["-sk", "--noproxy", "*", "--oauth2-bearer", token.trim()]);
    let metrics = Outcome::of(curl.arg("https://10.0.2.15:10250/metrics/cadvisor")).success();

    for slice in slices {
        let is_usage = |line: &&str| {
            line.starts_with("container_memory_usage_bytes")
                && line.contains(&format!("{slice}/cri-containerd-"))
        };
        let usage = metrics.lines().find(is_usage).expect(&metrics);
        assert!(usage.split(' ').nth(1).unwrap().parse::<f64>().unwrap() > 0.0, "{usage}");
    }
}

#[test]
fn kubelet_is_replaced_with_the_systemd_cgroup_driver() {
    alone_within(LIMIT, |machine| {
        let programs = ["containerd", "containerd-shim-runc-v2", "ctr", "../upstream/bin/kubelet"];
        let images = ["pause", "busybox"].map(|word| machine.archive(word));
        let files = [&programs.map(cached)[..], &images].concat();
        let mut host = Host::boot(machine, &files.iter().map(AsRef::as_ref).collect::<Vec<_>>());
        let server = machine.start("server @data @kubeconfig --tls-san 10.0.2.2");
        server.line("Ready", |line| line.starts_with("Ready"));
        let kubeconfig = fs::read_to_string(machine.kubeconfig()).unwrap();
        host.write("/kubeconfig", &kubeconfig);
        host.run("sed -i 's|https://.*:6443|https://10.0.2.2:6443|' /kubeconfig");
        host.run(START_CONTAINERD);

        run_kubelet(&mut host, "kubelet");
        machine.wait("serviceaccount/default", "create");
        let first = run_pod(machine, "first");
        let expected = limits(&mut host, &first);
        let containers = || machine.value("pods", "..containerID");
        let before = containers();

        // The slices above the Pods must get their limits from knarr too.
        host.run("systemctl stop knarr-kubelet");
        host.run("systemctl set-property --runtime kubepods.slice MemoryMax=1G");
        run_kubelet(&mut host, "knarr kubelet");
        let second = run_pod(machine, "second");
        assert_eq!(limits(&mut host, &second), expected);
        assert!(containers().contains(&before));
        assert_containers_have_metrics(machine, [&first, &second]);

        host.run("systemctl daemon-reexec");
        let patch = r#"{"spec":{"resources":{"limits":{"memory":"96Mi"}}}}"#;
        machine.kubectl(&format!("patch pod first --subresource=resize --patch={patch}"));
        let limit = format!("systemctl show -P MemoryMax {first}");
        eventually(PATIENCE, "it is resized", || host.run(&limit).trim() == (96 << 20).to_string());
        delete_pod(&mut host, "first", &first);

        let before = containers();
        run_kubelet(&mut host, "kubelet");
        run_pod(machine, "third");
        assert!(containers().contains(&before));
        delete_pod(&mut host, "second", &second);

        // An agent follows the runtime's driver too, and `reset` leaves no slice.
        machine.kubectl("delete pod third --timeout=300s");
        host.run("systemctl stop knarr-kubelet");
        machine.kubectl("delete node guest");
        let token = fs::read_to_string(machine.path("data/token")).unwrap();
        host.run(&format!(
            "systemd-run -u knarr-node knarr agent --server https://10.0.2.2:6443 --token {} \
             --container-runtime-endpoint unix:///run/containerd/containerd.sock",
            token.trim()
        ));
        let fourth = run_pod(machine, "fourth");
        assert!(host.run("systemctl -t slice --full").contains(&fourth));
        host.run("systemctl stop knarr-node; knarr reset --yes");
        assert_eq!(host.run("systemctl -t slice --no-legend list-units 'knarr*'"), "");
    });
}
