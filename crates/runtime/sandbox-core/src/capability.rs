//! Capabilities by name and number, and the sets a container starts with.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::spec::CapabilitySets;
use knarr_cri_core::Capability;

/// Names in the order of their numbers (linux/capability.h), without `CAP_`.
const NAMES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// The default capabilities, as in containerd and Docker.
const DEFAULT: [&str; 14] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "FSETID",
    "FOWNER",
    "MKNOD",
    "NET_RAW",
    "SETGID",
    "SETUID",
    "SETFCAP",
    "SETPCAP",
    "NET_BIND_SERVICE",
    "SYS_CHROOT",
    "KILL",
    "AUDIT_WRITE",
];

/// Every capability known here.
pub const ALL: u64 = (1 << NAMES.len()) - 1;

/// The number of a capability, named with or without `CAP_`, in any case.
#[must_use]
pub fn number(name: &str) -> Option<u8> {
    let upper = name.to_ascii_uppercase();
    let short = upper.strip_prefix("CAP_").unwrap_or(&upper);
    NAMES.iter().position(|known| *known == short).and_then(|at| u8::try_from(at).ok())
}

/// The names of the capabilities in a mask, with `CAP_`.
pub(crate) fn names(mask: u64) -> Vec<String> {
    let held = NAMES.iter().enumerate().filter(|(bit, _)| mask >> *bit & 1 == 1);
    held.map(|(_, name)| format!("CAP_{name}")).collect()
}

fn is_all(name: &str) -> bool {
    name.eq_ignore_ascii_case("ALL")
}

/// The mask of the named capabilities; `ALL` and unknown names add nothing.
fn mask<S: AsRef<str>>(names: &[S]) -> u64 {
    names.iter().filter_map(|name| number(name.as_ref())).fold(0, |mask, bit| mask | 1 << bit)
}

/// The requested names that are no capabilities. [`sets`] ignores them, as containerd does.
pub fn unknown(asked: &Capability) -> impl Iterator<Item = &String> {
    let lists =
        [&asked.add_capabilities, &asked.drop_capabilities, &asked.add_ambient_capabilities];
    lists.into_iter().flatten().filter(|name| !is_all(name) && number(name).is_none())
}

/// A container's capability sets: the defaults, or all if privileged, with the requested additions
/// and drops. The order is containerd's: add `ALL`, drop `ALL`, add names, drop names.
#[must_use]
pub fn sets(asked: &Capability, privileged: bool) -> CapabilitySets {
    let has_all = |names: &[String]| names.iter().any(|name| is_all(name));
    let start = if has_all(&asked.drop_capabilities) {
        0
    } else if privileged || has_all(&asked.add_capabilities) {
        ALL
    } else {
        mask(&DEFAULT)
    };
    let held = (start | mask(&asked.add_capabilities)) & !mask(&asked.drop_capabilities);
    let ambient = &asked.add_ambient_capabilities;
    let ambient = if has_all(ambient) { ALL } else { mask(ambient) };
    CapabilitySets { bounding: held | ambient, permitted: held | ambient, ambient }
}
