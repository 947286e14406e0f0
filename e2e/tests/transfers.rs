//! Moves, standby copies and promotions of local volumes.

mod cluster;
mod faults;
mod long;

use std::fs;
use std::time::{Duration, Instant};

use knarr_e2e::{Machine, PATIENCE, alone, eventually};
use rustix::process::Signal;
use serde_json::json;

use self::cluster::{Cluster, Party};
use crate::backups::{noise, slow_backup, volume};
use crate::snapshots::databases::Load;

const STANDBY: &str = "standbyInterval: 1s, standbySite: 'near,far'";

/// Moves busy programs, which then must find every write that they have acknowledged.
fn move_programs(machine: &Machine, programs: &[&str]) {
    let cluster = Cluster::start(machine, "");
    let load = cluster.on_a(|| Load::start_workload(machine, programs));

    let moved = cluster.volumes(&format!("move {} --to b", programs[0])).success();
    assert!(moved.contains("default/second") && moved.contains("Ready there: db-0"), "{moved}");
    load.assert_has(&load.acknowledged());
    assert_eq!(machine.value("pod/db-0", ".spec.nodeName"), "b");
}

/// Loses the node of busy programs, which then must find every write until the printed time.
fn promote_programs(machine: &Machine, programs: &[&str]) {
    let mut cluster = Cluster::start(machine, STANDBY);
    let load = cluster.on_a(|| Load::start_workload(machine, programs));

    let mut samples = Vec::new();
    let mut times = Vec::new();
    eventually(PATIENCE * 2, "three copies", || {
        samples.push((load.acknowledged(), jiff::Timestamp::now()));
        times.extend(cluster.copied_at(programs[0]).filter(|time| *time > samples[0].1));
        times.dedup();
        times.len() >= 3
    });
    cluster.lose("a");

    let promotion = cluster.volumes(&format!("promote {} --yes", programs[0]));
    let printed = promotion.err.split("writes until ").nth(1).and_then(|it| it.split(' ').next());
    let printed: jiff::Timestamp =
        printed.unwrap_or_else(|| panic!("{promotion}")).parse().unwrap();
    promotion.success();
    load.assert_has(&samples.iter().rfind(|(_, time)| *time <= printed).unwrap().0);
}

#[test]
fn move_of_busy_programs_loses_no_write() {
    alone(|machine| move_programs(machine, &["mapped", "sqlite", "redis"]));
}

#[test]
fn promotion_loses_no_more_than_it_printed() {
    alone(|machine| promote_programs(machine, &["mapped", "sqlite", "redis"]));
}

#[test]
fn move_respects_a_budget_can_be_cancelled_and_outlives_its_command() {
    alone(|machine| {
        let cluster = Cluster::start(machine, "");
        cluster.start_writer();
        let refused = |args: &str, cause: &str| {
            let error = cluster.volumes(args).failure();
            assert!(error.contains(cause), "{error}");
        };
        refused("move data-log-0 --to nowhere", "node nowhere does not exist");
        refused("move nothing --to b", "there is no claim nothing");
        refused("promote data-log-0 --yes", "has no complete standby copy");

        machine.kubectl("create poddisruptionbudget log --selector app=log --min-available 1");
        let mut command = machine.start("volumes move data-log-0 --to b @data");
        command.line("the budget", |line| line.contains("disruption budget"));
        cluster.volumes("move wal-log-0 --cancel").success();
        assert!(!command.wait().success());
        cluster.assert_writes_on("a");
        eventually(PATIENCE, "the partial copies are removed", || {
            cluster.entries("b", "copies-") == 0
        });

        let mut command = machine.start("volumes move data-log-0 --to b @data");
        command.line("the budget", |line| line.contains("disruption budget"));
        assert!(!command.end(Signal::TERM).success());
        machine.kubectl("delete poddisruptionbudget log");
        cluster.assert_writes_on("b");
        assert!(cluster.volumes("move data-log-0 --to b").success().contains("already"));

        // The old copies are kept volumes, and are the base of the way back.
        eventually(PATIENCE, "the old copies are set aside", || {
            cluster.kept_files("a", "log").len() == 2
        });
        assert_eq!(cluster.volumes("list").success().matches("(old copy)").count(), 2);
        cluster.volumes("move data-log-0 --to a").success();
        cluster.assert_writes_on("a");
        cluster.volumes("purge --all --yes").success();
        eventually(PATIENCE, "only the volumes are left", || {
            (
                cluster.entries("a", "pvc-"),
                cluster.entries("b", "pvc-"),
                cluster.entries("b", "copies-"),
            ) == (2, 0, 0)
        });
    });
}

#[test]
fn drain_returns_once_the_volumes_have_moved() {
    alone(|machine| {
        let mut cluster = Cluster::in_sites(machine, "moveOnDrain: 'true'", "near");
        cluster.start_writer();

        machine.kubectl("drain a --timeout 60s");
        assert_eq!([cluster.owner("data-log-0"), cluster.owner("wal-log-0")], ["b", "b"]);
        cluster.stop(Party::Node("a"));
        cluster.assert_writes_on("b");
    });
}

#[test]
fn returning_owner_stops_and_keeps_its_diverged_data() {
    alone(|machine| {
        let cluster = Cluster::start(machine, &format!("{STANDBY}, promoteOnOutOfService: 'true'"));
        cluster.start_writer();
        cluster.wait_for_new_copy();

        let listing = cluster.volumes("list").success();
        assert!(listing.contains("default/data-log-0   a      b"), "{listing}");
        let why = machine.knarr("why pvc/data-log-0 @kubeconfig").success();
        assert!(why.contains("its standby copy on node/b is"), "{why}");
        let metrics = machine.kubectl("get --raw /api/v1/nodes/b/proxy/metrics");
        assert_eq!(metrics.matches("\nknarr_volume_standby_age_seconds{").count(), 2, "{metrics}");
        let sites = machine.knarr("sites @data").success();
        assert!(sites.matches("site far has a copy").count() == 2, "{sites}");

        // The old owner is only cut off, and writes on. Its silence promotes nothing.
        cluster.place("a").cut_off();
        machine.wait("node/a", "condition=Ready=Unknown");
        let why = machine.knarr("why pvc/data-log-0 @kubeconfig").to_string();
        assert!(why.contains("knarr volumes promote data-log-0"), "{why}");
        assert_eq!(cluster.owner("data-log-0"), "a");
        fs::write(cluster.directory("data-log-0").join("unreplicated"), "").unwrap();

        machine.kubectl("taint node a node.kubernetes.io/out-of-service=nodeshutdown:NoExecute");
        cluster.wait_until_writing_on("b");
        cluster.place("a").reconnect();
        machine.kubectl("taint node a node.kubernetes.io/out-of-service-");
        eventually(PATIENCE * 2, "its data is set aside", || {
            cluster.kept_files("a", "unreplicated").len() == 1
        });
        assert!(!cluster.directory("data-log-0").join("unreplicated").exists());
        cluster.volumes("purge --all --yes").success();
        assert_eq!(cluster.volumes("list").success().matches("(diverged)").count(), 2);

        // The copy now goes the other way.
        cluster.wait_for_new_copy();
        assert_eq!(cluster.state("data-log-0")["standby"]["node"], "a");
    });
}

#[test]
fn backup_follows_volumes_that_move_meanwhile() {
    alone(|machine| {
        let cluster = Cluster::start(machine, "");
        cluster.start_writer();
        eventually(PATIENCE, "the volumes count as used", || {
            !machine.kubectl("get pv -o yaml").contains("/unused:")
        });

        // The server's own volume comes first, and holds the backup up.
        fs::write(volume(machine, "pvc-first").join("rows"), noise(3 << 20)).unwrap();
        let (is_complete, errors) = slow_backup(machine, "@data @root", || {
            cluster.volumes("move data-log-0 --to b").success();
        });

        assert!(is_complete, "{errors}");
        let check = machine.knarr("restore --check @slow.knarr").success();
        assert!(check.contains("local volumes: 3"), "{check}");
    });
}

#[test]
fn restores_and_edits_leave_one_owner() {
    alone(|machine| {
        let mut cluster = Cluster::start(machine, "");
        cluster.start_writer();
        machine.knarr("backup --volumes @before.knarr @data --root-dir @a").success();
        cluster.volumes("move data-log-0 --to b").success();

        let volume = machine.value("pvc/data-log-0", ".spec.volumeName");
        let removal =
            machine.try_kubectl(&format!("annotate pv {volume} local-path.knarr.io/ownership-"));
        assert!(removal.err.contains("only knarr's controller"), "{removal}");
        let mut state = cluster.state("data-log-0");
        state["epoch"] = 9.into();
        let annotations = json!({"local-path.knarr.io/ownership": state.to_string()});
        let edit = json!({"metadata": {"annotations": annotations},
            "spec": {"local": {"path": "/elsewhere"}}});
        let refusal =
            machine.try_kubectl(&format!("patch pv {volume} --type merge -p {edit}")).failure();
        assert!(refusal.contains("immutable"), "{refusal}");

        machine.knarr("restore --in-place @before.knarr @data --root-dir @a --yes").success();
        assert_eq!(cluster.owner("data-log-0"), "b");
        cluster.assert_writes_on("b");

        // A restore of the whole store knows nothing of the move, but the disks do.
        eventually(PATIENCE, "the old copies are set aside", || {
            cluster.kept_files("a", "log").len() == 2
        });
        cluster.stop(Party::Server);
        fs::rename(machine.path("data"), machine.path("lost")).unwrap();
        let restore = machine.knarr("restore @before.knarr @data --root-dir @a");
        assert!(restore.err.contains("it has moved to node b"), "{restore}");
        restore.success();
        cluster.restart(Party::Server);
        assert_eq!(cluster.owner("data-log-0"), "a");
        eventually(PATIENCE, "the former owner refuses the mount", || {
            machine.kubectl("get events").contains("knarr volumes move CLAIM --to b")
        });
        cluster.volumes("move data-log-0 --to b").success();
        cluster.assert_writes_on("b");
    });
}

#[test]
fn standby_behind_nat_gets_only_changes_at_its_bandwidth_and_goes_with_its_volume() {
    alone(|machine| {
        let cluster = Cluster::behind_nat(
            machine,
            &format!("{STANDBY}, standbyBandwidth: 1Mi, keepDeleted: 'false'"),
        );
        cluster.start_writer();
        cluster.wait_for_new_copy();

        let began = Instant::now();
        cluster.write_blob(4);
        cluster.wait_for_new_copy();
        assert!(began.elapsed() >= Duration::from_secs(3));
        cluster.wait_for_new_copy();
        assert!(cluster.state("data-log-0")["standby"]["sentBytes"].as_u64().unwrap() < 200 << 10);

        // Only the owner is connected, and only to the assigned node.
        let volume = machine.value("pvc/data-log-0", ".spec.volumeName");
        for (from, to) in [("b", "a"), ("c", "b"), ("a", "a")] {
            let path = format!("/volume-transfer?to={to}&volumes={volume}");
            let send = format!(
                "create --raw {path} -f /dev/null --as system:node:{from} --as-group system:nodes"
            );
            let refusal = machine.try_kubectl(&send).failure();
            assert!(refusal.contains("is not asked to send"), "{refusal}");
        }

        machine.kubectl("delete statefulset/log pvc/data-log-0 pvc/wal-log-0");
        eventually(PATIENCE, "both nodes are empty", || {
            ["a", "b"]
                .iter()
                .all(|node| cluster.entries(node, "pvc-") + cluster.entries(node, "copies-") == 0)
        });
    });
}
