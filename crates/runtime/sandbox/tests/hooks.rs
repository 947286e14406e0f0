//! OCI hooks of CDI devices: their stages as with runc, their failures, and restarts of the agent.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use knarr_cri_core::*;
use knarr_json_core::{Value, json};
use knarr_sandbox_core::cdi::{self, Spec};
use knarr_sandbox_core::hook::Stage;
use knarr_sandbox_core::spec::NetworkNs;
use knarr_test_runner::wait::{PATIENCE, eventually};

use crate::support::{Fixture, Folder, probe};

/// Names the fixture's directory to a process that plays the agent.
const AGENT_DIR: &str = "KNARR_HOOKS_AGENT_DIR";
const NAMESPACES: [&str; 5] = ["mnt", "net", "ipc", "uts", "pid"];

/// A directory with BusyBox and the hooks' log. Containers have it at the same path.
struct Hooks(PathBuf);

impl Hooks {
    fn of(fixture: &Fixture) -> Self {
        Self(fixture.dir.path().join("hooks"))
    }

    fn install(fixture: &Fixture) -> Self {
        let hooks = Self::of(fixture);
        fs::create_dir(&hooks.0).unwrap();
        fs::copy("/bin/busybox", hooks.0.join("busybox")).expect("scripts/setup installs it");
        fs::write(hooks.0.join("record.sh"), include_str!("support/record-hook.sh")).unwrap();

        let link = |kind: &str| fs::read_link(format!("/proc/self/ns/{kind}")).unwrap();
        let node = NAMESPACES.map(|kind| link(kind).display().to_string());
        fs::write(hooks.0.join("node"), node.join("\n")).unwrap();
        fs::write(hooks.0.join("log"), "").unwrap();
        fs::set_permissions(hooks.0.join("log"), fs::Permissions::from_mode(0o666)).unwrap();
        hooks
    }

    /// A hook that logs what it sees.
    fn recording(&self, stage: &str) -> Value {
        let args = json!(["sh", self.0.join("record.sh"), stage]);
        json!({"hookName": stage, "path": self.0.join("busybox"), "args": args})
    }

    /// A hook that runs a script.
    fn running(&self, stage: &str, script: &str) -> Value {
        json!({"hookName": stage, "path": self.0.join("busybox"), "args": ["sh", "-c", script]})
    }

    /// Two recording hooks for each stage, of which the second has an environment.
    fn of_all_stages(&self) -> Vec<Value> {
        let pair = |stage: Stage| {
            let mut second = self.recording(stage.name());
            second["env"] = json!(["MARK=hook"]);
            [self.recording(stage.name()), second]
        };
        // The stage decides when a hook runs, not its place in the list.
        Stage::ALL.into_iter().rev().flat_map(pair).collect()
    }

    fn container(&self) -> ContainerConfig {
        let mut config = probe(&["pause"]);
        let path = self.0.display().to_string();
        config.mounts =
            vec![Mount { container_path: path.clone(), host_path: path, ..Mount::default() }];
        config.envs = vec![KeyValue { key: "MARK".into(), value: "container".into() }];

        let security = &mut config.linux.security_context;
        (security.run_as_user, security.no_new_privs) = (Some(33), true);
        config
    }

    fn log(&self) -> Vec<String> {
        fs::read_to_string(self.0.join("log")).unwrap().lines().map(String::from).collect()
    }

    fn take_log(&self) -> Vec<String> {
        let log = self.log();
        fs::write(self.0.join("log"), "").unwrap();
        log
    }

    /// The stages of the logged hooks, which it removes from the log.
    fn take_stages(&self) -> Vec<String> {
        self.take_log().iter().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
    }
}

/// Creates a container with a CDI device that has these hooks.
fn create(fixture: &Fixture, sandbox: &str, config: &ContainerConfig, hooks: &[Value]) -> String {
    let edits =
        json!({"hooks": hooks, "deviceNodes": [{"path": "/dev/gpu", "hostPath": "/dev/zero"}]});
    let file =
        json!({"kind": "example.com/gpu", "devices": [{"name": "0", "containerEdits": edits}]});
    let spec: Spec = knarr_json_core::from_value(file).unwrap();
    let edits = cdi::edits(&["example.com/gpu=0".to_owned()], &[vec![spec]]).unwrap();
    fixture.try_create_edited(sandbox, config, &[], edits).unwrap()
}

fn bundle_of(fixture: &Fixture, sandbox: &str, id: &str) -> PathBuf {
    fixture.state_dir().join(format!("sandboxes/{sandbox}/containers/{id}"))
}

/// The bundle for runc that matches [`Hooks::container`].
fn write_runc_bundle(fixture: &Fixture, hooks: &Hooks, bundle: &Path) {
    fs::create_dir_all(bundle.join("rootfs/bin")).unwrap();
    fs::copy(fixture.layer().join("bin/probe"), bundle.join("rootfs/bin/probe")).unwrap();

    let namespaces = ["mount", "network", "ipc", "uts", "pid"].map(|kind| json!({"type": kind}));
    let mut config = json!({
        "ociVersion": "1.0.2",
        "root": {"path": "rootfs"},
        "annotations": {"io.kubernetes.cri.sandbox-name": "probe"},
        "process": {"args": ["/bin/probe", "pause"], "env": ["MARK=container"], "cwd": "/",
            "user": {"uid": 33, "gid": 34}, "noNewPrivileges": true},
        "mounts": [
            {"destination": "/proc", "type": "proc", "source": "proc"},
            {"destination": "/dev", "type": "tmpfs", "source": "tmpfs"},
            {"destination": hooks.0, "type": "bind", "source": hooks.0, "options": ["rbind"]}
        ],
        "linux": {"namespaces": namespaces, "cgroupsPath": format!("/{}/runc", fixture.name)},
    });

    let all = hooks.of_all_stages();
    for stage in Stage::ALL.map(Stage::name) {
        let of_stage = all.iter().filter(|hook| hook["hookName"].as_str() == Some(stage));
        config["hooks"][stage] = json!(of_stage.collect::<Vec<_>>());
    }
    fs::write(bundle.join("config.json"), config.to_string()).unwrap();
}

/// The log of the recording hooks when runc is called as containerd calls it.
fn log_with_runc(fixture: &Fixture, hooks: &Hooks) -> Vec<String> {
    let bundle = fixture.dir.path().join("bundle");
    write_runc_bundle(fixture, hooks, &bundle);

    let errors = bundle.join("errors");
    for command in [&["create"][..], &["start"], &["delete", "--force"]] {
        let mut runc = Command::new("runc");
        runc.arg("--root").arg(fixture.dir.path().join("runc")).args(command).arg(&fixture.name);
        runc.current_dir(&bundle).stdin(Stdio::null()).stdout(Stdio::null());
        let status = runc.stderr(fs::File::create(&errors).unwrap()).status();
        let is_ok = status.expect("scripts/setup installs runc").success();
        assert!(is_ok, "{command:?}: {}", fs::read_to_string(&errors).unwrap());

        // `runc start` does not wait for the hooks in the container.
        if command == ["start"] {
            eventually(PATIENCE, "runc has run the hooks", || hooks.log().len() == 10);
        }
    }
    hooks.take_log()
}

/// Corrects where runc's releases depart from the specification.
fn as_specified(mut log: Vec<String>) -> Vec<String> {
    // 1.1 and 1.4 run `poststart` as the last step of `create`, before the program.
    let (poststart, poststop) = ("poststart ", "poststop ");
    log.sort_by_key(|line| (line.starts_with(poststop), line.starts_with(poststart)));
    for line in log.iter_mut().filter(|line| line.starts_with(poststart)) {
        *line = line.replace("status=created", "status=running");
    }

    // In 1.1, the container's environment leaks into this stage. The specification leaves its
    // working directory open, and runc's is in the untrusted image.
    for line in log.iter_mut().filter(|line| line.starts_with("createContainer ")) {
        *line = line.replace("mark=container", "mark=").replace("cwd=BUNDLE/rootfs", "cwd=BUNDLE");
    }
    log
}

#[test]
fn hooks_of_all_stages_see_what_they_see_with_runc() {
    let fixture = Fixture::new();
    let hooks = Hooks::install(&fixture);
    let expected = as_specified(log_with_runc(&fixture, &hooks));
    assert_eq!(expected.len(), 12, "{expected:#?}");

    let id = create(&fixture, &fixture.sandbox(), &hooks.container(), &hooks.of_all_stages());
    fixture.runtime().start_container(&id).unwrap();
    assert_eq!(hooks.log(), expected[..10]);
    fixture.runtime().remove_container(&id).unwrap();
    assert_eq!(hooks.log(), expected);

    // runc also has cgroups in the hierarchies that knarr does not use.
    for hierarchy in fs::read_dir("/sys/fs/cgroup").unwrap() {
        let _ = fs::remove_dir(hierarchy.unwrap().path().join(&fixture.name));
    }
    fixture.finish();
}

#[test]
fn hooks_run_with_shared_pid_and_user_namespaces_and_config_json_describes_them() {
    let fixture = Fixture::new();
    let hooks = Hooks::install(&fixture);
    let mut pod = fixture.sandbox_config();
    let options = &mut pod.linux.security_context.namespace_options;
    (options.pid, options.users) = (NamespaceMode::Pod, UserNamespace::Pod);
    let sandbox = fixture.runtime().run_pod_sandbox(&pod, NetworkNs::New).unwrap();

    let mut config = hooks.container();
    config.linux.security_context.namespace_options.pid = NamespaceMode::Pod;
    let names = Stage::ALL.map(Stage::name);
    let id = create(&fixture, &sandbox, &config, &names.map(|stage| hooks.recording(stage)));
    fixture.runtime().start_container(&id).unwrap();

    let text = fs::read_to_string(bundle_of(&fixture, &sandbox, &id).join("config.json"));
    let oci: Value = text.unwrap().parse().unwrap();
    assert_eq!(oci["process"]["user"], json!({"uid": 33, "gid": 34, "additionalGids": [34, 77]}));
    let gpu = json!({"path": "/dev/gpu", "type": "c", "major": 1, "minor": 5});
    assert!(oci["linux"]["devices"].as_array().unwrap().contains(&gpu), "{oci}");
    assert_eq!(oci["linux"]["uidMappings"][0]["size"], json!(65_536));

    let pid = fixture.runtime().pid(&id).unwrap();
    let namespaces = oci["linux"]["namespaces"].as_array().unwrap();
    let joined: Vec<&str> = namespaces.iter().filter_map(|it| it["path"].as_str()).collect();
    assert_eq!(joined.len(), 4, "{oci}");
    for path in joined {
        let own = format!("/proc/{pid}/ns/{}", path.rsplit('/').next().unwrap());
        assert_eq!(fs::read_link(path).unwrap(), fs::read_link(own).unwrap());
    }

    fixture.runtime().stop_pod_sandbox(&sandbox).unwrap();
    assert_eq!(hooks.take_stages(), names);
    fixture.finish();
}

#[test]
fn failed_hook_ends_the_container_and_skips_to_poststop() {
    let fixture = Fixture::new();
    let hooks = Hooks::install(&fixture);
    let sandbox = fixture.sandbox();
    let names = Stage::ALL.map(Stage::name);

    for (position, stage) in names[..5].iter().enumerate() {
        // A `poststop` hook that fails does not keep the next from running.
        let failing = [*stage, "poststop"].map(|stage| hooks.running(stage, "echo no GPU; exit 3"));
        let list = [&failing[..], &names.map(|stage| hooks.recording(stage))[..]].concat();
        let id = create(&fixture, &sandbox, &hooks.container(), &list);

        let error = fixture.runtime().start_container(&id).unwrap_err().to_string();
        let program = hooks.0.join("busybox");
        assert_eq!(error, format!("{stage} hook {}: exit status: 3: no GPU", program.display()));
        let status = fixture.runtime().container_status(&id).unwrap();
        assert_eq!((status.exit_code, &*status.reason), (128, "StartError"));

        fixture.runtime().remove_container(&id).unwrap();
        assert_eq!(hooks.take_stages(), [&names[..position], &["poststop"][..]].concat());
    }
    fixture.finish();
}

#[test]
fn hook_is_killed_at_its_timeout() {
    let fixture = Fixture::new();
    let hooks = Hooks::install(&fixture);
    let sandbox = fixture.sandbox();

    for stage in ["createRuntime", "startContainer"] {
        let mut hook =
            hooks.running(stage, &format!("{}/busybox sleep 600; true", hooks.0.display()));
        hook["timeout"] = json!(1);
        let id = create(&fixture, &sandbox, &hooks.container(), &[hook]);
        let error = fixture.runtime().start_container(&id).unwrap_err().to_string();
        assert!(error.starts_with(stage) && error.ends_with("timed out after 1s"), "{error}");
    }
    // It also checks that the hook's child is gone.
    fixture.finish();
}

#[test]
fn poststop_runs_once_for_an_exit_while_the_agent_is_down() {
    let mut fixture = Fixture::new();
    let hooks = Hooks::install(&fixture);
    let sandbox = fixture.sandbox();
    let id = create(&fixture, &sandbox, &hooks.container(), &[hooks.recording("poststop")]);
    fixture.runtime().start_container(&id).unwrap();

    let pid = rustix::process::Pid::from_raw(fixture.runtime().pid(&id).unwrap()).unwrap();
    fixture.close();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    let exit = bundle_of(&fixture, &sandbox, &id).join("exit.json");
    eventually(PATIENCE, "the shim has seen the exit", || exit.exists());

    fixture.open();
    eventually(PATIENCE, "the hook has run", || !hooks.log().is_empty());
    fixture.close();
    fixture.open();
    fixture.remove_all();
    assert_eq!(hooks.take_stages(), ["poststop"]);
}

#[test]
fn next_container_starts_after_the_poststop_hooks_of_the_last() {
    let fixture = Fixture::new();
    let hooks = Hooks::install(&fixture);
    let sandbox = fixture.sandbox();
    let slow = hooks.running("poststop", &format!("{}/busybox sleep 0.5", hooks.0.display()));
    let list = [hooks.recording("prestart"), slow, hooks.recording("poststop")];

    for _ in 0..2 {
        let id = create(&fixture, &sandbox, &hooks.container(), &list);
        fixture.runtime().start_container(&id).unwrap();
        fixture.runtime().stop_container(&id, Duration::ZERO).unwrap();
    }
    fixture.runtime().stop_pod_sandbox(&sandbox).unwrap();
    assert_eq!(hooks.take_stages(), ["prestart", "poststop", "prestart", "poststop"]);
    fixture.finish();
}

/// Plays an agent that starts the only container. Its hook kills this process.
fn start_as_agent(dir: PathBuf) {
    let mut fixture = Fixture::at(Folder::Shared(dir));
    fixture.open();
    let id = fs::read_to_string(Hooks::of(&fixture).0.join("id")).unwrap();
    let outcome = fixture.runtime().start_container(&id);
    panic!("the agent has survived its hook: {outcome:?}");
}

#[test]
fn agent_that_dies_in_a_hook_leaves_no_container_running() {
    if let Some(dir) = std::env::var_os(AGENT_DIR) {
        return start_as_agent(dir.into());
    }
    let mut fixture = Fixture::new();
    let hooks = Hooks::install(&fixture);
    let sandbox = fixture.sandbox();

    for stage in ["createRuntime", "poststart"] {
        let list = [hooks.running(stage, "kill -9 $PPID"), hooks.recording("poststop")];
        let id = create(&fixture, &sandbox, &hooks.container(), &list);
        fs::write(hooks.0.join("id"), &id).unwrap();
        fixture.close();

        let mut agent = Command::new(std::env::current_exe().unwrap());
        agent.args(["--exact", "hooks::agent_that_dies_in_a_hook_leaves_no_container_running"]);
        assert_eq!(agent.env(AGENT_DIR, fixture.dir.path()).status().unwrap().code(), None);

        fixture.open();
        let status = fixture.exit_of(&id);
        assert_eq!(status.message, "knarr stopped before the hooks had ended", "{stage}");
        fixture.runtime().remove_container(&id).unwrap();
        assert_eq!(hooks.take_stages(), ["poststop"]);
    }
    fixture.finish();
}
