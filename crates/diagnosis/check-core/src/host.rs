//! The findings of the preflight checks, and the rules that need no system call.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use core::fmt::Display;
use core::time::Duration;

use knarr_api_core::ip::Cidr;
use knarr_kube_proxy_core::ConntrackSizing;
use serde::Serialize;

/// The kernel version that added `mount_setattr`.
const OLDEST_KERNEL: (u32, u32) = (5, 12);
/// 2026-01-01: no release is older, so a clock before it was never set.
const EARLIEST_TIME: Duration = Duration::from_secs(1_767_225_600);
/// How far stored timestamps may be ahead of the clock.
const CLOCK_SKEW: Duration = Duration::from_secs(300);
/// Name prefixes of the interfaces on which CNI providers route the Pod range.
const CNI_LINKS: [&str; 9] =
    ["cali", "cilium", "cni", "flannel", "kube-", "lxc", "tunl", "veth", "vxlan"];

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The check passed.
    Ok,
    /// Pods can start, but a feature may not work.
    Warning,
    /// No Pod can start.
    Error,
}

/// The outcome of one check.
#[derive(Debug, Serialize)]
pub struct Finding {
    /// The check's name.
    pub check: &'static str,
    /// Its result.
    pub severity: Severity,
    /// The cause and the remedy; empty if all is well.
    pub message: String,
}

impl Finding {
    /// An error with its remedy, or a pass.
    pub fn of(check: &'static str, result: Result<(), impl Display>, remedy: &str) -> Self {
        match result {
            Ok(()) => Self { check, severity: Severity::Ok, message: String::new() },
            Err(why) => {
                Self { check, severity: Severity::Error, message: format!("{why}; {remedy}") }
            }
        }
    }

    /// Turns an error into a warning.
    pub fn warning(self) -> Self {
        match self.severity {
            Severity::Error => Self { severity: Severity::Warning, ..self },
            _ => self,
        }
    }

    /// Its line in the output of `knarr check host`.
    pub fn line(&self) -> String {
        let severity = format!("{:?}", self.severity).to_lowercase();
        format!("{severity:<8} {:<11} {}", self.check, self.message).trim_end().to_owned()
    }
}

/// A warning: distributions backport system calls to older kernels.
pub fn kernel(release: &str) -> Finding {
    let mut numbers =
        release.split(|c: char| !c.is_ascii_digit()).map(|it| it.parse().unwrap_or(0));
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    let (major, minor) = OLDEST_KERNEL;
    let is_recent = (version >= OLDEST_KERNEL).then_some(());
    let result = is_recent.ok_or(format!("Linux {release} is older than {major}.{minor}"));
    Finding::of("kernel", result, "upgrade it if containers fail to start").warning()
}

/// Warns of a clock that is unset or was set back. Times count from 1970.
pub fn clock(now: Duration, state_written: Option<Duration>) -> Finding {
    let result = match state_written {
        _ if now < EARLIEST_TIME => Err("the clock is before 2026"),
        Some(written) if written > now + CLOCK_SKEW => Err("the clock is behind the last start"),
        _ => Ok(()),
    };
    let remedy = "certificates may be refused: set it, for example with `timedatectl set-ntp true`";
    Finding::of("clock", result, remedy).warning()
}

/// Warns of a small conntrack table that a node could not raise. `fixed_limit` is the value of a
/// read-only `nf_conntrack_max`.
pub fn conntrack(fixed_limit: Option<u64>) -> Finding {
    let sizing = ConntrackSizing::DEFAULT;
    let result = match fixed_limit.filter(|entries| sizing.is_too_small(*entries)) {
        Some(entries) => Err(format!("the table has {entries} entries, and cannot be raised here")),
        None => Ok(()),
    };
    let remedy = format!(
        "a full table drops connections: set net.netfilter.nf_conntrack_max={} on the host",
        sizing.min
    );
    Finding::of("conntrack", result, &remedy).warning()
}

/// Fails with the first route, with its link, that overlaps `ranges`. The links of this instance
/// and of CNI providers are exempt.
pub fn route_overlaps(
    routes: &[(Cidr, String)],
    ranges: &[Cidr],
    instance: &str,
) -> Result<(), String> {
    let instance_prefix = format!("kn{instance}");
    let is_exempt = |link: &str| {
        // The DNS interface has this prefix with a CNI provider.
        link.trim_start_matches("dummy-").starts_with(&instance_prefix)
            || CNI_LINKS.iter().any(|it| link.starts_with(it))
    };

    for (route, link) in routes.iter().filter(|(_, link)| !is_exempt(link)) {
        if let Some(range) = ranges.iter().find(|range| range.overlaps(route)) {
            return Err(format!("{range} overlaps the route to {route} on {link}"));
        }
    }
    Ok(())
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
    fn fixed_conntrack_limit_below_the_minimum_of_kube_proxy_is_a_warning() {
        assert_eq!(conntrack(Some(131_071)).severity, Severity::Warning);
        // The kernel takes 0 for no limit.
        for limit in [Some(131_072), Some(0), None] {
            assert_eq!(conntrack(limit).severity, Severity::Ok, "{limit:?}");
        }
    }

    #[test]
    fn only_routes_on_foreign_links_overlap() {
        let range = |text: &str| text.parse::<Cidr>().unwrap();
        let check = |route, link: &str| {
            route_overlaps(&[(range(route), link.into())], &[range("10.42.0.0/16")], "ab")
        };
        assert!(check("10.0.0.0/8", "eth0").is_err() && check("10.42.1.0/24", "kncd0").is_err());
        for (route, link) in [
            ("10.9.0.0/16", "eth0"),
            ("10.42.1.0/24", "knab0"),
            ("10.42.1.0/24", "cni0"),
            ("10.42.0.10/32", "dummy-knabdns"),
        ] {
            assert_eq!(check(route, link), Ok(()));
        }
    }

    #[test]
    fn unset_or_rewound_clock_is_a_warning() {
        let now = EARLIEST_TIME;
        let hour = Duration::from_secs(3600);
        assert_eq!(clock(now, Some(now - hour)).severity, Severity::Ok);
        assert_eq!(clock(now, Some(now + hour)).severity, Severity::Warning);
        assert_eq!(clock(Duration::ZERO, None).severity, Severity::Warning);
    }
}
