//! Root filesystems as other runtimes build them: many layers, dangling links, devices, a console.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::Path;

use knarr_oci_core::cdi::{self, ContainerEdits};
use knarr_oci_core::cri::{ContainerConfig, Device, Mount, NamespaceMode, UserNamespace};
use knarr_oci_core::image::ImageConfig;
use knarr_oci_core::spec::{NetworkNs, Rootfs};
use knarr_sandbox::CreateContainer;
use rustix::fs::{CWD, FileType, Mode};
use serde_json::json;

use crate::support::{World, probe};

const BOTH: [UserNamespace; 2] = [UserNamespace::Node, UserNamespace::Pod];

fn text(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}

fn sandbox(world: &World, users: UserNamespace) -> String {
    let mut config = world.sandbox_config();
    config.linux.security_context.namespace_options.users = users;
    world.runtime().run_pod_sandbox(&config, NetworkNs::New).unwrap()
}

/// The output of a container of these layers, which are also the image volume `same`.
fn run(
    (world, users): (&World, UserNamespace),
    config: &ContainerConfig,
    lower: &[String],
    edits: ContainerEdits,
) -> String {
    let mut image = ImageConfig::default();
    image.config.env.push("PATH=/bin".into());
    let rootfs = Rootfs { lower: lower.to_vec() };
    let image_volumes = [("same".into(), rootfs.clone())].into();
    let (sandbox_id, image) = (&sandbox(world, users), &image);
    let request = CreateContainer { sandbox_id, config, image, rootfs, image_volumes, edits };
    world.run_created(&world.runtime().create_container(request).unwrap()).1
}

#[test]
fn image_with_127_layers_runs_under_a_long_path() {
    let world = World::with_long_path();
    let mut lower = Vec::new();
    for number in 1..127 {
        let layer = world.state_dir().with_file_name(format!("{number:064}"));
        fs::create_dir_all(&layer).unwrap();
        fs::write(layer.join("top"), format!("{number}\n")).unwrap();
        lower.push(text(&layer));
    }
    lower.push(text(&world.layer()));
    for users in BOTH {
        let mut config = probe(&["cat", "/top", "cat", "/image/top", "write", "/new", "x"]);
        let image = Some("same".into());
        config.mounts = vec![Mount { container_path: "/image".into(), image, ..Mount::default() }];
        let out = run((&world, users), &config, &lower, ContainerEdits::default());
        assert_eq!(out, "1\n1\n/new write ok\n", "{users:?}");
    }
    world.finish();
}

#[test]
fn mount_points_behind_dangling_symlinks_stay_inside_the_rootfs() {
    let world = World::new();
    let (volume, outside) = (world.dir.path().join("volume"), world.dir.path().join("outside"));
    fs::create_dir(&volume).unwrap();
    fs::write(volume.join("file"), "mounted\n").unwrap();
    for (link, target) in [
        ("etc/hosts", "../run/static/hosts".to_owned()),
        ("etc/resolv.conf", "/chain".to_owned()),
        ("chain", "missing/../run/resolv.conf".to_owned()),
        ("data", text(&outside)),
        ("up", format!("{}{}/file", "../".repeat(12), text(&outside))),
        ("loop", "loop".to_owned()),
        ("late-loop", "absent/../late-loop".to_owned()),
    ] {
        symlink(target, world.layer().join(link)).unwrap();
    }
    let mount = |(inside, name): (&str, &str)| Mount {
        container_path: inside.into(),
        host_path: text(&volume.join(name)),
        ..Mount::default()
    };
    let files = ["/etc/hosts", "/run/static/hosts", "/etc/resolv.conf", "/data/a/b/file", "/up"];
    let mounts = [(files[0], "file"), (files[2], "file"), ("/data/a/b", ""), (files[4], "file")];
    for users in BOTH {
        let mut config = probe(&files.map(|file| ["cat", file]).concat());
        config.mounts = mounts.map(mount).into();
        assert_eq!(world.run(&sandbox(&world, users), &config).1, "mounted\n".repeat(5));
    }
    assert!(!outside.exists(), "a link led to the node");
    for link in ["/loop", "/late-loop"] {
        let config = ContainerConfig { mounts: vec![mount((link, "file"))], ..probe(&[]) };
        let refused = world.runtime().start_container(&world.create(&world.sandbox(), &config));
        assert!(refused.unwrap_err().to_string().contains("Too many levels of symbolic links"));
    }
    world.finish();
}

/// A null device with mode 0640 that belongs to 7:109.
fn make_device(path: &Path) {
    let (kind, mode) = (FileType::CharacterDevice, Mode::from_raw_mode(0o640));
    rustix::fs::mknodat(CWD, path, kind, mode, rustix::fs::makedev(1, 3)).unwrap();
    rustix::fs::chmod(path, mode).unwrap();
    chown(path, Some(7), Some(109)).unwrap();
}

#[test]
fn devices_keep_their_owner_and_group() {
    let world = World::new();
    let host = world.dir.path().join("device");
    make_device(&host);
    let nodes = json!([{"path": "/dev/cdi", "hostPath": host},
        {"path": "/dev/given", "hostPath": host, "uid": 3, "gid": 44, "fileMode": 0o600}]);
    let spec = json!({"kind": "a.io/b",
        "devices": [{"name": "c", "containerEdits": {"deviceNodes": nodes}}]});
    let specs = [vec![serde_json::from_value(spec).unwrap()]];
    for users in BOTH {
        let stats = ["/dev/plugin", "/dev/cdi", "/dev/given"].map(|path| ["stat", path]).concat();
        let mut config = probe(&[&stats[..], &["cat", "/dev/plugin"]].concat());
        let (container_path, permissions) = ("/dev/plugin".into(), "rw".into());
        config.devices = vec![Device { container_path, host_path: text(&host), permissions }];
        config.linux.security_context.run_as_username = "web".into();
        config.linux.security_context.supplemental_groups = vec![109];
        let edits = cdi::edits(&["a.io/b=c".into()], &specs).unwrap();
        let out = run((&world, users), &config, &[text(&world.layer())], edits);
        assert_eq!(out, "7:109 640 1,3\n33:109 640 1,3\n3:44 600 1,3\n", "{users:?}");
    }
    world.finish();
}

#[test]
fn privileged_container_sees_host_device_ownership() {
    let world = World::new();
    let host = Path::new("/dev").join(&world.name);
    make_device(&host);
    let mut config = probe(&["stat", &text(&host), "access", "/dev/console"]);
    config.linux.security_context.privileged = true;
    let (_, out) = world.run(&world.sandbox(), &config);
    fs::remove_file(host).unwrap();
    assert_eq!(out, "7:109 640 1,3\n/dev/console access ENOENT\n");
    world.finish();
}

#[test]
fn dev_console_is_the_container_terminal() {
    let world = World::new();
    for (users, privileged) in [(BOTH[0], false), (BOTH[0], true), (BOTH[1], false)] {
        let commands = ["stat", "/dev/console", "write", "/dev/console", "hello "];
        let mut config = ContainerConfig { tty: true, ..probe(&commands) };
        let security = &mut config.linux.security_context;
        (security.run_as_user, security.readonly_rootfs) = (Some(1000), true);
        security.privileged = privileged;
        let out = world.run(&sandbox(&world, users), &config).1.replace('\r', "");
        assert_eq!(out, "1000:5 620 136,0\nhello /dev/console write ok\n", "{users:?}");
    }
    world.finish();
}

#[test]
fn shared_proc_gets_no_mounts_from_earlier_containers() {
    let world = World::new();
    let mut config = world.sandbox_config();
    config.linux.security_context.namespace_options.pid = NamespaceMode::Pod;
    let sandbox = world.runtime().run_pod_sandbox(&config, NetworkNs::New).unwrap();
    let proc = world.state_dir().join("sandboxes").join(&sandbox).join("proc");
    // As on a node with systemd.
    rustix::mount::mount_change(&proc, rustix::mount::MountPropagationFlags::SHARED).unwrap();
    let mounts = [(); 3].map(|()| {
        let mut config = probe(&["cat", "/proc/self/mountinfo"]);
        config.linux.security_context.namespace_options.pid = NamespaceMode::Pod;
        world.run(&sandbox, &config).1.matches(" /proc/").count()
    });
    assert!(mounts[0] > 0 && mounts == [mounts[0]; 3], "{mounts:?}");
    let node = fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert_eq!(node.matches(&text(&proc)).count(), 1, "{node}");
    world.finish();
}

#[test]
fn missing_host_path_is_created_with_mode_0755() {
    let world = World::new();
    let path = world.dir.path().join("not/there");
    let mut config = probe(&["id"]);
    let (container_path, host_path) = ("/data".into(), text(&path));
    config.mounts = vec![Mount { container_path, host_path, ..Mount::default() }];
    world.run(&world.sandbox(), &config);
    for dir in path.ancestors().take(2) {
        assert_eq!(fs::metadata(dir).unwrap().mode() & 0o7777, 0o755, "{}", dir.display());
    }
    world.finish();
}
