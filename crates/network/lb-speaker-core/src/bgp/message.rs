//! The BGP messages (RFC 4271) that an announce-only speaker needs, with four-octet AS numbers (RFC
//! 6793), IPv6 routes (RFC 4760) and graceful restart (RFC 4724). Received routes are not parsed.

use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use knarr_api_core::ip::{Cidr, Family};
use knarr_network_api_core::ip_pool::BgpPath;

use super::Speaker;

/// Length of a header: marker, length, type.
pub(super) const HEADER: usize = 19;
const MAX_MESSAGE: usize = 4096;
const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;
const ROUTE_REFRESH: u8 = 5;
const VERSION: u8 = 4;
/// The Capabilities optional parameter, and the capability codes.
const CAPABILITIES: u8 = 2;
const MULTIPROTOCOL: u8 = 1;
const REFRESH: u8 = 2;
const GRACEFUL_RESTART: u8 = 64;
const FOUR_OCTETS: u8 = 65;
/// Graceful restart's Restart State bit: the peer must not wait for our End-of-RIB.
const RESTARTED: u16 = 0x8000;
/// Graceful restart's Forwarding State bit: the kernel kept forwarding.
const FORWARDED: u8 = 0x80;
/// The placeholder for an AS number that does not fit two octets.
const AS_TRANS: u16 = 23_456;
/// The number of routes that always fit into one message.
const MAX_ROUTES: usize = 200;

/// The error code and subcode of a NOTIFICATION.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Problem(pub u8, pub u8);

impl Problem {
    pub(super) const NOT_SYNCHRONIZED: Self = Self(1, 1);
    pub(super) const BAD_LENGTH: Self = Self(1, 2);
    pub(super) const BAD_TYPE: Self = Self(1, 3);
    pub(super) const BAD_OPEN: Self = Self(2, 0);
    pub(super) const BAD_VERSION: Self = Self(2, 1);
    pub(super) const BAD_PEER_AS: Self = Self(2, 2);
    pub(super) const BAD_HOLD_TIME: Self = Self(2, 6);
    pub(super) const HOLD_TIMER_EXPIRED: Self = Self(4, 0);
    pub(super) const UNEXPECTED: Self = Self(5, 0);
    /// Administrative shutdown.
    pub const SHUTDOWN: Self = Self(6, 2);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Open {
    pub(super) asn: u32,
    pub(super) hold_seconds: u16,
    /// Whether it supports four-octet AS numbers.
    pub(super) four_octets: bool,
    /// Whether the peer accepts IPv4 and IPv6 routes, in that order.
    pub(super) supported_families: [bool; 2],
    /// Whether it supports graceful restart.
    pub(super) has_graceful_restart: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Message {
    Open(Open),
    /// An UPDATE, whose routes are ignored.
    Update,
    /// A NOTIFICATION, which ends the session.
    Notification(Problem),
    Keepalive,
    /// A request to resend all routes.
    RouteRefresh,
}

/// Takes the first message from the buffer; `None` while it is incomplete.
pub(super) fn next(received: &mut Vec<u8>) -> Result<Option<Message>, Problem> {
    let Some((header, _)) = received.split_first_chunk::<HEADER>() else { return Ok(None) };
    // The header is a marker of 16 bytes, the length and the type (RFC 4271, 4.1).
    if header[..16] != [0xFF; 16] {
        return Err(Problem::NOT_SYNCHRONIZED);
    }

    let length = usize::from(u16::from_be_bytes([header[16], header[17]]));
    if !(HEADER..=MAX_MESSAGE).contains(&length) {
        return Err(Problem::BAD_LENGTH);
    }

    let Some(body) = received.get(HEADER..length) else { return Ok(None) };
    let message = match (header[18], body) {
        (OPEN, body) => Message::Open(Open::decode(body)?),
        (UPDATE, _) => Message::Update,
        (NOTIFICATION, [code, subcode, ..]) => Message::Notification(Problem(*code, *subcode)),
        (KEEPALIVE, []) => Message::Keepalive,
        (ROUTE_REFRESH, [_, _, _, _]) => Message::RouteRefresh,
        (NOTIFICATION | KEEPALIVE | ROUTE_REFRESH, _) => return Err(Problem::BAD_LENGTH),
        _ => return Err(Problem::BAD_TYPE),
    };

    received.drain(..length);
    Ok(Some(message))
}

impl Open {
    fn decode(body: &[u8]) -> Result<Self, Problem> {
        let (fixed_fields, parameters) = body.split_first_chunk::<10>().ok_or(Problem::BAD_OPEN)?;
        // The skipped field is the BGP identifier.
        let [version, asn_high, asn_low, hold_high, hold_low, .., length] = fixed_fields;
        if *version != VERSION {
            return Err(Problem::BAD_VERSION);
        }
        let parameters = parameters.get(..usize::from(*length)).ok_or(Problem::BAD_OPEN)?;

        let mut open = Self {
            asn: u16::from_be_bytes([*asn_high, *asn_low]).into(),
            hold_seconds: u16::from_be_bytes([*hold_high, *hold_low]),
            four_octets: false,
            supported_families: [false; 2],
            has_graceful_restart: false,
        };
        let mut has_multiprotocol = false;
        each(parameters, |kind, capabilities| {
            if kind != CAPABILITIES {
                return Ok(());
            }
            each(capabilities, |capability, value| {
                match (capability, value) {
                    // The address family (1 is IPv4, 2 is IPv6), and 1 for unicast.
                    (MULTIPROTOCOL, _) => {
                        has_multiprotocol = true;
                        let [ipv4, ipv6] = &mut open.supported_families;
                        *ipv4 |= matches!(value, [0, 1, _, 1]);
                        *ipv6 |= matches!(value, [0, 2, _, 1]);
                    }
                    (FOUR_OCTETS, [a, b, c, d]) => {
                        open.four_octets = true;
                        open.asn = u32::from_be_bytes([*a, *b, *c, *d]);
                    }
                    (GRACEFUL_RESTART, _) => open.has_graceful_restart = true,
                    _ => {}
                }
                Ok(())
            })
        })?;

        // Without a multiprotocol capability, the peer supports IPv4.
        open.supported_families[0] |= !has_multiprotocol;
        Ok(open)
    }
}

/// Iterates over a list of TLVs (type, length, value).
fn each(
    mut list: &[u8],
    mut take: impl FnMut(u8, &[u8]) -> Result<(), Problem>,
) -> Result<(), Problem> {
    while let [kind, length, rest @ ..] = list {
        let length = usize::from(*length);
        let value = rest.get(..length).ok_or(Problem::BAD_OPEN)?;
        take(*kind, value)?;
        list = &rest[length..];
    }
    if list.is_empty() { Ok(()) } else { Err(Problem::BAD_OPEN) }
}

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(HEADER + body.len()).expect("messages are made short enough");
    [&[0xFF; 16][..], &length.to_be_bytes(), &[kind], body].concat()
}

/// The largest restart time that fits its 12 bits.
const MAX_RESTART: u16 = 0x0FFF;

/// The End-of-RIB markers of the families that the peer has announced. One of another family is an
/// error to some routers.
pub(super) fn end_of_routes(open: &Open) -> Vec<u8> {
    let marker = |family| match family {
        Family::V4 => Attributes::default().update(&[], &[]),
        Family::V6 => {
            Attributes::default().put(OPTIONAL, MP_UNREACH_NLRI, &[0, 2, 1]).update(&[], &[])
        }
    };
    Family::ALL.into_iter().filter(|family| takes(open, *family)).flat_map(marker).collect()
}

pub(super) fn open(speaker: &Speaker) -> Vec<u8> {
    // Each capability is a code, a length and a value. The first two are IPv4 and IPv6 unicast.
    let mut capabilities = [
        &[MULTIPROTOCOL, 4, 0, 1, 0, 1][..],
        &[MULTIPROTOCOL, 4, 0, 2, 0, 1],
        &[REFRESH, 0],
        &[FOUR_OCTETS, 4],
        &speaker.asn.to_be_bytes(),
    ]
    .concat();

    if let Some(seconds) = speaker.restart_seconds {
        let [high, low] = (RESTARTED | seconds.min(MAX_RESTART)).to_be_bytes();
        capabilities.extend([GRACEFUL_RESTART, 10, high, low]);
        capabilities.extend([0, 1, 1, FORWARDED, 0, 2, 1, FORWARDED]);
    }

    let length = capabilities.len() as u8;
    let asn = u16::try_from(speaker.asn).unwrap_or(AS_TRANS);
    let body = [
        &[VERSION][..],
        &asn.to_be_bytes(),
        &speaker.hold_seconds.to_be_bytes(),
        &speaker.router_id.octets(),
        &[length + 2, CAPABILITIES, length],
        &capabilities,
    ];
    message(OPEN, &body.concat())
}

pub(super) fn keepalive() -> Vec<u8> {
    message(KEEPALIVE, &[])
}

pub(super) fn notification(Problem(code, subcode): Problem) -> Vec<u8> {
    message(NOTIFICATION, &[code, subcode])
}

/// Encodes prefixes as NLRI: the length and the significant octets.
fn routes(prefixes: &[Cidr]) -> Vec<u8> {
    let route = |prefix: &Cidr| {
        let octets = usize::from(prefix.prefix().div_ceil(8));
        match prefix.network() {
            IpAddr::V4(v4) => [&[prefix.prefix()], &v4.octets()[..octets]].concat(),
            IpAddr::V6(v6) => [&[prefix.prefix()], &v6.octets()[..octets]].concat(),
        }
    };
    prefixes.iter().flat_map(route).collect()
}

/// Path attributes, in the order of their type codes.
#[derive(Default)]
struct Attributes(Vec<u8>);

// Path attribute type codes, and the type of an ordered path segment.
const ORIGIN: u8 = 1;
const AS_PATH: u8 = 2;
const NEXT_HOP: u8 = 3;
const LOCAL_PREF: u8 = 5;
const COMMUNITIES: u8 = 8;
const MP_REACH_NLRI: u8 = 14;
const MP_UNREACH_NLRI: u8 = 15;
const AS4_PATH: u8 = 17;
const AS_SEQUENCE: u8 = 2;

/// Attribute flags: well-known, optional, transitive, and extended length.
const WELL_KNOWN: u8 = 0x40;
const OPTIONAL: u8 = 0x80;
const TRANSITIVE: u8 = 0x40;
const LONG: u8 = 0x10;

impl Attributes {
    fn put(mut self, flags: u8, number: u8, value: &[u8]) -> Self {
        let length = u16::try_from(value.len()).expect("messages are made short enough");
        self.0.extend([flags | LONG, number]);
        self.0.extend(length.to_be_bytes());
        self.0.extend(value);
        self
    }

    fn update(self, withdrawn: &[u8], announced: &[u8]) -> Vec<u8> {
        let length = |part: &[u8]| (part.len() as u16).to_be_bytes();
        let body: [&[u8]; 5] =
            [&length(withdrawn), withdrawn, &length(&self.0), &self.0, announced];
        message(UPDATE, &body.concat())
    }
}

/// The messages that withdraw routes of one family.
pub(super) fn withdraw(prefixes: &[Cidr]) -> Vec<Vec<u8>> {
    let message = |prefixes: &[Cidr]| match prefixes {
        [first, ..] if first.family() == Family::V4 => {
            Attributes::default().update(&routes(prefixes), &[])
        }
        _ => {
            let value = [&[0, 2, 1][..], &routes(prefixes)].concat();
            Attributes::default().put(OPTIONAL, MP_UNREACH_NLRI, &value).update(&[], &[])
        }
    };
    prefixes.chunks(MAX_ROUTES).map(message).collect()
}

/// The session parameters for encoding a path.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathEncoding<'a> {
    pub(super) speaker: &'a Speaker,
    /// Whether the peer is in the same AS (iBGP).
    pub(super) internal: bool,
    pub(super) four_octets: bool,
    /// See [`super::Session::set_last_resort`].
    pub(super) is_last_resort: bool,
}

impl PathEncoding<'_> {
    /// The messages that announce routes of one family through this speaker. Empty if it has no
    /// next hop of that family.
    pub(super) fn announce(&self, prefixes: &[Cidr], path: &BgpPath) -> Vec<Vec<u8>> {
        let Some(first) = prefixes.first() else { return Vec::new() };
        let next_hop =
            self.speaker.next_hops.iter().find(|hop| Family::of(**hop) == first.family());
        let message = |next_hop: &IpAddr, prefixes: &[Cidr]| match next_hop {
            IpAddr::V4(v4) => self.path(path, Some(*v4), None).update(&[], &routes(prefixes)),
            IpAddr::V6(v6) => self.path(path, None, Some((*v6, prefixes))).update(&[], &[]),
        };
        let chunks = prefixes.chunks(MAX_ROUTES);
        next_hop.map(|hop| chunks.map(|chunk| message(hop, chunk)).collect()).unwrap_or_default()
    }

    fn path(
        &self,
        path: &BgpPath,
        v4: Option<Ipv4Addr>,
        v6: Option<(Ipv6Addr, &[Cidr])>,
    ) -> Attributes {
        let asn = self.speaker.asn;
        let short_asn = u16::try_from(asn).unwrap_or(AS_TRANS).to_be_bytes();
        // A router prefers the shorter AS path, or within its AS the higher LOCAL_PREF. It would
        // compare a MED only among nodes with the same AS number.
        let (length, local_preference) = match self.is_last_resort {
            false => (1, path.local_preference),
            true => (2, path.local_preference.saturating_sub(1)),
        };
        let sequence =
            |asn: &[u8]| [&[AS_SEQUENCE, length][..], &asn.repeat(length.into())].concat();
        let as_path = match (self.internal, self.four_octets) {
            (true, _) => Vec::new(),
            (false, true) => sequence(&asn.to_be_bytes()),
            (false, false) => sequence(&short_asn),
        };

        let mut attributes =
            Attributes::default().put(WELL_KNOWN, ORIGIN, &[0]).put(WELL_KNOWN, AS_PATH, &as_path);
        if let Some(next_hop) = v4 {
            attributes = attributes.put(WELL_KNOWN, NEXT_HOP, &next_hop.octets());
        }
        if self.internal {
            attributes = attributes.put(WELL_KNOWN, LOCAL_PREF, &local_preference.to_be_bytes());
        }

        if !path.communities.is_empty() {
            let value: Vec<u8> =
                path.communities.iter().flat_map(|community| community.to_be_bytes()).collect();
            attributes = attributes.put(OPTIONAL | TRANSITIVE, COMMUNITIES, &value);
        }

        if let Some((next_hop, prefixes)) = v6 {
            // IPv6 unicast, the next hop with its length, and a reserved byte.
            let head = [&[0, 2, 1, 16][..], &next_hop.octets(), &[0]].concat();
            attributes =
                attributes.put(OPTIONAL, MP_REACH_NLRI, &[head, routes(prefixes)].concat());
        }

        // A peer without four-octet AS numbers got AS_TRANS above; this has the real one.
        if !self.internal && !self.four_octets && asn > u32::from(u16::MAX) {
            attributes =
                attributes.put(OPTIONAL | TRANSITIVE, AS4_PATH, &sequence(&asn.to_be_bytes()));
        }
        attributes
    }
}

/// Whether the peer accepts routes of a family.
pub(super) fn takes(open: &Open, family: Family) -> bool {
    open.supported_families[usize::from(family == Family::V6)]
}
