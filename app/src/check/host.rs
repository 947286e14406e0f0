//! `knarr check host`: whether this machine can run a node, found out by trying.
//!
//! `up` and `agent` run the same checks, and refuse to start after an error.

use std::fmt::Display;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::time::{Duration, SystemTime};

use clap::Args;
use knarr_api_core::ip::Cidr;
use knarr_net::{HostFirewall, Network, Scratch};
use serde::Serialize;
use serde_json::json;
use tracing::warn;

use crate::about::Format;
use crate::cluster::Facts;
use crate::flags::{InstanceFlags, NodeFlags};
use crate::lifecycle;
use crate::paths::NodePaths;
use crate::process::Fatal;

/// `mount_setattr` came with this version.
const OLDEST_KERNEL: (u32, u32) = (5, 12);
/// 2026-01-01: no release is older, so a clock before it was never set.
const EARLIEST_TIME: Duration = Duration::from_secs(1_767_225_600);
/// How far state may be ahead of the clock.
const CLOCK_SKEW: Duration = Duration::from_secs(300);
/// The names of links on which CNI providers route the Pod range begin so.
const CNI_LINKS: [&str; 9] =
    ["cali", "cilium", "cni", "flannel", "kube-", "lxc", "tunl", "veth", "vxlan"];

/// The settings of `knarr up` that the checks depend on.
#[derive(Clone, Debug, Args)]
pub(crate) struct HostFlags {
    #[command(flatten)]
    place: InstanceFlags,
    /// The Pod ranges.
    #[arg(long, default_value = "10.42.0.0/16", value_name = "CIDR", value_delimiter = ',')]
    cluster_cidr: Vec<Cidr>,
    /// The Service ranges.
    #[arg(long, default_value = "10.43.0.0/16", value_name = "CIDR", value_delimiter = ',')]
    #[arg(alias = "service-cidr")]
    service_cluster_ip_range: Vec<Cidr>,
    /// The API server's port.
    #[arg(long, default_value_t = 6443, value_name = "PORT")]
    secure_port: u16,
    /// The kubelet's port.
    #[arg(long, default_value_t = 10250, value_name = "PORT")]
    node_port: u16,
    /// The socket of an external container runtime, which needs no overlayfs from knarr.
    #[arg(long, value_name = "ENDPOINT")]
    container_runtime_endpoint: Option<String>,
    /// The output format.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    Ok,
    Warning,
    /// No Pod can start.
    Error,
}

#[derive(Debug, Serialize)]
struct Finding {
    check: &'static str,
    severity: Severity,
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

    fn line(&self) -> String {
        let severity = format!("{:?}", self.severity).to_lowercase();
        format!("{severity:<8} {:<11} {}", self.check, self.message).trim_end().to_owned()
    }
}

/// Prints all findings, and fails if one is an error.
pub(crate) async fn run(flags: HostFlags) -> Result<(), Fatal> {
    require_root()?;
    let paths = NodePaths::new(&flags.place.root_dir);
    let is_embedded = flags.container_runtime_endpoint.is_none();
    let mut findings = node(&paths, is_embedded, &flags.cluster_cidr).await;
    if lifecycle::running(&paths.pid_dir()).or(lifecycle::running(&flags.place.data_dir)).is_none()
    {
        findings.push(port(flags.secure_port, "--secure-port"));
        findings.push(port(flags.node_port, "--node-port"));
    }
    findings.push(
        overlaps(&paths, &[flags.cluster_cidr, flags.service_cluster_ip_range].concat()).await,
    );
    findings.push(firewall(&paths));
    let lines: Vec<String> = findings.iter().map(Finding::line).collect();
    flags.output.print(&json!({"findings": findings}), &lines.join("\n"))?;
    match findings.iter().any(|finding| finding.severity == Severity::Error) {
        true => Err(Fatal("this machine cannot run a node".to_owned())),
        false => Ok(()),
    }
}

/// Refuses a user other than root.
pub(crate) fn require_root() -> Result<(), Fatal> {
    let why = "a node needs root for namespaces, mounts and control groups: run it with sudo \
               (`knarr server` runs a control plane without)";
    if rustix::process::geteuid().is_root() { Ok(()) } else { Err(Fatal(why.to_owned())) }
}

/// Logs the warnings and fails with the errors. The listeners report ports themselves, and
/// the running node the firewall.
pub(crate) async fn preflight(flags: &NodeFlags, pods: &[Cidr]) -> Result<(), Fatal> {
    let is_embedded = flags.container_runtime_endpoint.is_none();
    let findings = node(&NodePaths::new(&flags.root_dir), is_embedded, pods).await;
    findings.iter().for_each(log);
    let errors = findings.iter().filter(|finding| finding.severity == Severity::Error);
    let errors: Vec<_> = errors.map(|it| format!("{}: {}", it.check, it.message)).collect();
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Fatal(format!("this machine cannot run a node: {}", errors.join(". ")))),
    }
}

/// Logs the host's routes that overlap the cluster's ranges, which an agent learns when it joins.
pub(crate) async fn warn_of_overlaps(paths: &NodePaths, facts: &Facts) {
    log(&overlaps(paths, &[&facts.cluster_cidrs[..], &facts.service_cidrs].concat()).await);
}

fn log(finding: &Finding) {
    if finding.severity == Severity::Warning {
        warn!(check = finding.check, "{}", finding.message);
    }
}

/// A kubelet removes the directories of Pods that it does not know, with their `emptyDir` volumes.
/// On an external runtime knarr replaces the kubelet that made them, and does the same.
fn other_kubelet(paths: &NodePaths) -> Finding {
    let pods = paths.pods.join("pods");
    let is_first_start = ["runtime", "node"].iter().all(|dir| !paths.state.join(dir).exists());
    let result = match pods.read_dir().map_or(0, Iterator::count) {
        1.. if is_first_start => Err(format!("{} has Pods of another kubelet", pods.display())),
        _ => Ok(()),
    };
    Finding::of("kubelet", result, "uninstall that and remove the directory, or set --root-dir")
}

async fn node(paths: &NodePaths, is_embedded: bool, pods: &[Cidr]) -> Vec<Finding> {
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
    let result = result.map_err(|error| format!("no overlay mount in {}: {error}", dir.display()));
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

fn firewall(paths: &NodePaths) -> Finding {
    let message = HostFirewall::new(&paths.instance).obstacles().join(". ");
    let severity = if message.is_empty() { Severity::Ok } else { Severity::Warning };
    Finding { check: "firewall", severity, message }
}

fn port(port: u16, flag: &str) -> Finding {
    let bound = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).map(drop);
    let result = bound.map_err(|error| format!("cannot listen on port {port}: {error}"));
    Finding::of("ports", result, &format!("stop the process that has it, or set {flag}"))
}

async fn overlaps(paths: &NodePaths, ranges: &[Cidr]) -> Finding {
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
    let remedy = "hosts in both are unreachable: create the cluster with another --cluster-cidr \
                  or --service-cluster-ip-range";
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
    fn a_clock_that_was_never_set_or_went_back_is_reported() {
        let (now, hour) = (SystemTime::UNIX_EPOCH + EARLIEST_TIME, Duration::from_secs(3600));
        assert_eq!(clock(now, Some(now - hour)).severity, Severity::Ok);
        assert_eq!(clock(now, Some(now + hour)).severity, Severity::Warning);
        assert_eq!(clock(SystemTime::UNIX_EPOCH, None).severity, Severity::Warning);
    }
}
