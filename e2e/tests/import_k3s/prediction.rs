//! The predictions of the dry run, and the settings that come from k3s's other sources.

use std::fs;

use knarr_e2e::{Machine, alone};
use serde_json::{Value, json};

use super::{IMPORT, build, build_from, encode, start, values};

/// The lines of a section of the report.
pub(super) fn section<'a>(report: &'a str, title: &str) -> Vec<&'a str> {
    let lines = report.lines().skip_while(|line| line.strip_suffix(':') != Some(title)).skip(1);
    lines.map_while(|line| line.strip_prefix("  ")).collect()
}

/// The subjects of a section's lines: their text up to the colon, sorted.
pub(super) fn subjects<'a>(report: &'a str, title: &str) -> Vec<&'a str> {
    let lines = section(report, title).into_iter();
    let mut subjects: Vec<_> = lines.filter_map(|line| line.split(": ").next()).collect();
    subjects.sort_unstable();
    subjects.dedup();
    subjects
}

fn write(machine: &Machine, name: &str, text: &str) {
    fs::create_dir_all(machine.path(name).parent().unwrap()).unwrap();
    fs::write(machine.path(name), text).unwrap();
}

#[test]
fn import_that_would_lose_a_protection_fails() {
    alone(|machine| {
        let mut values = values(machine);
        values.extend(encode(
            "/registry/configmaps/default/ingress-nginx-controller: {apiVersion: v1, \
             kind: ConfigMap, metadata: {name: ingress-nginx-controller, namespace: default}, \
             data: {whitelist-source-range: 192.0.2.0/24}}",
        ));
        build_from(machine, &values);

        let import = format!("{IMPORT} --ingress-classes nginx --yes");
        let outcome = machine.knarr(&import);
        let lost = subjects(&outcome.out, "Will lose a protection");
        assert_eq!(lost, ["ConfigMap default/ingress-nginx-controller"], "{outcome}");
        assert!(outcome.failure().contains("nothing was written"));
        machine.knarr(&format!("{import} --allow-unprotected")).success();
    });
}

#[test]
fn dry_run_lists_failing_settings_manifests_pods_and_ingresses() {
    alone(|machine| {
        let mut values = values(machine);
        values.extend(encode(include_str!("failing.yaml")));
        build_from(machine, &values);
        let hardening = "kube-apiserver-arg+:\n\
            - enable-admission-plugins=NodeRestriction,EventRateLimit,PodNodeSelector\n\
            kubelet-arg: [eviction-soft=memory.available<1Gi]";
        write(machine, "etc/k3s/config.yaml.d/hardening.yaml", hardening);
        let typo = "{apiVersion: v1, kind: ConfigMap, metadata: {name: typo}, dta: {}}";
        write(machine, "k3s/server/manifests/typo.yaml", typo);
        // If the dry run stored this quota, it would refuse every Pod.
        let quota = "{apiVersion: v1, kind: ResourceQuota, metadata: {name: pods}, \
                     spec: {hard: {limits.cpu: 9}}}";
        write(machine, "k3s/server/manifests/quota.yaml", quota);

        let report = machine.knarr(&format!("{IMPORT} --dry-run")).success();
        let [first, second, third] = section(&report, "Will stop the start")[..] else {
            panic!("{report}")
        };
        assert!(first.contains("EventRateLimit") && second.contains("PodNodeSelector"), "{report}");
        assert!(third.starts_with("`eviction-soft`"), "{report}");
        let typo = machine.path("root/etc/knarr/manifests/typo.yaml").display().to_string();
        let charts = ["HelmChart default/grafana", "HelmChart kube-system/static"];
        let not_applied = [[&*typo, "ConfigMap kube-system/coredns-custom"], charts].concat();
        for (title, expected) in [
            ("Will not be applied", &not_applied[..]),
            (
                "Will not run",
                &["CronJob default/nightly", "Pod default/iscsi", "Pod default/tuned"],
            ),
            ("Will not be served", &["Ingress default/snippet"]),
            ("Will be partly served", &["Service default/git"]),
            ("Could not be evaluated", &[]),
        ] {
            assert_eq!(subjects(&report, title), expected, "{report}");
        }
        assert_eq!(
            fs::read_dir("/run").unwrap().flatten().find(is_stage).map(|it| it.path()),
            None
        );

        assert!(machine.knarr(&format!("{IMPORT} --yes")).success().contains("stops the start"));
        let refusal = machine.knarr("server @data --config @root/etc/knarr/config.yaml").failure();
        assert!(refusal.contains(first.split_once(": ").unwrap().1), "{refusal}");
        write(machine, "root/etc/knarr/config.yaml.d/z.yaml", "enable-admission-plugins: []");
        let _server = start(machine, "server");
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": "new"},
            "spec": {"accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1"}}}});
        machine.apply(&claim.to_string());
        assert_eq!(machine.value("pvc/new", ".spec.storageClassName"), "replicated");
        machine.kubectl("create ingress new --default-backend web:80");
        assert_eq!(machine.value("ingress/new", ".spec.ingressClassName"), "haproxy");
    });
}

#[test]
fn killed_import_leaves_no_keys() {
    alone(|machine| {
        build(machine);
        // The import is killed when it is about to remove the staged keys.
        let import = machine.command(&format!("{IMPORT} --dry-run"));
        let mut strace = std::process::Command::new("strace");
        strace.args(["-o", "/dev/null", "-e", "inject=unlinkat:signal=KILL"]);
        let outcome =
            knarr_e2e::Outcome::of(strace.arg(import.get_program()).args(import.get_args()));
        assert_eq!(outcome.out, "", "it was not killed: {outcome}");

        knarr_e2e::eventually(knarr_e2e::PATIENCE, "the keys are removed", || {
            !fs::read_dir("/run").unwrap().flatten().any(|entry| is_stage(&entry))
        });
    });
}

fn is_stage(entry: &fs::DirEntry) -> bool {
    entry.file_name().to_string_lossy().starts_with("knarr-import-")
}

#[test]
fn defaults_and_other_sources_of_k3s_settings_carry_over() {
    alone(|machine| {
        build(machine);
        let import = |flags: &str| {
            let config = "--k3s-config @host/etc/rancher/k3s/config.yaml";
            machine.knarr(&format!("import k3s {config} @data @root {flags}"))
        };
        let unit = "host/etc/systemd/system/k3s.service";
        let data_dir = machine.path("k3s");
        let command = format!("ExecStart=/k3s server \\\n'--data-dir={}'", data_dir.display());
        write(machine, unit, &format!("{command} --datastore-endpoint mysql://a"));
        assert!(import("--dry-run").failure().contains("external datastore"));
        write(machine, unit, &format!("{command} -c /own.yaml"));
        write(machine, "host/own.yaml", "datastore-endpoint: mysql://a");
        assert!(import("--dry-run").failure().contains("external datastore"));
        write(machine, unit, &format!("{command}\nEnvironmentFile=-/own.env"));
        write(machine, "host/own.env", "K3S_CONFIG_FILE=/own.yaml");
        assert!(import("--dry-run").failure().contains("external datastore"));
        write(machine, unit, &command);
        write(machine, &format!("{unit}.env"), "K3S_DATASTORE_ENDPOINT='postgres://a'");
        assert!(import("--dry-run").failure().contains("external datastore"));

        let variables = "K3S_RESOLV_CONF=/dev/null\nhttps_proxy=http://127.0.0.1:1\nGOGC=50\n\
                         CONTAINERD_NO_PROXY=a\nNO_PROXY=b";
        write(machine, &format!("{unit}.env"), variables);
        let config = "node-ip: 198.51.100.10\netcd-s3: true\netcd-s3-bucket: b\n\
            node-external-ip: 203.0.113.7\nflannel-backend: wireguard-native\n\
            flannel-external-ip: true\ndisable-helm-controller: true\nhelm-job-image: own:1";
        write(machine, "host/etc/rancher/k3s/config.yaml", config);
        let kubelet = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n\
            maxPods: 250\nevictionHard: {memory.available: 1Mi}\npodsPerCore: 2";
        write(machine, "k3s/agent/etc/kubelet.conf.d/10-own.conf", kubelet);
        write(machine, "k3s/agent/etc/containerd/config-v3.toml.d/a.toml", "");
        write(machine, "root/var/lib/kubelet/seccomp/own.json", "{}");
        let report = import("--dry-run").success();
        assert!(!report.contains("\nWill ") && !report.contains("\nCould not"), "{report}");
        let notes = section(&report, "Does not carry over").join("\n");
        for word in ["`etcd-s3` without keys", "GOGC", "podsPerCore", "config-v3.toml.d", "seccomp"]
        {
            assert!(notes.contains(word), "{word} in {report}");
        }

        let keys = "etcd-s3-access-key: id\netcd-s3-secret-key: hunter2";
        write(machine, "host/etc/rancher/k3s/config.yaml.d/keys.yaml", keys);
        let outcome = import("--yes");
        assert!(outcome.status.success() && !outcome.to_string().contains("hunter2"), "{outcome}");
        let read = |name: &str| fs::read_to_string(machine.path("root/etc").join(name)).unwrap();
        let expected = "AWS_ACCESS_KEY_ID=\"id\"\nAWS_SECRET_ACCESS_KEY=\"hunter2\"\n\
                        HTTPS_PROXY=\"http://127.0.0.1:1\"\nNO_PROXY=\"a,b\"\n";
        assert_eq!(read("default/knarr"), expected);
        let found: Value = serde_saphyr::from_str(&read("knarr/config.yaml.d/k3s.yaml")).unwrap();
        let expected = json!({
            "advertise-address": "203.0.113.7",
            "allowed-unsafe-sysctls": ["net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"],
            "anonymous-auth": "false",
            "backup-dir": "s3://b/",
            "eviction-hard": "imagefs.available<5%,memory.available<1Mi,nodefs.available<5%",
            "eviction-minimum-reclaim": "imagefs.available=10%,nodefs.available=10%",
            "disable": ["helm-controller"],
            "helm-job-image": "own:1",
            "max-pods": "250",
            "node-external-ip": ["203.0.113.7"],
            "wireguard": "true",
            "resolv-conf": "/dev/null",
        });
        for (name, value) in expected.as_object().unwrap() {
            assert_eq!(found[name], *value, "{name}");
        }
    });
}
