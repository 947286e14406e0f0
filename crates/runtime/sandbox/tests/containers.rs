//! Tests with real containers: they see what CRI promises, and leave nothing behind.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::time::{Duration, Instant};

use knarr_cri_core::*;
use knarr_sandbox::{CreateContainer, Error, Hierarchies, Session, StreamOptions};
use knarr_sandbox_core::spec::{NetworkNs, Rootfs};

use crate::support::{ExecSync, Fixture, output, probe};

#[test]
fn container_runs_logs_and_exits() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let commands =
        ["echo", "hello", "err", "oops", "pid", "cat", "/proc/sys/kernel/hostname", "exit", "3"];
    let (status, out) = fixture.run(&sandbox, &probe(&commands));
    assert_eq!(out, "hello\npid=1\nprobe-host\n");
    assert_eq!((status.exit_code, status.reason.as_str()), (3, "Error"));
    assert!(status.started_at > 0 && status.finished_at >= status.started_at);
    fixture.finish();
}

#[test]
fn log_lines_are_tagged_with_stream_and_partial_flag() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let id = fixture.start(&sandbox, &probe(&["err", "oops", "partial", "no newline"]));
    let log = fs::read_to_string(fixture.exit_of(&id).log_path).unwrap();
    let tails: Vec<&str> = log.lines().map(|line| line.split_once(' ').unwrap().1).collect();
    assert!(tails.contains(&"stderr F oops"), "{log}");
    assert!(tails.contains(&"stdout P no newline"), "{log}");
    fixture.finish();
}

#[test]
fn reopened_log_continues_in_a_new_file() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let id = fixture.start(&sandbox, &probe(&["polite", "echo", "up", "pause"]));
    wait_for_output(&fixture, &id, "up\n");
    let path = fixture.runtime().container_status(&id).unwrap().log_path;
    let rotated = format!("{path}.1");
    fs::rename(&path, &rotated).unwrap();
    fixture.runtime().reopen_container_log(&id).unwrap();
    fixture.runtime().stop_container(&id, Duration::from_secs(10)).unwrap();
    let both = [rotated, path].map(|path| output(&fs::read_to_string(path).unwrap()));
    assert_eq!(both, ["up\n", "bye\n"]);
    fixture.finish();
}

#[test]
fn process_has_the_requested_user_groups_home_and_working_dir() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let mut config = probe(&["id"]);
    config.working_dir = "/tmp".into();
    let security = &mut config.linux.security_context;
    security.run_as_username = "web".into();
    security.supplemental_groups = vec![4000];
    let (_, out) = fixture.run(&sandbox, &config);
    assert_eq!(out, "uid=33 gid=34 groups=34,77,4000, home=/srv cwd=/tmp\n");
    fixture.finish();
}

#[test]
fn sub_path_cannot_resolve_to_a_host_path() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let volume = fixture.dir.path().join("volume");
    fs::create_dir_all(volume.join("part/deep")).unwrap();
    fs::write(volume.join("part/file"), "mine\n").unwrap();
    fs::write(fixture.dir.path().join("file"), "the node's\n").unwrap();

    let start = |sub_path: &str, commands: &[&str]| {
        let mut config = probe(commands);
        config.mounts = vec![Mount {
            container_path: "/data".into(),
            host_path: volume.to_str().unwrap().into(),
            sub_path: sub_path.into(),
            ..Default::default()
        }];
        config
    };

    let (_, out) = fixture.run(&sandbox, &start("part", &["cat", "/data/file"]));
    assert_eq!(out, "mine\n");
    let (_, out) = fixture.run(&sandbox, &start("part/file", &["cat", "/data"]));
    assert_eq!(out, "mine\n");

    // A container may plant such a link before it restarts.
    let node = fixture.dir.path().to_str().unwrap().to_owned();
    let swap = |target: &str| {
        fs::remove_file(volume.join("trap")).ok();
        std::os::unix::fs::symlink(target, volume.join("trap")).unwrap();
    };
    for target in [node.as_str(), "/", "..", "part/../..", "/proc/1/root", "trap"] {
        swap(target);
        for sub_path in ["trap", "trap/file"] {
            let config = start(sub_path, &["cat", "/data/file"]);
            let id = fixture.create(&sandbox, &config);
            let refused = fixture.runtime().start_container(&id).expect_err(target).to_string();
            assert!(refused.contains("mount") || refused.contains("open"), "{target}: {refused}");
            fixture.runtime().remove_container(&id).unwrap();
        }
    }

    swap("part/deep/..");
    let (_, out) = fixture.run(&sandbox, &start("trap", &["cat", "/data/file"]));
    assert_eq!(out, "mine\n", "a link inside the volume is followed");
    fixture.finish();
}

#[test]
fn capabilities_no_new_privs_and_seccomp_are_enforced() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let commands = ["status", "unshare", "clone3", "keyctl"];
    let (_, root) = fixture.run(&sandbox, &probe(&commands));
    for expected in [
        "CapEff:\t00000000a80425fb",
        "CapBnd:\t00000000a80425fb",
        "CapInh:\t0000000000000000",
        "CapAmb:\t0000000000000000",
        "NoNewPrivs:\t0",
        "Seccomp:\t2",
        "unshare EPERM",
        "clone3 ENOSYS",
        "keyctl EPERM",
    ] {
        assert!(root.contains(expected), "{expected} is not in\n{root}");
    }

    let mut config = probe(&commands);
    let security = &mut config.linux.security_context;
    security.run_as_user = Some(1234);
    security.no_new_privs = true;
    security.capabilities.drop_capabilities = vec!["ALL".into()];
    security.capabilities.add_capabilities = vec!["NET_BIND_SERVICE".into()];
    let (_, user) = fixture.run(&sandbox, &config);
    for expected in
        ["CapEff:\t0000000000000000", "CapBnd:\t0000000000000400", "NoNewPrivs:\t1", "Seccomp:\t2"]
    {
        assert!(user.contains(expected), "{expected} is not in\n{user}");
    }

    let mut config = probe(&["status", "unshare"]);
    config.linux.security_context.privileged = true;
    let (_, privileged) = fixture.run(&sandbox, &config);
    assert!(
        privileged.contains("Seccomp:\t0") && privileged.contains("unshare ok"),
        "{privileged}"
    );
    fixture.finish();
}

/// The agent disables transparent huge pages, and its shims inherit that.
#[test]
fn container_does_not_inherit_disabled_transparent_huge_pages() {
    rustix::thread::disable_transparent_huge_pages(true).unwrap();
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let (_, status) = fixture.run(&sandbox, &probe(&["status"]));
    assert!(status.contains("THP_enabled:\t1"), "{status}");
    fixture.finish();
}

#[test]
fn proc_sys_and_device_access_is_restricted() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let commands = [
        "cat",
        "/proc/interrupts",
        "write",
        "/proc/sys/kernel/panic",
        "1",
        "write",
        "/sys/x",
        "1",
        "device",
        "/tmp/disk",
        "write",
        "/dev/null",
        "x",
        "access",
        "/dev/ptmx",
        "access",
        "/dev/mqueue",
        "access",
        "/dev/shm",
        "access",
        "/proc/self/fd/0",
        "access",
        "/.host",
    ];

    let (_, out) = fixture.run(&sandbox, &probe(&commands));
    let expected = "/proc/sys/kernel/panic EROFS\n/sys/x EROFS\nmknod ok\nopen EPERM\n\
                    /dev/null write ok\n/dev/ptmx access ok\n/dev/mqueue access ok\n\
                    /dev/shm access ok\n/proc/self/fd/0 access ok\n/.host access ENOENT\n";
    let tidy = out.replace(" write EROFS", " EROFS");
    assert_eq!(tidy, expected);
    fixture.finish();
}

#[test]
fn bind_mounts_honour_read_only_and_stay_inside_the_rootfs() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let volume = fixture.dir.path().join("volume");
    fs::create_dir_all(&volume).unwrap();
    fs::write(volume.join("file"), "from the host\n").unwrap();

    let mount = |inside: &str, name: &str, readonly| Mount {
        container_path: inside.into(),
        host_path: volume.join(name).to_str().unwrap().into(),
        readonly,
        ..Default::default()
    };
    let mut config = probe(&[
        "cat",
        "/data/file",
        "write",
        "/data/new",
        "x",
        "write",
        "/ro/new",
        "x",
        "cat",
        "/etc/hosts",
        "cat",
        "/etc/trap",
        "write",
        "/tmp/own",
        "x",
    ]);
    // `/escape` is a link in the image to `/../../../../etc`, which must resolve to the container's
    // /etc.
    config.mounts = vec![
        mount("/data", "", false),
        mount("/ro", "", true),
        mount("/etc/hosts", "file", true),
        mount("/escape/trap", "file", true),
    ];

    let (_, out) = fixture.run(&sandbox, &config);
    let expected = "from the host\n/data/new write ok\n/ro/new write EROFS\nfrom the host\n\
                    from the host\n/tmp/own write ok\n";
    assert_eq!(out, expected);
    assert!(!std::path::Path::new("/etc/trap").exists());
    assert!(!fixture.layer().join("tmp/own").exists(), "a layer was written to");

    let mut config = probe(&["write", "/tmp/x", "x"]);
    config.linux.security_context.readonly_rootfs = true;
    assert_eq!(fixture.run(&sandbox, &config).1, "/tmp/x write EROFS\n");
    fixture.finish();
}

#[test]
fn start_errors_name_the_program_and_the_cause() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();

    for (command, expected) in [
        ("nothing", r#"exec: "nothing": executable file not found in $PATH"#),
        ("/nothing", r#"exec: "/nothing": stat /nothing: no such file or directory"#),
        ("/etc/passwd", r#"exec: "/etc/passwd": permission denied"#),
        ("/etc", r#"exec: "/etc": is a directory"#),
    ] {
        let config = ContainerConfig { command: vec![command.into()], args: vec![], ..probe(&[]) };
        let id = fixture.create(&sandbox, &config);
        match fixture.runtime().start_container(&id) {
            Err(Error::Start(text)) => assert_eq!(text, expected),
            other => panic!("{other:?}"),
        }
        let status = fixture.exit_of(&id);
        assert_eq!((status.exit_code, status.reason.as_str()), (128, "StartError"));
        assert_eq!(status.message, expected);
    }

    let mut config = probe(&["id"]);
    config.linux.security_context.run_as_username = "nobody-here".into();
    let id = fixture.create(&sandbox, &config);
    let error = fixture.runtime().start_container(&id).unwrap_err().to_string();
    assert_eq!(error, "unable to find user nobody-here: no matching entries in passwd file");
    fixture.finish();
}

#[test]
fn stop_sends_sigterm_and_then_sigkill_at_the_deadline() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();

    let polite = fixture.start(&sandbox, &probe(&["polite", "echo", "up", "pause"]));
    wait_for_output(&fixture, &polite, "up\n");
    fixture.runtime().stop_container(&polite, Duration::from_secs(10)).unwrap();
    assert_eq!(fixture.runtime().container_status(&polite).unwrap().exit_code, 7);

    let deaf = fixture.start(&sandbox, &probe(&["deaf", "orphans", "echo", "up", "pause"]));
    wait_for_output(&fixture, &deaf, "up\n");
    let before = Instant::now();
    fixture.runtime().stop_container(&deaf, Duration::from_millis(300)).unwrap();
    assert!(before.elapsed() >= Duration::from_millis(300));

    let status = fixture.exit_of(&deaf);
    assert_eq!((status.exit_code, status.reason.as_str()), (137, "Error"));
    let group = format!("{}/{deaf}", fixture.group());
    assert_eq!(Hierarchies::detect().unwrap().processes(&group), Vec::<i32>::new());
    fixture.finish();
}

/// Waits for output in the log file, with inotify.
fn wait_for_output(fixture: &Fixture, id: &str, wanted: &str) {
    use rustix::fs::inotify;
    let path = fixture.runtime().container_status(id).unwrap().log_path;
    let watch = inotify::init(inotify::CreateFlags::CLOEXEC).unwrap();
    inotify::add_watch(&watch, path.as_str(), inotify::WatchFlags::MODIFY).unwrap();
    while output(&fs::read_to_string(&path).unwrap()) != wanted {
        rustix::io::read(&watch, &mut [0u8; 4096][..]).unwrap();
    }
}

#[test]
fn memory_beyond_the_limit_is_an_oom_kill() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let mut config = probe(&["eat", "64"]);
    config.linux.resources.memory_limit_in_bytes = 16 << 20;
    config.linux.resources.memory_swap_limit_in_bytes = 16 << 20;
    config.linux.resources.pids_limit = 50;
    config.linux.resources.cpu_shares = 512;
    config.linux.resources.cpu_quota = 50_000;
    config.linux.resources.cpu_period = 100_000;
    let (status, _) = fixture.run(&sandbox, &config);
    assert_eq!((status.exit_code, status.reason.as_str()), (137, "OOMKilled"));
    fixture.finish();
}

#[test]
fn exec_runs_in_the_container_and_is_killed_on_timeout() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let id = fixture.start(&sandbox, &probe(&["polite", "pause"]));
    let exec = |commands: &[&str], timeout| {
        let command: Vec<String> =
            ["probe"].iter().chain(commands).map(|part| (*part).into()).collect();
        fixture.runtime().exec_sync(&id, &command, timeout)
    };
    let done = exec(&["echo", "in", "err", "no", "status", "exit", "5"], Duration::ZERO).unwrap();
    let out = String::from_utf8(done.stdout).unwrap();
    assert!(out.starts_with("in\n") && out.contains("Seccomp:\t2"), "{out}");
    assert!(out.contains("CapEff:\t00000000a80425fb"), "{out}");
    assert_eq!((done.stderr.as_slice(), done.exit_code), (b"no\n".as_slice(), 5));
    // With the shorter timeout the command does not even start.
    for time in [100, 1] {
        let late = exec(&["orphans", "pause"], Duration::from_millis(time));
        assert!(matches!(late, Err(Error::Timeout)), "{late:?}");
    }
    let missing = fixture.runtime().exec_sync(&id, &["gone".into()], Duration::ZERO).unwrap_err();
    assert_eq!(missing.to_string(), r#"exec: "gone": executable file not found in $PATH"#);

    // Only the shim hangs up a terminal, so this command lives until its container is killed.
    let streams = StreamOptions { tty: true, ..StreamOptions::default() };
    let command = ["probe".into(), "pause".into()];
    let mut session = fixture.runtime().exec(&id, &command, streams, Duration::ZERO).unwrap();
    exec(&["echo", "the shim is done with it"], Duration::ZERO).unwrap();
    (session.output, session.terminal) = (None, None);
    fixture.runtime().stop_container(&id, Duration::ZERO).unwrap();
    rustix::io::ioctl_fionbio(session.control(), false).unwrap();
    assert_eq!(Session::read_exit_code(session.control()).unwrap(), Some(128 + 9));
    fixture.finish();
}

#[test]
fn standard_streams_belong_to_the_user() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let commands =
        ["write", "/dev/stdout", "a", "write", "/dev/stderr", "b", "access", "/dev/null"];
    let written = "/dev/stdout write ok\n/dev/stderr write ok\n/dev/null access ok\n";

    for tty in [false, true] {
        let mut config = ContainerConfig { tty, ..probe(&commands) };
        config.linux.security_context.run_as_user = Some(1000);
        let (_, out) = fixture.run(&sandbox, &config);
        // The one letter that goes to standard output stands before a line.
        let out = out.replace('\r', "").replacen('a', "", 1).replacen('b', "", usize::from(tty));
        assert_eq!(out, written, "tty: {tty}");
    }

    let owner = |path: &str| std::os::unix::fs::MetadataExt::uid(&fs::metadata(path).unwrap());
    assert_eq!(owner("/dev/null"), 0, "the node's device was given away");

    let mut config = probe(&["polite", "pause"]);
    config.linux.security_context.run_as_user = Some(1000);
    let id = fixture.start(&sandbox, &config);
    let command = ["probe", "write", "/dev/stdout", "a"].map(String::from);
    let ran = fixture.runtime().exec_sync(&id, &command, Duration::ZERO).unwrap();
    assert_eq!(String::from_utf8(ran.stdout).unwrap(), "a/dev/stdout write ok\n");
    fixture.finish();
}

#[test]
fn exec_supports_a_very_large_environment() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let mut config = probe(&["polite", "pause"]);
    let value = "x".repeat(100_000);
    config.envs =
        (0..10).map(|n| KeyValue { key: format!("E{n}"), value: value.clone() }).collect();
    let id = fixture.start(&sandbox, &config);

    let command = ["probe", "envs"].map(String::from);
    let ran = fixture.runtime().exec_sync(&id, &command, Duration::ZERO).unwrap();
    let out = String::from_utf8(ran.stdout).unwrap();
    let length: usize = out.trim().strip_prefix("envs=").unwrap().parse().unwrap();
    assert!(length > 1_000_000, "{out}");
    fixture.finish();
}

#[test]
fn image_volumes_and_working_dir_are_created() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    fs::create_dir_all(fixture.layer().join("data/sub")).unwrap();
    fs::write(fixture.layer().join("data/file"), "of the image\n").unwrap();

    let mut image = knarr_images_core::image::ImageConfig::default();
    image.config.env.push("PATH=/bin".into());
    image.config.working_dir = "/opt/app".into();
    let paths = ["/data", "/new", "/../../../../../../../../../etc/volume"];
    image.config.volumes = paths.map(|path| (path.to_owned(), Default::default())).into();

    let commands = [
        "cat",
        "/data/file",
        "write",
        "/data/sub/x",
        "x",
        "write",
        "/new/x",
        "x",
        "write",
        "/x",
        "x",
        "access",
        "/opt/app",
    ];
    let mut config = probe(&commands);
    config.linux.security_context.readonly_rootfs = true;
    let rootfs = Rootfs { lower: vec![fixture.layer().to_str().unwrap().into()] };
    let request = CreateContainer {
        sandbox_id: &sandbox,
        config: &config,
        image: &image,
        rootfs,
        image_volumes: Default::default(),
        edits: Default::default(),
    };

    let id = fixture.runtime().create_container(request).unwrap();
    fixture.runtime().start_container(&id).unwrap();
    let out = output(&fs::read_to_string(fixture.exit_of(&id).log_path).unwrap());

    let expected = "of the image\n/data/sub/x write ok\n/new/x write ok\n/x write EROFS\n\
                    /opt/app access ok\n";
    assert_eq!(out, expected);
    assert!(!fixture.layer().join("data/sub/x").exists(), "the image was written to");
    assert!(!std::path::Path::new("/etc/volume").exists());
    fixture.finish();
}

#[test]
fn tty_container_gets_a_terminal() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let config = ContainerConfig { tty: true, ..probe(&["tty"]) };
    assert_eq!(fixture.run(&sandbox, &config).1.trim_end(), "tty=1");
    fixture.finish();
}

#[test]
fn pod_pid_namespace_is_shared_on_request() {
    let fixture = Fixture::new();
    let mut config = fixture.sandbox_config();
    config.linux.security_context.namespace_options.pid = NamespaceMode::Pod;
    let sandbox = fixture.runtime().run_pod_sandbox(&config, NetworkNs::New).unwrap();
    let mut config = probe(&["pid", "kill", "1", "orphans"]);
    config.linux.security_context.namespace_options.pid = NamespaceMode::Pod;
    let (status, out) = fixture.run(&sandbox, &config);
    assert_eq!(status.exit_code, 0);
    assert!(!out.contains("pid=1\n"), "{out}");
    fixture.finish();
}

#[test]
fn pod_gets_a_time_namespace_on_request() {
    let fixture = Fixture::new();
    for users in [UserNamespace::Node, UserNamespace::Pod] {
        let mut config = fixture.sandbox_config();
        config.linux.security_context.namespace_options.users = users;
        config.annotations.insert("time.knarr.io/boottime".into(), "1000000000".into());
        let sandbox = fixture.runtime().run_pod_sandbox(&config, NetworkNs::New).unwrap();
        let (_, uptime) = fixture.run(&sandbox, &probe(&["cat", "/proc/uptime"]));
        let seconds: f64 = uptime.split(' ').next().unwrap().parse().unwrap();
        assert!(seconds > 1e9, "{users:?}: {uptime}");
    }
    fixture.finish();
}

#[test]
fn image_volume_is_mounted_read_only() {
    let fixture = Fixture::new();
    let upper = fixture.dir.path().join("upper-layer");
    fs::create_dir_all(upper.join("etc")).unwrap();
    fs::write(upper.join("etc/group"), "of the upper layer\n").unwrap();

    let volume = |container_path: &str, sub_path: &str| Mount {
        container_path: container_path.into(),
        image: Some("two-layers".into()),
        sub_path: sub_path.into(),
        ..Default::default()
    };
    let commands = ["cat", "/all/etc/group", "access", "/all/etc/passwd", "cat", "/part/group"];
    let mut config = probe(&[&commands[..], &["write", "/part/new", "x"]].concat());
    config.mounts = vec![volume("/all", ""), volume("/part", "etc")];
    let expected = "of the upper layer\n/all/etc/passwd access ok\nof the upper layer\n\
                    /part/new write EROFS\n";

    // Both write to the same log.
    for (runs, users) in [(1, UserNamespace::Node), (2, UserNamespace::Pod)] {
        let mut sandbox_config = fixture.sandbox_config();
        sandbox_config.linux.security_context.namespace_options.users = users;
        let sandbox = fixture.runtime().run_pod_sandbox(&sandbox_config, NetworkNs::New).unwrap();
        assert_eq!(fixture.run(&sandbox, &config).1, expected.repeat(runs), "{users:?}");

        let mut missing = config.clone();
        missing.mounts[1].sub_path = "nowhere".into();
        let id = fixture.create(&sandbox, &missing);
        assert!(matches!(fixture.runtime().start_container(&id), Err(Error::Start(_))));
        let in_use = fixture.runtime().layers_in_use().unwrap();
        assert!(in_use.contains(upper.to_str().unwrap()), "{in_use:?}");
    }
    fixture.finish();
}

#[test]
fn container_joins_the_pid_namespace_of_its_target() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let target = fixture.start(&sandbox, &probe(&["polite", "pause"]));
    let mut config = probe(&["cat", "/proc/1/cmdline", "kill", "1"]);
    let options = &mut config.linux.security_context.namespace_options;
    (options.pid, options.target_id) = (NamespaceMode::Target, target.clone());
    let out = fixture.run(&sandbox, &config).1;
    // PID 1 of a namespace ignores signals from within it.
    assert!(out.contains("polite\0pause"), "{out}");
    let status = fixture.runtime().container_status(&target).unwrap();
    assert_eq!(status.state, ContainerState::Running);
    fixture.finish();
}

#[test]
fn cgroup_that_is_busy_when_its_container_exits_is_removed_with_the_container() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let id = fixture.start(&sandbox, &probe(&["pause"]));

    let mut outsider = Command::new("sleep").arg("600").spawn().unwrap();
    let cgroup = format!("{}/{id}", fixture.group());
    Hierarchies::detect().unwrap().add(&cgroup, outsider.id().cast_signed()).unwrap();

    fixture.runtime().remove_container(&id).unwrap();
    fixture.finish();
    assert_eq!(outsider.wait().unwrap().signal(), Some(libc::SIGKILL));
}

#[test]
fn hugepage_limit_is_written_to_the_cgroup() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let mut config = probe(&["polite", "pause"]);
    let limit = |limit| HugepageLimit { page_size: "2MB".into(), limit };
    config.linux.resources.hugepage_limits = vec![limit(4 << 20)];
    let id = fixture.start(&sandbox, &config);

    // The controller is in the unified hierarchy, also on a hybrid host.
    let root = match Hierarchies::detect().unwrap().is_unified() {
        true => "/sys/fs/cgroup",
        false => "/sys/fs/cgroup/unified",
    };
    for name in ["max", "rsvd.max"] {
        let file = format!("{root}{}/{id}/hugetlb.2MB.{name}", fixture.group());
        assert_eq!(fs::read_to_string(file).unwrap().trim(), (4u64 << 20).to_string(), "{name}");
    }
    fixture.finish();
}

#[test]
fn huge_page_limit_applies_to_a_cgroup_that_systemd_has_created() {
    let hierarchies = Hierarchies::detect().unwrap();
    let root = if hierarchies.is_unified() { "/sys/fs/cgroup" } else { "/sys/fs/cgroup/unified" };
    let parent = format!("/knarr-test-{}.slice", std::process::id());
    let group = format!("{parent}/pod.slice");
    fs::create_dir_all(format!("{root}{group}")).unwrap();

    let hugepage_limits = vec![HugepageLimit { page_size: "2MB".into(), limit: 4 << 20 }];
    let resources = LinuxContainerResources { hugepage_limits, ..Default::default() };
    let created = hierarchies.create(&group, &resources, &[]);
    let limit = fs::read_to_string(format!("{root}{group}/hugetlb.2MB.max"));
    hierarchies.remove(&parent).unwrap();

    created.unwrap();
    assert_eq!(limit.unwrap(), "4194304\n");
}

/// The probe maps 4 MiB of huge pages and falls back if that fails, as PostgreSQL does.
#[test]
#[ignore = "reserves huge pages on the machine"]
fn mapping_beyond_the_huge_page_limit_fails_instead_of_raising_sigbus() {
    let previous = fs::read("/proc/sys/vm/nr_hugepages").unwrap();
    fs::write("/proc/sys/vm/nr_hugepages", "2").unwrap();
    let limits = |limit| vec![HugepageLimit { page_size: "2MB".into(), limit }];

    for (of_pod, of_container, expected) in [
        (4 << 20, 4 << 20, "huge ok\n"),
        (4 << 20, 0, "huge ENOMEM\n"),
        (2 << 20, 4 << 20, "huge ENOMEM\n"),
    ] {
        let fixture = Fixture::new();
        let mut sandbox = fixture.sandbox_config();
        sandbox.linux.resources.get_or_insert_default().hugepage_limits = limits(of_pod);
        let sandbox = fixture.runtime().run_pod_sandbox(&sandbox, NetworkNs::New).unwrap();

        let mut config = probe(&["huge"]);
        config.linux.resources.hugepage_limits = limits(of_container);
        let (status, out) = fixture.run(&sandbox, &config);
        assert_eq!((status.exit_code, out.as_str()), (0, expected));
        fixture.finish();
    }
    fs::write("/proc/sys/vm/nr_hugepages", previous).unwrap();
}

#[test]
fn derived_pod_limit_leaves_swap_to_containers_if_the_sandbox_allows_it() {
    let fixture = Fixture::new();
    let mut sandbox = fixture.sandbox_config();
    sandbox.linux.resources.get_or_insert_default().memory_swap_limit_in_bytes = -1;
    let sandbox = fixture.runtime().run_pod_sandbox(&sandbox, NetworkNs::New).unwrap();

    let mut config = probe(&["polite", "pause"]);
    let resources = &mut config.linux.resources;
    (resources.memory_limit_in_bytes, resources.memory_swap_limit_in_bytes) = (64 << 20, 64 << 20);

    let read = |file: String| fs::read_to_string(format!("/sys/fs/cgroup{file}")).unwrap();
    let group = fixture.group();
    if Hierarchies::detect().unwrap().is_unified() {
        resources.unified.insert("memory.swap.max".into(), "1048576".into());
        let id = fixture.start(&sandbox, &config);
        assert_eq!(read(format!("{group}/{id}/memory.swap.max")), "1048576\n");
        assert_eq!(read(format!("{group}/memory.swap.max")), "max\n");
    } else {
        fixture.start(&sandbox, &config);
        let limit = read(format!("/memory{group}/memory.memsw.limit_in_bytes"));
        assert!(limit.trim().parse::<i64>().unwrap() > 1 << 50, "{limit}");
    }
    fixture.finish();
}

#[test]
fn resource_limits_are_updated_on_a_running_container() {
    let fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let mut config = probe(&["polite", "pause"]);
    config.linux.resources.memory_limit_in_bytes = 64 << 20;
    let id = fixture.start(&sandbox, &config);

    let change = LinuxContainerResources { memory_limit_in_bytes: 32 << 20, ..Default::default() };
    fixture.runtime().update_container_resources(&id, &change).unwrap();
    let hierarchies = Hierarchies::detect().unwrap();
    let (root, file) = match hierarchies.is_unified() {
        true => ("/sys/fs/cgroup", "memory.max"),
        false => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
    };
    let text = fs::read_to_string(format!("{root}{}/{id}/{file}", fixture.group())).unwrap();
    assert_eq!(text.trim(), (32u64 << 20).to_string());

    // The Pod's limit is the containers' sum plus the shim's share; an unlimited container removes
    // it.
    let pod_limit = || fs::read_to_string(format!("{root}{}/{file}", fixture.group())).unwrap();
    assert_eq!(pod_limit().trim(), (80u64 << 20).to_string());
    let second = fixture.start(&sandbox, &config);
    assert_eq!(pod_limit().trim(), (112u64 << 20).to_string());
    fixture.runtime().stop_container(&second, Duration::ZERO).unwrap();
    fixture.run(&sandbox, &probe(&["exit", "0"]));
    assert!(
        pod_limit().trim().parse::<i64>().is_ok_and(|limit| limit > 1 << 50)
            || pod_limit() == "max\n"
    );

    let status = fixture.runtime().container_status(&id).unwrap();
    assert_eq!(status.resources.memory_limit_in_bytes, 32 << 20);
    let (_, usage) = fixture.runtime().container_usage(&id).unwrap();
    assert!((1..32 << 20).contains(&usage.usage_bytes), "{usage:?}");
    fixture.finish();
}
