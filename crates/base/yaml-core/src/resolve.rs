//! The type of a plain scalar, by the rules of go-yaml.
//!
//! kustomize reads objects with version 3. Kustomizations and all output use version 2, in which
//! `yes`, `on` and their like are booleans.

use alloc::format;
use alloc::string::String;

/// The value of a plain scalar.
#[derive(Clone, Debug, PartialEq)]
pub enum Resolved {
    /// Null.
    Null,
    /// A boolean.
    Bool(bool),
    /// An integer that fits `i64` or `u64`.
    Int(i128),
    /// A float, which may be infinite or NaN.
    Float(f64),
    /// A time, in the format of RFC 3339.
    Timestamp(String),
    /// The text itself.
    Str,
}

/// Resolves a plain scalar as go-yaml v3 does.
pub fn resolve(text: &str) -> Resolved {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Resolved::Null,
        "true" | "True" | "TRUE" => Resolved::Bool(true),
        "false" | "False" | "FALSE" => Resolved::Bool(false),
        ".nan" | ".NaN" | ".NAN" => Resolved::Float(f64::NAN),
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => Resolved::Float(f64::INFINITY),
        "-.inf" | "-.Inf" | "-.INF" => Resolved::Float(f64::NEG_INFINITY),
        _ if text.starts_with('.') => float(text).unwrap_or(Resolved::Str),
        _ if text.starts_with(|c: char| c.is_ascii_digit() || c == '+' || c == '-') => {
            let number = text.replace('_', "");
            let resolved = parse_timestamp(text).or_else(|| parse_integer(&number));
            resolved.or_else(|| float(&number)).unwrap_or(Resolved::Str)
        }
        _ => Resolved::Str,
    }
}

/// Resolves a plain scalar as go-yaml v2 does: with YAML 1.1 booleans, and timestamps as strings.
pub fn resolve_v2(text: &str) -> Resolved {
    match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Resolved::Bool(true),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => Resolved::Bool(false),
        _ => match resolve(text) {
            Resolved::Timestamp(_) => Resolved::Str,
            other => other,
        },
    }
}

/// A boolean of YAML 1.1 in any mix of cases, which configuration files may use.
pub fn parse_bool_ignoring_case(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "y" | "yes" | "on" | "true" => Some(true),
        "n" | "no" | "off" | "false" => Some(false),
        _ => None,
    }
}

/// Whether version 2 decodes the text as something other than a string.
pub fn is_ambiguous(text: &str) -> bool {
    resolve_v2(text) != Resolved::Str
}

/// Whether go-yaml writes the string in double quotes to keep it a string.
pub(crate) fn needs_quotes(text: &str) -> bool {
    is_ambiguous(text) || parse_timestamp(text).is_some() || is_sexagesimal(text)
}

fn is_sexagesimal(text: &str) -> bool {
    let text = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let Some((first, rest)) = whole.split_once(':') else { return false };
    let is_number = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit() || byte == b'_');
    let is_base_60 =
        |part: &str| matches!(part.as_bytes(), [b'0'..=b'9'] | [b'0'..=b'5', b'0'..=b'9']);
    first.starts_with(|c: char| c.is_ascii_digit())
        && is_number(first)
        && is_number(fraction)
        && rest.split(':').all(is_base_60)
}

fn parse_integer(text: &str) -> Option<Resolved> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };
    // `from_str_radix` would accept a second sign.
    if digits.starts_with('+') {
        return None;
    }

    let magnitude = i128::from(u64::from_str_radix(digits, radix).ok()?);
    let number = if text.starts_with('-') { -magnitude } else { magnitude };
    let has_sign = unsigned != text;
    let is_in_range = !has_sign || i64::try_from(number).is_ok();
    is_in_range.then_some(Resolved::Int(number))
}

fn float(text: &str) -> Option<Resolved> {
    text.parse::<f64>().ok().filter(|number| number.is_finite()).map(Resolved::Float)
}

fn parse_timestamp(text: &str) -> Option<Resolved> {
    let (date, time) = text.split_once(['T', 't', ' ']).unwrap_or((text, "0:0:0Z"));
    let [year, month, day] = three_numbers(date, '-', 4)?;
    let last_day = days_in_month(year, month)?;

    // The form with a space has no time zone.
    let (local_time, zone) = if text.contains(' ') {
        (time.trim_start_matches(' '), "Z")
    } else {
        time.split_at(time.find(['Z', '+', '-'])?)
    };
    let (clock, fraction) = local_time.split_once(['.', ',']).unwrap_or((local_time, "0"));
    let [hour, minute, second] = three_numbers(clock, ':', 2)?;

    let is_in_range = (1..=last_day).contains(&day) && hour < 24 && minute < 60 && second < 60;
    if !is_in_range || !is_digits(fraction) {
        return None;
    }

    // Normalize to RFC 3339, with at most nanosecond precision.
    let fraction = fraction[..fraction.len().min(9)].trim_end_matches('0');
    let point = if fraction.is_empty() { "" } else { "." };
    let zone = match zone.as_bytes() {
        b"Z" | b"+00:00" | b"-00:00" => "Z",
        [b'+' | b'-', b'0'..=b'2', b'0'..=b'9', b':', b'0'..=b'5', b'0'..=b'9'] => zone,
        _ => return None,
    };

    Some(Resolved::Timestamp(format!(
        "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{point}{fraction}{zone}"
    )))
}

/// `None` unless `month` is 1 to 12.
fn days_in_month(year: u32, month: u32) -> Option<u32> {
    let is_leap = year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
    match month {
        1 | 3 | 5 | 7 | 8 | 10 | 12 => Some(31),
        4 | 6 | 9 | 11 => Some(30),
        2 => Some(28 + u32::from(is_leap)),
        _ => None,
    }
}

/// Parses three numbers. The first has `width` digits; a two-digit number may omit its leading
/// zero.
fn three_numbers(text: &str, separator: char, width: usize) -> Option<[u32; 3]> {
    let mut parts = text.splitn(3, separator);
    let mut next = |width: usize| -> Option<u32> {
        let part = parts.next()?;
        let fits = part.len() == width || (width == 2 && part.len() == 1);
        part.parse().ok().filter(|_| fits && is_digits(part))
    };
    Some([next(width)?, next(2)?, next(2)?])
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
