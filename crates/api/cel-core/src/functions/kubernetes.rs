//! Kubernetes' libraries: URLs, quantities, addresses, versions, named formats.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_api_core::ip::IpNet;
use knarr_api_core::names;
use knarr_api_core::quantity::Quantity;

use super::standard::map_of;
use super::{Outcome, Row, Run, unsupported};
use crate::cost::Cost;
use crate::extension::{Extension, Format};
use crate::semver::Semver;
use crate::time::parse_timestamp;
use crate::url::Url;
use crate::value::Value;

const ONE: Cost = Cost::Fixed(1);
const URL_PART: &[&str] = &["kubernetes.URL.() string"];
const IP_TEST: &[&str] = &["net.IP.() bool"];
const SUM: &[&str] = &[
    "kubernetes.Quantity.(kubernetes.Quantity) kubernetes.Quantity",
    "kubernetes.Quantity.(int) kubernetes.Quantity",
];
const COMPARED: &[&str] = &[
    "kubernetes.Quantity.(kubernetes.Quantity) bool",
    "kubernetes.Semver.(kubernetes.Semver) bool",
];
const NUMBER: &[&str] = &["kubernetes.Semver.() int"];
const FORMAT: &[&str] = &["() kubernetes.NamedFormat"];

pub(super) const ROWS: &[Row] = &[
    ("url", Cost::Text, Run::Plain(|args| parse(args, url)), &["(string) kubernetes.URL"]),
    ("jsonpatch.escapeKey", Cost::Text, Run::Plain(escape_key), &["(string) string"]),
    ("isURL", ONE, Run::Plain(|args| is(args, request_uri)), &["(string) bool"]),
    ("getScheme", ONE, Run::Plain(|args| url_part(args, |url| &url.scheme)), URL_PART),
    ("getHost", ONE, Run::Plain(|args| url_part(args, |url| &url.host)), URL_PART),
    ("getHostname", ONE, Run::Plain(|args| url_part(args, Url::hostname)), URL_PART),
    ("getPort", ONE, Run::Plain(|args| url_part(args, Url::port)), URL_PART),
    ("getEscapedPath", ONE, Run::Plain(|args| url_part(args, |url| &url.path)), URL_PART),
    ("getQuery", ONE, Run::Plain(query), &["kubernetes.URL.() map(string, list(string))"]),
    (
        "quantity",
        Cost::Read,
        Run::Plain(|args| parse(args, quantity)),
        &["(string) kubernetes.Quantity"],
    ),
    ("isQuantity", Cost::Read, Run::Plain(|args| is(args, quantity)), &["(string) bool"]),
    ("sign", ONE, Run::Plain(sign), &["(kubernetes.Quantity) int"]),
    ("isGreaterThan", ONE, Run::Plain(|args| compare(args, Ordering::is_gt)), COMPARED),
    ("isLessThan", ONE, Run::Plain(|args| compare(args, Ordering::is_lt)), COMPARED),
    (
        "compareTo",
        ONE,
        Run::Plain(|args| Ok((order(args)? as i64).into())),
        &[
            "kubernetes.Quantity.(kubernetes.Quantity) int",
            "kubernetes.Semver.(kubernetes.Semver) int",
        ],
    ),
    ("asApproximateFloat", ONE, Run::Plain(as_float), &["kubernetes.Quantity.() double"]),
    ("asInteger", ONE, Run::Plain(as_integer), &["kubernetes.Quantity.() int"]),
    (
        "isInteger",
        ONE,
        Run::Plain(|args| Ok(as_integer(args).is_ok().into())),
        &["kubernetes.Quantity.() bool"],
    ),
    ("add", ONE, Run::Plain(|args| combine(args, |a, b| a + b)), SUM),
    ("sub", ONE, Run::Plain(|args| combine(args, |a, b| a - b)), SUM),
    ("ip", Cost::Read, Run::Plain(to_ip), &["(string) net.IP", "net.CIDR.() net.IP"]),
    ("isIP", Cost::Read, Run::Plain(|args| is(args, ip)), &["(string) bool"]),
    ("ip.isCanonical", Cost::ReadTwice, Run::Plain(is_canonical), &["(string) bool"]),
    (
        "family",
        ONE,
        Run::Plain(|args| address(args).map(|ip| Value::Int(if ip.is_ipv4() { 4 } else { 6 }))),
        &["net.IP.() int"],
    ),
    ("isUnspecified", ONE, Run::Plain(|args| ip_test(args, IpAddr::is_unspecified)), IP_TEST),
    ("isLoopback", ONE, Run::Plain(|args| ip_test(args, IpAddr::is_loopback)), IP_TEST),
    ("isLinkLocalMulticast", ONE, Run::Plain(|a| ip_test(a, is_link_local_multicast)), IP_TEST),
    ("isLinkLocalUnicast", ONE, Run::Plain(|args| ip_test(args, is_link_local_unicast)), IP_TEST),
    ("isGlobalUnicast", ONE, Run::Plain(|args| ip_test(args, is_global_unicast)), IP_TEST),
    ("cidr", Cost::Read, Run::Plain(|args| parse(args, cidr)), &["(string) net.CIDR"]),
    ("isCIDR", Cost::Read, Run::Plain(|args| is(args, cidr)), &["(string) bool"]),
    (
        "containsIP",
        Cost::ContainsIp,
        Run::Plain(contains_ip),
        &["net.CIDR.(string) bool", "net.CIDR.(net.IP) bool"],
    ),
    (
        "containsCIDR",
        Cost::ContainsCidr,
        Run::Plain(contains_cidr),
        &["net.CIDR.(string) bool", "net.CIDR.(net.CIDR) bool"],
    ),
    ("prefixLength", ONE, Run::Plain(prefix_length), &["net.CIDR.() int"]),
    ("masked", ONE, Run::Plain(masked), &["net.CIDR.() net.CIDR"]),
    (
        "semver",
        Cost::Read,
        Run::Plain(to_semver),
        &["(string) kubernetes.Semver", "(string, bool) kubernetes.Semver"],
    ),
    (
        "isSemver",
        Cost::Read,
        Run::Plain(|args| Ok(to_semver(args).is_ok().into())),
        &["(string) bool", "(string, bool) bool"],
    ),
    ("major", ONE, Run::Plain(|args| version(args, 0)), NUMBER),
    ("minor", ONE, Run::Plain(|args| version(args, 1)), NUMBER),
    ("patch", ONE, Run::Plain(|args| version(args, 2)), NUMBER),
    (
        "validate",
        Cost::Validate,
        Run::Plain(validate),
        &["kubernetes.NamedFormat.(string) optional(list(string))"],
    ),
    ("format.named", ONE, Run::Plain(named), &["(string) optional(kubernetes.NamedFormat)"]),
    ("format.dns1123Label", ONE, Run::Plain(|_| format_at(0)), FORMAT),
    ("format.dns1123Subdomain", ONE, Run::Plain(|_| format_at(1)), FORMAT),
    ("format.dns1035Label", ONE, Run::Plain(|_| format_at(2)), FORMAT),
    ("format.qualifiedName", ONE, Run::Plain(|_| format_at(3)), FORMAT),
    ("format.dns1123LabelPrefix", ONE, Run::Plain(|_| format_at(4)), FORMAT),
    ("format.dns1123SubdomainPrefix", ONE, Run::Plain(|_| format_at(5)), FORMAT),
    ("format.dns1035LabelPrefix", ONE, Run::Plain(|_| format_at(6)), FORMAT),
    ("format.labelValue", ONE, Run::Plain(|_| format_at(7)), FORMAT),
    ("format.uri", ONE, Run::Plain(|_| format_at(8)), FORMAT),
    ("format.uuid", ONE, Run::Plain(|_| format_at(9)), FORMAT),
    ("format.byte", ONE, Run::Plain(|_| format_at(10)), FORMAT),
    ("format.date", ONE, Run::Plain(|_| format_at(11)), FORMAT),
    ("format.datetime", ONE, Run::Plain(|_| format_at(12)), FORMAT),
];

/// The named formats, with their CEL names.
static FORMATS: [(&str, Format); 13] = [
    ("dns1123Label", format_of("DNS1123Label", names::dns1123_label, 30)),
    ("dns1123Subdomain", format_of("DNS1123Subdomain", names::dns1123_subdomain, 60)),
    ("dns1035Label", format_of("DNS1035Label", names::dns1035_label, 30)),
    ("qualifiedName", format_of("QualifiedName", names::qualified_name, 60)),
    (
        "dns1123LabelPrefix",
        format_of("DNS1123LabelPrefix", |text| names::dns1123_label(&prefix(text)), 30),
    ),
    (
        "dns1123SubdomainPrefix",
        format_of("DNS1123SubdomainPrefix", |text| names::dns1123_subdomain(&prefix(text)), 60),
    ),
    (
        "dns1035LabelPrefix",
        format_of("DNS1035LabelPrefix", |text| names::dns1035_label(&prefix(text)), 30),
    ),
    ("labelValue", format_of("LabelValue", names::label_value, 40)),
    ("uri", format_of("URI", |text| Url::parse_request_uri(text).map(drop), 1103)),
    ("uuid", format_of("uuid", is_uuid, 84)),
    ("byte", format_of("byte", is_base64, 84)),
    ("date", format_of("date", is_date, 243)),
    ("datetime", format_of("datetime", is_datetime, 243)),
];

const fn format_of(
    name: &'static str,
    validate: fn(&str) -> Result<(), String>,
    max_pattern: u64,
) -> Format {
    Format { name, validate, max_pattern }
}

fn format_at(at: usize) -> Outcome {
    Ok(Extension::Format(&FORMATS[at].1).into())
}

fn named(args: &[Value]) -> Outcome {
    let [Value::String(name)] = args else { return unsupported() };
    let found = FORMATS.iter().find(|(known, _)| *known == &**name);
    let value = found.map(|(_, format)| Value::some(Extension::Format(format).into()));
    Ok(value.unwrap_or(Value::Optional(None)))
}

fn validate(args: &[Value]) -> Outcome {
    let (Some(Extension::Format(format)), [_, Value::String(text)]) = (extension(args), args)
    else {
        return unsupported();
    };
    Ok(match (format.validate)(text) {
        Ok(()) => Value::Optional(None),
        Err(why) => Value::some(Vec::from([why.into()]).into()),
    })
}

/// Masks the trailing dash that a `generateName` prefix may have.
fn prefix(text: &str) -> String {
    match text.strip_suffix('-') {
        Some(rest) if !rest.is_empty() => rest[..rest.len() - 1].to_owned() + "a",
        _ => text.into(),
    }
}

fn must(holds: bool, why: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(why.into()) }
}

fn is_uuid(text: &str) -> Result<(), String> {
    let digits: Vec<usize> = text.split('-').map(str::len).collect();
    let is_form = digits == [8, 4, 4, 4, 12] || digits == [32];
    let is_hex = text.bytes().all(|c| c.is_ascii_hexdigit() || c == b'-');
    must(is_form && is_hex, "does not match the UUID format")
}

fn is_base64(text: &str) -> Result<(), String> {
    must(STANDARD.decode(text).is_ok(), "invalid base64")
}

fn is_date(text: &str) -> Result<(), String> {
    must(parse_timestamp(&format!("{text}T00:00:00Z")).is_some(), "invalid date")
}

fn is_datetime(text: &str) -> Result<(), String> {
    must(parse_timestamp(text).is_some(), "invalid datetime")
}

fn extension(args: &[Value]) -> Option<&Extension> {
    match args.first()? {
        Value::Extension(extension) => Some(extension),
        _ => None,
    }
}

fn parse(args: &[Value], read: fn(&str) -> Result<Extension, String>) -> Outcome {
    match args {
        [Value::String(text), ..] => Ok(read(text)?.into()),
        _ => unsupported(),
    }
}

fn is(args: &[Value], read: fn(&str) -> Result<Extension, String>) -> Outcome {
    match args {
        [Value::String(text), ..] => Ok(read(text).is_ok().into()),
        _ => unsupported(),
    }
}

/// Escapes a key for a JSON Patch path.
fn escape_key(args: &[Value]) -> Outcome {
    match args {
        [Value::String(key)] => Ok(key.replace('~', "~0").replace('/', "~1").into()),
        _ => unsupported(),
    }
}

fn url(text: &str) -> Result<Extension, String> {
    let why = |why| format!("URL parse error during conversion from string: {why}");
    Url::parse(text).map(Extension::Url).map_err(why)
}

fn request_uri(text: &str) -> Result<Extension, String> {
    Url::parse_request_uri(text).map(Extension::Url)
}

fn url_part(args: &[Value], part: fn(&Url) -> &str) -> Outcome {
    match extension(args) {
        Some(Extension::Url(url)) => Ok(part(url).into()),
        _ => unsupported(),
    }
}

fn query(args: &[Value]) -> Outcome {
    let Some(Extension::Url(url)) = extension(args) else { return unsupported() };
    let mut parameters: Vec<(String, Vec<Value>)> = Vec::new();
    for (key, value) in url.query() {
        match parameters.iter_mut().find(|(known, _)| *known == key) {
            Some((_, values)) => values.push(value.into()),
            None => parameters.push((key, [value.into()].into())),
        }
    }
    Ok(map_of(parameters))
}

fn quantity(text: &str) -> Result<Extension, String> {
    text.parse::<Quantity>().map(Extension::Quantity).map_err(|why| format!("{why}"))
}

fn sign(args: &[Value]) -> Outcome {
    match extension(args) {
        Some(Extension::Quantity(quantity)) => Ok(i64::from(quantity.signum()).into()),
        _ => unsupported(),
    }
}

fn order(args: &[Value]) -> Result<Ordering, crate::Error> {
    match (extension(args), extension(&args[1..])) {
        (Some(Extension::Quantity(a)), Some(Extension::Quantity(b))) => Ok(a.cmp(b)),
        (Some(Extension::Semver(a)), Some(Extension::Semver(b))) => Ok(a.cmp(b)),
        _ => Err(crate::Error::NoSuchOverload),
    }
}

fn compare(args: &[Value], holds: fn(Ordering) -> bool) -> Outcome {
    order(args).map(|order| holds(order).into())
}

fn as_integer(args: &[Value]) -> Outcome {
    let Some(Extension::Quantity(quantity)) = extension(args) else { return unsupported() };
    let whole = quantity.value();
    match Quantity::from_units(whole) == *quantity {
        true => Ok(whole.into()),
        false => Err("cannot convert value to integer".into()),
    }
}

fn as_float(args: &[Value]) -> Outcome {
    match extension(args) {
        Some(Extension::Quantity(quantity)) => Ok(quantity.as_approximate_float().into()),
        _ => unsupported(),
    }
}

fn combine(args: &[Value], f: fn(&Quantity, &Quantity) -> Quantity) -> Outcome {
    let Some(Extension::Quantity(one)) = extension(args) else { return unsupported() };
    let other = match &args[1] {
        Value::Int(units) => Quantity::from_units(*units),
        Value::Extension(other) => match &**other {
            Extension::Quantity(other) => other.clone(),
            _ => return unsupported(),
        },
        _ => return unsupported(),
    };
    Ok(Extension::Quantity(f(one, &other)).into())
}

fn parse_ip(text: &str) -> Result<IpAddr, String> {
    let address = text.parse::<IpAddr>().map_err(|_| {
        let why = format!("ParseAddr({text:?}): unable to parse IP");
        format!("IP Address {text:?} parse error during conversion from string: {why}")
    })?;
    no_mapped(text, address)
}

fn no_mapped(text: &str, address: IpAddr) -> Result<IpAddr, String> {
    match address {
        IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some() => {
            Err(format!("IPv4-mapped IPv6 address {text:?} is not allowed"))
        }
        _ => Ok(address),
    }
}

fn ip(text: &str) -> Result<Extension, String> {
    parse_ip(text).map(Extension::Ip)
}

fn to_ip(args: &[Value]) -> Outcome {
    match extension(args) {
        Some(Extension::Cidr(cidr)) => Ok(Extension::Ip(cidr.address).into()),
        _ => parse(args, ip),
    }
}

fn is_canonical(args: &[Value]) -> Outcome {
    match args {
        [Value::String(text)] => Ok((format!("{}", parse_ip(text)?) == **text).into()),
        _ => unsupported(),
    }
}

fn address(args: &[Value]) -> Result<IpAddr, crate::Error> {
    match extension(args) {
        Some(Extension::Ip(address)) => Ok(*address),
        _ => Err(crate::Error::NoSuchOverload),
    }
}

fn ip_test(args: &[Value], holds: fn(&IpAddr) -> bool) -> Outcome {
    Ok(holds(&address(args)?).into())
}

fn is_link_local_multicast(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.octets()[..3] == [224, 0, 0],
        IpAddr::V6(v6) => v6.segments()[0] & 0xff0f == 0xff02,
    }
}

fn is_link_local_unicast(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

fn is_global_unicast(address: &IpAddr) -> bool {
    let is_broadcast = *address == IpAddr::V4(Ipv4Addr::BROADCAST);
    !(is_broadcast
        || address.is_unspecified()
        || address.is_loopback()
        || address.is_multicast()
        || is_link_local_unicast(address))
}

fn parse_cidr(text: &str) -> Result<IpNet, String> {
    let wrong = |why: &str| {
        const WHAT: &str = "network address parse error during conversion from string";
        format!("{WHAT}: {WHAT}: netip.ParsePrefix({text:?}): {why}")
    };
    let (address, prefix) = text.split_once('/').ok_or_else(|| wrong("no '/'"))?;
    let address: IpAddr = address.parse().map_err(|_| wrong("unable to parse IP"))?;
    let is_plain = prefix == "0" || !prefix.starts_with(['0', '+']);
    let longest = if address.is_ipv4() { 32 } else { 128 };
    let prefix = prefix.parse().ok().filter(|prefix| is_plain && *prefix <= longest);
    let prefix = prefix.ok_or_else(|| wrong("prefix length out of range"))?;
    Ok(IpNet { address: no_mapped(text, address)?, prefix })
}

fn cidr(text: &str) -> Result<Extension, String> {
    parse_cidr(text).map(Extension::Cidr)
}

/// Masks an address to its network.
fn network(address: IpAddr, prefix: u8) -> IpAddr {
    match address {
        IpAddr::V4(v4) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(prefix)).unwrap_or(0);
            Ipv4Addr::from(u32::from(v4) & mask).into()
        }
        IpAddr::V6(v6) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(prefix)).unwrap_or(0);
            Ipv6Addr::from(u128::from(v6) & mask).into()
        }
    }
}

fn holds(cidr: &IpNet, address: IpAddr) -> bool {
    cidr.address.is_ipv4() == address.is_ipv4()
        && network(cidr.address, cidr.prefix) == network(address, cidr.prefix)
}

fn contains_ip(args: &[Value]) -> Outcome {
    let Some(Extension::Cidr(cidr)) = extension(args) else { return unsupported() };
    let address = match &args[1] {
        Value::String(text) => parse_ip(text)?,
        _ => address(&args[1..])?,
    };
    Ok(holds(cidr, address).into())
}

fn contains_cidr(args: &[Value]) -> Outcome {
    let Some(Extension::Cidr(cidr)) = extension(args) else { return unsupported() };
    let other = match (&args[1], extension(&args[1..])) {
        (Value::String(text), _) => parse_cidr(text)?,
        (_, Some(Extension::Cidr(other))) => *other,
        _ => return unsupported(),
    };
    Ok((cidr.prefix <= other.prefix && holds(cidr, other.address)).into())
}

fn prefix_length(args: &[Value]) -> Outcome {
    match extension(args) {
        Some(Extension::Cidr(cidr)) => Ok(i64::from(cidr.prefix).into()),
        _ => unsupported(),
    }
}

fn masked(args: &[Value]) -> Outcome {
    let Some(Extension::Cidr(cidr)) = extension(args) else { return unsupported() };
    let address = network(cidr.address, cidr.prefix);
    Ok(Extension::Cidr(IpNet { address, ..*cidr }).into())
}

fn to_semver(args: &[Value]) -> Outcome {
    let version = match args {
        [Value::String(text)] | [Value::String(text), Value::Bool(false)] => Semver::parse(text)?,
        [Value::String(text), Value::Bool(true)] => Semver::parse_tolerant(text)?,
        _ => return unsupported(),
    };
    Ok(Extension::Semver(version).into())
}

fn version(args: &[Value], at: usize) -> Outcome {
    match extension(args) {
        Some(Extension::Semver(version)) => Ok((version.numbers[at] as i64).into()),
        _ => unsupported(),
    }
}
