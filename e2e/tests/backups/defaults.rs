//! What backups and restores do without any setting.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Command;
use std::time::{Duration, SystemTime};

use knarr_e2e::{Machine, Outcome, PATIENCE, alone, eventually};
use rustix::process::Signal;

use super::{noise, only_file, server, volume};
use crate::endpoints::Server;

/// Mounts a file system of 4 MiB.
pub fn mount_small_disk(machine: &Machine, name: &str) {
    fs::create_dir(machine.path(name)).unwrap();
    let mut mount = Command::new("mount");
    mount.args(["-t", "tmpfs", "-o", "size=4m", "none"]).arg(machine.path(name));
    Outcome::of(&mut mount).success();
}

#[test]
fn backup_holds_the_volumes_and_checks_for_room_first() {
    alone(|machine| {
        let _server = machine.server();
        fs::write(volume(machine, "pvc-a").join("rows"), vec![0; 8 << 20]).unwrap();
        mount_small_disk(machine, "small");
        let backup = |args: &str| machine.knarr(&format!("backup {args} @data @root"));

        assert!(backup("@all.knarr").success().contains("local volumes: 1"));
        let error = backup("@small/all.knarr").failure();
        assert!(error.contains("MiB before compression"), "{error}");
        assert_eq!(fs::read_dir(machine.path("small")).unwrap().count(), 0);

        assert!(backup("@small/all.knarr --skip-space-check").success().contains("volumes: 1"));
        assert!(backup("@small/state.knarr --no-volumes").success().contains("no volumes"));
    });
}

#[test]
fn killed_backup_leaves_no_file() {
    alone(|machine| {
        fs::write(volume(machine, "pvc-a").join("rows"), noise(3 << 20)).unwrap();
        fs::create_dir(machine.path("out")).unwrap();

        let backup = machine.command("backup --volumes-only @out/a.knarr @root");
        let mut strace = Command::new("strace");
        strace.args(["-o", "/dev/null", "-e", "inject=write:signal=KILL:when=5"]);
        let outcome = Outcome::of(strace.arg(backup.get_program()).args(backup.get_args()));

        assert_eq!(outcome.status.code(), None, "{outcome}");
        assert_eq!(fs::read_dir(machine.path("out")).unwrap().count(), 0);
    });
}

#[test]
fn past_values_of_secrets_are_only_in_a_backup_with_history() {
    alone(|machine| {
        let _server = machine.server();
        machine.kubectl("create secret generic old --from-literal=a=plain-text");
        machine.kubectl("delete secret old");

        let has_value = |flag: &str, file: &str| {
            machine.knarr(&format!("backup {flag} @{file} @data")).success();
            let mut zgrep = Command::new("zgrep");
            zgrep
                .args(["-aq", "cGxhaW4tdGV4dA=="])
                .arg(machine.path(file))
                .status()
                .unwrap()
                .success()
        };
        assert!(has_value("--history", "past.knarr"));
        assert!(!has_value("", "now.knarr"));
    });
}

#[test]
fn damaged_store_names_the_default_backup_which_repairs_it() {
    alone(|machine| {
        let mut first = server(machine, "");
        machine.kubectl("create configmap kept");
        first.end(Signal::TERM);
        assert!(!machine.path("data/backups").exists());

        // The cluster is as old as its CA.
        let yesterday = SystemTime::now() - Duration::from_hours(13);
        File::open(machine.path("data/pki/ca.key")).unwrap().set_modified(yesterday).unwrap();
        let mut second = server(machine, "");
        eventually(PATIENCE + Duration::from_mins(1), "the default backup is made", || {
            second.output().contains("made a scheduled backup")
        });
        machine.kubectl("create configmap lost");
        second.end(Signal::KILL);

        for file in fs::read_dir(machine.path("data/store")).unwrap().map(|it| it.unwrap().path()) {
            if fs::metadata(&file).unwrap().len() > 8192 {
                File::options()
                    .write(true)
                    .open(file)
                    .unwrap()
                    .write_all_at(&[0; 512], 4096)
                    .unwrap();
            }
        }
        let error = machine.knarr("server @data --bind-address 127.0.0.1").failure();
        let command = error.split_once("backup: knarr ").expect(&error).1.trim();
        assert!(command.contains(only_file(&machine.path("data/backups")).to_str().unwrap()));

        machine.knarr(command).success();
        let _third = server(machine, "");
        machine.kubectl("get configmap kept");
        machine.try_kubectl("get configmap lost").failure();
    });
}

#[test]
fn restart_and_restore_keep_the_flags_of_a_server() {
    alone(|machine| {
        let assert_protected = || {
            let mut curl = Command::new("curl");
            curl.args(["-sk", "--noproxy", "*", "https://127.0.0.1:6443/version"]);
            assert!(Outcome::of(&mut curl).success().contains("Unauthorized"));
        };
        server(machine, "--anonymous-auth=false").end(Signal::TERM);
        let mut second = server(machine, "");
        assert_protected();
        machine.knarr("backup @a.knarr @data").success();
        second.end(Signal::TERM);

        fs::remove_dir_all(machine.path("data")).unwrap();
        let restore = machine.knarr("restore @a.knarr @data");
        assert!(restore.err.contains("machine and group: --kubeconfig="), "{restore}");
        restore.success();
        let _third = server(machine, "");
        assert_protected();
    });
}

#[test]
fn restored_copy_leaves_addresses_and_backups_to_its_original_while_that_answers() {
    const VIRTUAL_IP: &str = "10.9.0.100";

    alone(|machine| {
        let backups = machine.path("backups");
        let flags = format!(
            "--virtual-ip {VIRTUAL_IP} --load-balancer-ip-range 10.9.0.192/28 \
             --backup-schedule @yearly --backup-dir {}",
            backups.display()
        );
        let mut original = Server::start(machine, "a", 1, &flags);
        original.process.until_output("made a scheduled backup", 1);
        let backup = only_file(&backups);

        machine.knarr(&format!("restore {} --data-dir @b", backup.display())).success();
        let copy = Server::start(machine, "b", 2, &flags);
        let on_copy = |args: &str| {
            let mut command = copy.place.inside(machine.binary().to_str().unwrap());
            command.env("KUBECONFIG", machine.path("b/admin.kubeconfig")).env_remove("KNARR_BIN");
            Outcome::of(command.args(args.split(' '))).out
        };
        let is_pool_withheld =
            || on_copy("kubectl get ippool default -o yaml").contains("knarr.io/withheld");

        assert!(original.has(VIRTUAL_IP) && !copy.has(VIRTUAL_IP));
        assert!(is_pool_withheld());
        let why = on_copy("why -A");
        assert!(why.contains(&format!("still answers at {VIRTUAL_IP}:6443")), "{why}");

        original.process.end(Signal::TERM);
        machine.knarr("down --stop-containers --data-dir @a --root-dir @a").success();
        assert_eq!(only_file(&backups), backup);
        eventually(PATIENCE, "the copy takes the virtual IP", || copy.has(VIRTUAL_IP));
        copy.process.until_output("made a scheduled backup", 1);
        eventually(PATIENCE, "it reports no original", || {
            on_copy("why -A").contains("No known problems")
        });
        assert!(!is_pool_withheld());

        original.restart();
        eventually(PATIENCE, "the copy holds back again", || {
            is_pool_withheld() && !copy.has(VIRTUAL_IP)
        });
    });
}

#[test]
fn restore_fails_where_the_file_system_refuses_extended_attributes() {
    alone(|machine| {
        let rows = volume(machine, "pvc-a").join("rows");
        fs::write(&rows, "1").unwrap();
        rustix::fs::setxattr(&rows, "user.a", b"1", rustix::fs::XattrFlags::empty()).unwrap();
        machine.knarr("backup --volumes-only @a.knarr @root").success();

        fs::create_dir(machine.path("plain")).unwrap();
        let mut mount = Command::new("mount");
        Outcome::of(mount.args(["-t", "ramfs", "none"]).arg(machine.path("plain"))).success();

        let restore = "restore @a.knarr --volumes-only --yes --root-dir @plain";
        let error = machine.knarr(restore).failure();
        assert!(error.contains("nothing was restored"), "{error}");
        let restored = machine.knarr(&format!("{restore} --allow-incomplete")).success();
        assert!(restored.contains("Restored the volume"), "{restored}");
    });
}
