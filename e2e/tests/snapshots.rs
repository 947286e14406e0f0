//! Snapshots of local volumes, and the backups that are made from them.

mod backups;
pub mod databases;
mod long;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use crate::disks::{mount_disk, up_with_default_thresholds};
use crate::nodes::{SECOND, import, two_nodes};

const VOLUMES: &str = "root/var/lib/knarr/volumes";
/// So that the host's free space does not matter.
const THRESHOLD: &str = "--eviction-hard nodefs.available<32Mi";

fn start(machine: &Machine, flags: &str) -> Running {
    let up = machine.start(&format!("{UP} {THRESHOLD} --keep-deleted-volumes=false {flags}"));
    up.line("Ready", |line| line.starts_with("Ready"));
    machine.import("busybox");
    up
}

fn sh(machine: &Machine, script: &str) {
    Outcome::of(Command::new("sh").args(["-ec", script]).current_dir(machine.path(""))).success();
}

fn mount_large_disk(machine: &Machine, kind: &str, dir: &str) {
    sh(
        machine,
        &format!(
            "mkdir -p {dir}; truncate -s 4G disk; mkfs.{kind} -q disk; mount -o loop disk {dir}"
        ),
    );
}

/// A claim, which may restore a snapshot.
fn claim(name: &str, snapshot: Option<&str>) -> String {
    let source = |name| {
        json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot",
        "name": name})
    };
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "100Mi"}},
            "dataSource": snapshot.map(source)}});
    format!("---\n{claim}\n")
}

fn snapshot(name: &str, claim: &str) -> String {
    let snapshot = json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot",
        "metadata": {"name": name}, "spec": {"source": {"persistentVolumeClaimName": claim}}});
    format!("---\n{snapshot}\n")
}

/// A Pod that mounts each claim at its name.
fn pod(name: &str, claims: &[&str]) -> Value {
    let volume = |name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
    let mount = |name| json!({"name": name, "mountPath": format!("/{name}")});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"terminationGracePeriodSeconds": 0,
            "volumes": claims.iter().map(volume).collect::<Value>(),
            "containers": [{"name": "c", "image": "busybox:1", "imagePullPolicy": "Never",
                "command": ["sleep", "1000"],
                "volumeMounts": claims.iter().map(mount).collect::<Value>()}]}})
}

fn run(machine: &Machine, pod: &Value) {
    machine.apply(&format!("---\n{pod}"));
    machine.wait(&format!("pod/{}", pod["metadata"]["name"].as_str().unwrap()), "condition=Ready");
}

fn wait_until_ready(machine: &Machine, names: &str) {
    let wait = format!(
        "wait volumesnapshot {names} --for=jsonpath={{.status.readyToUse}}=true --timeout=60s"
    );
    let waited = machine.try_kubectl(&wait);
    assert!(waited.status.success(), "{}", machine.kubectl("get volumesnapshot -o yaml"));
}

fn wait_for_error(machine: &Machine, name: &str, cause: &str) {
    let error = || machine.value(&format!("volumesnapshot/{name}"), ".status.error.message");
    eventually(PATIENCE, "the snapshot fails", || !error().is_empty());
    assert!(error().contains(cause), "{}", error());
}

fn directory(machine: &Machine, claim: &str) -> PathBuf {
    let volume = machine.value(&format!("pvc/{claim}"), ".spec.volumeName");
    machine.value(&format!("pv/{volume}"), ".spec.local.path").into()
}

/// The entries of a volume directory that belong to snapshots.
fn snapshot_entries(dir: PathBuf) -> usize {
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    names.filter(|name| name.to_string_lossy().contains("snapcontent-")).count()
}

#[test]
fn snapshot_outlives_its_claim_and_is_restored_on_its_node() {
    alone(|machine| {
        let _up = two_nodes(machine, THRESHOLD);
        import(machine, "busybox");
        let mut writer = pod("db", &["data"]);
        writer["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": SECOND});
        machine.apply(&claim("data", None));
        run(machine, &writer);
        machine.kubectl("exec db -- touch /data/before");

        machine.apply(&snapshot("first", "data"));
        wait_until_ready(machine, "first");
        machine.kubectl("exec db -- touch /data/after");
        machine.kubectl("delete pod/db pvc/data");

        // The Pod's other claim has to follow the snapshot.
        machine.kubectl(&format!("cordon {SECOND}"));
        machine.apply(&format!(
            "{}{}---\n{}",
            claim("other", None),
            claim("data", Some("first")),
            pod("db", &["data", "other"])
        ));
        machine.wait("pod/db", "condition=PodScheduled=False");
        machine.kubectl(&format!("uncordon {SECOND}"));
        machine.wait("pod/db", "condition=Ready");
        assert_eq!(machine.kubectl("exec db -- ls /data").trim(), "before");

        machine.kubectl("delete volumesnapshot first");
        let volumes =
            machine.path("root/var/lib/knarr/nodes").join(SECOND).join("var/lib/knarr/volumes");
        eventually(PATIENCE, "its data is removed", || snapshot_entries(volumes.clone()) == 0);
        let refusal = machine.knarr("undo volumesnapshot/first --yes @kubeconfig").failure();
        assert!(refusal.contains("a deleted snapshot cannot come back"), "{refusal}");
    });
}

#[test]
fn snapshot_comes_back_with_its_namespace() {
    alone(|machine| {
        let up = machine.start(&format!("{UP} {THRESHOLD}"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("busybox");
        machine.kubectl("create namespace shop");
        machine.kubectl("config set-context --current --namespace shop");

        machine.apply(&claim("data", None));
        run(machine, &pod("db", &["data"]));
        machine.kubectl("exec db -- touch /data/before");
        machine.apply(&snapshot("first", "data"));
        wait_until_ready(machine, "first");
        machine.kubectl("exec db -- touch /data/after");

        machine.kubectl("delete namespace shop");
        machine.knarr("undo namespace/shop --yes @kubeconfig").success();
        wait_until_ready(machine, "first");
        assert!(!machine.kubectl("get volumesnapshotcontents -o yaml").contains("kept-until"));

        machine.apply(&claim("copy", Some("first")));
        run(machine, &pod("reader", &["copy"]));
        assert_eq!(machine.kubectl("exec reader -- ls /copy").trim(), "before");
    });
}

#[test]
fn crd_of_the_same_name_takes_over_the_snapshots() {
    const CRDS: &str =
        include_str!("../../crates/apiserver/apiserver-context-core/data/volume-snapshots.json");

    alone(|machine| {
        let _server = machine.server();
        machine.apply(&snapshot("old", "data"));

        let mut crds: Vec<Value> = serde_json::from_str(CRDS).unwrap();
        for crd in &mut crds {
            (crd["apiVersion"], crd["kind"]) =
                ("apiextensions.k8s.io/v1".into(), "CustomResourceDefinition".into());
            crd["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": "unapproved"});
            machine.kubectl_with("create -f -", &crd.to_string());
        }
        machine.wait("crd/volumesnapshots.snapshot.storage.k8s.io", "condition=Established");
        machine.kubectl("get volumesnapshot old");

        // The kind stays with its objects, and the namespace controller still knows it.
        machine.kubectl("delete crd volumesnapshots.snapshot.storage.k8s.io");
        machine.kubectl("delete volumesnapshot old");
        machine.kubectl("create namespace shop");
        machine.kubectl_with("create -n shop -f -", &snapshot("new", "data"));
        machine.kubectl("delete namespace shop");
        assert_eq!(machine.kubectl("get volumesnapshots -A -o name"), "");
    });
}

/// A Pod with a process that cannot be frozen, so that each pause lasts to its limit.
struct StuckPod<'a> {
    machine: &'a Machine,
    /// The `cgroup.freeze` of its container.
    freeze: PathBuf,
}

impl<'a> StuckPod<'a> {
    fn start(machine: &'a Machine) -> Self {
        mount_disk(machine, "stuck");
        let mut pod = pod("db", &["data"]);
        let volume = json!({"name": "stuck", "hostPath": {"path": machine.path("stuck")}});
        pod["spec"]["volumes"].as_array_mut().unwrap().push(volume);
        let container = &mut pod["spec"]["containers"][0];
        container["volumeMounts"]
            .as_array_mut()
            .unwrap()
            .push(json!({"name": "stuck", "mountPath": "/stuck"}));
        container["command"] =
            json!(["sh", "-c", "touch /data/index.html /stuck/x & httpd -f -h /data"]);
        let probe = |check: &str, how| {
            json!({check: how, "periodSeconds": 1, "timeoutSeconds": 2, "failureThreshold": 1,
                "initialDelaySeconds": 2})
        };
        container["livenessProbe"] = probe("httpGet", json!({"port": 80}));
        container["readinessProbe"] = probe("exec", json!({"command": ["true"]}));

        sh(machine, "fsfreeze --freeze stuck");
        let mut this = Self { machine, freeze: PathBuf::new() };
        machine.apply(&claim("data", None));
        run(machine, &pod);

        let id = machine.value("pod/db", ".status.containerStatuses[0].containerID");
        let groups = fs::read_to_string(format!(
            "/proc/{}/cgroup",
            machine.container_process(&id).as_raw_pid()
        ))
        .unwrap();
        let group = groups.lines().find_map(|line| line.strip_prefix("0::")).unwrap();
        let files = ["unified", "."]
            .map(|dir| PathBuf::from(format!("/sys/fs/cgroup/{dir}{group}/cgroup.freeze")));
        this.freeze = files.into_iter().find(|file| file.exists()).unwrap();
        this
    }

    fn wait_until_paused(&self, expected: bool) {
        let is_paused = || fs::read_to_string(&self.freeze).unwrap() == "1\n";
        eventually(PATIENCE, &format!("paused: {expected}"), || is_paused() == expected);
    }
}

impl Drop for StuckPod<'_> {
    fn drop(&mut self) {
        sh(self.machine, "fsfreeze --unfreeze stuck");
    }
}

#[test]
fn pause_fails_no_probe_and_ends_even_if_knarr_hangs_or_dies() {
    alone(|machine| {
        let mut up = start(machine, "");
        let pod = StuckPod::start(machine);
        let set_limit = |limit: &str| {
            machine.apply(&format!(
                "{{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshotClass,
                  metadata: {{name: local-path}}, driver: knarr.io/local-path,
                  deletionPolicy: Delete, parameters: {{maxPause: {limit}}}}}"
            ))
        };

        set_limit("5s");
        machine.apply(&snapshot("slow", "data"));
        wait_for_error(machine, "slow", "still in a system call after 5s");
        pod.wait_until_paused(false);
        machine.kubectl("exec db -- true");
        assert_eq!(machine.kubectl("get events --field-selector reason=Unhealthy -o name"), "");
        assert_eq!(snapshot_entries(machine.path(VOLUMES)), 0);

        machine.apply(&snapshot("hanging", "data"));
        pod.wait_until_paused(true);
        kill_process(up.pid(), Signal::STOP).unwrap();
        pod.wait_until_paused(false);
        kill_process(up.pid(), Signal::CONT).unwrap();
        wait_for_error(machine, "hanging", "");

        // The snapshot is taken after the restart, once the Pod can be paused.
        set_limit("60s");
        machine.apply(&snapshot("killed", "data"));
        pod.wait_until_paused(true);
        up.end(Signal::KILL);
        pod.wait_until_paused(false);
        drop(pod);
        let _up = start(machine, "");
        wait_until_ready(machine, "killed");
        assert_eq!(machine.value("pod/db", ".status.containerStatuses[0].restartCount"), "0");
    });
}

#[test]
fn full_disk_refuses_a_snapshot_and_keeps_the_older_one() {
    alone(|machine| {
        mount_disk(machine, VOLUMES);
        let _up = start(machine, "");
        machine.apply(&claim("data", None).replace("100Mi", "1Mi"));
        run(machine, &pod("db", &["data"]));
        machine.kubectl("exec db -- dd if=/dev/zero of=/data/f bs=1M count=25");

        machine.apply(&snapshot("fits", "data"));
        wait_until_ready(machine, "fits");
        machine.apply(&snapshot("too-many", "data"));
        wait_for_error(machine, "too-many", "short of space");
        assert_eq!(snapshot_entries(machine.path(VOLUMES)), 2, "one directory with its record");

        // A claim may use more of the disk, but not the part that causes evictions.
        sh(machine, &format!("fallocate -l 10M {VOLUMES}/filler"));
        machine.apply(&claim("copy", Some("fits")).replace("100Mi", "26Mi"));
        eventually(PATIENCE, "the restore is refused", || {
            machine.kubectl("events --for pvc/copy").contains("short of space")
        });

        let backup = machine.knarr("backup --volumes @full.knarr @data @root");
        assert!(
            backup.err.contains("may be torn") && backup.err.contains("short of space"),
            "{backup}"
        );
        assert!(!backup.status.success() && backup.out.contains("local volumes: 1"), "{backup}");
    });
}

#[test]
fn kept_volume_gives_way_to_a_snapshot_which_outlives_its_namespace() {
    alone(|machine| {
        mount_disk(machine, VOLUMES);
        let _up = up_with_default_thresholds(machine);
        machine.import("busybox");
        machine.kubectl("create namespace shop");
        machine.kubectl("config set-context --current --namespace shop");
        for (name, megabytes) in [("old", 50), ("data", 25)] {
            machine.apply(&claim(name, None).replace("100Mi", &format!("{megabytes}Mi")));
            run(machine, &pod(name, &[name]));
            machine.kubectl(&format!(
                "exec {name} -- dd if=/dev/zero of=/{name}/f bs=1M count={megabytes}"
            ));
            machine.kubectl(&format!("delete pod {name}"));
        }
        let old = directory(machine, "old");
        machine.kubectl("delete pvc old");
        let record = old.with_file_name(format!(".kept-{}", old.file_name().unwrap().display()));
        eventually(PATIENCE, "the volume is kept", || record.exists());

        machine.apply(&snapshot("first", "data"));
        wait_until_ready(machine, "first");
        eventually(PATIENCE, "the kept volume is purged", || !old.exists());

        let content =
            machine.value("volumesnapshot/first", ".status.boundVolumeSnapshotContentName");
        machine.kubectl("config set-context --current --namespace default");
        machine.kubectl("delete namespace shop");
        let list = machine.knarr("volumes list @data").success();
        assert!(list.contains("shop/first (snapshot)"), "{list}");

        let reference = r#"{"spec":{"volumeSnapshotRef":{"namespace":"default","uid":null}}}"#;
        machine
            .kubectl(&format!("patch volumesnapshotcontent {content} --type merge -p {reference}"));
        machine.apply(
            &snapshot("first", &content)
                .replace("persistentVolumeClaimName", "volumeSnapshotContentName"),
        );
        wait_until_ready(machine, "first");
        machine.apply(&claim("back", Some("first")).replace("100Mi", "26Mi"));
        run(machine, &pod("back", &["back"]));
        machine.kubectl("exec back -- test -s /back/f");
    });
}

#[test]
fn clone_of_one_of_a_pods_volumes_gets_a_warning() {
    alone(|machine| {
        let _up = start(machine, "");
        machine.apply(&(claim("data", None) + &claim("wal", None)));
        run(machine, &pod("db", &["data", "wal"]));

        let events = machine.follow("events --watch");
        let source = r#"{"kind": "PersistentVolumeClaim", "name": "data"}"#;
        machine.apply(&claim("copy", None).replace("null", source));
        run(machine, &pod("reader", &["copy"]));
        events.line("the warning", |line| line.contains("also use other local volumes"));
    });
}

#[test]
fn clone_stays_pending_until_its_source_can_be_paused_and_backups_follow_max_pause() {
    alone(|machine| {
        let _up = start(machine, "");
        let stuck = StuckPod::start(machine);

        machine.apply(
            "{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshotClass,
              metadata: {name: local-path}, driver: knarr.io/local-path,
              deletionPolicy: Delete, parameters: {maxPause: 2s}}",
        );
        let error = machine.knarr("backup @torn.knarr @data @root").failure();
        assert!(error.contains("still in a system call after 2s"), "{error}");

        let events = machine.follow("events --watch");
        let source = r#"{"kind": "PersistentVolumeClaim", "name": "data"}"#;
        machine.apply(&claim("copy", None).replace("null", source));
        machine.apply(&pod("reader", &["copy"]).to_string());
        events.line("the failure", |line| line.contains("still in a system call"));
        assert_eq!(machine.value("pvc/copy", ".status.phase"), "Pending");

        drop(stuck);
        machine.wait("pod/reader", "condition=Ready");
        assert_eq!(machine.kubectl("exec reader -- ls /copy").trim(), "index.html");
    });
}

#[test]
fn restore_leaves_the_inodes_free_that_prevent_evictions() {
    alone(|machine| {
        let disk = format!("mkdir -p {VOLUMES}; truncate -s 1G disk; mkfs.ext4 -q -N 16384 disk");
        sh(machine, &format!("{disk}; mount -o loop disk {VOLUMES}"));
        let up = machine.start(&format!("{UP} {THRESHOLD},nodefs.inodesFree<4000"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("busybox");

        machine.apply(&claim("data", None));
        run(machine, &pod("db", &["data"]));
        sh(machine, &format!("cd {}; touch $(seq 5000)", directory(machine, "data").display()));
        machine.apply(&snapshot("first", "data"));
        wait_until_ready(machine, "first");

        machine.apply(&claim("copy", Some("first")));
        eventually(PATIENCE, "the restore is refused", || {
            machine.kubectl("events --for pvc/copy").contains("short of inodes")
        });
    });
}
