//! `knarr import k3s`, from directories that are built to the formats of k3s and kine.

mod prediction;

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};
use knarr_schema_core::Schema;
use serde_json::{Value, json};

const IMPORT: &str = "import k3s --k3s-config @etc/k3s/config.yaml @data @root";

/// A k3s server with one application. `@k3s` stands for its data directory.
pub(crate) const OBJECTS: &str = include_str!("import_k3s/objects.yaml");

fn values(machine: &Machine) -> BTreeMap<String, Vec<u8>> {
    encode(&OBJECTS.replace("@k3s", &machine.path("k3s").display().to_string()))
}

/// The stored values of objects by key: protobuf for built-in kinds.
pub(crate) fn encode(objects: &str) -> BTreeMap<String, Vec<u8>> {
    let objects = serde_saphyr::from_str::<BTreeMap<String, Value>>(objects);
    let schema = Schema::builtin();
    let encode = |(key, object): (String, Value)| {
        let json = object.to_string().into_bytes();
        let is_custom = key.contains("cattle.io");
        (key, if is_custom { json } else { schema.json_to_protobuf(&json).unwrap() })
    };
    objects.unwrap().into_iter().map(encode).collect()
}

fn build(machine: &Machine) {
    build_from(machine, &values(machine));
}

/// Writes k3s's data directory to `k3s`, and its configuration to `etc/k3s`.
pub(crate) fn build_from(machine: &Machine, values: &BTreeMap<String, Vec<u8>>) {
    fs::write(machine.path("values.json"), json!(values).to_string()).unwrap();
    let script = include_str!("import_k3s/build.py");
    Outcome::of(Command::new("python3").args(["-c", script]).arg(machine.path(""))).success();
}

/// The name, size and time of the last change of everything that is k3s's.
fn fingerprint(machine: &Machine) -> String {
    let mut find = Command::new("find");
    find.args([machine.path("k3s"), machine.path("etc")]).args(["-printf", "%p %s %C@\n"]);
    Outcome::of(&mut find).success()
}

/// Starts a command with the imported settings.
fn start(machine: &Machine, command: &str) -> Running {
    let flags = "@data @kubeconfig --config @root/etc/knarr/config.yaml";
    let running = machine.start(&format!("{command} {flags}"));
    running.line("Ready", |line| line.starts_with("Ready"));
    running
}

fn with_old_kubeconfig(machine: &Machine, args: &str) -> Outcome {
    let file = machine.path("etc/k3s/k3s.yaml");
    machine.try_kubectl(&format!("--kubeconfig {} {args}", file.display()))
}

#[test]
fn stopped_k3s_server_is_imported_without_changing_its_files() {
    alone(|machine| {
        build(machine);
        let before = fingerprint(machine);
        let open = fs::File::open(machine.path("k3s/server/db/state.db")).unwrap();
        assert!(machine.knarr(&format!("{IMPORT} --yes")).failure().contains("stop k3s first"));
        let report = machine.knarr(&format!("{IMPORT} --dry-run")).success();
        drop(open);
        assert!(machine.knarr("server --data-dir @k3s").failure().contains("belongs to k3s"));
        assert!(!report.contains("\nWill ") && !report.contains("\nCould not"), "{report}");
        for line in ["`docker`", "`log-file`", "pvc-claim: /"] {
            assert!(report.contains(line) && !report.contains("hunter2"), "{line} in {report}");
        }
        assert!(!machine.path("data").exists() && !machine.path("root").exists());

        machine.knarr(&format!("{IMPORT} --yes")).success();
        machine.knarr(&format!("{IMPORT} --yes")).failure();
        let config = fs::read_to_string(machine.path("root/etc/knarr/config.yaml.d/k3s.yaml"));
        for dir in ["k3s", "etc"].map(|dir| machine.path(dir).display().to_string()) {
            assert!(!config.as_ref().unwrap().contains(&dir), "{config:?}");
        }
        assert!(config.unwrap().contains("disk=ssd"));
        assert!(machine.path("root/etc/knarr/registries.yaml").exists());
        machine.import("busybox");
        let _up = start(machine, "up @root");
        let old = |args: &str| with_old_kubeconfig(machine, args);
        assert_eq!(old("get secret password -o jsonpath={.data.k}").success(), "dg==");
        assert_eq!(old("get nodes -l disk=ssd -o name").success(), "node/pi\n");
        eventually(PATIENCE, "the Pod has its data", || {
            old("exec shop -- cat /data/orders").out == "42"
        });
        let maps = "configmap/kube-root-ca.crt\nconfigmap/own\n";
        eventually(PATIENCE, "only the user's manifest", || old("get cm -o name").out == maps);
        let token = fs::read_to_string(machine.path("robot-token")).unwrap();
        let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
            "spec": {"token": token}});
        let user = machine.kubectl_with("create -f - -o jsonpath={.status}", &review.to_string());
        assert!(user.contains("system:serviceaccount:default:robot"), "{user}");
        for (object, path, expected) in [
            ("pv/pvc-claim", ".spec.persistentVolumeReclaimPolicy", "Retain"),
            ("storageclass/local-path", ".provisioner", "knarr.io/local-path"),
            ("-n kube-system svc/kube-dns", ".spec.selector", ""),
            ("node/pi", ".metadata.finalizers", ""),
        ] {
            assert_eq!(machine.value(object, path), expected);
        }
        assert!(machine.path("root/var/log/knarr-audit.log").exists());
        machine.record_cgroups();
        machine.knarr("reset --yes @data @root").success();
        assert_eq!(fingerprint(machine), before);
    });
}

#[test]
fn import_of_k3s_1_37_serves_that_version() {
    alone(|machine| {
        let objects = OBJECTS.replace("@k3s", &machine.path("k3s").display().to_string());
        build_from(machine, &encode(&objects.replace("v1.35.1+k3s1", "v1.37.1+k3s1")));

        let report = machine.knarr(&format!("{IMPORT} --dry-run")).success();
        assert!(report.contains("The cluster serves Kubernetes 1.37"), "{report}");

        machine.knarr(&format!("{IMPORT} --yes")).success();
        let _server = start(machine, "server");
        let served = machine.kubectl("get --raw /version");
        assert!(served.contains("v1.37."), "{served}");
    });
}

#[test]
fn import_that_could_lose_data_is_refused() {
    alone(|machine| {
        build(machine);
        let import = |flags: &str| {
            machine.knarr(&format!("import k3s --k3s-config @etc/k3s/config.yaml @root {flags}"))
        };
        std::os::unix::fs::symlink(machine.path("k3s"), machine.path("link")).unwrap();
        assert!(import("--yes --data-dir @link/new").failure().contains("apart from k3s"));

        fs::create_dir(machine.path("disk")).unwrap();
        fs::rename(machine.path("k3s/storage"), machine.path("disk/storage")).unwrap();
        std::os::unix::fs::symlink(machine.path("disk/storage"), machine.path("k3s/storage"))
            .unwrap();
        assert!(import("--yes --data-dir @disk").failure().contains("volume pvc-claim"));

        let drop_in = machine.path("etc/k3s/config.yaml.d/a.yaml");
        fs::create_dir(drop_in.parent().unwrap()).unwrap();
        fs::write(&drop_in, "datastore-endpoint: mysql://a").unwrap();
        assert!(import("--yes @data").failure().contains("external datastore"));
        fs::remove_file(drop_in).unwrap();

        let damage = |key: &str| {
            let script = "import sqlite3, sys; sqlite3.connect(sys.argv[1], isolation_level=None)\
                .execute('INSERT INTO kine VALUES (NULL, ?, 1, 0, 0, 0, 0, ?, NULL)', \
                (sys.argv[2], b'damaged'))";
            let file = machine.path("k3s/server/db/state.db");
            Outcome::of(Command::new("python3").args(["-c", script]).arg(file).arg(key)).success();
        };
        damage("/registry/configmaps/default/a");
        assert!(import("--yes @data").failure().contains("--skip-unreadable"));
        let report = import("--dry-run --skip-unreadable @data").success();
        assert!(report.contains("configmaps/default/a") && report.contains("static Pods"));
        damage("/registry/persistentvolumes/a");
        assert!(import("--yes --skip-unreadable @data").failure().contains("cannot be skipped"));
        assert!(!machine.path("data").exists() && !machine.path("root").exists());
    });
}

mod long {
    mod upstream;

    use knarr_e2e::Etcd;

    use super::*;

    #[test]
    fn embedded_etcd_is_imported_and_ca_rotation_retires_the_client_ca() {
        alone(|machine| {
            build(machine);
            let mut etcd = Etcd::start(machine, 1, "http", "");

            let map = json!({"apiVersion": "v1", "kind": "ConfigMap",
                "metadata": {"name": "in-etcd", "namespace": "default", "uid": "e"}});
            let mut put = Command::new("etcdctl");
            put.env("ETCDCTL_API", "3").args(["put", "/registry/configmaps/default/in-etcd"]);
            Outcome::of(put.arg(map.to_string())).success();

            etcd.stop(0);
            fs::rename(machine.path("etcd-0"), machine.path("k3s/server/db/etcd")).unwrap();
            machine.knarr(&format!("{IMPORT} --yes")).success();
            let _server = start(machine, "server");

            let get = || with_old_kubeconfig(machine, "--insecure-skip-tls-verify get cm in-etcd");
            for step in ["prepare", "switch", "finish"] {
                get().success();
                crate::rotation::step(machine, &format!("certificate rotate-ca {step} @data"))
                    .success();
            }
            get().failure();
            machine.kubectl("get cm in-etcd");
        });
    }
}

#[test]
fn imported_pods_start_although_admission_refuses_everything() {
    alone(|machine| {
        let mut values = values(machine);
        for (key, object) in crate::startup::refusals() {
            values.insert(key, object.to_string().into_bytes());
        }
        build_from(machine, &values);

        machine.knarr(&format!("{IMPORT} --yes")).success();
        machine.import("busybox");

        let up = machine.start("up @root @data @kubeconfig --config @root/etc/knarr/config.yaml");
        up.until_output("node registered", 1);
        eventually(PATIENCE, "the Pod runs", || machine.shims() > 0);
        machine.kubectl("get -n kube-system configmap/knarr-node-config service/kube-dns");
        assert!(machine.path("data/token").exists());

        crate::startup::remove_refusals(machine);
        up.line("Ready", |line| line.starts_with("Ready"));
        let key = || machine.value("node/pi", r".metadata.annotations.knarr\.io/node-key");
        eventually(PATIENCE, "the Node is bound to this machine", || !key().is_empty());
        machine.wait("csinode/pi", "create");
        machine.record_cgroups();
    });
}

#[test]
fn interrupted_import_can_be_repeated() {
    alone(|machine| {
        build(machine);
        assert!(crate::backups::interrupt_at_each_rename(machine, &format!("{IMPORT} --yes")) > 5);
        let _up = start(machine, "up @root");
        let secret = with_old_kubeconfig(machine, "get secret password -o jsonpath={.data.k}");
        assert_eq!(secret.success(), "dg==");
    });
}

/// Cross-signs new CAs with the old ones, as k3s's `rotate-default-ca-certs.sh` does. The
/// kubeconfig keeps the old server CA and its old certificate.
const ROTATE_CAS: &str = r#"
cd k3s/server/tls
sed -i s/server-ca.crt/server-old.crt/ ../../../etc/k3s/k3s.yaml
issue() { openssl req -x509 -days 3650 -addext keyUsage=critical,keyCertSign "$@"; }
for ca in server client; do
    mv $ca-ca.crt $ca-old.crt; mv $ca-ca.key $ca-old.key
    for name in root ca; do openssl ecparam -name prime256v1 -genkey -noout -out $ca-$name.key; done
    issue -key $ca-root.key -subj /CN=$ca-root -out $ca-root.crt
    issue -key $ca-root.key -subj /CN=$ca-root -CA $ca-old.crt -CAkey $ca-old.key -out $ca-cross.crt
    issue -key $ca-ca.key -subj /CN=$ca-new -CA $ca-root.crt -CAkey $ca-root.key -out $ca-ca.crt
    cat $ca-root.crt $ca-cross.crt $ca-old.crt >>$ca-ca.crt; cat $ca-root.key >>$ca-ca.key
done"#;

#[test]
fn old_kubeconfig_works_and_agents_join_after_a_ca_rotation_in_k3s() {
    alone(|machine| {
        build(machine);
        let mut rotate = Command::new("sh");
        Outcome::of(rotate.args(["-ec", ROTATE_CAS]).current_dir(machine.path(""))).success();

        machine.knarr(&format!("{IMPORT} --yes")).success();
        let _server = start(machine, "server");
        with_old_kubeconfig(machine, "get secret password").success();

        let agent = machine.start(
            "agent @root --node-name pi --server https://127.0.0.1:6443 --token-file @data/token",
        );
        agent.until_output("node registered", 1);

        // OpenSSL needs the chain up to a root in the bundle that Pods get.
        machine.wait("configmap/kube-root-ca.crt", "create");
        let bundle = machine.value("configmap/kube-root-ca.crt", r".data.ca\.crt");
        assert_eq!(bundle.matches("BEGIN CERTIFICATE").count(), 4);
        fs::write(machine.path("ca.crt"), bundle).unwrap();

        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--resolve", "pi:6443:127.0.0.1", "--noproxy", "*"]);
        curl.arg("https://pi:6443/version").arg("--cacert").arg(machine.path("ca.crt"));
        assert!(Outcome::of(&mut curl).success().contains("Unauthorized"));
        machine.record_cgroups();
    });
}
