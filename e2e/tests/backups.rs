//! Encrypted backups, volumes in backups, and restores.

mod defaults;

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::Signal;

pub const POD: &str = "\
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: db}
spec:
  terminationGracePeriodSeconds: 0
  securityContext: {runAsUser: 1000}
  containers:
  - name: c
    image: busybox:1
    imagePullPolicy: Never
    command: [sleep, '1000']
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";

pub const ENCRYPTION: &str = "\
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: [secrets]
  providers:
  - secretbox: {keys: [{name: a, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}]}
  - identity: {}
";

pub fn server(machine: &Machine, flags: &str) -> Running {
    let server =
        machine.start(&format!("server @data @kubeconfig --bind-address 127.0.0.1 {flags}"));
    server.line("Ready", |line| line.starts_with("Ready"));
    server
}

/// Creates the directory of a local volume.
pub fn volume(machine: &Machine, name: &str) -> PathBuf {
    let directory = machine.path("root/var/lib/knarr/volumes").join(name);
    fs::create_dir_all(&directory).unwrap();
    directory
}

/// Bytes that do not compress.
pub fn noise(size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    fs::File::open("/dev/urandom").unwrap().read_exact(&mut bytes).unwrap();
    bytes
}

/// Backs up the volumes to `slow.knarr`, and runs `change` after the first MiB, which must make
/// the backup fail. Returns its standard error.
fn back_up_during(machine: &Machine, change: impl FnOnce()) -> String {
    let (is_complete, errors) = slow_backup(machine, "--volumes-only @root", change);
    assert!(!is_complete && errors.contains("is incomplete"), "{errors}");
    errors
}

/// Backs up to `slow.knarr`, and runs `change` after the first MiB. Returns whether the command
/// succeeded, and its standard error.
pub fn slow_backup(machine: &Machine, flags: &str, change: impl FnOnce()) -> (bool, String) {
    let mut command = machine.command(&format!("backup - {flags}"));
    let mut backup = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut file = vec![0; 1 << 20];
    backup.stdout.as_mut().unwrap().read_exact(&mut file).unwrap();

    change();
    let output = backup.wait_with_output().unwrap();
    fs::write(machine.path("slow.knarr"), [file, output.stdout].concat()).unwrap();
    (output.status.success(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn files_that_change_during_a_backup_are_named_by_backup_check_and_restore() {
    alone(|machine| {
        let directory = volume(machine, "pvc-a");
        fs::write(directory.join("1.base"), noise(3 << 20)).unwrap();
        fs::write(directory.join("log"), noise(3 << 20)).unwrap();

        machine.knarr("backup --volumes-only @quiet.knarr @root").success();
        let quiet = machine.knarr("restore --check @quiet.knarr");
        assert!(quiet.err.is_empty() && !quiet.out.contains("WARNING"), "{quiet}");

        // As Redis rewrites its log.
        let errors = back_up_during(machine, || {
            fs::write(directory.join("2.base"), "new").unwrap();
            fs::remove_file(directory.join("1.base")).unwrap();
        });
        let names_both = |text: &str| text.contains("1.base") && text.contains("2.base");
        assert!(names_both(&errors), "{errors}");

        fs::remove_dir_all(&directory).unwrap();
        let error = machine.knarr("restore --check @slow.knarr").failure();
        assert!(error.contains("may be torn (1): pvc-a"), "{error}");
        for command in ["restore --check --allow-incomplete", "restore"] {
            let outcome = machine.knarr(&format!("{command} @slow.knarr @root"));
            assert!(names_both(&outcome.err), "{outcome}");
            assert!(outcome.to_string().contains("missing or inconsistent: 2"), "{outcome}");
            outcome.success();
        }
        assert!(directory.join("log").exists());
    });
}

#[test]
fn volume_that_is_deleted_during_a_backup_is_left_out() {
    alone(|machine| {
        let directories = ["pvc-a", "pvc-b"].map(|name| volume(machine, name));
        directories.iter().for_each(|it| fs::write(it.join("rows"), noise(3 << 20)).unwrap());

        let errors = back_up_during(machine, || {
            directories.iter().for_each(|it| fs::remove_dir_all(it).unwrap());
        });
        assert!(errors.contains("volume pvc-b: files vanished"), "{errors}");
        let check = machine.knarr("restore --check --allow-incomplete @slow.knarr").success();
        assert!(check.contains("only local volumes: 1; WARNING"), "{check}");
    });
}

#[test]
fn restore_on_another_host_names_the_flag_for_the_node() {
    alone(|machine| {
        let _up = machine.up();
        volume(machine, "pvc-a");
        machine.knarr("backup @plain.knarr @data").success();
        machine.knarr("backup --volumes-only @volumes.knarr @root").success();

        // A whole backup restores the flag, and one of volumes asks for it.
        let advice = "--node-name node-1";
        for (file, flag) in [("@plain.knarr", "--node-name=node-1"), ("@volumes.knarr", advice)] {
            let restore = format!("restore {file} --dry-run --data-dir @new");
            let effect = machine.knarr(&format!("{restore} --root-dir @other")).success();
            assert!(effect.contains(flag), "{effect}");
            let effect = machine.knarr(&format!("{restore} @root")).success();
            assert!(!effect.contains(advice), "{effect}");
        }
    });
}

#[test]
fn encrypted_backup_restores_cluster_and_volumes_on_an_empty_host() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.knarr("backup @early.knarr @data").success();
        machine.apply(POD);
        machine.wait("pod/db", "condition=Ready");
        machine.kubectl("exec db -- cp /etc/hostname /data/rows");
        fs::write(machine.path("passphrase"), "correct horse\n").unwrap();
        let secret = "@all.knarr @data @root --passphrase-file @passphrase";
        let backup = machine.knarr(&format!("backup {secret}"));
        assert!(backup.status.success() && backup.err.is_empty(), "{backup}");
        assert!(fs::read(machine.path("all.knarr")).unwrap().starts_with(b"age-encryption.org"));
        let volume = machine.value("pvc/data", ".spec.volumeName");
        let effect = machine.knarr("restore --in-place --dry-run @early.knarr @data").success();
        assert!(effect.contains(&format!("/var/lib/knarr/volumes/{volume}")), "{effect}");

        let directory = machine.path("root/var/lib/knarr/volumes").join(&volume);
        fs::rename(&directory, machine.path("lost")).unwrap();
        let is_used = || !machine.kubectl(&format!("get pv {volume} -o yaml")).contains("/unused:");
        eventually(PATIENCE, "the volume counts as used", is_used);
        machine.knarr("backup --volumes @without.knarr @data @root").failure();
        let check = machine.knarr("restore --check @without.knarr");
        assert!(!check.status.success(), "{check}");
        assert!(check.err.contains("mount its disk") && check.out.contains("WARNING"), "{check}");

        machine.kubectl("create configmap later");
        machine.knarr(&format!("restore --volumes-only {secret}")).success();
        assert!(directory.join("rows").exists());
        machine.kubectl("get configmap later");

        machine.knarr("reset --yes @data @root").success();
        let error = machine.knarr("restore @all.knarr @data @root").failure();
        assert!(error.contains("it is encrypted"), "{error}");
        machine.knarr(&format!("restore {secret}")).success();
        let _up = machine.up();
        machine.import("busybox");
        machine.kubectl("delete pod db");
        machine.apply(POD);
        machine.wait("pod/db", "condition=Ready");
        assert_eq!(machine.kubectl("exec db -- stat -c %u,%s /data/rows"), "1000,3\n");
    });
}

const NO_SUCCESS: &str = "knarr_backup_last_success_timestamp_seconds 0\n";

fn start_with_scheduled_volumes(machine: &Machine) -> Running {
    let mut command = machine.command(&format!("{UP} --backup-dir @backups --backup-volumes"));
    Running::start("up", command.arg("--backup-schedule=@every 24h"))
}

pub fn only_file(directory: &Path) -> PathBuf {
    let files: Vec<_> = fs::read_dir(directory).unwrap().map(|it| it.unwrap().path()).collect();
    assert_eq!(files.len(), 1, "{files:?}");
    files[0].clone()
}

#[test]
fn scheduled_backup_includes_volumes_and_exports_its_warnings() {
    alone(|machine| {
        let directory = volume(machine, "pvc-a");
        fs::write(directory.join("rows"), "1").unwrap();
        let mount_point = directory.join("mounted");
        fs::create_dir(&mount_point).unwrap();
        Outcome::of(Command::new("mount").args(["-t", "tmpfs", "none"]).arg(&mount_point))
            .success();

        let mut up = start_with_scheduled_volumes(machine);
        up.until_output("made an incomplete scheduled backup", 1);
        up.line("Ready", |line| line.starts_with("Ready"));
        let metrics = machine.kubectl("get --raw /metrics");
        assert!(metrics.contains(NO_SUCCESS) && metrics.contains("backup_failures_total 1\n"));
        for series in [r#"{reason="skipped"} 1"#, r#"{reason="changed"} 0"#] {
            assert!(metrics.contains(&format!("knarr_backup_last_warnings{series}\n")), "{series}");
        }
        eventually(PATIENCE, "`why` names the volume", || {
            machine.knarr("why -A @kubeconfig").out.contains("may be torn (1): pvc-a")
        });

        up.end(Signal::TERM);
        let up = start_with_scheduled_volumes(machine);
        up.line("Ready", |line| line.starts_with("Ready"));
        assert!(machine.kubectl("get --raw /metrics").contains(NO_SUCCESS));

        Outcome::of(Command::new("umount").arg(&mount_point)).success();
        fs::remove_dir_all(&directory).unwrap();
        let backup = only_file(&machine.path("backups"));
        machine
            .knarr(&format!("restore --volumes-only {} @data @root", backup.display()))
            .success();
        assert!(directory.join("rows").exists());
    });
}

#[test]
fn last_copy_of_an_absent_volume_is_not_pruned() {
    alone(|machine| {
        let mut first = machine.up();
        machine.import("busybox");
        machine.apply(POD);
        machine.wait("pod/db", "condition=Ready");
        let volume = machine.value("pvc/data", ".spec.volumeName");
        let is_used = || !machine.kubectl(&format!("get pv {volume} -o yaml")).contains("/unused:");
        eventually(PATIENCE, "the volume counts as used", is_used);
        first.end(Signal::TERM);

        let start = |schedule: &str| {
            let flags = "--backup-dir @backups --backup-volumes --backup-retention 1";
            let mut command = machine.command(&format!("{UP} {flags}"));
            Running::start("up", command.args(["--backup-schedule", schedule]))
        };
        let mut second = start("@every 24h");
        second.until_output("made a scheduled backup", 1);
        second.end(Signal::TERM);
        let only_copy = only_file(&machine.path("backups"));

        let directory = machine.path("root/var/lib/knarr/volumes").join(&volume);
        fs::rename(&directory, machine.path("lost")).unwrap();
        let third = start("@every 1s");
        // The first one's pruning is over by then.
        third.until_output("made an incomplete scheduled backup", 2);
        assert!(only_copy.exists());

        fs::rename(machine.path("lost"), &directory).unwrap();
        eventually(PATIENCE, "pruning resumes", || !only_copy.exists());
    });
}

#[test]
fn control_plane_is_backed_up_while_its_volumes_fail() {
    alone(|machine| {
        fs::write(volume(machine, "pvc-a").join("rows"), noise(8 << 20)).unwrap();
        defaults::mount_small_disk(machine, "backups");

        let up = start_with_scheduled_volumes(machine);
        up.until_output("backed up the control plane without its volumes", 1);
        let backup = only_file(&machine.path("backups"));
        let check = machine.knarr(&format!("restore --check {}", backup.display())).success();
        assert!(check.contains("state at revision") && check.contains("volumes: 0"), "{check}");

        up.line("Ready", |line| line.starts_with("Ready"));
        let metrics = machine.kubectl("get --raw /metrics");
        assert!(metrics.contains(NO_SUCCESS));
    });
}

#[test]
fn node_keeps_a_bound_volume_that_it_is_asked_to_remove() {
    alone(|machine| {
        let mut first = machine.up();
        machine.import("busybox");
        machine.apply(POD);
        machine.wait("pod/db", "condition=Ready");
        machine.kubectl("exec db -- touch /data/rows");
        machine.kubectl("delete pod db");
        let volume = machine.value("pvc/data", ".spec.volumeName");
        let rows = machine.path("root/var/lib/knarr/volumes").join(&volume).join("rows");
        first.end(Signal::TERM);

        // A restore leaves such a request behind. Without the provisioner, it reaches the node.
        let mut second = machine.start(&format!("{UP} --controllers=*,-local-path-provisioner"));
        second.line("Ready", |line| line.starts_with("Ready"));
        let request = format!("local-path.knarr.io/released={volume}");
        machine.kubectl(&format!("annotate nodes --all --overwrite {request}"));
        second.line("a decision", |line| line.contains(&volume) && line.contains(" a volume"));
        assert!(rows.exists());
        second.end(Signal::TERM);

        let third = machine.start(&format!("{UP} --forget controllers"));
        third.line("Ready", |line| line.starts_with("Ready"));
        eventually(PATIENCE, "the request is withdrawn", || {
            !machine.kubectl("get nodes -o yaml").contains(&format!("released: {volume}"))
        });
        assert!(rows.exists());
    });
}

#[test]
fn in_place_restore_has_dry_run_confirmation_and_undo() {
    alone(|machine| {
        let _server = server(machine, "");
        machine.knarr("backup @early.knarr @data").success();
        machine.kubectl("create configmap later");
        let error = machine.knarr("restore --in-place --at -1h @data").failure();
        assert!(error.contains("before the first start"), "{error}");
        let restore = "restore --in-place @early.knarr @data";
        let effect = machine.knarr(&format!("{restore} --dry-run")).success();
        assert!(effect.lines().any(|it| it.starts_with("configmaps") && !it.ends_with(" 0")));
        let command = machine.command(restore);
        let decline = "import os, pty, subprocess, sys\nours, theirs = pty.openpty()\n\
            os.write(ours, b'n\\n')\nsys.exit(subprocess.call(sys.argv[1:], stdin=theirs))";
        let mut python = Command::new("python3");
        python.args(["-c", decline]).arg(command.get_program()).args(command.get_args());
        assert!(Outcome::of(&mut python).failure().contains("Continue?"));
        assert!(machine.knarr(restore).failure().contains("add --yes"));
        machine.kubectl("get configmap later");

        let done = machine.knarr(&format!("{restore} --yes")).success();
        machine.try_kubectl("get configmap later").failure();
        let undo = done.lines().find_map(|line| line.strip_prefix("To undo: knarr "));
        machine.knarr(&format!("{} --yes", undo.unwrap())).success();
        machine.kubectl("get configmap later");
        for line in ["restore @early.knarr", "store restore --from=@data --at 5"] {
            machine.knarr(&format!("{line} --data-dir @new --dry-run")).success();
            assert!(!machine.path("new").exists(), "{line}");
        }
    });
}

#[test]
fn purge_history_removes_plaintext_secrets_from_disk() {
    alone(|machine| {
        // `plain-text`, as a Secret holds it.
        let has_plaintext = || {
            let mut grep = Command::new("grep");
            grep.args(["-rq", "cGxhaW4tdGV4dA=="]).arg(machine.path("data/store"));
            grep.status().unwrap().success()
        };

        let mut plane = server(machine, "--site a");
        machine.kubectl("create secret generic old --from-literal=a=plain-text");
        plane.end(Signal::TERM);

        fs::write(machine.path("encryption.yaml"), ENCRYPTION).unwrap();
        let flags = "--site a --encryption-provider-config @encryption.yaml";
        let mut plane = server(machine, flags);
        let effect = machine.knarr("store purge-history @data --dry-run").success();
        assert!(effect.contains("current objects are not encrypted"), "{effect}");

        machine.kubectl_with("replace -f -", &machine.kubectl("get secrets -A -o json"));
        let error = machine.knarr("store purge-history @data --yes").failure();
        assert!(error.contains("stop it first"), "{error}");

        machine.kubectl("create configmap last");
        plane.end(Signal::TERM);
        machine.knarr("store purge-history @data").failure();
        assert!(has_plaintext());
        let done = machine.knarr("store purge-history @data --yes").success();
        assert!(!has_plaintext() && !done.contains("WARNING"), "{done}");

        let _plane = server(machine, flags);
        assert_eq!(machine.value("secret/old", ".data.a"), "cGxhaW4tdGV4dA==");
        machine.kubectl("get configmap last");
    });
}

/// Creates a ConfigMap, and returns its revision.
fn create(machine: &Machine, name: &str) -> u64 {
    let create = format!("create configmap {name} -o jsonpath={{.metadata.resourceVersion}}");
    machine.kubectl(&create).parse().unwrap()
}

#[test]
fn no_way_of_recovery_reuses_a_revision() {
    alone(|machine| {
        let sh = |script: &str| {
            Outcome::of(Command::new("sh").args(["-ec", script]).current_dir(machine.path("")))
                .success()
        };

        let mut plane = server(machine, "");
        let first = create(machine, "first");
        machine.knarr("backup @a.knarr @data").success();
        plane.end(Signal::TERM);
        sh("cp -a data copy");

        let mut plane = server(machine, "");
        let mut revision = create(machine, "lost");
        assert!(revision < first + 1000, "a restart does not advance the revision");

        let from_history = format!("store restore --from=@copy --at {first} @data");
        for recovery in ["restore @a.knarr @data", "restore @a.knarr @data", &from_history, ""] {
            plane.end(Signal::TERM);
            sh("rm -r data");
            match recovery {
                "" => sh("cp -a copy data"),
                command => machine.knarr(command).success(),
            };

            plane = server(machine, "");
            let watch =
                format!("/api/v1/configmaps?watch=1&resourceVersion={revision}&timeoutSeconds=5");
            let events = machine.kubectl(&format!("get --raw {watch}"));
            assert!(events.contains(r#""code":410"#), "{recovery}: {events}");
            revision = create(machine, "lost");
        }
    });
}

#[test]
fn interrupted_restore_can_be_repeated_and_never_gets_a_new_ca() {
    alone(|machine| {
        let start = "server @data @kubeconfig --bind-address 127.0.0.1";
        let mut plane = server(machine, "--secrets-encryption");
        machine.kubectl("create secret generic s --from-literal=a=b");
        machine.knarr("backup @a.knarr @data").success();
        plane.end(Signal::TERM);

        let ca = || fs::read(machine.path("data/pki/ca.crt")).unwrap();
        let original = ca();
        fs::remove_dir_all(machine.path("data/pki")).unwrap();
        assert!(machine.knarr(start).failure().contains("the store holds a cluster"));

        fs::write(machine.path("data/new-ca"), "").unwrap();
        server(machine, "--forget secrets-encryption").end(Signal::TERM);
        assert!(ca() != original && !machine.path("data/new-ca").exists());

        fs::remove_dir_all(machine.path("data")).unwrap();
        assert!(interrupt_at_each_rename(machine, "restore @a.knarr @data") > 5);
        let _plane = server(machine, "--secrets-encryption");
        assert_eq!(ca(), original);
        machine.kubectl("get secret s");
    });
}

/// Repeats a command until it succeeds, and kills each run one rename later than the last. No
/// server may start in between. Returns the number of interruptions.
pub fn interrupt_at_each_rename(machine: &Machine, args: &str) -> usize {
    let command = machine.command(args);
    let interruptions = (1..).take_while(|step| {
        let mut strace = Command::new("strace");
        let kill = format!("inject=/^rename:signal=KILL:when={step}");
        strace.args(["-f", "-o", "/dev/null", "-e", &kill]).arg(command.get_program());
        let outcome = Outcome::of(strace.args(command.get_args()));
        assert!(outcome.status.success() || outcome.status.code().is_none(), "{outcome}");

        // The first renames are the marker's, and those of an import's temporary files.
        let is_written = |name: &&str| machine.path("data").join(name).exists();
        if !outcome.status.success()
            && ["pki", "restore-incomplete", "store"].iter().any(is_written)
        {
            let refusal = machine.knarr("server @data --bind-address 127.0.0.1").failure();
            assert!(refusal.contains("was interrupted"), "{args}, step {step}: {refusal}");
        }
        !outcome.status.success()
    });
    interruptions.count()
}

#[test]
fn interrupted_store_restore_and_store_import_can_be_repeated() {
    alone(|machine| {
        let socket = format!("unix://{}", machine.path("etcd.sock").display());
        let mut plane = server(machine, &format!("--etcd-listen-client-urls {socket}"));
        let revision = create(machine, "kept");

        let mut etcdctl = Command::new("etcdctl");
        etcdctl.env("ETCDCTL_API", "3").args(["--endpoints", &socket, "snapshot", "save"]);
        Outcome::of(etcdctl.arg(machine.path("snapshot"))).success();
        plane.end(Signal::TERM);
        fs::rename(machine.path("data"), machine.path("old")).unwrap();

        let from_history = format!("restore --from=@old --at {revision}");
        for command in ["restore @snapshot", &from_history, "import --snapshot @snapshot"] {
            assert!(interrupt_at_each_rename(machine, &format!("store {command} @data")) > 1);
            let mut plane = server(machine, "");
            machine.kubectl("get configmap kept");
            plane.end(Signal::TERM);
            fs::remove_dir_all(machine.path("data")).unwrap();
        }
    });
}
