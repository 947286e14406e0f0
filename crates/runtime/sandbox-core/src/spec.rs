//! The fully resolved runtime specification from which a shim creates one container.
//!
//! The shim decides only what depends on the root file system: the ids for a user name (see
//! [`crate::user`]).
//!
//! These types are a stored format ([`crate::record`]) that shims of earlier releases read. A new
//! field needs a default, and a new enum variant a new version of the shim protocol.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::hook::Hook;
use crate::record::stored;
use crate::seccomp::Profile;
use knarr_cri_core::{MountPropagation, NamespaceMode};

/// The layers of a root file system, as host paths.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rootfs {
    /// Read-only folders, topmost first.
    pub lower: Vec<String>,
}

/// One container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// The first process.
    pub process: Process,
    /// Read-only layers.
    pub rootfs: Rootfs,
    /// Whether `/` is mounted read-only.
    pub readonly_rootfs: bool,
    /// Mounts, in the order to make them.
    pub mounts: Vec<MountSpec>,
    /// Device nodes under /dev, in order.
    pub devices: Vec<DeviceNode>,
    /// Whether all device nodes of the host appear too.
    pub all_host_devices: bool,
    /// Device access rules, evaluated by the device cgroup.
    pub device_rules: Vec<DeviceRule>,
    /// Paths hidden behind /dev/null or an empty read-only tmpfs.
    pub masked_paths: Vec<String>,
    /// Paths made read-only.
    pub readonly_paths: Vec<String>,
    /// The PID namespace.
    #[serde(with = "stored")]
    pub pid: NamespaceMode,
    /// Container whose process namespace is joined when `pid` is `Target`.
    pub pid_target: String,
    /// cgroup path, absolute within each hierarchy.
    pub cgroup: String,
    /// Whether it stays in the node's cgroup namespace. On cgroup v1 every container does.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub host_cgroup_namespace: bool,
    /// Limits.
    #[serde(with = "stored")]
    pub resources: knarr_cri_core::LinuxContainerResources,
    /// Absolute path of the log; empty for none.
    pub log_path: String,
    /// Signal number of the first stop attempt.
    pub stop_signal: i32,
    /// The ids of the Pod's own user namespace, if it has one.
    #[serde(default)]
    pub users: Option<IdRange>,
    /// SELinux context of its files.
    #[serde(default)]
    pub mount_label: Option<String>,
    /// OCI hooks. Those of one stage run in this order.
    #[serde(default)]
    pub hooks: Vec<Hook>,
    /// The annotations that its hooks see; empty if it has no hooks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// The host uids and gids that a user namespace maps from 0 upwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdRange {
    /// The host id of id 0.
    pub first: u32,
    /// The number of ids.
    pub length: u32,
}

impl IdRange {
    /// The number of ids per Pod, as in upstream's kubelet.
    const LENGTH: u32 = 65_536;

    /// The number of ranges per node. Up to a hundred nodes may share a machine and its id space.
    const PER_NODE: u32 = u32::MAX / Self::LENGTH / 100;

    /// A Pod's id range starting at `first`.
    #[must_use]
    pub fn of_pod(first: u32) -> IdRange {
        IdRange { first, length: Self::LENGTH }
    }

    /// The lowest range not in `taken`, among those of one node on the machine (0 … 99). The
    /// machine's own ids are never used.
    #[must_use]
    pub fn unused(node: u16, taken: &[IdRange]) -> Option<IdRange> {
        let first = u32::from(node) * Self::PER_NODE;
        let firsts = (1..=Self::PER_NODE).filter_map(|n| (first + n).checked_mul(Self::LENGTH));
        let ranges = firsts.map(Self::of_pod);
        let taken: BTreeSet<u32> = taken.iter().map(|range| range.first).collect();
        // The kernel reserves the highest id (-1) for "no user".
        let whole = |range: &IdRange| range.first.checked_add(Self::LENGTH).is_some();
        { ranges }.find(|range| whole(range) && !taken.contains(&range.first))
    }
}

/// A process to run: the container's first, or one of `exec`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Program and arguments; never empty.
    pub args: Vec<String>,
    /// `NAME=value`, names unique.
    pub env: Vec<String>,
    /// The absolute working directory.
    pub cwd: String,
    /// The configured user, before the lookup in the image's passwd and group files.
    pub user: UserSpec,
    /// Capability sets.
    pub capabilities: CapabilitySets,
    /// Sets `no_new_privs`: execve cannot grant privileges.
    pub no_new_privs: bool,
    /// System call filter.
    pub seccomp: Option<Profile>,
    /// AppArmor profile.
    #[serde(default)]
    pub apparmor: Option<String>,
    /// SELinux context.
    #[serde(default)]
    pub selinux_label: Option<String>,
    /// OOM score adjustment.
    pub oom_score_adj: i64,
    /// Standard streams.
    pub stdio: Stdio,
}

/// How the standard streams are connected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stdio {
    /// Input from /dev/null, outputs by pipes.
    #[default]
    Pipes,
    /// Input kept open as a pipe, outputs by pipes.
    PipesWithInput,
    /// A terminal.
    Terminal,
}

/// The configured user, before the lookup in the image's passwd and group files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserSpec {
    /// `user[:group]`, names or numbers; empty is root.
    pub user: String,
    /// Supplementary groups that are always added.
    pub additional_gids: Vec<u32>,
    /// Whether /etc/group adds more.
    #[serde(with = "stored")]
    pub groups: knarr_cri_core::SupplementalGroupsPolicy,
}

/// Capability sets as bit masks, bit n is capability n.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapabilitySets {
    /// Bounding set.
    pub bounding: u64,
    /// Permitted and effective sets before execve.
    pub permitted: u64,
    /// Inheritable and ambient sets.
    pub ambient: u64,
}

/// Kinds of mounts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountKind {
    /// A new file system of a type, with its options.
    Fs {
        /// `proc`, `tmpfs`, `devpts`, `mqueue`, `sysfs`.
        fs_type: String,
        /// Options of the file system, e.g. `size=64m`; empty for none.
        data: String,
    },
    /// A host path.
    Bind {
        /// Absolute host path.
        source: String,
        /// The relative path to mount, resolved beneath the source; empty mounts all of it.
        #[serde(default)]
        sub_path: String,
        /// Propagation.
        #[serde(with = "stored")]
        propagation: MountPropagation,
        /// Whether read-only holds for mounts below too.
        recursive_read_only: bool,
    },
    /// The files of another image, read-only.
    Image {
        /// Its layers.
        rootfs: Rootfs,
        /// The relative path to mount, resolved beneath the source; empty mounts all of it.
        sub_path: String,
    },
    /// The view of the container's own cgroup.
    Cgroup,
    /// A `VOLUME` of the image: a copy of its content at that path, writable even with a read-only
    /// root.
    Volume,
}

/// One mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountSpec {
    /// The absolute path in the container.
    pub target: String,
    /// The source of the mount.
    pub kind: MountKind,
    /// Attributes among `ro`, `nosuid`, `nodev`, `noexec`.
    pub flags: Vec<MountFlag>,
}

/// Attributes of a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountFlag {
    /// No writing.
    ReadOnly,
    /// Set-user-id bits are ignored.
    NoSuid,
    /// Device files cannot be opened (`nodev`).
    NoDev,
    /// No program starts.
    NoExec,
}

/// Block or character.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceKind {
    /// Character device.
    Char,
    /// Block device.
    Block,
    /// Both, in rules only.
    All,
}

/// A device node to make.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceNode {
    /// The absolute path in the container.
    pub path: String,
    /// The host device whose major and minor numbers are used; empty if they are given.
    pub host_path: String,
    /// Access to grant to a device of the host: any of `r`, `w`, `m`.
    pub access: String,
    /// Kind.
    pub kind: DeviceKind,
    /// Major number.
    pub major: u32,
    /// Minor number.
    pub minor: u32,
    /// Permissions, e.g. 0o666. A device of the host keeps its own, and its owner and group.
    pub mode: u32,
    /// Set for a device that a CDI specification names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cdi: Option<CdiAttributes>,
}

/// CDI overrides for the attributes of a host device node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CdiAttributes {
    /// The owner in the container.
    pub uid: Option<u32>,
    /// The group in the container.
    pub gid: Option<u32>,
    /// Permissions.
    pub file_mode: Option<u32>,
}

impl CdiAttributes {
    /// Owner and group in the container, given those on the host and the container's user. As with
    /// containerd, a user other than root owns a device for which no owner is specified.
    #[must_use]
    pub fn owner(self, (host_uid, host_gid): (u32, u32), user: u32) -> (u32, u32) {
        let default = if user == 0 { host_uid } else { user };
        (self.uid.unwrap_or(default), self.gid.unwrap_or(host_gid))
    }
}

/// A rule of the device cgroup; the last one that matches decides.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRule {
    /// Whether matching access is granted.
    pub allow: bool,
    /// Kind.
    pub kind: DeviceKind,
    /// Major number, `None` for any.
    pub major: Option<u32>,
    /// Minor number, `None` for any.
    pub minor: Option<u32>,
    /// Any of `r`, `w`, `m`.
    pub access: String,
}

/// The specification of one sandbox, for its shim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxSpec {
    /// Network namespace.
    pub network: NetworkNs,
    /// Host name for an own UTS namespace; `None` keeps the node's.
    pub hostname: Option<String>,
    /// IPC namespace: `Pod` or `Node`.
    #[serde(with = "stored")]
    pub ipc: NamespaceMode,
    /// Process namespace of the Pod: `Pod` makes one with an init of the shim.
    #[serde(with = "stored")]
    pub pid: NamespaceMode,
    /// Kernel parameters as paths below /proc/sys and contents.
    pub sysctls: BTreeMap<String, String>,
    /// cgroup of the Pod.
    pub cgroup_parent: String,
    /// cgroup of the shim.
    pub cgroup: String,
    /// Limits of the Pod.
    #[serde(default, with = "stored")]
    pub resources: Option<knarr_cri_core::LinuxContainerResources>,
    /// The device cgroup rules of the shim and of the init process of a shared PID namespace.
    #[serde(default)]
    pub device_rules: Vec<DeviceRule>,
    /// The id mapping of its own user namespace, if it has one.
    #[serde(default)]
    pub users: Option<IdRange>,
    /// The clock offsets of its own time namespace, if it has one.
    #[serde(default)]
    pub time_offsets: Option<TimeOffsets>,
    /// The SELinux context of the mounts that its containers share.
    #[serde(default)]
    pub mount_label: Option<String>,
}

/// How many seconds clocks are ahead of the node's (`linux.timeOffsets`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeOffsets {
    /// `CLOCK_MONOTONIC`.
    pub monotonic: i64,
    /// `CLOCK_BOOTTIME`, which `uptime` shows.
    pub boottime: i64,
}

/// The source of a sandbox's network namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkNs {
    /// The node's own.
    Node,
    /// A new, empty one with only a loopback that is down.
    New,
    /// An existing one, named by a path (a bind mount of a `/proc/<pid>/ns/net`).
    Path(String),
}
