//! Preflight checks: tests each kernel feature that a node needs.
//!
//! `knarr check host` prints the findings; `up` and `agent` refuse to start after an error.

use std::fmt::Display;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::time::{Duration, SystemTime};

use knarr_api_core::ip::Cidr;
use knarr_net::{HostFirewall, Network, Scratch};
use knarr_paths::NodePaths;
use serde::Serialize;
use tracing::warn;

use crate::base::fatal::Fatal;
use crate::components::cluster_info::ClusterInfo;

/// `mount_setattr` came with this version.
const OLDEST_KERNEL: (u32, u32) = (5, 12);
/// 2026-01-01: no release is older, so a clock before it was never set.
const EARLIEST_TIME: Duration = Duration::from_secs(1_767_225_600);
/// How far state may be ahead of the clock.
const CLOCK_SKEW: Duration = Duration::from_secs(300);
/// Name prefixes of the interfaces on which CNI providers route the Pod range.
const CNI_LINKS: [&str; 9] =
    ["cali", "cilium", "cni", "flannel", "kube-", "lxc", "tunl", "veth", "vxlan"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    Ok,
    Warning,
    /// No Pod can start.
    Error,
}

#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    check: &'static str,
    pub(crate) severity: Severity,
    /// The cause and the remedy; empty if all is well.
    message: String,
}

impl Finding {
    fn of(check: &'static str, result: Result<(), impl Display>, remedy: &str) -> Self {
        match result {
            Ok(()) => Self { check, severity: Severity::Ok, message: String::new() },
            Err(why) => {
                Self { check, severity: Severity::Error, message: format!("{why}; {remedy}") }
            }
        }
    }

    fn warning(self) -> Self {
        match self.severity {
            Severity::Error => Self { severity: Severity::Warning, ..self },
            _ => self,
        }
    }

    pub(crate) fn line(&self) -> String {
        let severity = format!("{:?}", self.severity).to_lowercase();
        format!("{severity:<8} {:<11} {}", self.check, self.message).trim_end().to_owned()
    }
}

/// Refuses a user other than root.
pub(crate) fn require_root() -> Result<(), Fatal> {
    let why = "a node needs root for namespaces, mounts and control groups: run it with sudo \
               (`knarr server` runs a control plane without root)";
    if rustix::process::geteuid().is_root() { Ok(()) } else { Err(Fatal(why.to_owned())) }
}

/// Logs warnings and fails on errors. Ports are reported by the listeners, and the firewall by the
/// running node.
pub(crate) async fn preflight(
    paths: &NodePaths,
    is_embedded: bool,
    pods: &[Cidr],
) -> Result<(), Fatal> {
    let findings = node(paths, is_embedded, pods).await;
    findings.iter().for_each(log);
    let errors = findings.iter().filter(|finding| finding.severity == Severity::Error);
    let errors: Vec<_> = errors.map(|it| format!("{}: {}", it.check, it.message)).collect();
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Fatal(format!("this machine cannot run a node: {}", errors.join(". ")))),
    }
}

/// Logs the host's routes that overlap the cluster's ranges, which an agent learns when it joins.
pub(crate) async fn warn_of_overlaps(paths: &NodePaths, cluster: &ClusterInfo) {
    log(&overlaps(paths, &[&cluster.cluster_cidrs[..], &cluster.service_cidrs].concat()).await);
}

fn log(finding: &Finding) {
    if finding.severity == Severity::Warning {
        warn!(check = finding.check, "{}", finding.message);
    }
}

/// Whether a knarr node has run below a root. Image archives may be put there before.
pub(crate) fn has_run(paths: &NodePaths) -> bool {
    ["runtime", "node"].iter().any(|dir| paths.state.join(dir).exists())
}

/// A kubelet removes the directories of Pods that it does not know, with their `emptyDir` volumes.
/// On an external runtime knarr replaces the kubelet that made them, and does the same.
fn other_kubelet(paths: &NodePaths) -> Finding {
    let pods = paths.pods.join("pods");
    let result = match pods.read_dir().map_or(0, Iterator::count) {
        1.. if !has_run(paths) => Err(format!("{} has Pods of another kubelet", pods.display())),
        _ => Ok(()),
    };
    Finding::of(
        "kubelet",
        result,
        "uninstall that kubelet and remove the directory, or set --root-dir",
    )
}

pub(crate) async fn node(paths: &NodePaths, is_embedded: bool, pods: &[Cidr]) -> Vec<Finding> {
    // Before the overlay is tried there.
    let written = paths.state.metadata().and_then(|state| state.modified()).ok();
    let mut findings = vec![cgroups(paths)];
    if is_embedded {
        findings.push(other_kubelet(paths));
        findings
            .extend([kernel(&rustix::system::uname().release().to_string_lossy()), overlay(paths)]);
    }
    let remedy = "enable namespaces in the kernel; in a container, run it privileged";
    match Scratch::new() {
        Ok(scratch) => findings.extend([
            Finding::of("namespaces", Ok::<_, &str>(()), remedy),
            Finding::of("links", scratch.try_links().await, "run `modprobe -a veth bridge`"),
            Finding::of(
                "nftables",
                scratch.try_nftables(pods),
                "install the kernel's netfilter modules, or reboot if the kernel was upgraded",
            ),
        ]),
        Err(error) => findings.push(Finding::of("namespaces", Err(error), remedy)),
    }
    findings.push(clock(SystemTime::now(), written));
    findings
}

fn cgroups(paths: &NodePaths) -> Finding {
    let tried = knarr_sandbox::probe_cgroups(&format!("knarr-{}-check", paths.instance));
    if let Some(missing) = tried.as_ref().ok().filter(|missing| !missing.is_empty()) {
        let why = format!("missing cgroup controllers: {}", missing.join(", "));
        let remedy = "their limits do not work: enable them on the kernel's command line";
        return Finding::of("cgroups", Err(why), remedy).warning();
    }
    let remedy = "mount control groups with the cpu controller, or run the container privileged";
    Finding::of("cgroups", tried.map(drop), remedy)
}

/// A warning: distributions backport system calls to older kernels.
fn kernel(release: &str) -> Finding {
    let mut numbers =
        release.split(|c: char| !c.is_ascii_digit()).map(|it| it.parse().unwrap_or(0));
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    let (major, minor) = OLDEST_KERNEL;
    let is_recent = (version >= OLDEST_KERNEL).then_some(());
    let result = is_recent.ok_or(format!("Linux {release} is older than {major}.{minor}"));
    Finding::of("kernel", result, "upgrade it if containers fail to start").warning()
}

fn overlay(paths: &NodePaths) -> Finding {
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
    let remedy = format!("put {state} on ext4, XFS or Btrfs; in a container, use a volume for it");
    Finding::of("overlayfs", result, &remedy)
}

fn clock(now: SystemTime, state_written: Option<SystemTime>) -> Finding {
    let result = match state_written {
        _ if now < SystemTime::UNIX_EPOCH + EARLIEST_TIME => Err("the clock is before 2026"),
        Some(written) if written > now + CLOCK_SKEW => Err("the clock is behind the last start"),
        _ => Ok(()),
    };
    let remedy = "certificates may be refused: set it, for example with `timedatectl set-ntp true`";
    Finding::of("clock", result, remedy).warning()
}

pub(crate) fn firewall(paths: &NodePaths) -> Finding {
    let message = HostFirewall::new(&paths.instance).obstacles().join(". ");
    let severity = if message.is_empty() { Severity::Ok } else { Severity::Warning };
    Finding { check: "firewall", severity, message }
}

pub(crate) fn bridge_netfilter() -> Finding {
    let why = "the kernel module br_netfilter is not available";
    let result = knarr_net::has_bridge_netfilter().then_some(()).ok_or(why);
    let remedy =
        "load it on the host if Pods are to use a CNI plugin with a bridge, such as flannel";
    Finding::of("bridge", result, remedy).warning()
}

/// A private `/` usually means that all mounts are private: no systemd has made them shared.
pub(crate) fn mount_propagation() -> Finding {
    let result = match knarr_sandbox::is_on_shared_mount(std::path::Path::new("/")) {
        Ok(is_shared) => is_shared.then_some(()).ok_or("/ is not a shared mount".to_owned()),
        Err(error) => Err(format!("failed to read the mount table: {error}")),
    };
    let remedy = "containers with mountPropagation on a hostPath may be refused: run \
                  `mount --make-rshared /` at each boot";
    Finding::of("mounts", result, remedy).warning()
}

pub(crate) fn port(port: u16, flag: &str) -> Finding {
    let bound = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).map(drop);
    let result = bound.map_err(|error| format!("failed to listen on port {port}: {error}"));
    Finding::of("ports", result, &format!("stop the process that uses it, or set {flag}"))
}

pub(crate) async fn overlaps(paths: &NodePaths, ranges: &[Cidr]) -> Finding {
    let own = format!("kn{}", paths.instance);
    let is_foreign = |link: &str| !CNI_LINKS.iter().chain([&&*own]).any(|it| link.starts_with(it));
    let routes = async { Network::open()?.routed_ranges().await }.await;
    let result = routes.map_err(|error| error.to_string()).and_then(|routes| {
        let mut foreign = routes.iter().filter(|(_, link)| is_foreign(link));
        let found = foreign.find_map(|(route, link)| {
            let range = ranges.iter().find(|range| range.overlaps(route))?;
            Some(format!("{range} overlaps the route to {route} on {link}"))
        });
        found.map_or(Ok(()), Err)
    });
    let remedy = "hosts in the overlap are unreachable: create the cluster with another \
                  --cluster-cidr or --service-cluster-ip-range";
    Finding::of("ranges", result, remedy).warning()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_versions_compare_as_numbers() {
        for release in ["5.12.0", "5.14.0-427.el9.x86_64", "6.1.0-37-cloud-amd64", "10.0"] {
            assert_eq!(kernel(release).severity, Severity::Ok, "{release}");
        }
        for release in ["5.4.0-216-generic", "4.18.0", ""] {
            assert_eq!(kernel(release).severity, Severity::Warning, "{release}");
        }
    }

    #[test]
    fn unset_or_rewound_clock_is_a_warning() {
        let (now, hour) = (SystemTime::UNIX_EPOCH + EARLIEST_TIME, Duration::from_secs(3600));
        assert_eq!(clock(now, Some(now - hour)).severity, Severity::Ok);
        assert_eq!(clock(now, Some(now + hour)).severity, Severity::Warning);
        assert_eq!(clock(SystemTime::UNIX_EPOCH, None).severity, Severity::Warning);
    }
}
