//! The types of flag values, parsed as pflag does.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::num::IntErrorKind;

use jiff::SignedDuration;
use knarr_gostd_core::duration;

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagType {
    /// Any text; the last occurrence counts.
    String,
    /// `true` or `false`, in the spellings of Go's `strconv.ParseBool`.
    Bool,
    /// A 64-bit integer in Go's syntax.
    Int,
    /// A 32-bit integer in Go's syntax.
    Int32,
    /// A Go duration.
    Duration,
    /// A CSV record; occurrences accumulate.
    List,
    /// One element per occurrence.
    Array,
    /// A CSV record of `KEY=VALUE`; occurrences accumulate.
    Map,
    /// `KEY=VALUE,...` without quoting; occurrences accumulate.
    Pairs,
}

/// The value of a flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlagValue {
    /// Of [`FlagType::String`].
    Text(String),
    /// Of [`FlagType::Bool`].
    Bool(bool),
    /// Of the integer types.
    Int(i64),
    /// Of [`FlagType::Duration`].
    Duration(SignedDuration),
    /// Of [`FlagType::List`] and [`FlagType::Array`].
    List(Vec<String>),
    /// Of [`FlagType::Map`] and [`FlagType::Pairs`].
    Map(BTreeMap<String, String>),
}

impl FlagType {
    pub(super) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "string" => Self::String,
            "bool" => Self::Bool,
            "int" => Self::Int,
            "int32" => Self::Int32,
            "duration" => Self::Duration,
            "list" => Self::List,
            "array" => Self::Array,
            "map" => Self::Map,
            "pairs" => Self::Pairs,
            _ => return None,
        })
    }

    /// Parses one occurrence of a flag.
    pub fn parse(self, text: &str) -> Result<FlagValue, String> {
        Ok(match self {
            Self::String => FlagValue::Text(text.to_string()),
            Self::Bool => FlagValue::Bool(parse_bool(text)?),
            Self::Int => FlagValue::Int(parse_int(text, i64::MIN, i64::MAX)?),
            Self::Int32 => FlagValue::Int(parse_int(text, i32::MIN.into(), i32::MAX.into())?),
            Self::Duration => FlagValue::Duration(parse_duration(text)?),
            Self::List => FlagValue::List(parse_csv(text)?),
            Self::Array => FlagValue::List(alloc::vec![text.to_string()]),
            Self::Map => FlagValue::Map(parse_map(text)?),
            Self::Pairs => FlagValue::Map(parse_pairs(text)?),
        })
    }
}

impl FlagValue {
    /// Adds a later occurrence.
    pub(super) fn add(&mut self, later: Self) {
        match (self, later) {
            (Self::List(list), Self::List(later)) => list.extend(later),
            (Self::Map(map), Self::Map(later)) => map.extend(later),
            (value, later) => *value = later,
        }
    }
}

/// Go's `strconv.ParseBool`.
pub(crate) fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("strconv.ParseBool: parsing {text:?}: invalid syntax")),
    }
}

/// Go's `strconv.ParseInt` with base 0: `0x`, `0o`, `0b` or a leading zero select the base.
fn parse_int(text: &str, min: i64, max: i64) -> Result<i64, String> {
    let error = |cause: &str| format!("strconv.ParseInt: parsing {text:?}: {cause}");

    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text).to_ascii_lowercase();
    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x", digits)) => (16, digits),
        Some(("0o", digits)) => (8, digits),
        Some(("0b", digits)) => (2, digits),
        _ if unsigned.starts_with('0') => (8, unsigned.as_str()),
        _ => (10, unsigned.as_str()),
    };
    if unsigned.split('_').any(str::is_empty) || digits.contains('+') {
        return Err(error("invalid syntax"));
    }

    let magnitude = u64::from_str_radix(&digits.replace('_', ""), radix).map_err(|it| {
        let is_overflow = *it.kind() == IntErrorKind::PosOverflow;
        error(if is_overflow { "value out of range" } else { "invalid syntax" })
    })?;

    let value = i128::from(magnitude) * if text.starts_with('-') { -1 } else { 1 };
    let value = i64::try_from(value).ok().filter(|value| (min..=max).contains(value));
    value.ok_or_else(|| error("value out of range"))
}

fn parse_duration(text: &str) -> Result<SignedDuration, String> {
    if let Some(nanos) = duration::parse_nanos(text) {
        return Ok(SignedDuration::from_nanos(nanos));
    }

    // The text is invalid; the rest only chooses Go's error message.
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    while rest.starts_with(is_number) {
        rest = rest.trim_start_matches(is_number);
        let (unit, after) = rest.split_at(rest.find(is_number).unwrap_or(rest.len()));
        if unit.is_empty() {
            return Err(format!("time: missing unit in duration {text:?}"));
        } else if duration::parse_nanos(&format!("1{unit}")).is_none() {
            return Err(format!("time: unknown unit {unit:?} in duration {text:?}"));
        }
        rest = after;
    }
    Err(format!("time: invalid duration {text:?}"))
}

/// The first record of Go's `encoding/csv`.
fn parse_csv(text: &str) -> Result<Vec<String>, String> {
    let mut fields = Vec::new();
    if text.is_empty() {
        return Ok(fields);
    }

    let mut rest = text;
    loop {
        let (field, after) = split_csv_field(text, rest)?;
        fields.push(field);
        match after.strip_prefix(',') {
            Some(next) => rest = next,
            None => return Ok(fields),
        }
    }
}

/// Splits the first field off `rest`, which is a suffix of `record`.
fn split_csv_field<'a>(record: &str, rest: &'a str) -> Result<(String, &'a str), String> {
    let error_at = |rest: &str, cause: &str| {
        format!("parse error on line 1, column {}: {cause}", record.len() - rest.len() + 1)
    };

    let Some(quoted) = rest.strip_prefix('"') else {
        let end = rest.find([',', '\n', '"']).unwrap_or(rest.len());
        let (field, after) = rest.split_at(end);
        if after.starts_with('"') {
            return Err(error_at(after, "bare \" in non-quoted-field"));
        }
        return Ok((field.to_string(), after));
    };

    let unclosed = "extraneous or missing \" in quoted-field";
    let end = closing_quote(quoted).ok_or_else(|| error_at("", unclosed))?;
    let after = &quoted[end + 1..];
    if !after.is_empty() && !after.starts_with([',', '\n']) {
        return Err(error_at(&quoted[end..], unclosed));
    }
    Ok((quoted[..end].replace("\"\"", "\""), after))
}

/// The offset of the first quote that is not doubled.
fn closing_quote(text: &str) -> Option<usize> {
    let mut at = text.find('"')?;
    while text[at + 1..].starts_with('"') {
        at += 2 + text[at + 2..].find('"')?;
    }
    Some(at)
}

fn parse_map(text: &str) -> Result<BTreeMap<String, String>, String> {
    let pairs = match text.matches('=').count() {
        0 | 1 => alloc::vec![text.trim_matches('"').to_string()],
        _ => parse_csv(text)?,
    };
    let entry = |pair: &String| match pair.split_once('=') {
        Some((key, value)) => Ok((key.to_string(), value.to_string())),
        None => Err(format!("{pair} must be formatted as key=value")),
    };
    pairs.iter().map(entry).collect()
}

fn parse_pairs(text: &str) -> Result<BTreeMap<String, String>, String> {
    let entry = |pair: &str| match pair.split_once('=') {
        Some((key, value)) => Ok((key.trim().to_string(), value.trim().to_string())),
        None => Err("malformed pair, expect string=string".to_string()),
    };
    text.split(',').filter(|pair| !pair.is_empty()).map(entry).collect()
}
