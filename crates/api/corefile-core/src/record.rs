//! Resource records in the syntax of zone files (RFC 1035, section 5).

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::names;

pub(crate) const A: u16 = 1;
pub(crate) const CNAME: u16 = 5;
pub(crate) const SOA: u16 = 6;
pub(crate) const PTR: u16 = 12;
const TXT: u16 = 16;
pub(crate) const AAAA: u16 = 28;
pub(crate) const ANY: u16 = 255;
/// The TTL of a record that names none, in seconds.
pub(crate) const DEFAULT_TTL: u32 = 3600;
const MAX_DATA: usize = 4096;

/// Each type with the fields of its data: a `n`ame, or a number of `2` or `4` bytes.
const TYPES: [(&str, u16, &str); 12] = [
    ("A", A, ""),
    ("NS", 2, "n"),
    ("CNAME", CNAME, "n"),
    ("SOA", SOA, "nn44444"),
    ("PTR", PTR, "n"),
    ("MX", 15, "2n"),
    ("TXT", TXT, ""),
    ("AAAA", AAAA, ""),
    ("SRV", 33, "222n"),
    ("SVCB", 64, ""),
    ("HTTPS", 65, ""),
    ("ANY", ANY, ""),
];

/// A record without its owner.
#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    /// The record type.
    pub kind: u16,
    /// The TTL, in seconds.
    pub ttl: u32,
    /// The data in wire format.
    pub data: Vec<u8>,
    /// The target of a CNAME.
    pub alias: Option<String>,
}

impl Record {
    pub(crate) fn address(address: IpAddr, ttl: u32) -> Self {
        let (kind, data) = match address {
            IpAddr::V4(address) => (A, address.octets().into()),
            IpAddr::V6(address) => (AAAA, address.octets().into()),
        };
        Self { kind, ttl, data, alias: None }
    }

    /// The address in an A or AAAA record.
    pub fn ip(&self) -> Option<IpAddr> {
        match self.kind {
            A => <[u8; 4]>::try_from(&*self.data).ok().map(IpAddr::from),
            AAAA => <[u8; 16]>::try_from(&*self.data).ok().map(IpAddr::from),
            _ => None,
        }
    }

    pub(crate) fn pointer(name: &str, ttl: u32) -> Self {
        Self { kind: PTR, ttl, data: wire_name(name), alias: None }
    }

    /// Parses `[TTL] [IN] TYPE DATA`. Names without a last dot are relative to `origin`.
    pub(crate) fn parse(mut words: &[&str], origin: &str, mut ttl: u32) -> Result<Self, String> {
        while let [first, rest @ ..] = words {
            match seconds(first) {
                Some(seconds) => ttl = seconds,
                None if first.eq_ignore_ascii_case("IN") => {}
                None => break,
            }
            words = rest;
        }

        let (name, values) = words.split_first().ok_or("a record has no type")?;
        let (_, kind, fields) = record_type(name)?;
        let data = encode_data(kind, fields, values, origin).filter(|data| data.len() <= MAX_DATA);
        let data = data.ok_or_else(|| format!("invalid or unsupported {name} record"))?;

        let alias = (kind == CNAME).then(|| qualified(values[0], origin)).transpose()?;
        Ok(Self { kind, ttl, data, alias })
    }

    pub(crate) fn answers(&self, kind: u16) -> bool {
        self.kind == kind || kind == ANY || self.kind == CNAME
    }
}

fn record_type(name: &str) -> Result<(&'static str, u16, &'static str), String> {
    let row = TYPES.into_iter().find(|row| row.0.eq_ignore_ascii_case(name));
    row.ok_or_else(|| format!("the record type {name:?} is not supported"))
}

pub(crate) fn kind(name: &str) -> Result<u16, String> {
    record_type(name).map(|row| row.1)
}

fn encode_data(kind: u16, fields: &str, values: &[&str], origin: &str) -> Option<Vec<u8>> {
    let mut data = Vec::new();
    match (kind, values) {
        (_, []) => return None,
        (A, [address]) => data.extend(address.parse::<Ipv4Addr>().ok()?.octets()),
        (AAAA, [address]) => data.extend(address.parse::<Ipv6Addr>().ok()?.octets()),
        (TXT, _) => {
            for value in values {
                data.push(u8::try_from(value.len()).ok()?);
                data.extend_from_slice(value.as_bytes());
            }
        }
        _ if values.len() == fields.len() => {
            for (field, value) in fields.chars().zip(values) {
                data.extend(encode_field(field, value, origin)?);
            }
        }
        _ => return None,
    }
    Some(data)
}

/// Encodes a domain name (`n`), a two-byte number (`2`), or else a number of seconds.
fn encode_field(field: char, value: &str, origin: &str) -> Option<Vec<u8>> {
    match field {
        'n' => qualified(value, origin).ok().map(|name| wire_name(&name)),
        '2' => value.parse::<u16>().ok().map(|number| number.to_be_bytes().into()),
        _ => seconds(value).map(|number| number.to_be_bytes().into()),
    }
}

/// Parses seconds, or a number with one of the units `s`, `m`, `h`, `d` and `w`.
pub(crate) fn seconds(text: &str) -> Option<u32> {
    let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400), ('w', 604_800)];
    let unit = units.iter().find(|(unit, _)| text.ends_with([*unit, unit.to_ascii_uppercase()]));
    let (number, factor) = unit.map_or((text, 1), |(_, factor)| (&text[..text.len() - 1], *factor));
    number.parse::<u32>().ok()?.checked_mul(factor)
}

/// Appends `origin` to a relative name.
pub(crate) fn qualified(text: &str, origin: &str) -> Result<String, String> {
    match text {
        "@" => Ok(origin.into()),
        _ if text.ends_with('.') => names::name(text),
        _ => names::name(&format!("{text}.{origin}")),
    }
}

fn wire_name(name: &str) -> Vec<u8> {
    let labels = name.split_terminator('.').chain([""]);
    labels.flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes())).collect()
}

/// Splits a line at white space outside quotes, up to a `;`. Parentheses are words of their own.
pub(crate) fn words(line: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() && !rest.starts_with(';') {
        let is_end = |it: char| it.is_whitespace() || "();".contains(it);
        let (word, after) = match rest.strip_prefix('"') {
            Some(inner) => inner.split_once('"').unwrap_or((inner, "")),
            None => rest.split_at(rest.find(is_end).unwrap_or(rest.len()).max(1)),
        };
        words.push(word);
        rest = after.trim_start();
    }
    words
}
