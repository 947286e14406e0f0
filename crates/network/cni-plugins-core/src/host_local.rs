//! The `host-local` IPAM plugin: allocates addresses from ranges that belong to this host.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::{Cidr, Family, address, number};
use serde::Deserialize;

use crate::IpNet;
use crate::call::{Call, Failure};
use crate::result::{Route, nullable};

/// The address ranges that this host may allocate from.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// The directory of allocation records; empty for upstream's default.
    pub data_dir: String,
    /// A file to read the container's resolver from.
    pub resolv_conf: String,
    /// Routes of the container.
    pub routes: Vec<Route>,
    /// A container gets an address of each.
    pub sets: Vec<Vec<Range>>,
    /// The requested IP addresses.
    pub requested: Vec<IpAddr>,
}

/// A candidate address with its network and gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The address.
    pub address: IpNet,
    /// The gateway.
    pub gateway: IpAddr,
}

/// The addresses from `first` to `last`, except the gateway's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    subnet: Cidr,
    first: IpAddr,
    last: IpAddr,
    gateway: IpAddr,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RangeConfig {
    subnet: Option<IpNet>,
    range_start: Option<IpAddr>,
    range_end: Option<IpAddr>,
    gateway: Option<IpAddr>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Ipam {
    #[serde(flatten)]
    range: RangeConfig,
    #[serde(deserialize_with = "nullable")]
    ranges: Vec<Vec<RangeConfig>>,
    #[serde(deserialize_with = "nullable")]
    routes: Vec<Route>,
    data_dir: String,
    resolv_conf: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RequestedIps {
    ips: Vec<String>,
    #[serde(rename = "ipRanges")]
    ranges: Vec<Vec<RangeConfig>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Args {
    cni: RequestedIps,
}

#[derive(Debug, Deserialize)]
struct Config {
    ipam: Option<Ipam>,
    #[serde(rename = "runtimeConfig", default)]
    runtime: RequestedIps,
    #[serde(default, deserialize_with = "nullable")]
    args: Args,
}

impl RangeConfig {
    fn read(&self) -> Result<Range, String> {
        let subnet = self.subnet.ok_or("IP <nil> not v4 nor v6")?;
        let cidr = subnet.network();
        let bits = Family::of(subnet.address).bits();
        if subnet.prefix > bits - 2 {
            return Err(format!("Network {subnet} too small to allocate from"));
        }
        if cidr.network() != subnet.address {
            return Err(format!(
                "Network has host bits set. For a subnet mask of length {} the network address \
                 is {}",
                subnet.prefix,
                cidr.network()
            ));
        }

        for (field, bound) in [("RangeStart", self.range_start), ("RangeEnd", self.range_end)] {
            if let Some(ip) = bound
                && !cidr.contains(ip)
            {
                return Err(format!("{field} {ip} not in network {subnet}"));
            }
        }

        // Exclude the IPv4 broadcast address.
        let end = number(cidr.last()) - u128::from(cidr.last().is_ipv4());
        let first = self.range_start.unwrap_or(subnet.first());
        let last = self.range_end.unwrap_or(address(cidr.family(), end));
        if number(last) < number(first) {
            return Err(format!("RangeEnd {last} not in network {subnet}"));
        }

        let gateway = self.gateway.unwrap_or_else(|| subnet.first());
        Ok(Range { subnet: cidr, first, last, gateway })
    }
}

impl Range {
    fn contains(&self, ip: IpAddr) -> bool {
        Family::of(ip) == self.subnet.family()
            && (number(self.first)..=number(self.last)).contains(&number(ip))
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.contains(other.first) || other.contains(self.first)
    }

    fn offer(&self, ip: IpAddr) -> Offer {
        let address = IpNet { address: ip, prefix: self.subnet.prefix() };
        Offer { address, gateway: self.gateway }
    }
}

fn parse_range_set(set_index: usize, set: &[RangeConfig]) -> Result<Vec<Range>, String> {
    let invalid = |reason: String| format!("invalid range set {set_index}: {reason}");
    let ranges =
        set.iter().map(RangeConfig::read).collect::<Result<Vec<_>, _>>().map_err(invalid)?;
    let first = ranges.first().ok_or_else(|| invalid("empty range set".into()))?;
    if ranges.iter().any(|range| range.subnet.family() != first.subnet.family()) {
        return Err(invalid("mixed address families".into()));
    }

    for (index, range) in ranges.iter().enumerate() {
        if let Some(other) = ranges[index + 1..].iter().find(|other| other.overlaps(range)) {
            let text = |range: &Range| format!("{}-{}", range.first, range.last);
            let reason = format!("subnets {} and {} overlap", text(range), text(other));
            return Err(invalid(reason));
        }
    }
    Ok(ranges)
}

impl Addresses {
    /// Reads the configuration of a call.
    ///
    /// # Errors
    /// It has no range, or an invalid one.
    pub fn read(call: &Call) -> Result<Self, Failure> {
        let config: Config = call.decode()?;
        let ipam = config.ipam.ok_or("IPAM config missing 'ipam' key")?;

        let argument = call.arguments(&["IP"])?.remove("IP").filter(|ip| !ip.is_empty());
        let mut requested = Vec::new();
        for text in argument.into_iter().chain(config.args.cni.ips).chain(config.runtime.ips) {
            let ip = knarr_api_core::ip::parse(text.split('/').next().unwrap_or_default());
            requested.push(ip.map_err(|_| format!("invalid IP address {text}"))?);
        }

        let top_level_range = ipam.range.subnet.is_some().then(|| Vec::from([ipam.range]));
        let configured =
            config.runtime.ranges.into_iter().chain(top_level_range).chain(ipam.ranges);
        let mut sets = Vec::new();
        for (index, ranges) in configured.enumerate() {
            sets.push(parse_range_set(index, &ranges)?);
        }
        if sets.is_empty() {
            return Err("no IP ranges specified".into());
        }

        check_sets_disjoint(&sets)?;

        let Ipam { data_dir, resolv_conf, routes, .. } = ipam;
        Ok(Self { data_dir, resolv_conf, routes, sets, requested })
    }

    /// Takes the first requested address that belongs to a range set.
    ///
    /// # Errors
    /// It is a gateway's.
    pub fn take_requested(&mut self, set: usize) -> Result<Option<Offer>, Failure> {
        let ranges = &self.sets[set];
        let range_of = |ip: &IpAddr| ranges.iter().find(|range| range.contains(*ip));
        let Some(at) = self.requested.iter().position(|ip| range_of(ip).is_some()) else {
            return Ok(None);
        };
        let ip = self.requested.remove(at);
        match range_of(&ip) {
            Some(range) if range.gateway == ip => {
                Err(format!("requested ip {ip} is subnet's gateway").into())
            }
            range => Ok(range.map(|range| range.offer(ip))),
        }
    }

    /// All addresses of a set, starting after the last allocated one.
    pub fn offers(&self, set: usize, last: Option<IpAddr>) -> impl Iterator<Item = Offer> {
        let ranges = &self.sets[set];
        let whole = |range: &Range| offers_between(*range, number(range.first), number(range.last));

        let mut spans = Vec::new();
        if let Some(last) = last
            && let Some(index) = ranges.iter().position(|range| range.contains(last))
        {
            // Go once around the set, ending with the last allocated address.
            let current = ranges[index];
            spans.push(offers_between(current, number(last) + 1, number(current.last)));
            spans.extend(ranges[index + 1..].iter().map(whole));
            spans.extend(ranges[..index].iter().map(whole));
            spans.push(offers_between(current, number(current.first), number(last)));
        } else {
            spans.extend(ranges.iter().map(whole));
        }
        spans.into_iter().flatten()
    }

    /// Formats a range set for error messages.
    pub fn describe(&self, set: usize) -> String {
        let texts = self.sets[set].iter().map(|range| format!("{}-{}", range.first, range.last));
        texts.collect::<Vec<_>>().join(",").to_string()
    }
}

fn check_sets_disjoint(sets: &[Vec<Range>]) -> Result<(), Failure> {
    for (index, set) in sets.iter().enumerate() {
        for (other_index, other) in sets.iter().enumerate().skip(index + 1) {
            if set.iter().any(|a| other.iter().any(|b| a.overlaps(b))) {
                return Err(format!("range set {index} overlaps with {other_index}").into());
            }
        }
    }
    Ok(())
}

/// The addresses from `first` through `last`, except for the gateway.
fn offers_between(range: Range, first: u128, last: u128) -> impl Iterator<Item = Offer> {
    let ips = (first..=last).map(move |n| address(range.subnet.family(), n));
    ips.filter(move |ip| *ip != range.gateway).map(move |ip| range.offer(ip))
}
