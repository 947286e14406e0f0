//! IPPool: addresses for Services of type LoadBalancer, as read by the controller that assigns them
//! and by the speakers that announce them.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::net::IpAddr;
use core::str::FromStr;

use knarr_json_core::Value;
use serde::Deserialize;

use knarr_api_core::ip::{self, Cidr, Class, Family};
use knarr_api_core::{LabelSelector, Resource};

/// The IPPool resource.
pub const IP_POOLS: Resource = Resource::new("network.knarr.io/v1", "ippools");
/// The ranges that cannot be assigned; [`Class::unusable`] gives the reason.
const UNUSABLE: [&str; 8] = [
    "0.0.0.0/8",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "224.0.0.0/3",
    "::/128",
    "::1/128",
    "fe80::/10",
    "ff00::/8",
];

/// An inclusive range of addresses of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressRange {
    first: IpAddr,
    last: IpAddr,
}

impl FromStr for AddressRange {
    type Err = String;

    /// Reads `192.0.2.0/24` or `192.0.2.10-192.0.2.20`.
    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |reason: &str| format!("{text:?} {reason}");
        let Some((first, last)) = text.split_once('-') else {
            let cidr: Cidr = text.parse().map_err(|_| {
                invalid("is neither a CIDR (192.0.2.0/24) nor a range (192.0.2.10-192.0.2.20)")
            })?;
            return Ok(Self { first: cidr.network(), last: cidr.last() });
        };

        let read = |text: &str| ip::parse(text.trim()).map_err(|reason| invalid(&reason));
        let first = read(first)?;
        let last = read(last)?;

        if first.is_ipv4() != last.is_ipv4() {
            return Err(invalid("mixes IPv4 and IPv6 addresses"));
        }
        if first > last {
            return Err(invalid("ends before it begins"));
        }
        Ok(Self { first, last })
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl From<Cidr> for AddressRange {
    fn from(cidr: Cidr) -> Self {
        Self { first: cidr.network(), last: cidr.last() }
    }
}

impl AddressRange {
    /// Its family.
    pub fn family(&self) -> Family {
        Family::of(self.first)
    }

    /// Whether an address is in it.
    pub fn contains(&self, address: IpAddr) -> bool {
        // All IPv4 addresses sort before all IPv6 ones, so families never mix in a range.
        (self.first..=self.last).contains(&address)
    }

    /// The first address that is in both.
    pub fn overlap(&self, other: &Self) -> Option<IpAddr> {
        let first = self.first.max(other.first);
        (self.contains(first) && other.contains(first)).then_some(first)
    }

    /// The number of addresses, saturating at [`u128::MAX`].
    pub fn count(&self) -> u128 {
        (ip::number(self.last) - ip::number(self.first)).saturating_add(1)
    }

    /// The address at `offset` from the first, if it is in the range.
    pub fn nth(&self, offset: u128) -> Option<IpAddr> {
        let at = ip::number(self.first).checked_add(offset)?;
        (at <= ip::number(self.last)).then(|| ip::address(self.family(), at))
    }

    /// Why some of its addresses cannot be assigned, if so.
    pub fn unusable(&self) -> Option<String> {
        let blocks = UNUSABLE.iter().filter_map(|block| block.parse::<Cidr>().ok());
        let shared = blocks.filter_map(|block| self.overlap(&block.into()));
        let why = shared.filter_map(|address| Class::of(address).unusable()).next()?;
        Some(format!("{self} cannot be used: {why}"))
    }
}

/// The protocol that announces the addresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum Announcement {
    /// By ARP and NDP: one node answers for each address.
    #[default]
    Layer2,
    /// By BGP: every node that can serve an address is a next hop.
    #[serde(rename = "BGP")]
    Bgp,
}

/// The BGP path attributes of the routes to a pool's addresses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BgpPath {
    /// The LOCAL_PREF for routers in the same AS.
    pub local_preference: u32,
    /// The BGP communities (RFC 1997).
    pub communities: Vec<u32>,
}

impl Default for BgpPath {
    fn default() -> Self {
        Self { local_preference: 100, communities: Vec::new() }
    }
}

/// Reads a community: `65000:100`.
fn community(text: &str) -> Result<u32, String> {
    let parts = text.split_once(':').and_then(|(asn, word)| {
        Some(u32::from(asn.parse::<u16>().ok()?) << 16 | u32::from(word.parse::<u16>().ok()?))
    });
    parts.ok_or_else(|| format!("{text:?} is not a BGP community (65000:100)"))
}

/// A parsed IPPool.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Object")]
pub struct IpPool {
    /// The address ranges that could be parsed.
    pub ranges: Vec<AddressRange>,
    /// The parse error, if the spec is invalid.
    pub error: Option<String>,
    /// Whether it also serves Services that do not request this pool.
    pub auto_assign: bool,
    /// Whether addresses that end in .0 and .255 are left out, which some networks do not carry.
    pub avoid_buggy_ips: bool,
    /// Selects the Services that may use it.
    pub services: LabelSelector,
    /// Selects the namespaces of those Services.
    pub namespaces: LabelSelector,
    /// Selects the nodes that announce its addresses.
    pub nodes: LabelSelector,
    /// The protocol by which those nodes announce its addresses.
    pub announcement: Announcement,
    /// The attributes that they advertise by BGP.
    pub path: BgpPath,
    /// Whether its current spec is usable; `None` until the controller has validated it.
    pub ready: Option<bool>,
}

impl IpPool {
    /// The condition type that reports whether a pool is usable.
    pub const READY: &str = "Ready";

    /// Whether an address is in the pool.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    generation: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Condition {
    #[serde(rename = "type")]
    kind: Box<str>,
    status: Box<str>,
    observed_generation: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    addresses: Vec<Box<str>>,
    auto_assign: bool,
    #[serde(rename = "avoidBuggyIPs")]
    avoid_buggy_ips: bool,
    service_selector: Value,
    namespace_selector: Value,
    node_selector: Value,
    announcement: Announcement,
    bgp: Bgp,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Bgp {
    local_preference: Option<u32>,
    communities: Vec<Box<str>>,
}

impl Default for Spec {
    fn default() -> Self {
        Self {
            addresses: Vec::new(),
            auto_assign: true,
            avoid_buggy_ips: true,
            service_selector: Value::Null,
            namespace_selector: Value::Null,
            node_selector: Value::Null,
            announcement: Announcement::default(),
            bgp: Bgp::default(),
        }
    }
}

impl From<Object> for IpPool {
    fn from(Object { metadata, spec, status }: Object) -> Self {
        let mut ready_conditions = status.conditions.iter().filter(|condition| {
            *condition.kind == *Self::READY && condition.observed_generation == metadata.generation
        });
        let ready = ready_conditions.next().map(|condition| &*condition.status == "True");

        let mut error = None;
        let mut ranges = Vec::new();
        for text in &spec.addresses {
            match text.parse() {
                Ok(range) => ranges.push(range),
                Err(reason) => error = Some(reason),
            }
        }

        let mut communities = Vec::new();
        for text in &spec.bgp.communities {
            match community(text) {
                Ok(community) => communities.push(community),
                Err(reason) => error = Some(reason),
            }
        }
        let local_preference =
            spec.bgp.local_preference.unwrap_or(BgpPath::default().local_preference);

        // An invalid selector must not select everything.
        let services = parse_selector("serviceSelector", &spec.service_selector, &mut error);
        let namespaces = parse_selector("namespaceSelector", &spec.namespace_selector, &mut error);
        let nodes = parse_selector("nodeSelector", &spec.node_selector, &mut error);

        Self {
            ranges,
            services,
            namespaces,
            nodes,
            error,
            auto_assign: spec.auto_assign,
            avoid_buggy_ips: spec.avoid_buggy_ips,
            announcement: spec.announcement,
            path: BgpPath { local_preference, communities },
            ready,
        }
    }
}

/// An absent selector selects everything. An invalid one sets the pool's `error`.
fn parse_selector(name: &str, selector: &Value, error: &mut Option<String>) -> LabelSelector {
    let parsed = LabelSelector::from_object(selector);
    if parsed.is_none() && !selector.is_null() {
        *error = Some(format!("{name} cannot be read"));
    }
    parsed.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    fn range(text: &str) -> AddressRange {
        text.parse().expect("a range")
    }

    #[test]
    fn address_ranges_parse_as_cidr_or_start_and_end() {
        assert_eq!(range("192.0.2.0/30").to_string(), "192.0.2.0-192.0.2.3");
        assert_eq!(range("192.0.2.9 - 192.0.2.9").count(), 1);
        assert_eq!(range("::/0").count(), u128::MAX);
        assert_eq!(range("2001:db8::/64").nth(1 << 64), None);

        for (text, reason) in [
            ("192.0.2.1", "neither"),
            ("192.0.2.9-192.0.2.1", "ends before"),
            ("192.0.2.1-2001:db8::1", "mixes IPv4 and IPv6"),
            ("192.0.2.1-", "valid IP"),
        ] {
            let error = text.parse::<AddressRange>().expect_err(text);
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn unusable_addresses_inside_a_range_are_detected() {
        assert_eq!(range("192.0.2.0/24").unusable(), None);
        assert_eq!(range("2001:db8::/64").unusable(), None);
        for (text, why) in [
            ("126.0.0.0-128.0.0.0", "loopback"),
            ("::/0", "unspecified addresses"),
            ("fe00::/8", "link-local"),
            ("223.0.0.0-241.0.0.0", "multicast"),
            ("240.0.0.0/24", "class E"),
        ] {
            let error = range(text).unusable().expect(text);
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn ready_condition_of_an_older_generation_is_ignored() {
        let pool = |generation: i64| -> IpPool {
            let text = format!(
                r#"{{"metadata": {{"generation": {generation}}}, "status": {{"conditions": [
                    {{"type": "Ready", "status": "True", "observedGeneration": 2}}]}}}}"#
            );
            serde_json::from_str(&text).expect("a pool")
        };
        assert_eq!(pool(2).ready, Some(true));
        assert_eq!(pool(3).ready, None);
    }

    #[test]
    fn ip_pool_has_defaults_and_reports_invalid_fields() {
        let pool = |spec: &str| -> IpPool {
            serde_json::from_str(&format!("{{\"spec\": {spec}}}")).expect("a pool")
        };

        let plain = pool(r#"{"addresses": ["192.0.2.0/24"]}"#);
        assert!(plain.auto_assign && plain.avoid_buggy_ips && plain.error.is_none());
        assert!(plain.contains("192.0.2.7".parse().expect("an address")));
        assert!(!plain.contains("2001:db8::7".parse().expect("an address")));
        assert!(pool(r#"{"addresses": ["x"]}"#).error.is_some());

        let bgp_pool = pool(r#"{"announcement": "BGP", "bgp": {"communities": ["65000:7"]}}"#);
        assert_eq!(
            bgp_pool.path,
            BgpPath { communities: [65000 << 16 | 7].into(), ..BgpPath::default() }
        );
        assert!(pool(r#"{"bgp": {"communities": ["65536:7"]}}"#).error.is_some());

        let bad_selector =
            pool(r#"{"nodeSelector": {"matchExpressions": [{"key": "a", "operator": "?"}]}}"#);
        assert_eq!(bad_selector.error.as_deref(), Some("nodeSelector cannot be read"));
    }
}
