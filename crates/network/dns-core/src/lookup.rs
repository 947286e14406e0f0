//! The results of a lookup in the cluster zone.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::net::IpAddr;

use crate::kind;

/// One record, without its owner.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Record {
    /// A or AAAA.
    Address(IpAddr),
    /// CNAME.
    Alias(String),
    /// PTR.
    Pointer(String),
    /// NS.
    NameServer(String),
    /// TXT.
    Text(String),
    /// SRV, of priority 0.
    Service {
        /// The SRV weight.
        weight: u16,
        /// The port.
        port: u16,
        /// The host.
        target: String,
    },
    /// SOA.
    Authority {
        /// The zone.
        domain: String,
        /// The version of the zone.
        serial: u32,
        /// The negative caching TTL, in seconds.
        least: u32,
    },
    /// Any type, with its data in wire format and without compression.
    Raw(u16, Vec<u8>),
}

impl Record {
    /// Its type's number.
    pub fn kind(&self) -> u16 {
        match self {
            Self::Address(IpAddr::V4(_)) => kind::A,
            Self::Address(IpAddr::V6(_)) => kind::AAAA,
            Self::Alias(_) => kind::CNAME,
            Self::Pointer(_) => kind::PTR,
            Self::NameServer(_) => kind::NS,
            Self::Text(_) => kind::TXT,
            Self::Service { .. } => kind::SRV,
            Self::Authority { .. } => kind::SOA,
            Self::Raw(kind, _) => *kind,
        }
    }

    /// Whether this record answers a query of type `wanted`.
    pub fn is_wanted(&self, wanted: u16) -> bool {
        matches!(wanted, kind::ANY) || self.kind() == wanted || matches!(self, Self::Alias(_))
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) if address.is_ipv4() => write!(f, "A {address}"),
            Self::Address(address) => write!(f, "AAAA {address}"),
            Self::Alias(name) => write!(f, "CNAME {name}"),
            Self::Pointer(name) => write!(f, "PTR {name}"),
            Self::NameServer(name) => write!(f, "NS {name}"),
            Self::Text(text) => write!(f, "TXT {text:?}"),
            Self::Service { weight, port, target } => {
                write!(f, "SRV 0 {weight} {port} {target}")
            }
            Self::Authority { domain, least, .. } => write!(f, "SOA {domain} {least}"),
            Self::Raw(kind, data) => write!(f, "TYPE{kind} {data:02x?}"),
        }
    }
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupResult {
    /// The name exists. Holds its records of all types (none for an empty non-terminal), and the
    /// addresses of the hosts that they name.
    Name {
        /// Its own.
        records: Vec<Record>,
        /// The addresses of the hosts that the records name.
        hosts: Vec<(String, IpAddr)>,
    },
    /// The name is in the zone but does not exist.
    Nothing,
    /// The name is outside the zone.
    Elsewhere,
}

impl LookupResult {
    pub(crate) fn place() -> Self {
        Self::of(Vec::new())
    }

    pub(crate) fn of(records: Vec<Record>) -> Self {
        Self::Name { records, hosts: Vec::new() }
    }
}
