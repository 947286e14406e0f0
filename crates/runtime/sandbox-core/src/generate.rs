//! Generates container specs for the shim from CRI requests, without IO.
//!
//! Defaults are containerd's, so that a Pod finds the same /proc, /dev, environment and
//! capabilities here as elsewhere.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;

use crate::seccomp::Profile;
use crate::seccomp_default::runtime_default;
use crate::spec::{
    ContainerSpec, DeviceKind, DeviceNode, DeviceRule, IdRange, MountFlag, MountKind, MountSpec,
    NetworkNs, Process, Rootfs, SandboxSpec, Stdio, TimeOffsets, UserSpec,
};
use crate::{capability, signal};
use knarr_cri_core::{
    ContainerConfig, LinuxContainerSecurityContext, Mount, MountPropagation, PodSandboxConfig,
    SecurityProfile,
};
use knarr_images_core::image::ImageConfig;

/// `PATH` of an image that has none.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The paths that the kubelet masks unless `procMount` is `Unmasked`.
pub const DEFAULT_MASKED_PATHS: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];

/// The paths that the kubelet makes read-only unless `procMount` is `Unmasked`.
pub const DEFAULT_READONLY_PATHS: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The Pod annotations that create a time namespace: the offsets, in seconds, of `CLOCK_MONOTONIC`
/// and `CLOCK_BOOTTIME` from the node's.
pub const TIME_OFFSETS: [&str; 2] = ["time.knarr.io/monotonic", "time.knarr.io/boottime"];

/// Why a container spec cannot be generated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GenerateError {
    /// Neither the configuration nor the image names a program.
    #[error("no command specified")]
    NoCommand,
    /// A user or group number out of range.
    #[error("user or group id {0} is out of range")]
    Number(i64),
    /// The seccomp profile is invalid.
    #[error("decoding seccomp profile failed {0}")]
    Seccomp(String),
    /// An unknown signal.
    #[error("invalid signal: {0:?}")]
    Signal(String),
    /// A path that must be absolute, or free of `..`.
    #[error("path {0:?} must be absolute without \"..\"")]
    Path(String),
    /// The mount at this path is recursively read-only, but writable or not private.
    #[error("recursive read-only mount {0:?} must be read-only and have private propagation")]
    RecursiveReadOnly(String),
    /// The image of an image volume is missing.
    #[error("failed to mount image {0:?}: not found")]
    Image(String),
    /// The named annotation holds a clock offset that is not a number.
    #[error("annotation {0}: must be a number of seconds")]
    TimeOffset(&'static str),
}

/// Everything a container's specification depends on.
#[derive(Clone, Debug)]
pub struct ContainerRequest<'a> {
    /// Container id, the last part of its cgroup path.
    pub id: &'a str,
    /// Its sandbox.
    pub sandbox: &'a PodSandboxConfig,
    /// The CRI request.
    pub config: &'a ContainerConfig,
    /// The image's configuration.
    pub image: &'a ImageConfig,
    /// Its layers.
    pub rootfs: Rootfs,
    /// The layers of the images that are mounted, by id.
    pub image_volumes: &'a BTreeMap<String, Rootfs>,
    /// The node's host name, for a sandbox that has none.
    pub node_hostname: &'a str,
    /// The host path to mount at /dev/shm.
    pub shm: &'a str,
    /// The content of the seccomp profile, if it is a `Localhost` one.
    pub profile: &'a str,
    /// The ids of the sandbox's own user namespace.
    pub users: Option<IdRange>,
}

/// A sandbox's configuration with a cgroup parent, which is optional in CRI. The default belongs to
/// this sandbox alone, because the Pod's limits are put on it.
#[must_use]
pub fn with_cgroup_parent(config: &PodSandboxConfig, id: &str) -> PodSandboxConfig {
    let mut config = config.clone();
    if config.linux.cgroup_parent.is_empty() {
        config.linux.cgroup_parent = format!("/knarr-sandbox-{id}");
    }
    config
}

/// Mounts a sandbox's file at `/etc/resolv.conf`, unless the container has its own mount there.
pub fn mount_resolv_conf(config: &mut ContainerConfig, host_path: &str) {
    let target = "/etc/resolv.conf";
    if config.mounts.iter().all(|mount| clean(&mount.container_path) != target) {
        config.mounts.push(Mount {
            container_path: target.into(),
            host_path: host_path.into(),
            readonly: config.linux.security_context.readonly_rootfs,
            selinux_relabel: true,
            ..Mount::default()
        });
    }
}

/// Generates a sandbox's spec.
///
/// # Errors
/// If the cgroup or a sysctl path escapes its hierarchy, or a clock offset is not a number.
pub fn sandbox_spec(
    config: &PodSandboxConfig,
    id: &str,
    network: NetworkNs,
    users: Option<IdRange>,
) -> Result<SandboxSpec, GenerateError> {
    check_group(&config.linux.cgroup_parent)?;

    let options = &config.linux.security_context.namespace_options;
    let parent = config.linux.cgroup_parent.trim_end_matches('/');
    let has_hostname = network != NetworkNs::Node && !config.hostname.is_empty();

    Ok(SandboxSpec {
        sysctls: sysctls(&config.linux.sysctls, &network)?,
        network,
        hostname: has_hostname.then(|| config.hostname.clone()),
        ipc: options.ipc,
        pid: options.pid,
        cgroup_parent: parent.to_string(),
        cgroup: format!("{parent}/{id}"),
        resources: config.linux.resources.clone(),
        device_rules: device_rules(false),
        users,
        time_offsets: time_offsets(&config.annotations)?,
        mount_label: None,
    })
}

fn time_offsets(
    annotations: &BTreeMap<String, String>,
) -> Result<Option<TimeOffsets>, GenerateError> {
    let offset = |name| match annotations.get(name) {
        None => Ok(None),
        Some(text) => text.parse().map(Some).map_err(|_| GenerateError::TimeOffset(name)),
    };
    let [monotonic_key, boottime_key] = TIME_OFFSETS;
    let monotonic: Option<i64> = offset(monotonic_key)?;
    let boottime: Option<i64> = offset(boottime_key)?;

    if monotonic.is_none() && boottime.is_none() {
        return Ok(None);
    }
    Ok(Some(TimeOffsets {
        monotonic: monotonic.unwrap_or_default(),
        boottime: boottime.unwrap_or_default(),
    }))
}

/// Whether a path is relative and has no empty, `.` or `..` component.
fn descends(path: &str) -> bool {
    path.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

/// A path as an absolute one without `.`, `..` or empty components.
fn clean(path: &str) -> String {
    knarr_gostd_core::path::join("/", path)
}

fn check_group(path: &str) -> Result<(), GenerateError> {
    match path.strip_prefix('/') {
        Some(rest) if descends(rest.trim_end_matches('/')) => Ok(()),
        _ => Err(GenerateError::Path(path.to_string())),
    }
}

/// The default sysctls of a Pod's network namespace, as in containerd: any user may listen on any
/// port and ping.
const NETWORK_SYSCTLS: [(&str, &str); 2] =
    [("net/ipv4/ip_unprivileged_port_start", "0"), ("net/ipv4/ping_group_range", "0 2147483647")];

/// A sandbox's sysctls as paths below /proc/sys. In a dotted name, a slash stands for a dot.
fn sysctls(
    requested: &BTreeMap<String, String>,
    network: &NetworkNs,
) -> Result<BTreeMap<String, String>, GenerateError> {
    let mut by_path = BTreeMap::new();
    if *network != NetworkNs::Node {
        by_path.extend(NETWORK_SYSCTLS.map(|(path, value)| (path.to_string(), value.to_string())));
    }

    for (name, value) in requested {
        let swap = |c| match c {
            '.' => '/',
            '/' => '.',
            other => other,
        };
        let is_path = name.chars().find(|c| matches!(c, '.' | '/')) == Some('/');
        let path: String = if is_path { name.clone() } else { name.chars().map(swap).collect() };
        if !descends(&path) {
            return Err(GenerateError::Path(name.clone()));
        }
        by_path.insert(path, value.clone());
    }

    Ok(by_path)
}

/// Generates a container's spec.
///
/// # Errors
/// The request contradicts itself or names something unknown.
pub fn container_spec(request: &ContainerRequest<'_>) -> Result<ContainerSpec, GenerateError> {
    let ContainerRequest { sandbox, config, image, .. } = request;
    let security = &config.linux.security_context;
    Ok(ContainerSpec {
        process: process(request)?,
        rootfs: request.rootfs.clone(),
        readonly_rootfs: security.readonly_rootfs,
        mounts: mounts(request)?,
        devices: devices(config),
        all_host_devices: security.privileged,
        device_rules: device_rules(security.privileged),
        masked_paths: unless_privileged(security, &security.masked_paths),
        readonly_paths: unless_privileged(security, &security.readonly_paths),
        pid: security.namespace_options.pid,
        pid_target: security.namespace_options.target_id.clone(),
        cgroup: format!("{}/{}", sandbox.linux.cgroup_parent.trim_end_matches('/'), request.id),
        host_cgroup_namespace: security.privileged,
        resources: config.linux.resources.clone(),
        log_path: log_path(sandbox, config),
        stop_signal: stop_signal(config, image)?,
        users: request.users,
        mount_label: None,
        hooks: Vec::new(),
        annotations: BTreeMap::new(),
    })
}

fn process(request: &ContainerRequest<'_>) -> Result<Process, GenerateError> {
    let ContainerRequest { config, image, profile, .. } = request;
    let security = &config.linux.security_context;
    let capabilities = capability::sets(&security.capabilities, security.privileged);

    Ok(Process {
        args: arguments(config, image)?,
        env: environment(request),
        cwd: working_dir(config, image)?,
        user: user(security, image)?,
        capabilities,
        no_new_privs: security.no_new_privs,
        seccomp: seccomp(security, capabilities.bounding, profile)?,
        apparmor: None,
        selinux_label: None,
        oom_score_adj: config.linux.resources.oom_score_adj,
        stdio: match (config.tty, config.stdin) {
            (true, _) => Stdio::Terminal,
            (false, true) => Stdio::PipesWithInput,
            (false, false) => Stdio::Pipes,
        },
    })
}

/// The container's argv. `command` replaces the image's entrypoint and cmd; `args` replaces cmd.
fn arguments(config: &ContainerConfig, image: &ImageConfig) -> Result<Vec<String>, GenerateError> {
    let run = &image.config;
    // `ENTRYPOINT [""]` clears the base image's entrypoint.
    let entrypoint: &[String] = if run.entrypoint == [""] { &[] } else { &run.entrypoint };
    let (head, tail) = match (config.command.is_empty(), config.args.is_empty()) {
        (false, _) => (config.command.as_slice(), &config.args),
        (true, false) => (entrypoint, &config.args),
        (true, true) => (entrypoint, &run.cmd),
    };
    let args: Vec<String> = head.iter().chain(tail).cloned().collect();
    if args.first().is_none_or(String::is_empty) {
        return Err(GenerateError::NoCommand);
    }
    Ok(args)
}

/// The container's environment: the defaults, the image's, then the user's. Later values win.
fn environment(request: &ContainerRequest<'_>) -> Vec<String> {
    let ContainerRequest { sandbox, config, image, node_hostname, .. } = request;
    let mut env: Vec<(String, String)> = Vec::new();
    let mut set = |key: &str, value: &str| match env.iter_mut().find(|(name, _)| name == key) {
        Some((_, old)) => *old = value.to_string(),
        None => env.push((key.to_string(), value.to_string())),
    };

    set("PATH", DEFAULT_PATH);
    set("HOSTNAME", if sandbox.hostname.is_empty() { node_hostname } else { &sandbox.hostname });
    if config.tty {
        set("TERM", "xterm");
    }

    for (key, value) in image.config.env.iter().filter_map(|pair| pair.split_once('=')) {
        set(key, value);
    }
    for pair in &config.envs {
        set(&pair.key, &pair.value);
    }

    env.into_iter().map(|(key, value)| format!("{key}={value}")).collect()
}

fn working_dir(config: &ContainerConfig, image: &ImageConfig) -> Result<String, GenerateError> {
    let asked = [&config.working_dir, &image.config.working_dir];
    match asked.into_iter().find(|dir| !dir.is_empty()) {
        Some(dir) if dir.starts_with('/') => Ok(dir.clone()),
        Some(dir) => Err(GenerateError::Path(dir.clone())),
        None => Ok("/".to_string()),
    }
}

/// The image's user, without its group.
fn own_user(image: &ImageConfig) -> &str {
    image.config.user.split(':').next().unwrap_or_default()
}

fn user(
    security: &LinuxContainerSecurityContext,
    image: &ImageConfig,
) -> Result<UserSpec, GenerateError> {
    let to_id = |n: i64| u32::try_from(n).map_err(|_| GenerateError::Number(n));
    let requested_user = match security.run_as_user {
        Some(uid) => to_id(uid)?.to_string(),
        None => security.run_as_username.clone(),
    };
    let user = match (requested_user.is_empty(), security.run_as_group) {
        (false, Some(gid)) => format!("{requested_user}:{}", to_id(gid)?),
        (false, None) => requested_user,
        (true, Some(gid)) => format!("{}:{}", own_user(image), to_id(gid)?),
        (true, None) => image.config.user.clone(),
    };

    let gids = security.supplemental_groups.iter().copied().map(to_id);
    Ok(UserSpec {
        user,
        additional_gids: gids.collect::<Result<_, _>>()?,
        groups: security.supplemental_groups_policy,
    })
}

fn seccomp(
    security: &LinuxContainerSecurityContext,
    bounding: u64,
    local: &str,
) -> Result<Option<Profile>, GenerateError> {
    match &security.seccomp {
        _ if security.privileged => Ok(None),
        SecurityProfile::Unconfined => Ok(None),
        SecurityProfile::RuntimeDefault => Ok(Some(runtime_default(bounding))),
        SecurityProfile::Localhost(path) => Profile::parse(local)
            .map(Some)
            .map_err(|error| GenerateError::Seccomp(format!("{path:?}: {error}"))),
    }
}

fn file_system(target: &str, fs_type: &str, data: &str, flags: &[MountFlag]) -> MountSpec {
    let kind = MountKind::Fs { fs_type: fs_type.to_string(), data: data.to_string() };
    MountSpec { target: target.to_string(), kind, flags: flags.to_vec() }
}

/// The default mounts of every container. A user's mount at the same path replaces one.
fn default_mounts(privileged: bool, shm: &str) -> Vec<MountSpec> {
    use MountFlag::{NoDev, NoExec, NoSuid, ReadOnly};
    let mut sysfs_flags = vec![NoSuid, NoExec, NoDev];
    if !privileged {
        sysfs_flags.push(ReadOnly);
    }

    let shm = Mount {
        container_path: "/dev/shm".to_string(),
        host_path: shm.to_string(),
        ..Mount::default()
    };

    vec![
        file_system("/proc", "proc", "", &[NoSuid, NoExec, NoDev]),
        file_system("/dev", "tmpfs", "mode=755,size=65536k", &[NoSuid]),
        file_system(
            "/dev/pts",
            "devpts",
            "newinstance,ptmxmode=0666,mode=0620,gid=5",
            &[NoSuid, NoExec],
        ),
        file_system("/dev/mqueue", "mqueue", "", &[NoSuid, NoExec, NoDev]),
        file_system("/sys", "sysfs", "", &sysfs_flags),
        MountSpec {
            target: "/sys/fs/cgroup".to_string(),
            kind: MountKind::Cgroup,
            flags: sysfs_flags,
        },
        bind(&shm),
    ]
}

fn bind(mount: &Mount) -> MountSpec {
    MountSpec {
        target: clean(&mount.container_path),
        kind: MountKind::Bind {
            source: mount.host_path.clone(),
            sub_path: mount.sub_path.clone(),
            propagation: mount.propagation,
            recursive_read_only: mount.recursive_read_only,
        },
        flags: mount.readonly.then_some(MountFlag::ReadOnly).into_iter().collect(),
    }
}

/// The mount of an image volume.
fn image_volume(
    mount: &Mount,
    id: &str,
    layers: &BTreeMap<String, Rootfs>,
) -> Result<MountSpec, GenerateError> {
    let rootfs = layers.get(id).ok_or_else(|| GenerateError::Image(id.to_string()))?;
    Ok(MountSpec {
        target: clean(&mount.container_path),
        kind: MountKind::Image { rootfs: rootfs.clone(), sub_path: mount.sub_path.clone() },
        flags: vec![MountFlag::ReadOnly],
    })
}

fn check_mount(mount: &Mount) -> Result<(), GenerateError> {
    let Mount { container_path, host_path, sub_path, .. } = mount;
    let ascends = |path: &str| path.split('/').any(|part| part == "..");
    let invalid = |path: &String| Err(GenerateError::Path(path.clone()));

    if !container_path.starts_with('/') {
        return invalid(container_path);
    }
    if mount.image.is_none() && (!host_path.starts_with('/') || ascends(host_path)) {
        return invalid(host_path);
    }
    if sub_path.starts_with('/') || ascends(sub_path) {
        return invalid(sub_path);
    }

    let is_private = mount.propagation == MountPropagation::Private;
    if mount.recursive_read_only && !(mount.readonly && is_private) {
        return Err(GenerateError::RecursiveReadOnly(container_path.clone()));
    }
    Ok(())
}

/// All mounts in order: the remaining defaults, the image's volumes, then the user's mounts with
/// parents before children.
fn mounts(request: &ContainerRequest<'_>) -> Result<Vec<MountSpec>, GenerateError> {
    let ContainerRequest { config, image, shm, image_volumes, .. } = request;
    config.mounts.iter().try_for_each(check_mount)?;

    let mut specs = default_mounts(config.linux.security_context.privileged, shm);
    specs.extend(image.config.volumes.keys().map(|path| MountSpec {
        target: clean(path),
        kind: MountKind::Volume,
        flags: Vec::new(),
    }));
    let is_overridden = |spec: &MountSpec| {
        config.mounts.iter().any(|mount| clean(&mount.container_path) == spec.target)
    };
    specs.retain(|spec| !is_overridden(spec));

    let mut requested = Vec::new();
    for mount in &config.mounts {
        requested.push(match &mount.image {
            Some(image) => image_volume(mount, &image.image, image_volumes)?,
            None => bind(mount),
        });
    }

    let depth = |path: &str| path.split('/').filter(|part| !part.is_empty()).count();
    requested.sort_by_key(|mount| depth(&mount.target));
    specs.extend(requested);
    Ok(specs)
}

/// The device nodes of every container: name, major, minor.
const DEVICES: [(&str, u32, u32); 6] = [
    ("/dev/null", 1, 3),
    ("/dev/zero", 1, 5),
    ("/dev/full", 1, 7),
    ("/dev/random", 1, 8),
    ("/dev/urandom", 1, 9),
    ("/dev/tty", 5, 0),
];

fn devices(config: &ContainerConfig) -> Vec<DeviceNode> {
    let standard = DEVICES.iter().map(|&(path, major, minor)| DeviceNode {
        path: path.to_string(),
        host_path: String::new(),
        access: String::new(),
        kind: DeviceKind::Char,
        major,
        minor,
        mode: 0o666,
        cdi: None,
    });

    let requested = config.devices.iter().map(|device| DeviceNode {
        path: device.container_path.clone(),
        host_path: device.host_path.clone(),
        access: device.permissions.clone(),
        kind: DeviceKind::Char,
        major: 0,
        minor: 0,
        mode: 0o660,
        cdi: None,
    });

    standard.chain(requested).collect()
}

/// The default device cgroup rules: `mknod` and the standard devices, or everything if privileged.
fn device_rules(privileged: bool) -> Vec<DeviceRule> {
    let allow_all = DeviceRule {
        allow: true,
        kind: DeviceKind::All,
        major: None,
        minor: None,
        access: "rwm".to_string(),
    };
    if privileged {
        return vec![allow_all];
    }

    let deny_all = DeviceRule { allow: false, ..allow_all.clone() };
    let allow_mknod = |kind| DeviceRule { kind, access: "m".to_string(), ..allow_all };
    let mut rules = vec![deny_all, allow_mknod(DeviceKind::Char), allow_mknod(DeviceKind::Block)];

    // Pseudo-terminals, /dev/ptmx, and /dev/net/tun, which runc allows without creating it.
    let others = [(Some(136), None), (Some(5), Some(2)), (Some(10), Some(200))];
    let nodes = DEVICES.iter().map(|&(_, major, minor)| (Some(major), Some(minor)));
    for (major, minor) in nodes.chain(others) {
        rules.push(DeviceRule { kind: DeviceKind::Char, major, minor, ..allow_all.clone() });
    }
    rules
}

fn unless_privileged(security: &LinuxContainerSecurityContext, paths: &[String]) -> Vec<String> {
    if security.privileged { Vec::new() } else { paths.to_vec() }
}

fn log_path(sandbox: &PodSandboxConfig, config: &ContainerConfig) -> String {
    if config.log_path.is_empty() || sandbox.log_directory.is_empty() {
        return String::new();
    }
    format!("{}/{}", sandbox.log_directory.trim_end_matches('/'), config.log_path)
}

fn stop_signal(config: &ContainerConfig, image: &ImageConfig) -> Result<i32, GenerateError> {
    let asked = [&config.stop_signal, &image.config.stop_signal];
    match asked.into_iter().find(|name| !name.is_empty()) {
        None => Ok(signal::TERM),
        Some(name) => signal::number(name).ok_or_else(|| GenerateError::Signal(name.to_string())),
    }
}

/// The process of an `exec`: the container's own, with another command.
#[must_use]
pub fn exec_process(container: &ContainerSpec, command: &[String], stdio: Stdio) -> Process {
    let mut env = container.process.env.clone();
    // As in containerd, this replaces the container's own value.
    if stdio == Stdio::Terminal {
        env.retain(|variable| !variable.starts_with("TERM="));
        env.push("TERM=xterm".to_string());
    }
    Process { args: command.to_vec(), env, stdio, ..container.process.clone() }
}

/// Merges an update into the current resources. Unset fields keep their value.
#[must_use]
pub fn merge_resources(
    current: &knarr_cri_core::LinuxContainerResources,
    change: &knarr_cri_core::LinuxContainerResources,
) -> knarr_cri_core::LinuxContainerResources {
    let merge_number = |old: i64, new: i64| if new == 0 { old } else { new };
    let merge_text = |old: &String, new: &String| if new.is_empty() { old } else { new }.clone();

    let hugepage_limits = match &change.hugepage_limits[..] {
        [] => current.hugepage_limits.clone(),
        changed => changed.to_vec(),
    };
    let mut unified: BTreeMap<String, String> = current.unified.clone();
    unified.extend(change.unified.clone());

    knarr_cri_core::LinuxContainerResources {
        cpu_period: merge_number(current.cpu_period, change.cpu_period),
        cpu_quota: merge_number(current.cpu_quota, change.cpu_quota),
        cpu_shares: merge_number(current.cpu_shares, change.cpu_shares),
        memory_limit_in_bytes: merge_number(
            current.memory_limit_in_bytes,
            change.memory_limit_in_bytes,
        ),
        memory_swap_limit_in_bytes: merge_number(
            current.memory_swap_limit_in_bytes,
            change.memory_swap_limit_in_bytes,
        ),
        oom_score_adj: merge_number(current.oom_score_adj, change.oom_score_adj),
        cpuset_cpus: merge_text(&current.cpuset_cpus, &change.cpuset_cpus),
        cpuset_mems: merge_text(&current.cpuset_mems, &change.cpuset_mems),
        pids_limit: merge_number(current.pids_limit, change.pids_limit),
        hugepage_limits,
        unified,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As containerd's `WithProcessArgs`.
    #[test]
    fn entrypoint_of_one_empty_string_is_ignored() {
        let mut config = ContainerConfig::default();
        let mut image = ImageConfig::default();
        image.config.entrypoint.push(String::new());
        assert!(arguments(&config, &image).is_err());

        image.config.cmd.push("cmd".into());
        assert_eq!(arguments(&config, &image).unwrap(), ["cmd"]);

        config.args.push("args".into());
        assert_eq!(arguments(&config, &image).unwrap(), ["args"]);
    }
}
