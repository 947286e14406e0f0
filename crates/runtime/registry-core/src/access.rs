//! Access control without passwords: the kernel tells who is behind a loopback connection.
//!
//! Every local client may read. Web pages are kept out by the `Host` and `Origin` headers.

use alloc::format;

use crate::{Code, Error};

/// Refuses requests from web pages. The `Host` check defeats DNS rebinding.
pub fn check_site(host: &str, origin: Option<&str>) -> Result<(), Error> {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };

    // Names below `localhost` cannot be registered (RFC 6761).
    let top_label = name.rsplit('.').next().unwrap_or(name);
    if !top_label.eq_ignore_ascii_case("localhost") && !["127.0.0.1", "[::1]"].contains(&name) {
        return Err(
            Code::Denied.with("the registry answers only to localhost, 127.0.0.1 and [::1]")
        );
    }

    match origin.is_none_or(|origin| origin.strip_prefix("http://") == Some(host)) {
        true => Ok(()),
        false => Err(Code::Denied.with("the registry refuses requests from other origins")),
    }
}

/// The users who may write: root, and the cluster's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Writers {
    /// The owner's user ID on the host.
    pub owner: u32,
    /// Whether Pods have no access to the host's network namespace. Other users' processes cannot
    /// be inspected then, and need not be.
    pub is_rootless: bool,
}

/// A process that has the client's socket open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// A process in a Pod, or one whose cgroups are unreadable.
    Pod,
    /// knarr, which connects for others: for nodes, Pods and the clients of its gateway.
    Knarr,
    /// Any other.
    Host,
}

/// The connections per listener, and the shares of all users who may only read and of each.
pub const MAX_CONNECTIONS: usize = 256;
const MAX_OF_READERS: usize = 192;
const MAX_OF_READER: usize = 64;

impl Writers {
    /// Whether to accept a connection, given the users of the open ones. Root and the owner, and so
    /// the nodes' pulls, always find room.
    pub fn admits(
        &self,
        uid: Option<u32>,
        open: impl Iterator<Item = Option<u32>> + Clone,
    ) -> bool {
        let is_reader = |uid: &Option<u32>| uid.is_none_or(|uid| uid != 0 && uid != self.owner);

        !is_reader(&uid)
            || open.clone().filter(is_reader).count() < MAX_OF_READERS
                && open.filter(|other| *other == uid).count() < MAX_OF_READER
    }

    /// Authorizes a write by the owner of the client's socket, if it is known, and its holders.
    pub fn check(&self, uid: Option<u32>, holders: &[Holder]) -> Result<(), Error> {
        let why = match uid {
            _ if holders.contains(&Holder::Pod) => "Pods have read-only access".into(),
            _ if holders.contains(&Holder::Knarr) => "relayed connections are read-only".into(),
            Some(uid) if uid != 0 && uid != self.owner => format!("the client is user {uid}"),
            Some(_) if self.is_rootless || !holders.is_empty() => return Ok(()),
            _ => "the client's process was not found".into(),
        };
        Err(Code::Denied.with(format!(
            "only root and the cluster's owner (user {}) may write to the registry: {why}",
            self.owner
        )))
    }
}

/// Whether a process is in a Pod, given its `/proc/PID/cgroup` and the registry's own. A Pod that
/// contains both, such as a CI job, does not count.
pub fn is_in_pod(cgroups: &str, registry_cgroups: &str) -> bool {
    cgroups.lines().filter(|line| line.contains("kubepods")).any(|line| {
        let hierarchy = line.split('/').next();
        let mut registry_lines = registry_cgroups.lines();
        let registry =
            registry_lines.find(|it| it.split('/').next() == hierarchy).unwrap_or_default();
        let shared = line.split('/').zip(registry.split('/')).take_while(|(a, b)| a == b).count();
        line.split('/')
            .skip(shared)
            .any(|name| name.contains("kubepods") || name.starts_with("pod"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_hosts_and_origins_are_refused() {
        for (host, origin, is_allowed) in [
            ("localhost:5001", None, true),
            ("[::1]:5001", Some("http://[::1]:5001"), true),
            ("[::1]", None, true),
            ("k3d-reg.localhost:5001", None, true),
            ("notlocalhost:5001", None, false),
            ("", None, false),
            ("localhost.example.com:5001", None, false),
            ("localhost:5001@example.com", None, false),
            ("localhost:5001", Some("http://localhost:3000"), false),
            ("localhost:5001", Some("null"), false),
        ] {
            assert_eq!(check_site(host, origin).is_ok(), is_allowed, "{host} {origin:?}");
        }
    }

    #[test]
    fn only_host_processes_of_root_and_the_owner_may_write() {
        use Holder::{Host, Knarr, Pod};
        for (uid, holders, with_root, rootless) in [
            (Some(0), &[Host][..], true, true),
            (Some(1000), &[Host, Host], true, true),
            (Some(1000), &[], false, true),
            (Some(1001), &[Host], false, false),
            (None, &[Host], false, false),
            (None, &[], false, false),
            (Some(0), &[Host, Pod], false, false),
            (Some(1000), &[Knarr], false, false),
        ] {
            let may =
                |is_rootless| Writers { owner: 1000, is_rootless }.check(uid, holders).is_ok();
            assert_eq!((may(false), may(true)), (with_root, rootless), "{uid:?} {holders:?}");
        }
    }

    #[test]
    fn pod_is_recognized_in_any_hierarchy_and_with_either_cgroup_driver() {
        let service = "0::/system.slice/knarr.service";
        let job = "0::/kubepods/pod1/abc";

        for (cgroups, registry, expected) in [
            ("0::/knarr-abcd/kubepods/besteffort/pod2/def", service, true),
            ("4:memory:/knarr-abcd/kubepods/pod2/def\n0::/", "4:memory:/\n0::/", true),
            ("0::/kubepods.slice/kubepods-pod2.slice/cri-containerd-def.scope", service, true),
            ("0::/system.slice/docker-def.scope", service, false),
            ("0::/user.slice/podman-1.scope", service, false),
            (job, job, false),
            ("0::/kubepods/pod2/def", job, true),
            ("0::/kubepods/pod1/abc/knarr-abcd/kubepods/pod2/def", job, true),
        ] {
            assert_eq!(is_in_pod(cgroups, registry), expected, "{cgroups}");
        }
    }

    #[test]
    fn readers_cannot_take_all_connections() {
        let writers = Writers { owner: 1000, is_rootless: false };
        let mut open = alloc::vec::Vec::new();
        let mut connect_all = |uid: u32| {
            let before = open.len();
            while open.len() < MAX_CONNECTIONS && writers.admits(Some(uid), open.iter().copied()) {
                open.push(Some(uid));
            }
            open.len() - before
        };

        assert_eq!([1, 2, 3, 4, 1000].map(&mut connect_all), [64, 64, 64, 0, 64]);
    }
}
