//! Administrative operations on a stock host. `scripts/test --all` runs these.

mod cgroup_driver;
mod k3s;
mod restarts;
mod systemd_init;

use std::fs;

use knarr_e2e::alone_within;

use super::{Host, LIMIT};

/// After each of these the workload answers, and no container has restarted.
const DISTURBANCES: [&str; 9] = [
    "systemctl start docker",
    "systemctl daemon-reload",
    "systemctl restart nftables docker",
    "systemctl restart systemd-networkd systemd-sysctl systemd-resolved",
    "fallocate -l 64M /swap; chmod 600 /swap; mkswap /swap; swapon /swap; systemctl restart knarr",
    "systemctl stop nftables; systemctl start firewalld; firewall-cmd --add-port={80,6443}/tcp",
    "systemctl stop firewalld; ufw allow 80,6443/tcp; ufw --force enable",
    "systemctl disable --now systemd-networkd{.socket,}; systemctl start NetworkManager
     systemctl restart NetworkManager",
    "dpkg -i /mnt/in/*.deb",
];

#[test]
fn pods_survive_host_service_changes_and_purge_leaves_nothing() {
    alone_within(LIMIT, |machine| {
        let mut host = Host::boot(machine, &[]);
        host.run("systemctl stop docker.socket docker; nft flush ruleset");
        host.run("sysctl net.ipv4.ip_forward=0");
        host.install();
        host.assert_serves("without Docker");

        for script in DISTURBANCES {
            host.run(script);
            host.assert_serves(&format!("after `{script}`"));
            assert_eq!(host.restart_counts(), "0 0 0", "{script}");
        }

        host.run("dpkg --remove knarr; ! pgrep nginx");
        host.run("dpkg -i /mnt/in/*.deb; systemctl is-enabled knarr; systemctl is-active knarr");
        host.assert_serves("after a removal and an installation");

        host.run("systemctl stop knarr; pgrep nginx");
        host.run("dpkg --purge knarr");
        let left = "pgrep -a 'nginx|knarr'; pgrep -af '[p]od-shim'; ip -o link | grep ': kn'
            { nft list ruleset; iptables -S; } 2>&1 | grep knarr
            ls -d /var/lib/knarr* /etc/systemd/system/*/knarr* 2>/dev/null";
        assert_eq!(host.guest.try_run(&format!("set +e; {left}")).1, "");
    });
}

#[test]
fn server_and_agent_run_as_systemd_services() {
    alone_within(LIMIT, |machine| {
        let mut host = Host::boot(machine, &[]);
        host.run("dpkg -i /mnt/in/*.deb; mkdir /etc/knarr");
        host.run("systemctl enable --now knarr-server");
        host.run(
            "printf 'server: https://127.0.0.1:6443\\ntoken: %s\\n' $(cat /var/lib/knarr/token) \
             >>/etc/knarr/config.yaml; systemctl enable --now knarr-agent",
        );

        fs::write(machine.kubeconfig(), host.run("knarr kubeconfig -")).unwrap();
        machine.apply(include_str!("../manifests/stock-host.yaml"));
        host.assert_serves("with two services");

        host.run("echo KNARR_NODE_LABELS=unit=agent >/etc/default/knarr-agent");
        let console = host.guest.reboot();
        assert!(!console.contains("Waiting for process"), "{console}");
        host.assert_serves("after a reboot");
        assert_eq!(host.exec("client", "cat /data/stop").success(), "preStop\nTERM\n");
        host.run("grep -z unit=agent /proc/$(systemctl show knarr-agent -P MainPID)/environ");
    });
}

#[test]
fn container_image_runs_pods_in_docker() {
    alone_within(LIMIT, |machine| {
        let mut host = Host::boot(machine, &[&machine.package(".oci.tar")]);
        host.run("docker load -i /mnt/in/*.oci.tar");
        let run = concat!(
            "docker run -d --name knarr --privileged -v knarr:/var/lib/knarr -p 6443:6443 -p 80:80 \
             -v /etc/ssl/certs:/etc/ssl/certs:ro knarr:",
            env!("CARGO_PKG_VERSION"),
            " up --tls-san 10.0.2.15"
        );
        host.run(run);
        host.run("grep -m 1 ^Ready <(docker logs --follow knarr 2>&1)");

        fs::write(machine.kubeconfig(), host.run("docker exec knarr knarr kubeconfig -")).unwrap();
        machine.kubectl("config set-cluster knarr --server https://10.0.2.15:6443");
        machine.apply(include_str!("../manifests/stock-host.yaml"));
        host.assert_serves("in a container");

        // Another container has another host name.
        host.run(&format!("docker stop -t 90 knarr; docker rm knarr; {run}"));
        host.assert_serves("in a second container");
        assert_eq!(host.exec("client", "cat /data/stop").success(), "preStop\nTERM\n");
        assert_eq!(machine.values("nodes", ".items[*].metadata.name").len(), 1);
    });
}
