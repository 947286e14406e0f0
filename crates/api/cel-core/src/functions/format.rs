//! `string.format`, as in cel-go's `ext.Strings` version 2, for `en_US`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_gostd_core::hex;

use super::standard::to_string;
use super::{Outcome, unsupported};
use crate::error::Error;
use crate::types::{Generic, Type};
use crate::value::{Key, Value};

/// A formatting clause: `%.3f` is `('f', Some(3))`.
type Clause = (char, Option<usize>);

const MAX_PRECISION: usize = 1000;

enum Piece<'a> {
    Text(&'a str),
    Clause(Clause),
}

pub(super) fn format(args: &[Value]) -> Outcome {
    let [Value::String(text), Value::List(values)] = args else { return unsupported() };

    let mut output = String::new();
    let mut used = 0;
    for piece in pieces(text) {
        match piece? {
            Piece::Text(text) => output.push_str(text),
            Piece::Clause(clause) => {
                let value = values.items.get(used);
                let value = value.ok_or_else(|| format!("index {used} out of range"))?;
                used += 1;
                output += &write(clause, value)
                    .map_err(|error| Error::from(format!("error during formatting: {error}")))?;
            }
        }
    }
    Ok(output.into())
}

fn pieces(text: &str) -> impl Iterator<Item = Result<Piece<'_>, Error>> {
    let mut rest = text;
    core::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }

        let Some(after_percent) = rest.strip_prefix('%') else {
            let (literal, after_literal) = rest.split_at(rest.find('%').unwrap_or(rest.len()));
            rest = after_literal;
            return Some(Ok(Piece::Text(literal)));
        };

        if let Some(after_escape) = after_percent.strip_prefix('%') {
            rest = after_escape;
            return Some(Ok(Piece::Text("%")));
        }

        match parse_clause(after_percent) {
            Ok((clause, after_clause)) => {
                rest = after_clause;
                Some(Ok(Piece::Clause(clause)))
            }
            Err(error) => {
                // An error is the last item.
                rest = "";
                Some(Err(error))
            }
        }
    })
}

fn parse_clause(text: &str) -> Result<(Clause, &str), Error> {
    let (precision, rest) = match text.strip_prefix('.') {
        None => (None, text),
        Some(rest) => {
            let end = rest.find(|c: char| !c.is_ascii_digit());
            let end = end.ok_or(
                "could not parse formatting clause: error while parsing precision: \
                                 could not find end of precision specifier",
            )?;
            let precision = rest[..end].parse::<usize>().ok().filter(|p| *p <= MAX_PRECISION);
            let precision = precision.ok_or(
                "could not parse formatting clause: error while parsing precision: error while \
                 converting precision to integer",
            )?;
            (Some(precision), &rest[end..])
        }
    };

    let kind = rest.chars().next().ok_or("unexpected end of string")?;
    if !"sdfebxXo".contains(kind) {
        let detail = format!("unrecognized formatting clause \"{kind}\"");
        return Err(format!("could not parse formatting clause: {detail}").into());
    }
    Ok(((kind, precision), &rest[kind.len_utf8()..]))
}

/// The types that a clause accepts, and its error for others.
fn accepted_types(kind: char) -> (&'static [Type], &'static str) {
    const NUMBERS: &[Type] = &[Type::Int, Type::Uint];
    match kind {
        'd' => (NUMBERS, "decimal clause can only be used on integers"),
        'f' => (&[Type::Double], "fixed-point clause can only be used on doubles"),
        'e' => (&[Type::Double], "scientific clause can only be used on doubles"),
        'b' => (
            &[Type::Int, Type::Uint, Type::Bool],
            "only integers and bools can be formatted as binary",
        ),
        'x' | 'X' => (
            &[Type::Int, Type::Uint, Type::String, Type::Bytes],
            "only integers, byte buffers, and strings can be formatted as hex",
        ),
        'o' => (NUMBERS, "octal clause can only be used on integers"),
        _ => (
            &[],
            "string clause can only be used on strings, bools, bytes, ints, doubles, maps, lists, \
             types, durations, and timestamps",
        ),
    }
}

fn write((kind, precision): Clause, value: &Value) -> Result<String, String> {
    let precision = precision.unwrap_or(6);
    let wrong_type = || format!("{}, was given {}", accepted_types(kind).1, value.type_of().name());

    Ok(match (kind, value) {
        ('s', _) => text_of(value).ok_or_else(wrong_type)?,
        ('f', _) => match double(value).ok_or_else(wrong_type)? {
            Ok(value) => grouped(&format!("{value:.precision$}")),
            Err(symbol) => symbol.into(),
        },
        ('e', _) => match double(value).ok_or_else(wrong_type)? {
            Ok(value) => scientific(&format!("{value:.precision$e}")),
            Err(symbol) => symbol.into(),
        },
        ('b', Value::Bool(value)) => u8::from(*value).to_string(),
        ('x', Value::String(text)) => hex::encode(text.as_bytes()),
        ('X', Value::String(text)) => hex::encode(text.as_bytes()).to_uppercase(),
        ('x', Value::Bytes(bytes)) => hex::encode(bytes),
        ('X', Value::Bytes(bytes)) => hex::encode(bytes).to_uppercase(),
        (_, Value::Int(value)) => {
            let sign = if *value < 0 { "-" } else { "" };
            format!("{sign}{}", number(kind, value.unsigned_abs()))
        }
        (_, Value::Uint(value)) => number(kind, *value),
        _ => return Err(wrong_type()),
    })
}

fn number(kind: char, value: u64) -> String {
    match kind {
        'b' => format!("{value:b}"),
        'o' => format!("{value:o}"),
        'x' => format!("{value:x}"),
        'X' => format!("{value:X}"),
        _ => format!("{value}"),
    }
}

/// A double, or the text for NaN or an infinity.
fn double(value: &Value) -> Option<Result<f64, &'static str>> {
    let value = match value {
        Value::Double(value) => *value,
        Value::String(text) => match &**text {
            "NaN" => f64::NAN,
            "Infinity" => f64::INFINITY,
            "-Infinity" => f64::NEG_INFINITY,
            _ => return None,
        },
        _ => return None,
    };

    Some(match value {
        _ if value.is_nan() => Err("NaN"),
        f64::INFINITY => Err("\u{221e}"),
        f64::NEG_INFINITY => Err("-\u{221e}"),
        _ => Ok(value),
    })
}

/// `1234.5` → `1,234.5`
fn grouped(text: &str) -> String {
    let digits = text.trim_start_matches('-');
    let (whole, fraction) = digits.split_at(digits.find('.').unwrap_or(digits.len()));
    let mut grouped: String = text[..text.len() - digits.len()].into();
    for (at, digit) in whole.char_indices() {
        if at > 0 && (whole.len() - at) % 3 == 0 {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped + fraction
}

/// `1.5e3` → `1.5 × 10⁰³`, with narrow spaces.
fn scientific(text: &str) -> String {
    const DIGITS: [char; 10] = ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'];
    let (digits, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let (sign, exponent) = exponent.strip_prefix('-').map_or(("", exponent), |e| ("⁻", e));
    let exponent = format!("{exponent:0>2}");
    let exponent = exponent.chars().filter_map(|c| DIGITS.get(c.to_digit(10)? as usize));
    format!("{digits}\u{202f}\u{d7}\u{202f}10{sign}{}", exponent.collect::<String>())
}

/// The output of `%s`; `None` for an unsupported value.
fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::List(list) => {
            let items: Option<Vec<String>> = list.items.iter().map(inner).collect();
            Some(format!("[{}]", items?.join(", ")))
        }
        Value::Map(map) => {
            let entry = |(key, value): (&Key, &Value)| {
                Some(format!("{}:{}", inner(&key.into())?, inner(value)?))
            };
            let mut entries = map.iter().map(entry).collect::<Option<Vec<String>>>()?;
            entries.sort_unstable();
            Some(format!("{{{}}}", entries.join(", ")))
        }
        Value::Type(ty) => Some(ty.name().into()),
        _ => to_string(core::slice::from_ref(value)).ok()?.as_str().map(String::from),
    }
}

/// Formats a value inside a list or a map, so that its type is visible.
fn inner(value: &Value) -> Option<String> {
    let text = text_of(value)?;
    Some(match value {
        Value::String(_) => format!("{text:?}"),
        Value::Bytes(_) => format!("b{text:?}"),
        Value::Timestamp(_) => format!("timestamp({text:?})"),
        Value::Duration(_) => format!("duration({text:?})"),
        Value::Double(value) if value.is_finite() => format!("{value:.6}"),
        Value::Double(_) => format!("{text:?}"),
        _ => text,
    })
}

/// Checks a `format` call with a literal string and arguments. The error has the argument's index,
/// if any, and the message.
pub(crate) fn check(text: &str, args: &[&Type]) -> Result<(), (Option<usize>, String)> {
    let mut used = 0;
    for piece in pieces(text) {
        let piece = piece.map_err(|message| (None, format!("{message}")))?;
        let Piece::Clause((kind, _)) = piece else { continue };
        let Some(arg) = args.get(used) else {
            return Err((None, format!("index {used} out of range")));
        };

        let (types, message) = accepted_types(kind);
        let may_name_a_double = "fe".contains(kind) && **arg == Type::String;
        // Only `%s` has no list of types.
        let is_accepted = match types {
            [] => !matches!(arg, Type::Object(_) | Type::Generic(Generic::Optional, _)),
            _ => types.contains(arg) || may_name_a_double || arg.is_dyn(),
        };
        if !is_accepted {
            let message = format!("error during formatting: {message}, was given {}", arg.name());
            return Err((Some(used), message));
        }
        used += 1;
    }

    let given = args.len();
    if given > used {
        let message =
            format!("too many arguments supplied to string.format (expected {used}, got {given})");
        return Err((None, message));
    }
    Ok(())
}
