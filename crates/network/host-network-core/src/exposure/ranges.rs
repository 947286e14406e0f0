//! Sets of addresses and ports, as ranges of numbers.

use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::{self, Cidr, Family};
use knarr_kube_proxy_core::Protocol;
use serde::{Deserialize, Serialize};

pub(super) const PROTOCOLS: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];

/// Inclusive ranges, sorted, that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Ranges(Vec<(u128, u128)>);

impl FromIterator<(u128, u128)> for Ranges {
    fn from_iter<I: IntoIterator<Item = (u128, u128)>>(ranges: I) -> Self {
        let mut ranges = Vec::from_iter(ranges.into_iter().filter(|(first, last)| first <= last));
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1.saturating_add(1);
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
        Self(ranges)
    }
}

/// The number of a port, which has its protocol in the upper bits.
pub(super) fn port_number(protocol: Protocol, port: u16) -> u128 {
    u128::from(protocol.number()) << 16 | u128::from(port)
}

/// The highest address of a family.
pub(super) fn last_address(family: Family) -> u128 {
    u128::MAX >> (128 - family.bits())
}

pub(super) fn cidr_range(cidr: Cidr) -> (u128, u128) {
    (ip::number(cidr.network()), ip::number(cidr.last()))
}

/// Parses `ADDRESS`, `ADDRESS/PREFIX` or `FIRST-LAST`.
pub(super) fn parse_addresses(text: &str) -> Option<(u128, u128)> {
    if text.contains('/') {
        return text.parse().ok().map(cidr_range);
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let number = |text: &str| text.parse::<IpAddr>().ok().map(ip::number);
    Some((number(first)?, number(last)?))
}

impl Ranges {
    pub(super) fn all_addresses(family: Family) -> Self {
        Self([(0, last_address(family))].into())
    }

    /// The addresses below 224.0.0.0, or below `ff00::`.
    pub(super) fn unicast_addresses(family: Family) -> Self {
        let multicast = if family == Family::V4 { 0xe0 << 24 } else { 0xff << 120 };
        Self([(0, multicast - 1)].into())
    }

    /// Every port number, without a protocol.
    pub(super) fn all_ports() -> Self {
        Self([(0, u16::MAX.into())].into())
    }

    /// These port numbers, in each of the protocols.
    pub(super) fn in_protocols(&self, protocols: impl IntoIterator<Item = Protocol>) -> Self {
        let ports = self.intersection(&Self::all_ports());
        let in_protocol = |protocol| {
            let base = port_number(protocol, 0);
            ports.iter().map(move |(first, last)| (base + first, base + last))
        };
        protocols.into_iter().flat_map(in_protocol).collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u128, u128)> {
        self.0.iter().copied()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, number: u128) -> bool {
        self.iter().any(|(first, last)| (first..=last).contains(&number))
    }

    /// The count of numbers, up to `u128::MAX`.
    pub(super) fn size(&self) -> u128 {
        let sizes = self.iter().map(|(first, last)| last.saturating_sub(first).saturating_add(1));
        sizes.fold(0, u128::saturating_add)
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        let (mut left, mut right) = (self.iter().peekable(), other.iter().peekable());
        let mut common = Vec::new();

        while let (Some(&one), Some(&two)) = (left.peek(), right.peek()) {
            common.push((one.0.max(two.0), one.1.min(two.1)));
            if one.1 < two.1 {
                left.next();
            } else {
                right.next();
            }
        }
        common.into_iter().collect()
    }

    pub(super) fn without(&self, other: &Self) -> Self {
        let mut gaps = Vec::new();
        let mut next = Some(0);
        for (first, last) in other.iter() {
            gaps.extend(next.zip(first.checked_sub(1)));
            next = last.checked_add(1);
        }
        gaps.extend(next.map(|first| (first, u128::MAX)));
        self.intersection(&Self(gaps))
    }
}

/// A set of connections. `None` matches every value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Region {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sources: Option<Ranges>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destinations: Option<Ranges>,
    /// See [`port_number`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<Ranges>,
}

impl Region {
    /// `None` if it is empty.
    pub(super) fn intersection(&self, other: &Self) -> Option<Self> {
        let both = |one: &Option<Ranges>, two: &Option<Ranges>| match (one, two) {
            (Some(one), Some(two)) => Some(one.intersection(two)),
            _ => one.as_ref().or(two.as_ref()).cloned(),
        };
        let sources = both(&self.sources, &other.sources);
        let destinations = both(&self.destinations, &other.destinations);
        let ports = both(&self.ports, &other.ports);

        let is_empty =
            [&sources, &destinations, &ports].into_iter().flatten().any(Ranges::is_empty);
        (!is_empty).then_some(Self { sources, destinations, ports })
    }

    /// Whether it matches most clients, as opposed to some that a rule names.
    pub(super) fn has_most_sources(&self, family: Family) -> bool {
        self.sources.as_ref().is_none_or(|it| it.size() > last_address(family) / 2)
    }
}
