//! Moves, standby copies and promotions while their parties die, lose their network, or fill up.

use std::fs;

use knarr_e2e::{PATIENCE, alone, eventually};
use serde_json::json;

use super::STANDBY;
use super::cluster::{Cluster, Party, disk, sh};
use crate::disks::fill;

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    KillServer,
    KillSender,
    /// Its disk also drops the writes that were not synced.
    CutPowerOfReceiver,
    PartitionSender,
    PartitionReceiver,
}

pub const FAULTS: [Fault; 5] = [
    Fault::KillServer,
    Fault::KillSender,
    Fault::CutPowerOfReceiver,
    Fault::PartitionSender,
    Fault::PartitionReceiver,
];

/// The sender and the receiver.
fn route(cluster: &Cluster<'_>) -> (&'static str, &'static str) {
    if cluster.owner("data-log-0") == "a" { ("a", "b") } else { ("b", "a") }
}

/// Starts a fault, runs `meanwhile`, and ends the fault once the controller has run into it.
fn inject(
    cluster: &mut Cluster<'_>,
    fault: Fault,
    (from, to): (&'static str, &'static str),
    meanwhile: impl FnOnce(&Cluster<'_>),
) {
    let node = if matches!(fault, Fault::KillSender | Fault::PartitionSender) { from } else { to };
    match fault {
        Fault::KillServer => {
            meanwhile(cluster);
            cluster.stop(Party::Server);
        }
        Fault::KillSender | Fault::CutPowerOfReceiver => {
            cluster.stop(Party::Node(node));
            meanwhile(cluster);
        }
        Fault::PartitionSender | Fault::PartitionReceiver => {
            cluster.place(node).cut_off();
            meanwhile(cluster);
        }
    }

    // The fault's length is the input here, and no wait for a result.
    std::thread::sleep(std::time::Duration::from_millis(1500));
    match fault {
        Fault::KillServer => cluster.restart(Party::Server),
        Fault::KillSender => cluster.restart(Party::Node(node)),
        Fault::CutPowerOfReceiver => {
            cluster.cut_power(node);
            cluster.restart(Party::Node(node));
        }
        Fault::PartitionSender | Fault::PartitionReceiver => cluster.place(node).reconnect(),
    }
}

/// Keeps moves from entering a phase, so that all work of the one before is done.
fn bar(cluster: &Cluster<'_>, phase: &str) {
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["UPDATE"],
        "resources": ["persistentvolumes", "persistentvolumes/status"]});
    let state = |object: &str| {
        format!("{object}.metadata.?annotations['local-path.knarr.io/ownership'].orValue('')")
    };
    let has_phase = |object| format!("{}.contains('\"phase\":\"{phase}\"')", state(object));
    let expression = format!("{} || !{}", has_phase("oldObject"), has_phase("object"));
    let version = "admissionregistration.k8s.io/v1";
    let policy = json!({"apiVersion": version, "kind": "ValidatingAdmissionPolicy",
        "metadata": {"name": "bar"},
        "spec": {"matchConstraints": {"resourceRules": [rule]},
            "validations": [{"expression": expression}]}});
    let binding = json!({"apiVersion": version,
        "kind": "ValidatingAdmissionPolicyBinding", "metadata": {"name": "bar"},
        "spec": {"policyName": "bar", "validationActions": ["Deny"]}});
    cluster.machine.apply(&format!("---\n{policy}\n---\n{binding}"));
}

fn denials(cluster: &Cluster<'_>) -> u64 {
    let metrics = cluster.machine.kubectl("get --raw /metrics");
    let is_denial = |line: &&str| {
        line.starts_with("apiserver_request_total{")
            && line.contains("code=\"422\"")
            && line.contains("persistentvolumes")
    };
    metrics
        .lines()
        .filter(is_denial)
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
        .sum()
}

/// Runs a command of `knarr volumes`, with a fault just before its move enters a phase.
pub fn with_fault_before(cluster: &mut Cluster<'_>, args: &str, phase: &str, fault: Fault) {
    eprintln!("{args}: {fault:?} before {phase}");
    let route = route(cluster);
    let before = denials(cluster);
    bar(cluster, phase);
    let mut command = cluster.machine.start(&format!("volumes {args} @data"));
    eventually(PATIENCE * 2, "the move is held", || denials(cluster) > before);

    inject(cluster, fault, route, |cluster| {
        cluster.machine.kubectl("delete validatingadmissionpolicybinding bar");
    });
    assert!(command.wait().success(), "{}", command.output());
    assert_eq!([cluster.owner("data-log-0"), cluster.owner("wal-log-0")], [route.1; 2]);
}

pub fn move_with_fault_before(cluster: &mut Cluster<'_>, phase: &str, fault: Fault) {
    let (_, to) = route(cluster);
    let blob = cluster.write_blob(2);
    with_fault_before(cluster, &format!("move data-log-0 --to {to}"), phase, fault);
    cluster.assert_writes_on(to);
    assert_eq!(cluster.blob_hash(), blob);
}

/// Has a fault interrupt an update, and then promotes the copy. That must be a complete one.
pub fn promote_after_interrupted_update(cluster: &mut Cluster<'_>, fault: Fault) {
    eprintln!("update: {fault:?}");
    let route = route(cluster);
    let old = cluster.write_blob(1);
    cluster.wait_for_new_copy();

    let new = cluster.write_blob(4);
    let partial = format!("find {}/copies-*/? -name blob -size +3M", disk(route.1));
    eventually(PATIENCE, "the update has begun", || {
        !sh(cluster.machine, &format!("{partial} || true")).is_empty()
    });
    inject(cluster, fault, route, |_| {});
    cluster.wait_until_writing_on(route.0);

    cluster.volumes("promote data-log-0 --yes").success();
    cluster.wait_until_writing_on(route.1);
    assert!([old, new].contains(&cluster.blob_hash()));
    assert!(!cluster.acknowledged().contains("torn"));
}

pub const SLOW_STANDBY: &str =
    "standbyInterval: 1s, standbySite: 'near,far', standbyBandwidth: 1Mi";

#[test]
fn move_survives_the_death_of_each_party() {
    alone(|machine| {
        let mut cluster = Cluster::start(machine, "");
        cluster.start_writer();
        move_with_fault_before(&mut cluster, "Finishing", Fault::KillSender);
        move_with_fault_before(&mut cluster, "Activating", Fault::CutPowerOfReceiver);
        move_with_fault_before(&mut cluster, "Succeeded", Fault::KillServer);
    });
}

#[test]
fn move_that_is_cancelled_at_the_last_moment_leaves_the_old_owner() {
    alone(|machine| {
        let cluster = Cluster::start(machine, "");
        cluster.start_writer();

        // The sender has fenced its volumes in both cases. The receiver owns them in the second.
        for phase in ["Activating", "Switching"] {
            let before = denials(&cluster);
            bar(&cluster, phase);
            let mut command = machine.start("volumes move data-log-0 --to b @data");
            eventually(PATIENCE, "the move is held", || denials(&cluster) > before);
            cluster.volumes("move data-log-0 --cancel").success();
            assert!(!command.wait().success());
            cluster.assert_writes_on("a");
        }

        // The receiver's stale data must not come back.
        machine.kubectl("delete validatingadmissionpolicybinding bar");
        cluster.volumes("move data-log-0 --to b").success();
        cluster.assert_writes_on("b");
    });
}

#[test]
fn full_or_missing_disk_fails_a_transfer_and_costs_no_copy() {
    alone(|machine| {
        let cluster = Cluster::start(machine, STANDBY);
        cluster.start_writer();
        let old = cluster.write_blob(1);
        cluster.wait_for_new_copy();
        let wait_for_error = |cause: &str| {
            eventually(PATIENCE, cause, || cluster.volumes("list").success().contains(cause));
        };

        let filler = format!("{}/filler", disk("b"));
        // A copy must leave 1% of the disk free, which is 19 MiB.
        let free = format!("$(df --output=avail -m {} | tail -1)", disk("b"));
        sh(machine, &format!("fallocate -l $(({free} - 10))M {filler}"));
        let new = cluster.write_blob(1);
        wait_for_error("short of space");
        let refusal = cluster.volumes("move data-log-0 --to b").failure();
        assert!(
            refusal.contains("short of space") && refusal.contains("stays on node a"),
            "{refusal}"
        );
        cluster.assert_writes_on("a");

        let why = machine.knarr("why pvc/data-log-0 @kubeconfig").to_string();
        assert!(why.contains("its update fails"), "{why}");

        // A source that is gone is no empty one.
        let source = cluster.directory("data-log-0");
        fs::rename(&source, source.with_file_name("away")).unwrap();
        fs::remove_file(machine.path(&filler)).unwrap();
        wait_for_error("is missing");

        // A running agent rewrites its records at each attempt, which frees blocks.
        cluster.while_suspended(Party::Node("b"), || {
            sh(machine, &format!("fallocate -l 1850M {filler}"));
            fill(machine, &filler);
        });
        cluster.volumes("promote data-log-0 --yes").success();
        fs::remove_file(machine.path(&filler)).unwrap();
        cluster.wait_until_writing_on("b");
        assert!([old, new].contains(&cluster.blob_hash()));
    });
}
