//! Backups of all nodes, and restores of a namespace.

use std::fs;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;
use serde_json::json;

use super::{
    THRESHOLD, VOLUMES, claim, directory, pod, run, snapshot, snapshot_entries, wait_until_ready,
};
use crate::backups::ENCRYPTION;
use crate::disks::start_agent;

const SHOP: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: v1, kind: Secret, metadata: {name: db, namespace: shop}, stringData: {password: pw}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: shop}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: c
        image: busybox:1
        imagePullPolicy: Never
        command: [sleep, '1000']
        envFrom: [{secretRef: {name: db}}]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

/// For the backup, the agent is on another machine, because it has another root directory.
fn back_up(machine: &Machine, file: &str) -> Outcome {
    machine.knarr(&format!("backup @{file} @data --root-dir @server-root"))
}

#[test]
fn deleted_namespace_is_restored_with_the_data_of_another_node() {
    alone(|machine| {
        fs::write(machine.path("encryption.yaml"), ENCRYPTION).unwrap();
        let flags = "--encryption-provider-config @encryption.yaml --keep-deleted-volumes=false";
        let _server = crate::backups::server(machine, flags);
        let _agent = start_agent(machine, THRESHOLD);
        machine.import("busybox");
        machine.apply(SHOP);
        machine.kubectl("-n shop rollout status statefulset/db --timeout=120s");
        machine.kubectl("-n shop exec db-0 -- dd if=/dev/urandom of=/data/rows bs=1M count=9");
        let rows = machine.kubectl("-n shop exec db-0 -- md5sum /data/rows");
        eventually(PATIENCE, "the volume counts as used", || {
            !machine.kubectl("get pv -o yaml").contains("/unused:")
        });

        machine.kubectl_with("create -n shop -f -", &snapshot("manual", "data-db-0"));
        wait_until_ready(machine, "manual -n shop");
        assert!(back_up(machine, "all.knarr").success().contains("local volumes: 1"));
        machine.kubectl("delete volumesnapshot manual -n shop");
        eventually(PATIENCE, "its snapshot is removed", || {
            snapshot_entries(machine.path(VOLUMES)) == 0
        });
        let restore =
            |flags: &str| machine.knarr(&format!("restore @all.knarr -n shop {flags} @data"));
        let refusal = restore("--claim data-db-0 --yes").failure();
        assert!(refusal.contains("keeps its present data"), "{refusal}");

        machine.kubectl("delete namespace shop");
        assert!(restore("").failure().contains("add --yes"));
        assert_eq!(machine.kubectl("get namespace shop --ignore-not-found"), "");

        let refusal = restore("--claim data-db-0 --yes").failure();
        assert!(refusal.contains("leave --claim out"), "{refusal}");

        for result in ["Restored.", "restored from this backup earlier"] {
            let outcome = restore("--yes");
            assert!(outcome.to_string().contains(result), "{outcome}");
            // The second run cannot confirm that the volume still has the backup's data.
            assert_eq!(outcome.status.success(), result == "Restored.", "{outcome}");
            assert_eq!(machine.kubectl("-n shop exec db-0 -- md5sum /data/rows"), rows);
        }
        assert!(machine.kubectl("-n shop exec db-0 -- env").contains("password=pw"));
        assert_eq!(machine.values("pv", ".items[*].metadata.name").len(), 1);
    });
}

#[test]
fn node_that_is_off_is_named_and_a_lost_disk_is_restored_on_its_machine() {
    alone(|machine| {
        let mut server = machine.server();
        let mut agent = start_agent(machine, THRESHOLD);
        machine.import("busybox");
        machine.apply(&claim("data", None));
        run(machine, &pod("db", &["data"]));
        machine.kubectl("exec db -- touch /data/rows");
        eventually(PATIENCE, "the volume counts as used", || {
            !machine.kubectl("get pv -o yaml").contains("/unused:")
        });

        // The same volume, on a node that does not exist and sorts first.
        let mut lost = machine.json("get pv")["items"][0].clone();
        lost["metadata"] =
            json!({"name": "pvc-lost", "annotations": lost["metadata"]["annotations"]});
        lost["spec"]["claimRef"] = json!(null);
        let term = &mut lost["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0];
        term["matchExpressions"][0]["values"] = json!(["a"]);
        machine.apply(&format!("---\n{lost}"));
        let first = back_up(machine, "first.knarr");
        assert!(first.out.contains("local volumes: 1"), "{first}");
        assert!(first.failure().contains("node a: it does not exist"));

        machine.kubectl("delete pod db");
        agent.end(Signal::TERM);
        let output = back_up(machine, "second.knarr --allow-incomplete");
        assert!(output.err.contains("node node-1: "), "{output}");
        assert!(output.success().contains("no volumes"));

        let dir = directory(machine, "data");
        server.end(Signal::TERM);
        let error = back_up(machine, "third.knarr").failure();
        assert!(error.contains("start the control plane") && error.contains("torn (2)"), "{error}");

        fs::remove_dir_all(&dir).unwrap();
        machine.knarr("restore --volumes-only @first.knarr @data @root").success();
        assert!(dir.join("rows").exists());

        fs::remove_dir_all(&dir).unwrap();
        let from =
            |node| format!("restore --volumes-only @first.knarr --from-node {node} @data @root");
        machine.knarr(&from("other"));
        assert!(!dir.exists());
        machine.knarr(&from("node-1")).success();
        assert!(dir.join("rows").exists());
    });
}

#[test]
fn scheduled_backup_has_an_agents_volume_which_is_restored_on_the_named_node() {
    alone(|machine| {
        let mut server = crate::backups::server(machine, "--keep-deleted-volumes=false");
        let _agent = start_agent(machine, THRESHOLD);
        machine.import("busybox");
        machine.apply(SHOP);
        machine.kubectl("-n shop rollout status statefulset/db --timeout=120s");
        machine.kubectl("-n shop exec db-0 -- touch /data/rows");
        eventually(PATIENCE, "the volume counts as used", || {
            !machine.kubectl("get pv -o yaml").contains("/unused:")
        });

        server.end(Signal::TERM);
        let mut command = machine.command(
            "server @data @kubeconfig --bind-address 127.0.0.1 --backup-dir @backups \
             --backup-all-volumes",
        );
        let server = Running::start("server", command.arg("--backup-schedule=@every 24h"));
        server.until_output("made a scheduled backup", 1);
        let file = crate::backups::only_file(&machine.path("backups"));

        machine.kubectl("delete namespace shop");
        let restore = |node: &str| {
            let flags = format!("-n shop --to-node {node} --yes @data");
            machine.knarr(&format!("restore {} {flags}", file.display()))
        };
        assert!(restore("elsewhere").failure().contains("elsewhere"));
        restore("node-1").success();
        machine.kubectl("-n shop exec db-0 -- ls /data/rows");
    });
}
