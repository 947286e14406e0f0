//! Backups in an S3 server that enforces AWS's rules. The backup crate's tests have more faults.

use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};
use serde_json::Value;

use crate::backups::{noise, volume};

const SERVER: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/ops/backup/tests/s3/server.py");

struct Storage<'a> {
    machine: &'a Machine,
    url: String,
    _server: Running,
}

impl<'a> Storage<'a> {
    fn start(machine: &'a Machine, faults: &[&str]) -> Self {
        let log = machine.path("requests");
        fs::write(&log, "").unwrap();
        let server =
            Running::start("s3", Command::new("python3").arg(SERVER).arg(log).args(faults));
        let url = server.line("its URL", |line| line.starts_with("http://"));
        Self { machine, url, _server: server }
    }

    fn command(&self, args: &str) -> Command {
        let mut command = self.machine.command(args);
        command.env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", "secret");
        command.env("AWS_REGION", "us-east-1").env("AWS_ENDPOINT_URL", &self.url);
        command
    }

    fn knarr(&self, args: &str) -> Outcome {
        Outcome::of(&mut self.command(args))
    }

    fn requests(&self, operation: &str) -> Vec<Value> {
        let log = fs::read_to_string(self.machine.path("requests")).unwrap();
        // The last line may be incomplete.
        let requests = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        requests.filter(|request| request["operation"] == operation).collect()
    }
}

#[test]
fn volume_is_restored_from_s3_despite_a_lost_completion_and_a_broken_download() {
    alone(|machine| {
        let storage = Storage::start(machine, &["lost-complete", "cut-get", "cut-get"]);
        let directory = volume(machine, "pvc-a");
        let rows = noise(100_000);
        fs::write(directory.join("rows"), &rows).unwrap();

        storage.knarr("backup --volumes-only --unencrypted s3://bucket/a @root").success();
        fs::remove_dir_all(&directory).unwrap();
        storage.knarr("restore s3://bucket/a @root").success();
        assert!(fs::read(directory.join("rows")).unwrap() == rows);
    });
}

#[test]
fn nothing_is_uploaded_unencrypted_without_that_choice_and_an_upgrade_asks_for_it() {
    alone(|machine| {
        let storage = Storage::start(machine, &[]);
        let start = "server @data @kubeconfig --bind-address 127.0.0.1 --backup-dir s3://bucket/a";
        let server =
            Running::start("server", storage.command(start).arg("--backup-schedule=@daily"));
        server.line("Ready", |line| line.starts_with("Ready"));

        assert!(storage.knarr("backup s3://bucket/b @data").failure().contains("--unencrypted"));
        eventually(PATIENCE, "`why` names the settings", || {
            machine.knarr("why -A @kubeconfig").out.contains("set backup-unencrypted")
        });
        assert!(storage.requests("part").is_empty());

        let mut check = machine.command("check upgrade @data @root");
        assert!(Outcome::of(&mut check).failure().contains("Choose first"));
        Outcome::of(check.env("KNARR_BACKUP_UNENCRYPTED", "true")).success();
    });
}

#[test]
fn wrong_secret_key_is_named() {
    alone(|machine| {
        let storage = Storage::start(machine, &["other-secret"]);
        let error =
            storage.knarr("backup --volumes-only --unencrypted s3://bucket/a @root").failure();
        assert!(error.contains("SignatureDoesNotMatch"), "{error}");
    });
}

#[test]
fn part_size_fits_large_volumes() {
    alone(|machine| {
        const SIZE: u64 = 160 << 30;
        let storage = Storage::start(machine, &["stall-part"]);
        fs::write(volume(machine, "pvc-a").join("rows"), noise(30 << 20)).unwrap();
        // Blocks that are allocated in a sparse image take no space on the host.
        let script = format!(
            "truncate -s 200G \"$0\"; mkfs.xfs -q -l size=64m \"$0\"; mount -o loop \"$0\" \"$1\"
             fallocate -l {SIZE} \"$1/large\""
        );
        let paths = [machine.path("xfs"), volume(machine, "pvc-b")];
        Outcome::of(Command::new("sh").args(["-ec", &script]).args(paths)).success();

        let mut command =
            storage.command("backup --volumes-only --unencrypted s3://bucket/a @root");
        let _backup = Running::start("backup", &mut command);
        eventually(PATIENCE, "a part is sent", || !storage.requests("part").is_empty());
        assert!(storage.requests("part")[0]["size"].as_u64().unwrap() * 10_000 > SIZE);
    });
}

#[test]
fn retention_holds_if_a_listing_ends_with_an_empty_token() {
    alone(|machine| {
        let storage = Storage::start(machine, &["empty-token"]);
        let flags = "--bind-address 127.0.0.1 --backup-dir s3://bucket/a --backup-retention 3 \
                     --backup-unencrypted";
        let mut command = storage.command(&format!("server @data @kubeconfig {flags}"));
        let _server = Running::start("server", command.arg("--backup-schedule=@every 1s"));
        eventually(PATIENCE, "a backup is deleted", || !storage.requests("delete").is_empty());

        let log = fs::read_to_string(machine.path("requests")).unwrap();
        let before_deletion = log.split(r#""operation": "delete""#).next().unwrap();
        assert!(before_deletion.matches(r#""operation": "complete""#).count() > 3);
    });
}
