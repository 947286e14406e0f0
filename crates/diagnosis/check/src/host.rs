//! Preflight checks: tests each kernel feature that a node needs.
//!
//! `knarr check host` prints the findings; `up` and `agent` refuse to start after an error.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::time::{Duration, SystemTime};

use knarr_api_core::ip::Cidr;
pub use knarr_check_core::host::{Finding, Severity};
use knarr_check_core::host::{clock, conntrack, kernel, route_overlaps};
use knarr_mount::UserNamespace;
use knarr_net::{HostFirewall, Network, Scratch};
use knarr_os::paths::NodePaths;
use knarr_rootless_core::limitations::Limitations;
pub use knarr_sandbox::Evacuation;

use crate::ports::{holder, in_use};

/// Whether a knarr node has run below a root. Image archives may be put there before.
pub fn has_run(paths: &NodePaths) -> bool {
    ["runtime", "node"].iter().any(|dir| paths.state.join(dir).exists())
}

/// Checks for another kubelet's Pod directories. Like any kubelet, knarr would remove them with
/// their `emptyDir` volumes. On an external runtime that is intended, because knarr replaces that
/// kubelet.
fn other_kubelet(paths: &NodePaths) -> Finding {
    let pods = paths.pods.join("pods");
    let result = match pods.read_dir().map_or(0, Iterator::count) {
        1.. if !has_run(paths) => Err(format!("{} has Pods of another kubelet", pods.display())),
        _ => Ok(()),
    };
    Finding::of(
        "kubelet",
        result,
        "uninstall that kubelet and remove the directory, or set --name or --root-dir",
    )
}

/// The checks that precede the start of a node with the Pod ranges `pods`. `is_embedded` adds those
/// of the embedded runtime.
pub async fn node(
    paths: &NodePaths,
    is_embedded: bool,
    pods: &[Cidr],
    evacuation: Evacuation,
) -> Vec<Finding> {
    // Read first: the overlayfs check modifies this directory.
    let written = paths.state.metadata().and_then(|state| state.modified()).ok();
    let paths = paths.clone();
    let others =
        tokio::task::spawn_blocking(move || cgroups_and_runtime(&paths, is_embedded, evacuation));
    let network = check_network(pods).await;
    let mut findings = others.await.expect("the checks do not panic");
    findings.extend(network);
    findings.push(clock(since_epoch(SystemTime::now()), written.map(since_epoch)));
    findings
}

fn cgroups_and_runtime(
    paths: &NodePaths,
    is_embedded: bool,
    evacuation: Evacuation,
) -> Vec<Finding> {
    let mut findings = vec![cgroups(paths, evacuation)];
    if UserNamespace::current().is_some() {
        findings.push(warning("user IDs", limitations().users()));
    }
    if is_embedded {
        findings.push(other_kubelet(paths));
        findings.extend([
            kernel(&rustix::system::uname().release().to_string_lossy()),
            check_overlay(paths),
        ]);
    }
    findings
}

async fn check_network(pods: &[Cidr]) -> Vec<Finding> {
    let remedy = "enable namespaces in the kernel; in a container, run it privileged";
    match Scratch::new() {
        Ok(scratch) => vec![
            Finding::of("namespaces", Ok::<_, &str>(()), remedy),
            Finding::of("links", scratch.try_links().await, "run `modprobe -a veth bridge`"),
            Finding::of(
                "nftables",
                scratch.try_nftables(pods),
                "install the kernel's netfilter modules, or reboot if the kernel was upgraded",
            ),
        ],
        Err(error) => vec![Finding::of("namespaces", Err(error), remedy)],
    }
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// What a node in this process's user namespace cannot do.
pub fn limitations() -> Limitations {
    let Some(namespace) = UserNamespace::current() else { return Limitations::default() };
    let missing = knarr_sandbox::Hierarchies::detect().and_then(|it| it.missing_controllers());
    let missing_controllers = missing.unwrap_or_default();
    Limitations { missing_controllers, has_one_user: namespace.has_one_user() }
}

fn warning(check: &'static str, message: Option<String>) -> Finding {
    let severity = if message.is_some() { Severity::Warning } else { Severity::Ok };
    Finding { check, severity, message: message.unwrap_or_default() }
}

fn cgroups(paths: &NodePaths, evacuation: Evacuation) -> Finding {
    let tried =
        knarr_sandbox::probe_cgroups(&format!("knarr-{}-check", paths.instance), evacuation);
    if tried.is_ok() && UserNamespace::current().is_some() {
        return warning("cgroups", limitations().limits(|_| true));
    }
    if let Some(missing) = tried.as_ref().ok().filter(|missing| !missing.is_empty()) {
        let why = format!("missing cgroup controllers: {}", missing.join(", "));
        let remedy = "their limits do not work: enable them on the kernel's command line, such as \
                      cgroup_enable=memory in /boot/firmware/cmdline.txt on a Raspberry Pi";
        return Finding::of("cgroups", Err(why), remedy).warning();
    }
    let remedy = "mount control groups with the cpu controller, or run the container privileged";
    Finding::of("cgroups", tried.map(drop), remedy)
}

fn check_overlay(paths: &NodePaths) -> Finding {
    let dir = &paths.state;
    let result = knarr_sandbox::probe_overlay(dir);

    // A node with a full disk reports DiskPressure and frees space.
    let is_full = result.as_ref().is_err_and(|error| {
        matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    });
    let result =
        result.map_err(|error| format!("failed to mount overlayfs in {}: {error}", dir.display()));
    if is_full {
        return Finding::of("overlayfs", result, "free some disk space").warning();
    }

    let state = paths.state.display();
    let remedy = match std::env::var_os(knarr_net::HOST_SOCKETS_VARIABLE) {
        Some(_) => "set XDG_DATA_HOME to a directory on ext4, XFS or Btrfs".to_owned(),
        None => format!("put {state} on ext4, XFS or Btrfs; in a container, use a volume for it"),
    };
    Finding::of("overlayfs", result, &remedy)
}

/// Warns of firewall rules that would block the node's traffic.
pub fn firewall(paths: &NodePaths) -> Finding {
    let message = HostFirewall::new(&paths.instance).obstacles().join(". ");
    warning("firewall", Some(message).filter(|message| !message.is_empty()))
}

/// Warns if bridged traffic cannot pass through netfilter.
pub fn bridge_netfilter() -> Finding {
    let why = "the kernel module br_netfilter is not available";
    let result = knarr_net::has_bridge_netfilter().then_some(()).ok_or(why);
    let remedy =
        "load it on the host if Pods are to use a CNI plugin with a bridge, such as flannel";
    Finding::of("bridge", result, remedy).warning()
}

/// Warns of a small conntrack table, unless a node could raise it.
pub fn conntrack_table() -> Finding {
    let file = "/proc/sys/net/netfilter/nf_conntrack_max";
    let is_fixed = std::fs::File::options().write(true).open(file).is_err();
    // The file is missing until the module is loaded.
    let limit = std::fs::read_to_string(file).ok().and_then(|text| text.trim().parse().ok());
    conntrack(limit.filter(|_| is_fixed))
}

/// Checks mount propagation. A private `/` usually means that no systemd has made the mounts
/// shared.
pub fn mount_propagation() -> Finding {
    let result = match knarr_sandbox::is_on_shared_mount(std::path::Path::new("/")) {
        Ok(is_shared) => is_shared.then_some(()).ok_or("/ is not a shared mount".to_owned()),
        Err(error) => Err(format!("failed to read the mount table: {error}")),
    };
    let remedy = "containers with mountPropagation on a hostPath may be refused: run \
                  `mount --make-rshared /` at each boot";
    Finding::of("mounts", result, remedy).warning()
}

/// Whether the TCP port that `flag` sets is free.
pub fn port(port: u16, flag: &str) -> Finding {
    let bound = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).map(drop);
    let result = bound.map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => {
            format!("failed to listen on port {port}: {}", in_use("it", holder(port).as_ref()))
        }
        _ => format!("failed to listen on port {port}: {error}"),
    });
    Finding::of("ports", result, &format!("stop the process that uses it, or set {flag}"))
}

/// Warns of a route of the host that overlaps the cluster's ranges.
pub async fn overlaps(paths: &NodePaths, ranges: &[Cidr]) -> Finding {
    let routes = async { Network::open()?.routed_ranges().await }.await;
    let routes = routes.map_err(|error| error.to_string());
    let result = routes.and_then(|routes| route_overlaps(&routes, ranges, &paths.instance));
    let remedy = "hosts in the overlap are unreachable: create the cluster with another \
                  --cluster-cidr or --service-cluster-ip-range";
    Finding::of("ranges", result, remedy).warning()
}

#[cfg(test)]
mod tests {
    use std::fs::create_dir_all;

    use super::*;

    #[test]
    fn pod_directories_are_an_error_unless_knarr_has_run_here() {
        let root = tempfile::tempdir().unwrap();
        let paths = NodePaths::new(root.path());
        assert_eq!(other_kubelet(&paths).severity, Severity::Ok);
        create_dir_all(paths.pods.join("pods/uid")).unwrap();
        assert_eq!(other_kubelet(&paths).severity, Severity::Error);
        create_dir_all(paths.state.join("runtime")).unwrap();
        assert_eq!(other_kubelet(&paths).severity, Severity::Ok);
    }
}
