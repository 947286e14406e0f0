//! Describes a container in the format of the OCI runtime specification. The runtime does not read
//! that format; it writes `config.json` for hooks, and a part of it for [`crate::inspect`].

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_cri_core::{ContainerConfig, NamespaceMode, PodSandboxConfig};
use knarr_json_core::{Value, json};

use crate::capability;
use crate::hook::{Hook, OCI_VERSION, Stage};
use crate::spec::{
    ContainerSpec, DeviceKind, DeviceNode, MountFlag, MountKind, MountSpec, NetworkNs, SandboxSpec,
    Stdio,
};
use crate::user::Identity;

/// The annotations by which hooks identify a container and its Pod, with containerd's names.
#[must_use]
pub fn annotations(
    sandbox_id: &str,
    sandbox: &PodSandboxConfig,
    config: &ContainerConfig,
) -> BTreeMap<String, String> {
    let image = &config.image;
    let is_as_specified = image.user_specified_image.is_empty();
    let image_name = if is_as_specified { &image.image } else { &image.user_specified_image };

    let values: [(&str, &str); 7] = [
        ("container-type", "container"),
        ("container-name", &config.metadata.name),
        ("image-name", image_name.as_str()),
        ("sandbox-id", sandbox_id),
        ("sandbox-name", &sandbox.metadata.name),
        ("sandbox-namespace", &sandbox.metadata.namespace),
        ("sandbox-uid", &sandbox.metadata.uid),
    ];
    values.map(|(name, value)| (format!("io.kubernetes.cri.{name}"), String::from(value))).into()
}

/// The container's properties that are resolved with its root file system.
#[derive(Debug)]
pub struct Resolved<'a> {
    /// The absolute path of the root file system.
    pub root: &'a str,
    /// Its user.
    pub identity: &'a Identity,
    /// Its device nodes, with the kind and the numbers that they have on the host.
    pub devices: &'a [DeviceNode],
    /// The shim, which is in the Pod's network, IPC and UTS namespaces.
    pub shim_pid: i32,
    /// A process in the PID namespace that the container joins, if it joins one.
    pub pid_namespace_of: Option<i32>,
}

/// The `config.json` of a container's bundle.
#[must_use]
pub fn config(spec: &ContainerSpec, sandbox: &SandboxSpec, resolved: &Resolved<'_>) -> Value {
    let mut config = runtime_spec(spec);
    config["ociVersion"] = json!(OCI_VERSION);
    config["root"]["path"] = json!(resolved.root);
    config["annotations"] = json!(spec.annotations);
    if let Some(hostname) = &sandbox.hostname {
        config["hostname"] = json!(hostname);
    }

    for stage in Stage::ALL.into_iter().filter(|stage| stage.is_in(&spec.hooks)) {
        let of_stage = spec.hooks.iter().filter(|hook| hook.stage == stage);
        config["hooks"][stage.name()] = json!(of_stage.map(hook).collect::<Vec<_>>());
    }

    let process = &mut config["process"];
    let Identity { uid, gid, groups, .. } = resolved.identity;
    process["user"] = json!({"uid": uid, "gid": gid, "additionalGids": groups});
    process["terminal"] = json!(spec.process.stdio == Stdio::Terminal);
    process["capabilities"] = capabilities(spec);
    if let Some(profile) = &spec.process.apparmor {
        process["apparmorProfile"] = json!(profile);
    }
    if let Some(label) = &spec.process.selinux_label {
        process["selinuxLabel"] = json!(label);
    }

    let linux = &mut config["linux"];
    linux["namespaces"] = json!(namespaces(spec, sandbox, resolved));
    linux["devices"] = json!(resolved.devices.iter().map(device).collect::<Vec<_>>());
    if let Some(label) = &spec.mount_label {
        linux["mountLabel"] = json!(label);
    }
    if let Some(range) = spec.users {
        let mapping = json!({"containerID": 0, "hostID": range.first, "size": range.length});
        linux["uidMappings"] = json!([mapping]);
        linux["gidMappings"] = json!([mapping]);
    }
    config
}

/// The part of the configuration that is known before the container starts.
pub(crate) fn runtime_spec(spec: &ContainerSpec) -> Value {
    let process = &spec.process;
    let limits = &spec.resources;

    json!({
        "process": {
            "args": process.args,
            "env": process.env,
            "cwd": process.cwd,
            "noNewPrivileges": process.no_new_privs,
            "oomScoreAdj": process.oom_score_adj,
        },
        "root": {"path": "rootfs", "readonly": spec.readonly_rootfs},
        "mounts": spec.mounts.iter().map(mount).collect::<Vec<_>>(),
        "linux": {
            "cgroupsPath": spec.cgroup,
            "resources": {
                "memory": {"limit": limits.memory_limit_in_bytes},
                "cpu": {
                    "shares": limits.cpu_shares,
                    "quota": limits.cpu_quota,
                    "period": limits.cpu_period,
                    "cpus": limits.cpuset_cpus,
                },
            },
            "maskedPaths": spec.masked_paths,
            "readonlyPaths": spec.readonly_paths,
        },
    })
}

fn mount(mount: &MountSpec) -> Value {
    let (kind, source): (&str, String) = match &mount.kind {
        MountKind::Fs { fs_type, .. } => (fs_type.as_str(), fs_type.clone()),
        // Never the sub-path, which a container can replace with a symbolic link.
        MountKind::Bind { source, .. } => ("bind", source.clone()),
        MountKind::Cgroup => ("cgroup", "cgroup".into()),
        MountKind::Image { .. } | MountKind::Volume => ("bind", String::new()),
    };

    let option = |flag: &MountFlag| match flag {
        MountFlag::ReadOnly => "ro",
        MountFlag::NoSuid => "nosuid",
        MountFlag::NoDev => "nodev",
        MountFlag::NoExec => "noexec",
    };
    let bind = (kind == "bind").then_some("rbind");
    let options: Vec<&str> = bind.into_iter().chain(mount.flags.iter().map(option)).collect();

    json!({"destination": mount.target, "type": kind, "source": source, "options": options})
}

fn hook(hook: &Hook) -> Value {
    let mut entry = json!({"path": hook.path, "args": hook.args, "env": hook.env});
    if let Some(seconds) = hook.timeout {
        entry["timeout"] = json!(seconds);
    }
    entry
}

fn capabilities(spec: &ContainerSpec) -> Value {
    let sets = spec.process.capabilities;
    json!({
        "bounding": capability::names(sets.bounding),
        "permitted": capability::names(sets.permitted),
        "effective": capability::names(sets.permitted),
        "inheritable": capability::names(sets.ambient),
        "ambient": capability::names(sets.ambient),
    })
}

fn device(node: &DeviceNode) -> Value {
    let kind = if node.kind == DeviceKind::Block { "b" } else { "c" };
    json!({"path": node.path, "type": kind, "major": node.major, "minor": node.minor})
}

/// The namespaces that the container does not share with the node. A joined one has a path.
fn namespaces(spec: &ContainerSpec, sandbox: &SandboxSpec, resolved: &Resolved<'_>) -> Vec<Value> {
    let joined = |kind: &str, pid: i32, file: &str| {
        let path = format!("/proc/{pid}/ns/{file}");
        json!({"type": kind, "path": path})
    };
    let mut namespaces = Vec::from([json!({"type": "mount"})]);

    if spec.pid == NamespaceMode::Container {
        namespaces.push(json!({"type": "pid"}));
    }
    namespaces.extend(resolved.pid_namespace_of.map(|pid| joined("pid", pid, "pid")));
    if sandbox.network != NetworkNs::Node {
        namespaces.push(joined("network", resolved.shim_pid, "net"));
    }
    if sandbox.ipc != NamespaceMode::Node {
        namespaces.push(joined("ipc", resolved.shim_pid, "ipc"));
    }
    if sandbox.hostname.is_some() {
        namespaces.push(joined("uts", resolved.shim_pid, "uts"));
    }
    if spec.users.is_some() {
        namespaces.push(json!({"type": "user"}));
    }
    namespaces
}
