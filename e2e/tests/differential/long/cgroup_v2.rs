//! Compares the nodes on the emulated stock host, which has cgroup v2, systemd and AppArmor.

use std::fs;
use std::path::PathBuf;

use knarr_e2e::{Machine, alone_within, cached, eventually};

use crate::differential::{play_with, script};
use crate::kubeadm::cluster::Cluster;
use crate::stock_host::{Host, LIMIT, PATIENCE};

const CASES: &str = "plain|privileged|guaranteed|pod-resources|user-namespace|oom";

const START_UPSTREAM: &str = r#"
    systemctl stop docker.socket docker containerd
    mkdir -p /opt/cni/bin /etc/cni/net.d
    cp /mnt/in/{bridge,host-local,loopback} /opt/cni/bin
    cp /mnt/in/{containerd*,ctr,kubelet,runc} /usr/local/bin
    cat >/etc/cni/net.d/10-pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "isGateway": true,
 "ipam": {"type": "host-local", "subnet": "10.88.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    cat >/containerd.toml <<END
version = 3
plugins.'io.containerd.cri.v1.images'.pinned_images.sandbox = 'registry.k8s.io/pause:3.10'
plugins.'io.containerd.cri.v1.runtime'.disable_hugetlb_controller = false
END
    # Containers inherit this setting, and these limits, which are those of knarr's unit.
    sysctl net.ipv4.ip_forward=1
    systemd-run -u runtime -p Type=notify -p Delegate=yes -p LimitNOFILE=1048576 \
        -p LimitNPROC=infinity -p LimitCORE=infinity containerd -c /containerd.toml
    for image in /mnt/in/{pause,busybox}*; do ctr -n k8s.io images import $image; done
    cat >/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
clusterDNS: [10.96.0.10]
clusterDomain: cluster.local
resolvConf: /run/systemd/resolve/resolv.conf
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
END
    systemd-run -u kubelet kubelet --kubeconfig /kubeconfig --config /kubelet.yaml \
        --housekeeping-interval 60s"#;

const REPLACE_WITH_KNARR: &str = "
    systemctl stop kubelet runtime; rm -r /var/lib/kubelet /etc/cni /opt/cni
    dpkg -i /mnt/in/*.deb; systemctl start knarr; knarr images import /mnt/in/busybox*";

fn play_in_guest(machine: &Machine, mode: &str) {
    eventually(PATIENCE, "the Node is Ready", || {
        machine.try_kubectl("wait node/guest --for=condition=Ready").status.success()
    });
    // The guest's files are out of reach, so the node's root is an empty directory.
    let paths = [&*machine.path("no-root"), &machine.path("records")];
    play_with(script("node.py").env("SLOWDOWN", "3"), machine, mode, CASES, &paths);
}

#[test]
fn node_matches_upstream_on_cgroup_v2() {
    alone_within(LIMIT, |machine| {
        let programs =
            ["containerd", "containerd-shim-runc-v2", "ctr", "runc", "../upstream/bin/kubelet"];
        let plugins = ["bridge", "host-local", "loopback"];
        let plugins = plugins.map(|name| PathBuf::from("/usr/lib/cni").join(name));
        let images = ["pause", "busybox"].map(|word| machine.archive(word));
        let files = [&programs.map(cached)[..], &plugins, &images].concat();
        let mut host = Host::boot(machine, &files.iter().map(AsRef::as_ref).collect::<Vec<_>>());

        let cluster = Cluster::without_node(machine);
        let kubeconfig = fs::read_to_string(machine.kubeconfig()).unwrap();
        host.write("/kubeconfig", &kubeconfig);
        host.run(START_UPSTREAM);
        play_in_guest(machine, "record");
        drop(cluster);

        host.run(REPLACE_WITH_KNARR);
        fs::write(machine.kubeconfig(), host.run("knarr kubeconfig -")).unwrap();
        play_in_guest(machine, "replay");
    });
}
