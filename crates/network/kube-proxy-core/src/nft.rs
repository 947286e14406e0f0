//! nftables objects as values, in the kernel's terms and printable in `nft` syntax.
//!
//! Covers only what the packet path needs. Keys are stored in the kernel's layout, with every field
//! padded to whole four-byte registers.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt::{self, Display};
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use core::ops::Deref;

use crate::model::Protocol;
use crate::sets::Set;
use knarr_api_core::ip::{Cidr, Family};

/// One field of a set's key or of a map's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// An address.
    Address(Family),
    /// A transport protocol's number.
    Protocol,
    /// A port.
    Port,
    /// A number in host order.
    Index,
}

impl Field {
    /// Its padded size in bytes.
    pub fn size(self) -> usize {
        if self == Self::Address(Family::V6) { 16 } else { 4 }
    }

    /// Its size in bytes without padding.
    pub fn length(self) -> usize {
        match self {
            Self::Protocol => 1,
            Self::Port => 2,
            _ => self.size(),
        }
    }

    /// The name that `nft` has for its type.
    pub fn name(self) -> &'static str {
        match self {
            Self::Address(Family::V4) => "ipv4_addr",
            Self::Address(Family::V6) => "ipv6_addr",
            Self::Protocol => "inet_proto",
            Self::Port => "inet_service",
            Self::Index => "mark",
        }
    }
}

/// The size of the longest key: two addresses, a protocol and a port.
const LONGEST: usize = 40;

/// An inline, zero-padded key or value, so that planning a large table needs no allocation per
/// element.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bytes {
    bytes: [u8; LONGEST],
    length: usize,
}

impl Default for Bytes {
    fn default() -> Self {
        Self { bytes: [0; LONGEST], length: 0 }
    }
}

impl Deref for Bytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

impl Bytes {
    fn push<const N: usize>(mut self, bytes: [u8; N]) -> Self {
        self.bytes[self.length..self.length + N].copy_from_slice(&bytes);
        self.length += N;
        self
    }

    /// Appends an address.
    #[must_use]
    pub fn address(self, address: &IpAddr) -> Self {
        match address {
            IpAddr::V4(v4) => self.push(v4.octets()),
            IpAddr::V6(v6) => self.push(v6.octets()),
        }
    }

    /// Appends a protocol.
    #[must_use]
    pub fn protocol(self, protocol: Protocol) -> Self {
        self.push([protocol.number(), 0, 0, 0])
    }

    /// Appends a protocol by its number.
    #[must_use]
    pub fn protocol_number(self, number: u8) -> Self {
        self.push([number, 0, 0, 0])
    }

    /// Appends a port.
    #[must_use]
    pub fn port(self, port: u16) -> Self {
        let [high, low] = port.to_be_bytes();
        self.push([high, low, 0, 0])
    }

    /// Appends an index, in the byte order of the host.
    #[must_use]
    pub fn index(self, index: u32) -> Self {
        self.push(index.to_ne_bytes())
    }
}

fn show_field(field: Field, bytes: &[u8]) -> String {
    let byte = |n: usize| bytes.get(n).copied().unwrap_or_default();
    match field {
        Field::Address(Family::V4) => {
            Ipv4Addr::from([byte(0), byte(1), byte(2), byte(3)]).to_string()
        }
        Field::Address(Family::V6) => {
            Ipv6Addr::from(core::array::from_fn::<u8, 16, _>(byte)).to_string()
        }
        Field::Protocol => match byte(0) {
            6 => "tcp".to_string(),
            17 => "udp".to_string(),
            132 => "sctp".to_string(),
            other => other.to_string(),
        },
        Field::Port => u16::from_be_bytes([byte(0), byte(1)]).to_string(),
        Field::Index => u32::from_ne_bytes(core::array::from_fn(byte)).to_string(),
    }
}

/// Fields of a key, as `nft` writes them.
pub fn show(fields: &[Field], mut bytes: &[u8]) -> String {
    let mut parts = Vec::new();
    for field in fields {
        let (one, rest) = bytes.split_at(field.size().min(bytes.len()));
        parts.push(show_field(*field, one));
        bytes = rest;
    }
    parts.join(" . ")
}

/// An nftables verdict.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Drops the packet.
    Drop,
    /// Returns to the calling chain, or leaves this table's hook.
    Return,
    /// Runs a chain and returns.
    Jump(String),
    /// Continues in a chain without returning.
    Goto(String),
}

impl Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Drop => f.write_str("drop"),
            Self::Return => f.write_str("return"),
            Self::Jump(chain) => write!(f, "jump {chain}"),
            Self::Goto(chain) => write!(f, "goto {chain}"),
        }
    }
}

/// The source or destination address of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The source address.
    Source,
    /// The destination address.
    Destination,
}

/// Whether a match is negated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sense {
    /// The condition must hold.
    Is,
    /// The condition is negated.
    IsNot,
}

impl Sense {
    fn sign(self) -> &'static str {
        if self == Self::Is { "" } else { "!= " }
    }
}

/// The source of a register's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// An address of the packet.
    Address(Family, Side),
    /// The unspecified address, a wildcard for all the node's addresses.
    AnyAddress(Family),
    /// The connection's destination address before DNAT.
    OriginalDestination(Family),
    /// The transport protocol.
    Protocol,
    /// The destination port.
    Port,
    /// The connection's destination port before DNAT.
    OriginalPort,
    /// A random number from `base` to below `base + count`.
    Random {
        /// The number of possible values.
        count: u32,
        /// The smallest value.
        base: u32,
    },
    /// The value stored in the packet by [`Statement::Note`].
    Noted,
}

impl Load {
    /// The field that it fills.
    pub fn field(self) -> Field {
        match self {
            Self::Address(family, _)
            | Self::AnyAddress(family)
            | Self::OriginalDestination(family) => Field::Address(family),
            Self::Protocol => Field::Protocol,
            Self::Port | Self::OriginalPort => Field::Port,
            Self::Random { .. } | Self::Noted => Field::Index,
        }
    }
}

fn ip(family: Family) -> &'static str {
    if family == Family::V4 { "ip" } else { "ip6" }
}

impl Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Source { "saddr" } else { "daddr" })
    }
}

impl Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(family, side) => write!(f, "{} {side}", ip(*family)),
            Self::AnyAddress(Family::V4) => f.write_str("ip daddr & 0.0.0.0"),
            Self::AnyAddress(Family::V6) => f.write_str("ip6 daddr & ::"),
            Self::Protocol => f.write_str("meta l4proto"),
            Self::Port => f.write_str("th dport"),
            Self::OriginalDestination(family) => write!(f, "ct original {} daddr", ip(*family)),
            Self::OriginalPort => f.write_str("ct original proto-dst"),
            Self::Random { count, base: 0 } => write!(f, "numgen random mod {count}"),
            Self::Random { count, base } => {
                write!(f, "numgen random mod {count} offset {base}")
            }
            Self::Noted => f.write_str("meta priority"),
        }
    }
}

fn join(loads: &[Load]) -> String {
    loads.iter().map(ToString::to_string).collect::<Vec<_>>().join(" . ")
}

/// A token bucket for packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// The sustained rate.
    pub per_minute: u32,
    /// The size of the bucket.
    pub burst: u32,
}

/// One step of a rule: a match or an act.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    /// Matches packets of an address family.
    Family(Family),
    /// Matches the first packet of a connection.
    NewConnection,
    /// Matches packets in the reply direction.
    Reply,
    /// Matches related and untracked packets (such as neighbour discovery).
    RelatedOrUntracked,
    /// Matches packets whose destination was translated (DNAT).
    Translated,
    /// Matches input interfaces with this name prefix.
    FromLinks(String),
    /// Matches output interfaces with this name prefix.
    ToLinks(String),
    /// Matches the input interface with exactly this name.
    FromLink(String),
    /// Matches the output interface with exactly this name.
    ToLink(String),
    /// Matches any input interface but loopback.
    FromOutside,
    /// Matches packets that are long enough to have a destination port, if the protocol has ports.
    HasPort,
    /// Matches if the address on this side is local.
    LocalAddress(Family, Side),
    /// Matches packets that fail the reverse path check.
    NoWayBack,
    /// Matches the address on this side against a range.
    Range(Side, Sense, Cidr),
    /// Looks up the loaded key in a set.
    Member(Vec<Load>, Sense, Set),
    /// Applies the verdict map's entry for the loaded key.
    Dispatch(Vec<Load>, Set),
    /// Matches if any of these mark bits is set.
    Marked(u32),
    /// Sets these mark bits.
    Mark(u32),
    /// Clears these mark bits, which must be set.
    Unmark(u32),
    /// Matches if any of these bits of the conntrack mark is set.
    ConnectionMarked(u32),
    /// Sets these bits of the conntrack mark.
    MarkConnection(u32),
    /// DNAT to the map's value for the loaded key.
    Translate(Family, Vec<Load>, Set),
    /// Stores the map's value for the loaded key in the packet's priority, which is unused on the
    /// first packet of a connection. The rule does not match if the key is missing.
    Note(Vec<Load>, Set),
    /// Clears the value stored by [`Statement::Note`].
    Unnote,
    /// Updates a dynamic set (dynset): stores the value from [`Statement::Note`] under the loaded
    /// key, with a timeout in seconds. An existing element only has its timeout refreshed.
    Remember(Vec<Load>, Set, u32),
    /// Deletes the loaded key from the map.
    Forget(Vec<Load>, Set),
    /// Adds the loaded key to a dynamic set or refreshes it, with a timeout in seconds. The rule
    /// does not match if the set is full, or if the key's packets exceed the rate.
    Track(Vec<Load>, Set, u32, Option<Rate>),
    /// Matches packets of any other protocol.
    NotProtocol(Protocol),
    /// Lowers the MSS of a TCP SYN to what the routes to both ends allow.
    ClampMss,
    /// Masquerades to the outgoing link's address.
    Masquerade,
    /// Rejects TCP with a reset, which is not rate-limited as ICMP errors are.
    Reset,
    /// Rejects with ICMP port unreachable.
    Reject,
    /// A verdict.
    Go(Verdict),
}

impl Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Family(Family::V4) => f.write_str("meta nfproto ipv4"),
            Self::Family(Family::V6) => f.write_str("meta nfproto ipv6"),
            Self::NewConnection => f.write_str("ct state new"),
            Self::Reply => f.write_str("ct direction reply"),
            Self::RelatedOrUntracked => f.write_str("ct state related,untracked"),
            Self::Translated => f.write_str("ct status dnat"),
            Self::FromLinks(name) => write!(f, "iifname \"{name}*\""),
            Self::ToLinks(name) => write!(f, "oifname \"{name}*\""),
            Self::FromLink(name) => write!(f, "iifname \"{name}\""),
            Self::ToLink(name) => write!(f, "oifname \"{name}\""),
            Self::FromOutside => f.write_str("iifname != \"lo\""),
            Self::HasPort => write!(f, "{} >= 0", Load::Port),
            Self::LocalAddress(_, side) => write!(f, "fib {side} type local"),
            Self::NoWayBack => f.write_str("fib saddr . iif oif 0"),
            Self::Range(side, sense, cidr) => {
                write!(f, "{} {side} {}{cidr}", ip(cidr.family()), sense.sign())
            }
            Self::Member(key, sense, set) => write!(f, "{} {}@{set}", join(key), sense.sign()),
            Self::Dispatch(key, set) => write!(f, "{} vmap @{set}", join(key)),
            Self::Marked(bits) => write!(f, "meta mark & {bits:#x} != 0"),
            Self::Mark(bits) => write!(f, "meta mark set meta mark | {bits:#x}"),
            Self::Unmark(bits) => write!(f, "meta mark set meta mark ^ {bits:#x}"),
            Self::ConnectionMarked(bits) => write!(f, "ct mark & {bits:#x} != 0"),
            Self::MarkConnection(bits) => write!(f, "ct mark set ct mark | {bits:#x}"),
            Self::Translate(family, key, set) => {
                write!(f, "dnat {} to {} map @{set}", ip(*family), join(key))
            }
            Self::Note(key, set) => write!(f, "{} set {} map @{set}", Load::Noted, join(key)),
            Self::Unnote => write!(f, "{} set 0", Load::Noted),
            Self::Remember(key, set, seconds) => {
                let key = join(key);
                write!(f, "update @{set} {{ {key} timeout {seconds}s : {} }}", Load::Noted)
            }
            Self::Forget(key, set) => {
                write!(f, "delete @{set} {{ {} : {} }}", join(key), Load::Noted)
            }
            Self::Track(key, set, seconds, rate) => {
                write!(f, "update @{set} {{ {} timeout {seconds}s ", join(key))?;
                if let Some(Rate { per_minute, burst }) = rate {
                    write!(f, "limit rate {per_minute}/minute burst {burst} packets ")?;
                }
                f.write_str("}")
            }
            Self::NotProtocol(protocol) => write!(f, "{} != {}", Load::Protocol, protocol.name()),
            Self::ClampMss => f.write_str("tcp flags syn tcp option maxseg size set rt mtu"),
            Self::Masquerade => f.write_str("masquerade fully-random"),
            Self::Reset => f.write_str("meta l4proto tcp reject with tcp reset"),
            Self::Reject => f.write_str("reject"),
            Self::Go(verdict) => verdict.fmt(f),
        }
    }
}

/// A rule: its steps in order.
pub type Rule = Vec<Statement>;

/// A rule as `nft` writes it.
pub fn show_rule(rule: &Rule) -> String {
    rule.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

/// The netfilter hook of a base chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// Before routing.
    Prerouting,
    /// Packets to this machine.
    Input,
    /// Packets that this machine forwards.
    Forward,
    /// Packets from this machine.
    Output,
    /// After routing.
    Postrouting,
}

impl Hook {
    /// The kernel's number and `nft`'s name.
    pub fn row(self) -> (u32, &'static str) {
        match self {
            Self::Prerouting => (0, "prerouting"),
            Self::Input => (1, "input"),
            Self::Forward => (2, "forward"),
            Self::Output => (3, "output"),
            Self::Postrouting => (4, "postrouting"),
        }
    }
}

/// The type of a base chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Packet filtering.
    Filter,
    /// NAT. It sees only the first packet of a connection.
    Nat,
}

impl Purpose {
    /// The kernel's name.
    pub fn name(self) -> &'static str {
        if self == Self::Nat { "nat" } else { "filter" }
    }
}

/// A chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// Its name.
    pub name: String,
    /// The type, hook and priority of a base chain; `None` for a regular chain.
    pub base: Option<(Purpose, Hook, i32)>,
    /// Its rules, in order.
    pub rules: Vec<Rule>,
}

impl Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "chain {} {{", self.name)?;
        if let Some((purpose, hook, priority)) = self.base {
            let purpose = purpose.name();
            let hook = hook.row().1;
            writeln!(f, "  type {purpose} hook {hook} priority {priority}")?;
        }
        self.rules.iter().try_for_each(|rule| writeln!(f, "  {}", show_rule(rule)))?;
        f.write_str("}")
    }
}

/// The data of a map element.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// No data: a set member.
    Member,
    /// Data of a map.
    Data(Bytes),
    /// A verdict of a map.
    Verdict(Verdict),
    /// The end of the interval that the key starts.
    Until(Bytes),
    /// An interval's end, and its index in a map.
    UntilIndex(Bytes, u32),
    /// An interval's end, and its verdict in a map.
    UntilVerdict(Bytes, Verdict),
}

/// The key of an element, in its set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ElementKey {
    /// The set or map.
    pub set: Set,
    /// The key's fields.
    pub key: Bytes,
}

/// An element of a set or map.
pub type Element = (ElementKey, Value);

/// An element as `nft` writes it.
pub fn show_element((ElementKey { set, key }, value): &Element) -> String {
    let schema = set.schema();
    let key = show(&schema.key, key);

    let text = match value {
        Value::Member => key,
        Value::Data(data) => format!("{key} : {}", show(&schema.data, data)),
        Value::Verdict(verdict) => format!("{key} : {verdict}"),
        Value::Until(last) => format!("{key} - {}", show(&schema.key, last)),
        Value::UntilIndex(last, index) => format!("{key} - {} : {index}", show(&schema.key, last)),
        Value::UntilVerdict(last, verdict) => {
            format!("{key} - {} : {verdict}", show(&schema.key, last))
        }
    };
    format!("@{set} {{ {text} }}")
}

/// The number of an IP family, which ends the names of its chains.
pub fn digit(family: Family) -> u8 {
    if family == Family::V4 { 4 } else { 6 }
}
