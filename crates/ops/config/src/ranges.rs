//! Validates the Pod, Service and node addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use knarr_api_core::ip::{Cidr, Class, Family};
use knarr_process::address::default_sources;
use knarr_process::fatal::Fatal;
use knarr_process::{sd_notify, selection, version_skew};

use crate::server::ServerFlags;

/// The shortest prefix of an IPv6 Service range, as in KEP-1880.
const SMALLEST_V6_PREFIX: u8 = 64;

/// The validated ranges: one per IP family, the primary family first.
pub struct Ranges {
    pub services: Vec<Cidr>,
    pub pods: Vec<Cidr>,
}

impl Ranges {
    /// Rejects unusable or overlapping ranges, and an unusable advertise address.
    pub fn check(
        service_cidrs: &[Cidr],
        cluster_cidrs: &[Cidr],
        advertise: IpAddr,
    ) -> Result<Self, Fatal> {
        let services = services(service_cidrs)?;
        let pods = if cluster_cidrs.is_empty() { Vec::new() } else { pods(cluster_cidrs)? };
        check_disjoint(&services, &pods)?;

        for (flag, ranges) in [("service-cluster-ip-range", &services), ("cluster-cidr", &pods)] {
            if let Some(range) = ranges.iter().find(|range| range.contains(advertise)) {
                return Err(Fatal(format!(
                    "--{flag} {range} contains this machine's own address {advertise}: choose a \
                     range outside the host network"
                )));
            }
        }

        // Loopback is fine for a control plane that only this machine talks to.
        let class = Class::of(advertise);
        if class != Class::Loopback
            && let Some(reason) = class.unusable()
        {
            return Err(Fatal(format!("--advertise-address {advertise} cannot be used: {reason}")));
        }
        Ok(Self { services, pods })
    }

    /// Upstream refuses this, but earlier releases have started with it.
    pub fn warn_of_other_family(&self, bound: IpAddr, advertise: IpAddr) {
        let Some(primary) = self.services.first() else { return };
        if primary.family() != Family::of(advertise) && !bound.is_loopback() {
            let family = primary.family().word();
            let warning = format!(
                "Pods cannot reach the API server: the first Service range is {family}, but the \
                 server's address is {advertise}. Give the machine an {family} address and a \
                 default route, and start it with --bind-address ::"
            );
            tracing::warn!("{warning}");
            sd_notify::warning(&warning);
        }
    }
}

impl ServerFlags {
    /// The ranges of Pods and of Services, unchecked.
    pub fn ranges(&self) -> Vec<Cidr> {
        [&self.cluster_cidr[..], &self.service_cluster_ip_range].concat()
    }

    /// Listens on both IP families if a Service range is IPv6. A cluster that has run on IPv4 alone
    /// is not exposed any further. `node_ips` are those of the server's own node, if they are set.
    pub fn choose_bind_address(&mut self, node_ips: &[IpAddr]) -> Result<(), Fatal> {
        let needs_ipv6 = self.service_cluster_ip_range.iter().any(|it| it.family() == Family::V6)
            && self.bind_address == Ipv4Addr::UNSPECIFIED
            && !selection::is_rootless();

        if !needs_ipv6 {
            return Ok(());
        }

        let is_new = !version_skew::file(&self.data_dir).try_exists()?;
        if !is_new && !ipv6_marker(&self.data_dir).try_exists()? {
            return Ok(());
        }

        self.is_bind_address_derived = true;
        let host_addresses = self.gateway_host_addresses(node_ips);
        self.tls_san.extend(host_addresses.iter().map(ToString::to_string));

        // The bind address also selects the family of the advertised and the peer addresses.
        let primary = self.service_cluster_ip_range.first().map(Cidr::family);
        if primary == Some(Family::V6) && self.advertise_address.is_none_or(|it| it.is_ipv6()) {
            self.bind_address = Ipv6Addr::UNSPECIFIED.into();
        }
        Ok(())
    }

    /// The machine's addresses for the gateway: `node_ips`, or else the default routes' sources.
    /// IPv4 stays first, where earlier releases have published it. Empty for an IPv4 cluster, whose
    /// gateway detects its own.
    pub fn gateway_host_addresses(&self, node_ips: &[IpAddr]) -> Vec<IpAddr> {
        let has_ipv6 = self.cluster_cidr.iter().any(|range| range.family() == Family::V6);
        if node_ips.is_empty() && has_ipv6 {
            return default_sources([Family::V4, Family::V6]);
        }
        node_ips.to_vec()
    }
}

/// The empty file that marks a cluster which has listened on IPv6 since its first start. It lies
/// with the keys, because every backup has those, and earlier releases refuse any other new entry.
pub fn ipv6_marker(data: &Path) -> PathBuf {
    knarr_os::paths::pki(data).join("listen-ipv6")
}

/// Rejects a Service range that overlaps a Pod range.
pub(crate) fn check_disjoint(services: &[Cidr], pods: &[Cidr]) -> Result<(), Fatal> {
    let mut pairs = services.iter().flat_map(|service| pods.iter().map(move |pod| (service, pod)));
    match pairs.find(|(service, pod)| service.overlaps(pod)) {
        None => Ok(()),
        Some((service, pod)) => Err(Fatal(format!(
            "--service-cluster-ip-range {service} and --cluster-cidr {pod} overlap: choose \
             disjoint ranges"
        ))),
    }
}

/// Requires one usable range, or one of each IP family.
fn usable(flag: &str, ranges: &[Cidr]) -> Result<Vec<Cidr>, Fatal> {
    if let Some(why) = ranges.iter().find_map(Cidr::unusable) {
        return Err(Fatal(format!("--{flag}: {why}")));
    }
    match ranges {
        [_] => {}
        [a, b] if a.family() != b.family() => {}
        _ => return Err(Fatal(format!("--{flag} takes one range, or one of each IP family"))),
    }
    Ok(ranges.to_vec())
}

fn services(ranges: &[Cidr]) -> Result<Vec<Cidr>, Fatal> {
    let flag = "service-cluster-ip-range";
    for range in ranges {
        let largest = if range.family() == Family::V6 { SMALLEST_V6_PREFIX } else { 8 };
        if range.prefix() < largest || range.nth(11).is_none() {
            return Err(Fatal(format!(
                "--{flag} {range}: must have between 16 and 2^{} addresses",
                range.family().bits() - largest
            )));
        }
    }
    usable(flag, ranges)
}

/// Rejects a `--node-ip` that cannot be reached, by the same rules as upstream's kubelet.
pub fn node_ips(given: &[IpAddr]) -> Result<(), Fatal> {
    reachable("node-ip", given)
}

/// Validates `--node-external-ip`.
pub fn external_ips(given: &[IpAddr]) -> Result<(), Fatal> {
    if given.len() > 2 || matches!(given, [one, other] if one.is_ipv4() == other.is_ipv4()) {
        return Err(Fatal("--node-external-ip takes one address per IP family".to_owned()));
    }
    reachable("node-external-ip", given)
}

fn reachable(flag: &str, given: &[IpAddr]) -> Result<(), Fatal> {
    let why = |address: &IpAddr| Some((*address, Class::of(*address).unusable()?));
    match given.iter().find_map(why) {
        Some((address, why)) => Err(Fatal(format!("--{flag} {address} cannot be used: {why}"))),
        None => Ok(()),
    }
}

/// Validates `--cluster-cidr`.
pub fn pods(ranges: &[Cidr]) -> Result<Vec<Cidr>, Fatal> {
    usable("cluster-cidr", ranges)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(line: &str) -> Result<(), String> {
        let words = ["knarr", "server"].into_iter().chain(line.split_whitespace());
        let flags: crate::server::ServerFlags =
            crate::test_support::parse(words).map_err(|error| error.to_string())?;
        let advertise = "192.168.7.1".parse().expect("an address");
        Ranges::check(&flags.service_cluster_ip_range, &flags.cluster_cidr, advertise)
            .map(drop)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn unroutable_node_ips_are_rejected() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("an address");
        assert!(node_ips(&[]).is_ok());
        assert!(node_ips(&["192.168.7.1", "2001:db8::1", "100.64.0.1"].map(ip)).is_ok());
        let wrong = ["127.0.0.1", "::1", "0.0.0.0", "224.0.0.9", "169.254.1.1", "fe80::1"];
        for text in wrong.into_iter().chain(["255.255.255.255", "240.0.0.1"]) {
            let refused = node_ips(&[ip(text)]).expect_err(text).to_string();
            assert!(refused.contains(text), "{refused}");
        }
    }

    #[test]
    fn invalid_cluster_and_service_cidrs_are_rejected_with_a_reason() {
        assert_eq!(check(""), Ok(()));
        assert_eq!(
            check("--cluster-cidr 10.42.0.0/16,fd42::/48 --service-cidr fd43::/108"),
            Ok(())
        );

        for (line, expected) in [
            ("--service-cidr 240.0.0.0/16", "class E"),
            ("--service-cidr 127.8.0.0/16", "loopback"),
            ("--cluster-cidr 224.1.0.0/16", "class D"),
            ("--cluster-cidr 169.254.0.0/16", "link-local"),
            ("--cluster-cidr 0.0.0.0/8", "unspecified addresses"),
            ("--cluster-cidr 10.43.128.0/17", "overlap"),
            ("--cluster-cidr 192.168.0.0/16", "this machine's own address"),
            ("--cluster-cidr 10.1.0.0/16,10.2.0.0/16", "one of each IP family"),
            ("--service-cidr fd43::/40", "between 16 and 2^64"),
            ("--service-cidr 10.43.0.0/30", "between 16 and"),
            ("--service-cidr 10.43.0.0/33", "must be a valid CIDR"),
            ("--service-node-port-range 5-1", "not above the last"),
        ] {
            let refused = check(line).expect_err(line);
            assert!(refused.contains(expected), "{line}: {refused}");
        }
    }
}
