//! Sysctl names in the syntax of sysctl.d(5): `net.ipv4.ip_forward`, or with slashes.

use alloc::string::{String, ToString};

use knarr_api_core::{Feature, Features};

/// The kernel namespace of a sysctl. A Pod can only set namespaced sysctls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Namespace {
    /// Interprocess communication.
    Ipc,
    /// Network.
    Net,
}

impl core::fmt::Display for Namespace {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(if *self == Namespace::Ipc { "IPC" } else { "Net" })
    }
}

/// Swaps dots and slashes, which turns a dotted name into its path below `/proc/sys`.
#[must_use]
pub fn swapped(name: &str) -> String {
    let swap = |c| match c {
        '.' => '/',
        '/' => '.',
        other => other,
    };
    name.chars().map(swap).collect()
}

/// The name in dotted form. The first separator in the input determines its notation.
#[must_use]
pub fn normalized(name: &str) -> String {
    match name.chars().find(|c| matches!(c, '.' | '/')) {
        Some('/') => swapped(name),
        _ => name.to_string(),
    }
}

/// The safe sysctls, which affect no other Pod, in the order in which upstream allowed them.
pub const SAFE: [&str; 14] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.ping_group_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_notsent_lowat",
];

/// Whether a sysctl, in dotted form, is safe in a cluster with these features.
#[must_use]
pub fn is_safe(name: &str, features: Features) -> bool {
    let count = if features.has(Feature::SafeTcpSendSysctls) { 14 } else { 12 };
    SAFE[..count].contains(&name)
}

/// The maximum length of a sysctl name.
const MAX_NAME: usize = 253;

/// Whether a string is a valid sysctl name: segments of lower-case letters, digits, `-` and `_`
/// that begin and end with a letter or digit, separated by dots or slashes. Such a name cannot
/// escape `/proc/sys`.
#[must_use]
pub fn is_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let part = |part: &str| {
        part.starts_with(plain)
            && part.ends_with(plain)
            && part.chars().all(|c| plain(c) || matches!(c, '-' | '_'))
    };
    name.len() <= MAX_NAME && name.split(['.', '/']).all(part)
}

/// The namespace of a sysctl; `None` if it is node-wide or unknown.
#[must_use]
pub fn namespace(name: &str) -> Option<Namespace> {
    const IPC: &str = " kernel.sem kernel.shmall kernel.shmmax kernel.shmmni \
                       kernel.shm_rmid_forced kernel.shm kernel.msgmax kernel.msgmnb \
                       kernel.msgmni kernel.msg ";
    let name = normalized(name);
    let listed = IPC.split_ascii_whitespace().any(|known| known == name);
    match name.as_str() {
        _ if listed => Some(Namespace::Ipc),
        mqueue if mqueue.starts_with("fs.mqueue.") => Some(Namespace::Ipc),
        net if net.starts_with("net.") => Some(Namespace::Net),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dotted_and_slashed_sysctl_names_are_equivalent() {
        for (written, normal, path) in [
            ("kernel.sem", "kernel.sem", "kernel/sem"),
            ("kernel/sem", "kernel.sem", "kernel/sem"),
            ("net.ipv4.conf.eno2/100.x", "net.ipv4.conf.eno2/100.x", "net/ipv4/conf/eno2.100/x"),
            ("net/ipv4/conf/eno2.100/x", "net.ipv4.conf.eno2/100.x", "net/ipv4/conf/eno2.100/x"),
        ] {
            assert_eq!(normalized(written), normal);
            assert_eq!(swapped(&normalized(written)), path);
        }
    }

    #[test]
    fn sysctl_names_cannot_traverse_paths() {
        for good in ["kernel.sem", "net/ipv4/ip_forward", "net.ipv4.conf.eth0/1.x-y", "a"] {
            assert!(is_name(good), "{good}");
        }
        let long = "a".repeat(254);
        for bad in ["", "/", "/etc/x", "..", "a..b", "../x", "net.", "A", "a b", "_a", "a\n", &long]
        {
            assert!(!is_name(bad), "{bad:?}");
        }
    }

    #[test]
    fn sysctl_namespaces_match_upstream() {
        for (name, expected) in [
            ("net/ipv4/ip_forward", Some(Namespace::Net)),
            ("net.", Some(Namespace::Net)),
            ("net", None),
            ("network.x", None),
            ("kernel.shmmax", Some(Namespace::Ipc)),
            ("kernel.shm", Some(Namespace::Ipc)),
            ("kernel.panic", None),
            ("fs.mqueue.msg_max", Some(Namespace::Ipc)),
            ("fs.file-max", None),
        ] {
            assert_eq!(namespace(name), expected, "{name}");
        }
    }
}
