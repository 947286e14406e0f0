//! Packet rules in `iptables` form, so that tools that list or delete them recognise them.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Write;
use core::net::IpAddr;

use knarr_api_core::ip::Family;
use sha2::{Digest, Sha512};

use crate::IpNet;

/// A table of `iptables`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Table {
    /// `nat`.
    Nat,
    /// `filter`.
    Filter,
}

/// Whether a match is negated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sense {
    /// The match must hold.
    Is,
    /// The match is negated (`!`).
    IsNot,
}

/// A packet match, in the order in which `iptables` prints them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Match {
    /// `-i`.
    In(Sense, String),
    /// `-o`.
    Out(Sense, String),
    /// `-p`, by number.
    Protocol(u8),
    /// `-s`.
    Source(Sense, IpNet),
    /// `-d`.
    Destination(Sense, IpNet),
    /// `-m comment`.
    Comment(String),
    /// `-m multiport --dports`, at most 15.
    Ports(Vec<u16>),
    /// `--dport`.
    Port(u16),
    /// `-m addrtype --dst-type LOCAL`.
    ToLocal,
    /// `-m conntrack --ctstate RELATED,ESTABLISHED`.
    Established,
    /// `-m mark --mark BITS/BITS`.
    Mark(u32),
}

/// The rule's target (`-j`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// `ACCEPT`.
    Accept,
    /// `DROP`.
    Drop,
    /// `RETURN`.
    Return,
    /// Another chain.
    Jump(String),
    /// `MASQUERADE`.
    Masquerade,
    /// `DNAT --to-destination`.
    Translate(IpAddr, u16),
    /// `MARK --set-xmark BITS/BITS`.
    Mark(u32),
}

/// A rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The matches, all of which must hold.
    pub matches: Vec<Match>,
    /// The rule's target (`-j`).
    pub target: Target,
}

/// The position at which missing rules are inserted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// Appended.
    Last,
    /// Inserted at the top.
    First,
}

/// The rules that a chain must contain. The chain is created if missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// The IP family of the `iptables` to use.
    pub family: Family,
    /// The table.
    pub table: Table,
    /// The chain's name.
    pub name: String,
    /// The position at which missing rules are inserted.
    pub place: Place,
    /// The rules.
    pub rules: Vec<Rule>,
}

impl Rule {
    pub(crate) fn new<const N: usize>(matches: [Match; N], target: Target) -> Self {
        Self { matches: matches.into(), target }
    }
}

impl Chain {
    /// The name of the family's program, as errors have it.
    pub fn program(&self) -> &'static str {
        if self.family == Family::V4 { "iptables" } else { "ip6tables" }
    }
}

/// `prefix` followed by the text's SHA-512, truncated to `length`.
pub fn hash(length: usize, prefix: &str, text: &str) -> String {
    let mut name = String::from(prefix);
    for byte in Sha512::digest(text) {
        write!(name, "{byte:02x}").expect("a String takes all");
    }
    name.truncate(length);
    name
}

/// The name of a container's own chain.
pub(crate) fn chain_name(kind: &str, network: &str, container: &str) -> String {
    hash(28, &format!("CNI-{kind}"), &format!("{network}{container}"))
}
