//! Data that outlives its object: the volumes of deleted claims, and the logs of deleted Pods.

use std::fs;

use knarr_e2e::{Machine, PATIENCE, alone, eventually};
use rustix::process::Signal;

use crate::backups::POD;
use crate::disks::{mount_disk, start_agent};

/// A disk of its own, so that the host's free space does not matter.
const VOLUMES: &str = "root/var/lib/knarr/volumes";
const THRESHOLD: &str = "--eviction-hard nodefs.available<32Mi";

fn run_pod(machine: &Machine) {
    machine.apply(&POD.replace("1Gi", "1Mi"));
    machine.wait("pod/db", "condition=Ready");
}

/// Runs a command in a new Pod with the claim `data`.
fn run_on_volume(machine: &Machine, command: &str) {
    run_pod(machine);
    machine.kubectl(&format!("exec db -- {command}"));
    machine.kubectl("delete pod db");
}

/// Deletes the claim, and returns its volume once that is kept.
fn delete_claim(machine: &Machine) -> String {
    let volume = machine.value("pvc/data", ".spec.volumeName");
    machine.kubectl("delete pvc data");
    machine.kubectl(&format!("wait pv/{volume} --for=delete --timeout=120s"));
    assert!(machine.knarr("volumes list @data").success().contains(&volume));
    volume
}

fn revision(machine: &Machine, name: &str) -> String {
    machine.kubectl(&format!("create configmap {name} -o jsonpath={{.metadata.resourceVersion}}"))
}

#[test]
fn deleted_volume_is_handed_back_while_its_node_is_off_and_restored_in_place() {
    alone(|machine| {
        mount_disk(machine, VOLUMES);
        let _server = machine.server();
        let mut agent = start_agent(machine, THRESHOLD);
        machine.import("busybox");
        run_on_volume(machine, "touch /data/rows");

        agent.end(Signal::TERM);
        let before = revision(machine, "first");
        let volume = delete_claim(machine);
        let claim = format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: data}},
              spec: {{volumeName: {volume}, accessModes: [ReadWriteOnce],
                resources: {{requests: {{storage: 1Mi}}}}}}}}"
        );
        machine.kubectl_with("create -f -", &format!("---\n{claim}"));
        let path = "/api/v1/namespaces/default/persistentvolumeclaims/data/keptvolume";
        let answer = machine.kubectl_with(&format!("create --raw {path}?at={before} -f -"), "{}");
        assert!(answer.contains("Bound"), "{answer}");

        let _agent = start_agent(machine, THRESHOLD);
        run_on_volume(machine, "cat /data/rows");

        let before = revision(machine, "second");
        delete_claim(machine);
        let restore = machine.knarr(&format!("restore --in-place --yes --at {before} @data"));
        assert!(!restore.to_string().contains("may be deleted"), "{restore}");
        restore.success();
        run_on_volume(machine, "cat /data/rows");
    });
}

#[test]
fn kept_volumes_are_purged_for_space_on_request_and_with_the_history() {
    alone(|machine| {
        mount_disk(machine, VOLUMES);
        let mut server = machine.server();
        let _agent = start_agent(machine, THRESHOLD);
        machine.import("busybox");

        // A new claim of the same name gets a new volume.
        let [oldest, second, newest] = [40, 1, 1].map(|megabytes| {
            run_on_volume(machine, &format!("dd if=/dev/zero of=/data/f bs=1M count={megabytes}"));
            delete_claim(machine)
        });
        let expect_purge = |volume: &str, remaining: usize| {
            machine.kubectl(&format!("wait keptvolume/{volume} --for=delete --timeout=120s"));
            assert!(!machine.path(VOLUMES).join(volume).exists());
            let list = machine.knarr("volumes list @data").success();
            assert_eq!(list.matches("default/data").count(), remaining, "{list}");
        };

        fs::write(machine.path(VOLUMES).join("filler"), vec![1; 45 << 20]).unwrap();
        expect_purge(&oldest, 2);

        machine.knarr(&format!("volumes purge {second} @data")).failure();
        machine.knarr(&format!("volumes purge {second} --yes @data")).success();
        expect_purge(&second, 1);

        let tails = || fs::read_dir(machine.path("root/var/lib/knarr/log-tails")).unwrap().count();
        assert!(tails() > 0);
        server.end(Signal::TERM);
        machine.knarr("store purge-history --yes @data").success();
        let _server = machine.server();
        expect_purge(&newest, 0);
        eventually(PATIENCE, "the log tails are purged", || tails() == 0);
    });
}

#[test]
fn volumes_list_warns_of_a_full_disk_before_a_claim_is_deleted() {
    alone(|machine| {
        mount_disk(machine, VOLUMES);
        let _server = machine.server();
        let warning = || machine.knarr("volumes list @data").err;
        let mut agent = start_agent(machine, THRESHOLD);
        assert_eq!(warning(), "");
        agent.end(Signal::TERM);

        fs::write(machine.path(VOLUMES).join("filler"), vec![1; 87 << 20]).unwrap();
        let _agent = start_agent(machine, THRESHOLD);
        eventually(PATIENCE, "the warning", || warning().contains("is low on disk space"));
    });
}

#[test]
fn log_of_a_replaced_pod_is_read_at_a_past_revision() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");

        let revisions = ["first", "second"].map(|word| {
            machine.kubectl("delete pod p --ignore-not-found");
            let flags = "--image busybox:1 --image-pull-policy Never --restart Never";
            machine.kubectl(&format!("run p {flags} -- echo {word}"));
            machine.wait("pod/p", "jsonpath={.status.phase}=Succeeded");
            revision(machine, word)
        });
        eventually(PATIENCE, "the first Pod's logs are removed", || {
            let entries = fs::read_dir(machine.path("root/var/log/pods")).unwrap().flatten();
            entries.filter(|entry| entry.path().is_dir()).count() == 1
        });

        let read = |at: String| machine.knarr(&format!("kubectl logs p --at {at} @kubeconfig"));
        assert_eq!(revisions.map(|at| read(at).success()), ["first\n", "second\n"]);
    });
}

#[test]
fn reset_removes_a_kept_volume_on_another_disk_only_along_with_the_cluster() {
    alone(|machine| {
        let volume = machine.path("disk/pvc-a");
        let entries = machine.path(VOLUMES);
        let reset = || {
            fs::create_dir_all(&volume).unwrap();
            fs::create_dir_all(&entries).unwrap();
            std::os::unix::fs::symlink(&volume, entries.join("pvc-a")).unwrap();
            fs::write(entries.join(".kept-pvc-a"), "").unwrap();
            machine.knarr("reset --yes @data @root").success();
        };

        // An agent's record may be older than an undo.
        reset();
        assert!(volume.exists());

        machine.knarr("reset --yes --purge @data @root").success();
        assert!(volume.exists());

        machine.server().end(Signal::TERM);
        reset();
        assert!(!volume.exists());
    });
}
