//! Tests of CDI container edits, with spec files as in the CDI specification.

use std::collections::BTreeMap;

use knarr_cri_core::{ContainerConfig, PodSandboxConfig};
use knarr_images_core::image::ImageConfig;
use knarr_json_core::{Value, json};
use knarr_sandbox_core::cdi::{Spec, edits};
use knarr_sandbox_core::generate::{ContainerRequest, container_spec};
use knarr_sandbox_core::hook::{Hook, Stage};
use knarr_sandbox_core::spec::{ContainerSpec, MountKind, Rootfs};

/// Applies CDI devices from these spec directories to a container.
fn with(devices: &[&str], folders: &[&[Value]]) -> Result<ContainerSpec, String> {
    let read = |file: &Value| knarr_json_core::from_value::<Spec>(file.clone()).unwrap();
    let folders: Vec<Vec<Spec>> =
        folders.iter().map(|files| files.iter().map(read).collect()).collect();
    let devices: Vec<String> = devices.iter().map(|&name| name.to_owned()).collect();
    let edits = edits(&devices, &folders)?;

    let config = ContainerConfig { command: vec!["/x".into()], ..Default::default() };
    let request = ContainerRequest {
        id: "c",
        sandbox: &PodSandboxConfig::default(),
        config: &config,
        image: &ImageConfig::default(),
        rootfs: Rootfs { lower: vec!["/l".into()] },
        image_volumes: &BTreeMap::new(),
        node_hostname: "node",
        shm: "/shm",
        profile: "",
        users: None,
    };

    let mut spec = container_spec(&request).unwrap();
    edits.apply(&mut spec);
    Ok(spec)
}

fn file(edits: Value) -> Value {
    json!({"cdiVersion": "0.6.0", "kind": "vendor.com/gpu",
        "containerEdits": {"env": ["ALL=1", "PATH=/gpu"]},
        "devices": [{"name": "one", "containerEdits": edits}, {"name": "two"}]})
}

#[test]
fn cdi_edits_add_env_devices_mounts_groups_and_hooks() {
    let edits = json!({
        "env": ["ONE=a=b"],
        "deviceNodes": [{"path": "/dev/gpu", "hostPath": "/dev/gpu7", "permissions": "rw"}],
        "mounts": [{"hostPath": "/lib/gpu", "containerPath": "/gpu", "options": ["ro", "rbind"]}],
        "additionalGids": [44],
        "hooks": [{"hookName": "createRuntime", "path": "/bin/x", "args": ["x", "y"],
            "timeout": 5}]
    });
    let spec = with(&["vendor.com/gpu=one", "vendor.com/gpu=two"], &[&[file(edits)]]).unwrap();

    let shared = spec.process.env.iter().filter(|one| one.starts_with("ALL="));
    assert_eq!(shared.count(), 1, "what belongs to all devices of a file comes once");
    let paths = spec.process.env.iter().filter(|one| one.starts_with("PATH="));
    assert_eq!(paths.collect::<Vec<_>>(), ["PATH=/gpu"]);
    assert!(spec.process.env.contains(&"ONE=a=b".to_owned()));

    let node = spec.devices.iter().find(|node| node.path == "/dev/gpu").unwrap();
    assert_eq!((&*node.host_path, &*node.access), ("/dev/gpu7", "rw"));

    let mount = spec.mounts.last().unwrap();
    assert_eq!(mount.target, "/gpu");
    assert!(matches!(&mount.kind, MountKind::Bind { source, .. } if source == "/lib/gpu"));

    assert_eq!(spec.process.user.additional_gids, [44]);
    let Hook { stage, path, args, env, timeout } = &spec.hooks[0];
    assert_eq!(*stage, Stage::CreateRuntime);
    assert_eq!((&**path, args.len(), env.len(), *timeout), ("/bin/x", 2, 0, Some(5)));
}

#[test]
fn hook_stored_without_a_stage_is_a_create_container_hook() {
    let stored = json!({"path": "/bin/x", "args": [], "env": [], "timeout": null});
    let hook: Hook = knarr_json_core::from_value(stored).unwrap();
    assert_eq!(hook.stage, Stage::CreateContainer);
}

#[test]
fn later_cdi_directories_take_precedence() {
    let old = file(json!({"env": ["FROM=etc"]}));
    let new = file(json!({"env": ["FROM=run"]}));
    let spec = with(&["vendor.com/gpu=one"], &[&[old], &[new]]).unwrap();
    assert!(spec.process.env.contains(&"FROM=run".to_owned()));
}

#[test]
fn unsupported_or_unresolvable_cdi_devices_are_rejected() {
    let one = "vendor.com/gpu=one";
    let refused = |edits: Value| with(&[one], &[&[file(edits)]]).unwrap_err();
    let hook = |name: &str, path: &str| json!({"hooks": [{"hookName": name, "path": path}]});

    let why = "unknown hook name \"preStart\"";
    assert_eq!(refused(hook("preStart", "/bin/x")), format!("CDI device {one}: {why}"));
    let instant = json!({"hooks": [{"hookName": "poststop", "path": "/bin/x", "timeout": 0}]});
    assert!(refused(instant).contains("must be greater than zero"));
    assert!(refused(hook("createContainer", "x")).contains("not an absolute path"));
    assert!(refused(json!({"deviceNodes": [{"path": "dev"}]})).contains("not an absolute path"));
    assert!(
        refused(json!({"mounts": [{"hostPath": "/a", "containerPath": "/b", "type": "nfs"}]}))
            .contains("not supported")
    );

    let plain = file(json!({}));
    let other = "vendor.com/gpu=three";
    assert_eq!(
        with(&[other], &[std::slice::from_ref(&plain)]).unwrap_err(),
        format!("unresolvable CDI devices {other}")
    );
    assert!(with(&[one], &[&[plain.clone(), plain]]).unwrap_err().contains("more than once"));
}

#[test]
fn cdi_devices_are_also_requested_by_annotations() {
    let mut config = ContainerConfig { cdi_devices: vec!["a/b=1".into()], ..Default::default() };
    let annotations = [("cdi.k8s.io/plugin_7", "a/b=2,a/b=1"), ("nvidia.cdi.k8s.io/x", "a/b=3")];
    config.annotations = annotations.map(|(key, value)| (key.into(), value.into())).into();
    assert_eq!(knarr_sandbox_core::cdi::requested(&config).unwrap(), ["a/b=1", "a/b=2"]);
    config.cdi_devices = (0..1025).map(|number| format!("a/b={number}")).collect();
    assert!(knarr_sandbox_core::cdi::requested(&config).is_err());
}
