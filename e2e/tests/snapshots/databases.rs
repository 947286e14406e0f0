//! Snapshots of programs under load. The Pods run this machine's programs from its `/usr`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, alone, eventually};
use serde_json::{Value, json};

use super::{claim, snapshot, start, wait_until_ready};

/// Writers, each in a container of the Pod `db`.
pub struct Load<'a> {
    machine: &'a Machine,
    programs: &'a [&'a str],
}

impl<'a> Load<'a> {
    pub fn start(machine: &'a Machine, programs: &'a [&'a str]) -> Self {
        Self::start_as(machine, programs, |load| {
            load.pod("db", "", |program| format!("write {program}"))
        })
    }

    /// Starts them in a StatefulSet, whose later Pods check the data.
    pub fn start_workload(machine: &'a Machine, programs: &'a [&'a str]) -> Self {
        Self::start_as(machine, programs, |load| {
            let mut spec =
                load.pod("db", "", |program| format!("write-or-check {program}"))["spec"].take();
            spec["restartPolicy"] = "Always".into();
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
                "spec": {"selector": {"matchLabels": {"app": "db"}},
                    "template": {"metadata": {"labels": {"app": "db"}}, "spec": spec}}})
        })
    }

    /// Asserts that the StatefulSet's next Pod finds sound data, with these writes.
    #[track_caller]
    pub fn assert_has(&self, acknowledged: &[u64]) {
        for (program, expected) in self.programs.iter().zip(acknowledged) {
            let file = self.machine.path("acks").join(format!("{program}.found"));
            eventually(PATIENCE, &format!("the check of {program} passes"), || file.exists());
            let found: u64 = fs::read_to_string(file).unwrap().parse().unwrap();
            assert!(found >= *expected, "{program} has {found} of {expected} writes");
        }
    }

    fn start_as(
        machine: &'a Machine,
        programs: &'a [&'a str],
        workload: impl FnOnce(&Self) -> Value,
    ) -> Self {
        let shared = machine.path("acks");
        fs::create_dir(&shared).unwrap();
        fs::set_permissions(&shared, fs::Permissions::from_mode(0o777)).unwrap();
        fs::write(shared.join("programs.py"), include_str!("programs.py")).unwrap();

        let load = Self { machine, programs };
        let claims: String = load.volumes().map(|name| claim(name, None)).collect();
        machine.apply(&format!("{claims}---\n{}", workload(&load)));
        eventually(PATIENCE, "each program has written", || {
            load.acknowledged().iter().all(|number| *number >= 100)
        });
        load
    }

    pub fn volumes(&self) -> impl Iterator<Item = &'a str> {
        self.programs.iter().copied().chain(["second"])
    }

    /// The number of each program's last acknowledged write.
    pub fn acknowledged(&self) -> Vec<u64> {
        let read = |program| fs::read_to_string(self.machine.path("acks").join(program));
        self.programs.iter().map(|it| read(it).map_or(0, |text| text.parse().unwrap())).collect()
    }

    /// A Pod with the claims whose names start with `prefix`.
    fn pod(&self, name: &str, prefix: &str, arguments: impl Fn(&str) -> String) -> Value {
        let mut volumes = Vec::new();
        let mut mounts = Vec::new();
        for name in self.volumes() {
            let source = json!({"claimName": format!("{prefix}{name}")});
            volumes.push(json!({"name": name, "persistentVolumeClaim": source}));
            mounts.push(json!({"name": name, "mountPath": format!("/data/{name}")}));
        }

        let acks = self.machine.path("acks").display().to_string();
        let system = [("/usr", "/usr"), ("/usr/lib", "/lib"), ("/usr/lib64", "/lib64")];
        let others = [("/etc/passwd", "/etc/passwd"), (&acks, "/acks")];
        for (index, (host, path)) in system.into_iter().chain(others).enumerate() {
            volumes.push(json!({"name": format!("v{index}"), "hostPath": {"path": host}}));
            mounts.push(json!({"name": format!("v{index}"), "mountPath": path,
                "readOnly": path != "/acks"}));
        }
        volumes.push(json!({"name": "tmp", "emptyDir": {}}));
        mounts.push(json!({"name": "tmp", "mountPath": "/tmp"}));

        let container = |program: &&str| {
            let line = format!("/usr/bin/python3 /acks/programs.py {}", arguments(program));
            json!({"name": program, "image": "busybox:1", "imagePullPolicy": "Never",
                "command": Vec::from_iter(line.split(' ')), "volumeMounts": mounts,
                "env": [{"name": "PATH", "value": "/usr/bin:/bin"}]})
        };
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {"restartPolicy": "Never", "terminationGracePeriodSeconds": 0,
                "securityContext": {"runAsUser": 65534}, "volumes": volumes,
                "containers": self.programs.iter().map(container).collect::<Value>()}})
    }

    /// Runs each program's check on the claims with a prefix. Returns the output of a failed one.
    pub fn check(&self, prefix: &str, acknowledged: &[u64]) -> Result<(), String> {
        let arguments = |program: &str| {
            let index = self.programs.iter().position(|it| *it == program).unwrap();
            format!("check {program} {}", acknowledged[index])
        };
        self.machine.apply(&self.pod("check", prefix, arguments).to_string());

        let mut phase = String::new();
        eventually(PATIENCE, "the check ends", || {
            phase = self.machine.value("pod/check", ".status.phase");
            ["Succeeded", "Failed"].contains(&&*phase)
        });
        let output = self.machine.kubectl("logs check --all-containers");
        self.machine.kubectl("delete pod check");
        if phase == "Succeeded" { Ok(()) } else { Err(output) }
    }

    /// Takes a snapshot of all volumes, restores it and checks it.
    pub fn check_snapshot(&self, round: usize) {
        let machine = self.machine;
        let prefix = format!("r{round}-");
        let names = || self.volumes().map(|volume| (volume, format!("{prefix}{volume}")));

        let acknowledged = self.acknowledged();
        let snapshots: String = names().map(|(volume, name)| snapshot(&name, volume)).collect();
        // They wait for their class, so they share an instant however slowly kubectl creates them.
        let class = format!("\"volumeSnapshotClassName\":\"r{round}\",\"source\"");
        machine.apply(&snapshots.replace("\"source\"", &class));
        machine.apply(&format!(
            "{{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshotClass,
              metadata: {{name: r{round}}}, driver: knarr.io/local-path, deletionPolicy: Delete}}"
        ));
        wait_until_ready(machine, "--all");
        machine.apply(&names().map(|(_, name)| claim(&name, Some(&name))).collect::<String>());
        self.check(&prefix, &acknowledged)
            .unwrap_or_else(|output| panic!("round {round}: {output}"));

        let names: Vec<String> = names().map(|(_, name)| name).collect();
        machine.kubectl(&format!("delete pvc,volumesnapshot {}", names.join(" ")));
        assert_eq!(machine.value("pod/db", ".status.phase"), "Running");
    }

    /// Checks copies that `cp` makes while the programs run.
    pub fn check_plain_copy(&self) -> Result<(), String> {
        let machine = self.machine;
        let claims: String = self.volumes().map(|it| claim(&format!("cp-{it}"), None)).collect();
        machine.apply(&claims);
        // A Pod has to run on them before they have directories.
        self.check("cp-", &self.acknowledged()).unwrap_err();

        let acknowledged = self.acknowledged();
        for volume in self.volumes() {
            let [from, to] =
                [volume, &format!("cp-{volume}")].map(|it| super::directory(machine, it));
            let script = "rm -rf \"$1\"/*; cp -a \"$0\"/. \"$1\" || true";
            Outcome::of(Command::new("sh").args(["-c", script]).args([from, to])).success();

            // On a busy machine, the writers may not have run meanwhile.
            let before = self.acknowledged()[0];
            eventually(PATIENCE, "they write on", || self.acknowledged()[0] > before + 2);
        }
        self.check("cp-", &acknowledged)
    }
}

#[test]
fn snapshots_and_backups_of_busy_programs_hold_every_earlier_write() {
    alone(|machine| {
        let _up = start(machine, "");
        let load = Load::start(machine, &["mapped", "sqlite", "redis"]);
        (0..2).for_each(|round| load.check_snapshot(round));

        let acknowledged = load.acknowledged();
        let backup = machine.knarr("backup --volumes @db.knarr @data @root");
        assert!(!backup.to_string().contains("WARNING"), "{backup}");
        for claim in load.volumes() {
            let flags = format!("-n default --claim {claim} --to-claim saved-{claim} --yes");
            machine.knarr(&format!("restore @db.knarr {flags} @data")).success();
        }
        load.check("saved-", &acknowledged).unwrap();

        let torn = load.check_plain_copy().unwrap_err();
        assert!(torn.contains("page"), "{torn}");
    });
}
