//! Follows docs/install/from-k3s.md on a stock host, with stand-ins for k3s's programs.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, alone_within, eventually};

use crate::docs::blocks;
use crate::import_k3s::{OBJECTS, build_from, encode};
use crate::stock_host::{GUEST, Host, LIMIT, PATIENCE};

const DATA_DIR: &str = "/var/lib/rancher/k3s";

/// A site beside the application of [`OBJECTS`].
const SITE: &str = "
/registry/pods/default/web:
  apiVersion: v1
  kind: Pod
  metadata:
    {name: web, namespace: default, uid: 5b0c7c1e-93d4-4f0a-8a57-6e1f2d3c4b5a, labels: {app: web}}
  spec:
    nodeName: pi
    securityContext: {sysctls: [{name: net.ipv4.ip_forward, value: '1'}]}
    containers: [{name: main, image: 'nginx:1'}]
/registry/services/specs/default/web:
  apiVersion: v1
  kind: Service
  metadata: {name: web, namespace: default, uid: web}
  spec:
    clusterIP: 10.43.0.80
    clusterIPs: [10.43.0.80]
    ipFamilies: [IPv4]
    selector: {app: web}
    ports: [{port: 80}]
/registry/ingress/default/web:
  apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: web, namespace: default, uid: site}
  spec:
    ingressClassName: traefik
    rules:
    - host: web.example
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]
/registry/helm.cattle.io/helmcharts/kube-system/traefik:
  apiVersion: helm.cattle.io/v1
  kind: HelmChart
  metadata:
    name: traefik
    namespace: kube-system
    annotations:
      objectset.rio.cattle.io/owner-gvk: k3s.cattle.io/v1, Kind=Addon
      objectset.rio.cattle.io/owner-name: traefik
";

/// Moves the directories to k3s's default places, and adds its service. As k3s does, the stand-in
/// keeps the datastore open, and leaves a container and a mount behind when it is stopped.
const PACK: &str = r#"
mkdir -p fs/var/lib/rancher fs/etc/rancher fs/etc/systemd/system fs/usr/local/bin
sed -i "s|$PWD/k3s|/var/lib/rancher/k3s|; s|$PWD/etc/k3s|/etc/rancher/k3s|" etc/k3s/config.yaml
sed -i "s|$PWD/k3s|/var/lib/rancher/k3s|g" etc/k3s/k3s.yaml
mv k3s fs/var/lib/rancher; mv etc/k3s fs/etc/rancher; cd fs
cat >etc/rancher/k3s/registries.yaml <<'END'
mirrors:
  docker.io: {endpoint: ['https://registry.example:5000'], rewrite: {'^library/(.*)': '$1'}}
END
echo "NO_PROXY='registry.example'" >etc/systemd/system/k3s.service.env
cat >etc/systemd/system/k3s.service <<'END'
[Service]
Type=notify
NotifyAccess=all
EnvironmentFile=-/etc/systemd/system/k3s.service.env
KillMode=process
ExecStart=/usr/local/bin/k3s \
    server \
	'--kubelet-arg=max-pods=99' \

[Install]
WantedBy=multi-user.target
END
cat >usr/local/bin/k3s <<'END'
#!/bin/sh -e
volume=/var/lib/kubelet/pods/of-k3s/volumes/token
mkdir -p $volume; mount -t tmpfs token $volume
sleep infinity & echo $! >/run/k3s-container
exec 3</var/lib/rancher/k3s/server/db/state.db
systemd-notify --ready
exec sleep infinity
END
cat >usr/local/bin/k3s-killall.sh <<'END'
#!/bin/sh -e
kill $(cat /run/k3s-container); umount /var/lib/kubelet/pods/of-k3s/volumes/token
END
chmod +x usr/local/bin/*
tar cf ../k3s.tar etc usr var"#;

const FINGERPRINT: &str = "find /var/lib/rancher /etc/rancher -printf '%p %m %s %T@\\n' | sort";

/// An archive of a k3s server, to unpack in the root directory.
fn archive(machine: &Machine) -> PathBuf {
    build_from(machine, &encode(&(OBJECTS.replace("@k3s", DATA_DIR) + SITE)));
    Outcome::of(Command::new("sh").args(["-ec", PACK]).current_dir(machine.path(""))).success();
    machine.path("k3s.tar")
}

#[test]
fn k3s_server_is_taken_over_and_given_back_as_documented() {
    alone_within(LIMIT, |machine| {
        let steps = blocks("install/from-k3s", "sh parsed");
        let [dry_run, stop, import, start, check, switch, go_back, ..] = &steps[..] else {
            panic!("{steps:?}")
        };
        let mut host = Host::boot(machine, &[&archive(machine)]);
        host.run("tar xf /mnt/in/k3s.tar -C / --no-overwrite-dir --keep-directory-symlink");
        host.run("systemctl daemon-reload; systemctl enable --now k3s; dpkg -i /mnt/in/*.deb");
        let before = host.run(FINGERPRINT);

        let report = host.run(dry_run);
        assert!(report.contains("Dry run") && report.contains("/etc/default/knarr"), "{report}");
        assert!(!report.contains("\nWill ") && !report.contains("\nCould not"), "{report}");
        assert!(host.guest.try_run(import).1.contains("stop k3s first"));
        for step in [stop, import, start] {
            host.run(step);
        }

        // From here on kubectl runs outside, where it is faster.
        fs::write(machine.kubeconfig(), host.run("knarr kubeconfig -")).unwrap();
        eventually(PATIENCE, "the Pod has its data", || {
            host.exec("shop", "cat /data/orders").out == "42"
        });
        eventually(PATIENCE, "the Ingress answers", || {
            let mut curl = Command::new("curl");
            curl.args(["--noproxy", "*", "--max-time", "20", "-H", "Host: web.example", GUEST]);
            Outcome::of(curl.arg("--fail")).out.contains("web")
        });
        let has_manifest = || machine.try_kubectl("get configmap own").status.success();
        eventually(PATIENCE, "the manifest is applied", has_manifest);
        let listing = host.run(check);
        assert!(listing.contains("node/pi") && listing.contains("own.yaml"), "{listing}");
        assert_eq!(machine.value("node/pi", ".status.capacity.pods"), "99");
        host.run("grep -z NO_PROXY=registry /proc/$(systemctl show knarr -P MainPID)/environ");
        assert!(host.run(switch).contains("Ready"));

        host.run(go_back);
        host.run("systemctl is-active k3s; test -d /var/lib/kubelet/pods/of-k3s");
        assert_eq!(host.run("pgrep -l 'knarr|nginx' || :"), "");
        assert_eq!(host.run(FINGERPRINT), before);
    });
}
