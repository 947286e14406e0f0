//! Domain names and zones. Both are in lower case and have no last dot, so the root is empty.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr};

use knarr_api_core::ip::Cidr;

const MAX_NAME: usize = 253;
const MAX_LABEL: usize = 63;

pub(crate) fn is_below(name: &str, zone: &str) -> bool {
    let rest = name.strip_suffix(zone);
    zone.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

pub(crate) fn is_in(name: &str, zones: &[String]) -> bool {
    zones.iter().any(|zone| is_below(name, zone))
}

pub(crate) fn name(text: &str) -> Result<String, String> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_*".contains(&byte);
    let is_label = |it: &str| (1..=MAX_LABEL).contains(&it.len()) && it.bytes().all(is_allowed);
    match name.is_empty() || name.len() <= MAX_NAME && name.split('.').all(is_label) {
        true => Ok(name),
        false => Err(format!("{text:?} is not a domain name")),
    }
}

/// Parses a name, or an IPv4 range of whole octets as its reverse zone.
pub(crate) fn zone(text: &str) -> Result<String, String> {
    match text.parse::<Cidr>().map(|range| (range.network(), range.prefix())) {
        Ok((IpAddr::V4(network), prefix)) if prefix % 8 == 0 => {
            let octets = network.octets().into_iter().take(usize::from(prefix / 8)).rev();
            Ok(octets.map(|octet| format!("{octet}.")).collect::<String>() + "in-addr.arpa")
        }
        _ => name(text),
    }
}

/// The zones among a directive's arguments, or else `default`.
pub(crate) fn zones(texts: &[&str], default: &[String]) -> Result<Vec<String>, String> {
    if texts.is_empty() { Ok(default.to_vec()) } else { texts.iter().map(|it| zone(it)).collect() }
}

/// The zones of a `fallthrough` line.
pub(crate) fn fallthrough(texts: &[&str]) -> Result<Vec<String>, String> {
    zones(texts, &[String::new()])
}

/// A name with its last dot, as regular expressions and templates see it.
pub(crate) fn absolute(name: &str) -> String {
    name.to_string() + "."
}

/// Parses a reverse lookup name into its address.
pub fn reverse_address(name: &str) -> Option<IpAddr> {
    if let Some(octets) = name.strip_suffix(".in-addr.arpa") {
        let mut octets: Vec<&str> = octets.split('.').collect();
        octets.reverse();
        return octets.join(".").parse::<Ipv4Addr>().ok().map(IpAddr::V4);
    }

    let nibbles = name.strip_suffix(".ip6.arpa")?;
    let mut number = 0_u128;
    let mut count = 0;
    for nibble in nibbles.split('.').rev() {
        if nibble.len() != 1 {
            return None;
        }
        let digit = u8::from_str_radix(nibble, 16).ok()?;
        number = number << 4 | u128::from(digit);
        count += 1;
    }
    (count == 32).then(|| IpAddr::V6(number.into()))
}
