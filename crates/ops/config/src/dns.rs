//! A node's DNS flags.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use knarr_dns::StubDomain;

/// A node's DNS flags.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "DNS")]
pub struct DnsFlags {
    /// IP addresses of the cluster DNS [default: the cluster IPs of kube-system/kube-dns].
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    pub cluster_dns: Vec<IpAddr>,
    /// Cluster domain [default: read from the cluster, or cluster.local].
    #[arg(long, value_name = "DOMAIN")]
    pub cluster_domain: Option<String>,
    /// Resolver configuration that lists the upstream DNS servers.
    #[arg(long, default_value = "/etc/resolv.conf", value_name = "FILE")]
    pub resolv_conf: PathBuf,
    /// Forward a domain to specific DNS servers. May be repeated.
    ///
    /// The domain `.` matches all others. A server is an address, or tls://ADDRESS#NAME for DNS
    /// over TLS.
    #[arg(long = "stub-domain", value_name = "DOMAIN=SERVER[,SERVER]")]
    pub stub_domains: Vec<StubDomain>,
    /// Addresses of `host.knarr.internal` [default in `up`: those of the first node].
    #[arg(long, hide = true, value_name = "IP", value_delimiter = ',', value_parser = host_address)]
    pub host_address: Vec<IpAddr>,
}

fn host_address(text: &str) -> Result<IpAddr, &'static str> {
    let address = text.parse().ok().filter(|address| knarr_dns::is_host_address(*address));
    address.ok_or("must be an IP address that Pods can reach, so not a loopback address")
}

/// The configuration of a node's DNS server, before the cluster's defaults are known.
pub struct DnsSettings {
    /// If empty, the cluster IPs of `kube-dns` apply.
    pub addresses: Vec<IpAddr>,
    /// Overrides the cluster's domain.
    pub domain: Option<String>,
    pub resolv_conf: PathBuf,
    pub stub_domains: Vec<StubDomain>,
    pub host_addresses: Vec<IpAddr>,
}

impl DnsFlags {
    pub fn settings(&self) -> DnsSettings {
        DnsSettings {
            addresses: self.cluster_dns.clone(),
            domain: self.cluster_domain.clone(),
            resolv_conf: self.resolv_conf.clone(),
            stub_domains: self.stub_domains.clone(),
            host_addresses: self.host_address.clone(),
        }
    }
}
