//! The `format` keyword in CRD schemas, as in kube-openapi's strfmt.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ip::{self, Cidr};
use knarr_api_core::names;
use knarr_cel_core::go_regex;
use knarr_gostd_core::duration::parse_nanos;
use knarr_json_core::Value;

use crate::time::{Precision, moment};

#[derive(Clone, Copy)]
pub(crate) enum Format {
    Pattern(&'static str),
    Function(fn(&str) -> bool),
}

use Format::{Function, Pattern};

const BASE64: &str =
    "^(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=|[A-Za-z0-9+/]{4})$";
const MAC: &str = concat!(
    r"(?i)^(?:[0-9a-f]{2}(?::[0-9a-f]{2}){5}(?:(?::[0-9a-f]{2}){2})?",
    r"|[0-9a-f]{2}(?:-[0-9a-f]{2}){5}(?:(?:-[0-9a-f]{2}){2})?",
    r"|[0-9a-f]{4}(?:\.[0-9a-f]{4}){2,3})$"
);
const RGB: &str = concat!(
    r"^rgb\((?:\s*(?:0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])\s*,){2}",
    r"\s*(?:0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])\s*\)$"
);
const CREDIT_CARD: &str = concat!(
    r"^(?:4[0-9]{12}(?:[0-9]{3})?|5[1-5][0-9]{14}|6(?:011|5[0-9][0-9])[0-9]{12}",
    r"|3[47][0-9]{13}|3(?:0[0-5]|[68][0-9])[0-9]{11}|(?:2131|1800|35\d{3})\d{11})$"
);

/// The formats of strings, by their names without dashes.
const FORMATS: [(&str, Format); 26] = [
    ("bsonobjectid", Pattern("^[0-9a-fA-F]{24}$")),
    ("byte", Pattern(BASE64)),
    ("cidr", Function(|text| text.parse::<Cidr>().is_ok())),
    ("creditcard", Function(is_credit_card)),
    ("date", Function(|text| is_moment(&format!("{text}T00:00:00Z")))),
    ("datetime", Function(is_moment)),
    ("duration", Function(|text| duration(text).is_some())),
    ("email", Pattern(r"^(?:[^<>@]*<[^\s@<>]+@[^\s@<>]+>|[^\s@<>]+@[^\s@<>]+)$")),
    ("hexcolor", Pattern("^#?([0-9a-fA-F]{3}|[0-9a-fA-F]{6})$")),
    ("hostname", Function(is_hostname)),
    ("ipv4", Function(|text| ip::parse(text).is_ok_and(|address| address.is_ipv4()))),
    ("ipv6", Function(|text| ip::parse(text).is_ok_and(|address| address.is_ipv6()))),
    ("isbn", Function(|text| is_isbn10(text) || is_isbn13(text))),
    ("isbn10", Function(is_isbn10)),
    ("isbn13", Function(is_isbn13)),
    ("k8slongname", Function(|text| names::dns1123_subdomain(text).is_ok())),
    ("k8sshortname", Function(|text| names::dns1123_label(text).is_ok())),
    ("mac", Pattern(MAC)),
    ("password", Function(|_| true)),
    ("rgbcolor", Pattern(RGB)),
    ("ssn", Pattern(r"^\d{3}[- ]\d{2}[- ]\d{4}$")),
    ("uri", Pattern(r"^(?:/|\*$|[A-Za-z][A-Za-z0-9+.\-]*:)[^\s\x00-\x1f]*$")),
    ("uuid", Pattern("(?i)^[0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12}$")),
    ("uuid3", Function(|text| is_uuid(text, '3'))),
    ("uuid4", Function(|text| is_uuid(text, '4'))),
    ("uuid5", Function(|text| is_uuid(text, '5'))),
];

/// A string format by name, if it is validated.
pub(crate) fn format_of(name: &str) -> Option<Format> {
    let name = name.replace('-', "");
    FORMATS.iter().find(|(known, _)| *known == name).map(|(_, format)| *format)
}

/// The formats in a schema that are not validated.
pub fn unknown_formats(schema: &Value) -> Vec<String> {
    let format = schema["format"].as_str().unwrap_or_default();
    let is_known = match schema["type"].as_str().unwrap_or_default() {
        "" | "string" => format_of(format).is_some(),
        "integer" => ["int32", "int64"].contains(&format),
        "number" => ["float", "double"].contains(&format),
        _ => false,
    };
    let mut unknown: Vec<String> = Vec::new();
    if !format.is_empty() && !is_known {
        unknown.push(format.into());
    }

    for name in ["items", "properties", "additionalProperties", "allOf", "anyOf", "oneOf", "not"] {
        match &schema[name] {
            Value::Array(schemas) => unknown.extend(schemas.iter().flat_map(unknown_formats)),
            Value::Object(schemas) if name == "properties" => {
                unknown.extend(schemas.values().flat_map(unknown_formats));
            }
            inner @ Value::Object(_) => unknown.extend(unknown_formats(inner)),
            _ => {}
        }
    }
    unknown
}

fn is_moment(text: &str) -> bool {
    moment(&text.to_uppercase(), Precision::Seconds).is_some()
}

/// RFC 1034, also allowing leading digits and Unicode letters.
fn is_hostname(text: &str) -> bool {
    let letter = |c: char| c.is_alphanumeric() || !c.is_ascii() && !c.is_whitespace();
    let is_label = |label: &str| {
        let ends = [label.chars().next(), label.chars().next_back()];
        ends.into_iter().all(|end| end.is_some_and(letter))
            && label.len() <= 63
            && label.chars().all(|c| letter(c) || c == '-')
    };
    text.len() <= 255 && text.split('.').all(is_label)
}

/// Whether a text is a UUID of this version.
fn is_uuid(text: &str, version: char) -> bool {
    let plain: String = text.chars().filter(|c| *c != '-').collect();
    let at = |place: usize| plain.chars().nth(place).map(|c| c.to_ascii_lowercase());
    let variant = version == '3' || at(16).is_some_and(|c| "89ab".contains(c));
    let hex = plain.len() == 32 && plain.chars().all(|c| c.is_ascii_hexdigit());
    hex && variant && at(12) == Some(version)
}

fn digits(text: &str) -> impl DoubleEndedIterator<Item = u32> {
    text.chars().filter_map(|c| c.to_digit(10))
}

fn is_isbn10(text: &str) -> bool {
    let plain = text.replace([' ', '-'], "");
    let (first, last) = plain.split_at_checked(9).unwrap_or_default();
    let last = if last == "X" { Some(10) } else { last.parse::<u32>().ok().filter(|n| *n < 10) };
    let sum = |last: u32| (1..).zip(digits(first).chain([last])).map(|(at, n)| at * n).sum::<u32>();
    digits(first).count() == 9 && last.is_some_and(|last| sum(last).is_multiple_of(11))
}

fn is_isbn13(text: &str) -> bool {
    let plain = text.replace([' ', '-'], "");
    let sum: u32 = digits(&plain).zip([1, 3].into_iter().cycle()).map(|(n, by)| n * by).sum();
    plain.len() == 13 && digits(&plain).count() == 13 && sum.is_multiple_of(10)
}

/// Whether a text is a card number of a known issuer, with a valid Luhn checksum.
fn is_credit_card(text: &str) -> bool {
    let plain: String = text.chars().filter(char::is_ascii_digit).collect();
    let doubled = |n: u32| if n > 4 { 2 * n - 9 } else { 2 * n };
    let sum: u32 = (0..)
        .zip(digits(&plain).rev())
        .map(|(at, n)| if at % 2 == 1 { doubled(n) } else { n })
        .sum();
    go_regex(CREDIT_CARD).is_ok_and(|issuers| issuers.is_match(&plain)) && sum.is_multiple_of(10)
}

/// Each unit's names, the prefix of its long names, and its nanoseconds.
const UNITS: [(&[&str], &str, i64); 8] = [
    (&["ns"], "nano", 1),
    (&["us", "µs"], "micro", 1000),
    (&["ms"], "milli", 1_000_000),
    (&["s"], "sec", 1_000_000_000),
    (&["m"], "min", 60_000_000_000),
    (&["h", "hr"], "hour", 3_600_000_000_000),
    (&["d"], "day", 86_400_000_000_000),
    (&["w", "wk"], "week", 604_800_000_000_000),
];

/// Parses a Go duration, or a Scala one such as `22 seconds`, to nanoseconds.
pub(crate) fn duration(text: &str) -> Option<i64> {
    parse_nanos(text).or_else(|| parse_scala_duration(text))
}

/// Sums every number that a known unit follows, and skips the rest of the text.
fn parse_scala_duration(text: &str) -> Option<i64> {
    let is_letter = |c: char| c.is_ascii_alphabetic() || c == 'µ';

    let mut total = None;
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let (number, after_number) = split_while(&rest[start..], |c| c.is_ascii_digit());
        let (unit, after_unit) = split_while(after_number.trim_start(), is_letter);
        rest = after_unit;

        let unit = unit.to_lowercase();
        let entry = UNITS
            .iter()
            .find(|(names, long, _)| names.contains(&unit.as_str()) || unit.starts_with(long));
        if let Some((.., unit_nanos)) = entry {
            let nanos = number.parse::<i64>().ok()?.saturating_mul(*unit_nanos);
            total = Some(total.unwrap_or(0_i64).saturating_add(nanos));
        }
    }
    total
}

fn split_while(text: &str, accepts: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c: char| !accepts(c)).unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Examples from upstream's list of formats and its tests.
    #[test]
    fn string_formats_accept_valid_and_reject_invalid_values() {
        for (name, valid, invalid) in [
            ("bsonobjectid", "507f1f77bcf86cd799439011", "507f1f77bcf86cd79943901z"),
            ("byte", "aGVsbG8=", "hello"),
            ("cidr", "192.0.2.0/24", "192.0.2.0"),
            ("creditcard", "4111-1111-1111-1111", "4111-1111-1111-1112"),
            ("date", "2014-12-15", "2014-13-15"),
            ("date-time", "2014-12-15T19:30:20.000Z", "2014-12-15"),
            ("duration", "22 ns", "a while"),
            ("email", "a@example.com", "example.com"),
            ("hexcolor", "#FFFFFF", "#FFFG"),
            ("hostname", "somewhere.com", "somewhere.com!"),
            ("ipv4", "192.168.254.1", "198.168.254.2.2"),
            ("ipv6", "::1", "127.0.0.1"),
            ("isbn", "978-0321751041", "978-0321751040"),
            ("isbn10", "0321751043", "0321751042"),
            ("k8s-short-name", "a-b", "A"),
            ("mac", "01:02:03:04:05:06", "01:02:03:04:05"),
            ("rgbcolor", "rgb(255,255,255)", "rgb(300,0,0)"),
            ("ssn", "111-11-1111", "999 99 999"),
            ("uri", "http://somewhere.com/path", "somewhere"),
            (
                "uuid4",
                "025b0d74-00a2-4048-bf57-227c5111bb34",
                "025b0d74-00a2-3048-bf57-227c5111bb34",
            ),
        ] {
            let accepts = |text: &str| match format_of(name).expect(name) {
                Pattern(pattern) => go_regex(pattern).expect(pattern).is_match(text),
                Function(function) => function(text),
            };
            assert!(accepts(valid) && !accepts(invalid), "{name}: {valid} {invalid}");
        }

        assert!(format_of("unheard-of").is_none());
    }
}
