//! CEL's standard library: operators and conversions.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Ordering;

use knarr_gostd_core::duration;

use super::{Outcome, Row, Run, unsupported};
use crate::cost::Cost;
use crate::error::Error;
use crate::extension::Extension;
use crate::time;
use crate::types::Type;
use crate::value::{Key, List, Map, Value};

const ORDERED: &[&str] = &[
    "(bool, bool) bool",
    "(int, int) bool",
    "(int, double) bool",
    "(int, uint) bool",
    "(uint, uint) bool",
    "(uint, double) bool",
    "(uint, int) bool",
    "(double, double) bool",
    "(double, int) bool",
    "(double, uint) bool",
    "(string, string) bool",
    "(bytes, bytes) bool",
    "(timestamp, timestamp) bool",
    "(duration, duration) bool",
];
const ONE: Cost = Cost::Fixed(1);

pub(super) const ROWS: &[Row] = &[
    ("_?_:_", ONE, Run::Attribute, &["(bool, A, A) A"]),
    ("_&&_", ONE, Run::Logic(false), &["(bool, bool) bool"]),
    ("_||_", ONE, Run::Logic(true), &["(bool, bool) bool"]),
    ("!_", ONE, Run::Plain(not), &["(bool) bool"]),
    ("@not_strictly_false", ONE, Run::NotStrictlyFalse, &["(bool) bool"]),
    ("_==_", Cost::Equal, Run::Plain(|args| Ok((args[0] == args[1]).into())), &["(A, A) bool"]),
    ("_!=_", Cost::Equal, Run::Plain(|args| Ok((args[0] != args[1]).into())), &["(A, A) bool"]),
    (
        "_+_",
        Cost::Add,
        Run::Plain(add),
        &[
            "(bytes, bytes) bytes",
            "(double, double) double",
            "(duration, duration) duration",
            "(duration, timestamp) timestamp",
            "(timestamp, duration) timestamp",
            "(int, int) int",
            "(list(A), list(A)) list(A)",
            "(string, string) string",
            "(uint, uint) uint",
        ],
    ),
    (
        "_-_",
        ONE,
        Run::Plain(subtract),
        &[
            "(double, double) double",
            "(duration, duration) duration",
            "(int, int) int",
            "(timestamp, duration) timestamp",
            "(timestamp, timestamp) duration",
            "(uint, uint) uint",
        ],
    ),
    ("_*_", ONE, Run::Plain(multiply), NUMBERS),
    ("_/_", ONE, Run::Plain(divide), NUMBERS),
    ("_%_", ONE, Run::Plain(modulo), &["(int, int) int", "(uint, uint) uint"]),
    ("-_", ONE, Run::Plain(negate), &["(double) double", "(int) int"]),
    ("_<_", Cost::Compare, Run::Plain(|args| order(args, Ordering::is_lt)), ORDERED),
    ("_<=_", Cost::Compare, Run::Plain(|args| order(args, Ordering::is_le)), ORDERED),
    ("_>_", Cost::Compare, Run::Plain(|args| order(args, Ordering::is_gt)), ORDERED),
    ("_>=_", Cost::Compare, Run::Plain(|args| order(args, Ordering::is_ge)), ORDERED),
    (
        "_[_]",
        ONE,
        Run::Attribute,
        &[
            "(list(A), int) A",
            "(map(A, B), A) B",
            "(optional(list(V)), int) optional(V)",
            "(optional(map(K, V)), K) optional(V)",
        ],
    ),
    ("@in", Cost::In, Run::Plain(is_in), &["(A, list(A)) bool", "(A, map(A, B)) bool"]),
    (
        "size",
        ONE,
        Run::Plain(size),
        &[
            "(bytes) int",
            "bytes.() int",
            "(list(A)) int",
            "list(A).() int",
            "(map(A, B)) int",
            "map(A, B).() int",
            "(string) int",
            "string.() int",
        ],
    ),
    ("type", ONE, Run::Plain(|args| Ok(Value::Type(args[0].type_of()))), &["(A) type(A)"]),
    ("dyn", ONE, Run::Plain(|args| Ok(args[0].clone())), &["(A) dyn"]),
    ("bool", ONE, Run::Plain(to_bool), &["(bool) bool", "(string) bool"]),
    ("bytes", Cost::Convert, Run::Plain(to_bytes), &["(bytes) bytes", "(string) bytes"]),
    (
        "double",
        ONE,
        Run::Plain(to_double),
        &["(double) double", "(int) double", "(string) double", "(uint) double"],
    ),
    (
        "duration",
        ONE,
        Run::Plain(to_duration),
        &["(duration) duration", "(int) duration", "(string) duration"],
    ),
    (
        "int",
        ONE,
        Run::Plain(to_int),
        &[
            "(int) int",
            "(double) int",
            "(duration) int",
            "(string) int",
            "(timestamp) int",
            "(uint) int",
        ],
    ),
    (
        "string",
        Cost::Convert,
        Run::Plain(to_string),
        &[
            "(string) string",
            "(bool) string",
            "(bytes) string",
            "(double) string",
            "(duration) string",
            "(int) string",
            "(timestamp) string",
            "(uint) string",
            "(net.IP) string",
            "(net.CIDR) string",
        ],
    ),
    (
        "timestamp",
        ONE,
        Run::Plain(to_timestamp),
        &["(timestamp) timestamp", "(int) timestamp", "(string) timestamp"],
    ),
    (
        "uint",
        ONE,
        Run::Plain(to_uint),
        &["(uint) uint", "(double) uint", "(int) uint", "(string) uint"],
    ),
    (
        "cel.@mapInsert",
        ONE,
        Run::Plain(|args| insert(args[0].clone(), &args[1..])),
        &["(map(K, V), K, V) map(K, V)", "(map(K, V), map(K, V)) map(K, V)"],
    ),
];
const NUMBERS: &[&str] = &["(double, double) double", "(int, int) int", "(uint, uint) uint"];

const INT: &str = "integer overflow";
const UINT: &str = "unsigned integer overflow";

fn int(value: Option<i64>) -> Outcome {
    value.map(Value::Int).ok_or(INT.into())
}

fn uint(value: Option<u64>) -> Outcome {
    value.map(Value::Uint).ok_or(UINT.into())
}

fn nanos(value: Option<i64>) -> Outcome {
    value.map(Value::Duration).ok_or(INT.into())
}

fn not(args: &[Value]) -> Outcome {
    match args {
        [Value::Bool(value)] => Ok((!value).into()),
        _ => unsupported(),
    }
}

fn add(args: &[Value]) -> Outcome {
    match args {
        [Value::Int(a), Value::Int(b)] => int(a.checked_add(*b)),
        [Value::Uint(a), Value::Uint(b)] => uint(a.checked_add(*b)),
        [Value::Double(a), Value::Double(b)] => Ok((a + b).into()),
        [Value::String(a), Value::String(b)] => Ok([&**a, &**b].concat().into()),
        [Value::Bytes(a), Value::Bytes(b)] => Ok(Value::Bytes([&**a, &**b].concat().into())),
        [Value::Duration(a), Value::Duration(b)] => nanos(a.checked_add(*b)),
        [Value::Duration(by), Value::Timestamp(moment)]
        | [Value::Timestamp(moment), Value::Duration(by)] => {
            time::later(*moment, *by).map(Value::Timestamp)
        }
        [Value::List(_), Value::List(more)] => Ok(append(args[0].clone(), more)),
        _ => unsupported(),
    }
}

/// Concatenates two lists, in place if the first is not shared.
pub(crate) fn append(list: Value, more: &List) -> Value {
    let Value::List(mut list) = list else { return list };
    Arc::make_mut(&mut list).append(more);
    Value::List(list)
}

/// A map with one more entry, or with those of another map; in place like [`append`].
pub(crate) fn insert(map: Value, more: &[Value]) -> Outcome {
    let Value::Map(mut map) = map else { return unsupported() };
    let entries = Arc::make_mut(&mut map);
    let mut put = |key: Key, value: &Value| match entries.insert(key.clone(), value.clone()) {
        None => Ok(()),
        Some(_) => {
            let key = Value::from(&key);
            Err(Error::from(format!("insert failed: key {key} already exists")))
        }
    };

    match more {
        [Value::Map(more)] => more.iter().try_for_each(|(key, value)| put(key.clone(), value))?,
        [key, value] => put(Key::of(key).ok_or(Error::NoSuchOverload)?, value)?,
        _ => return unsupported(),
    }
    Ok(Value::Map(map))
}

fn subtract(args: &[Value]) -> Outcome {
    match args {
        [Value::Int(a), Value::Int(b)] => int(a.checked_sub(*b)),
        [Value::Uint(a), Value::Uint(b)] => uint(a.checked_sub(*b)),
        [Value::Double(a), Value::Double(b)] => Ok((a - b).into()),
        [Value::Duration(a), Value::Duration(b)] => nanos(a.checked_sub(*b)),
        [Value::Timestamp(a), Value::Timestamp(b)] => {
            nanos(i64::try_from(a.duration_since(*b).as_nanos()).ok())
        }
        [Value::Timestamp(moment), Value::Duration(by)] => {
            let by = by.checked_neg().ok_or(INT)?;
            time::later(*moment, by).map(Value::Timestamp)
        }
        _ => unsupported(),
    }
}

fn multiply(args: &[Value]) -> Outcome {
    match args {
        [Value::Int(a), Value::Int(b)] => int(a.checked_mul(*b)),
        [Value::Uint(a), Value::Uint(b)] => uint(a.checked_mul(*b)),
        [Value::Double(a), Value::Double(b)] => Ok((a * b).into()),
        _ => unsupported(),
    }
}

fn divide(args: &[Value]) -> Outcome {
    match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => {
            Err("division by zero".into())
        }
        [Value::Int(a), Value::Int(b)] => int(a.checked_div(*b)),
        [Value::Uint(a), Value::Uint(b)] => uint(a.checked_div(*b)),
        [Value::Double(a), Value::Double(b)] => Ok((a / b).into()),
        _ => unsupported(),
    }
}

fn modulo(args: &[Value]) -> Outcome {
    match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => {
            Err("modulus by zero".into())
        }
        [Value::Int(a), Value::Int(b)] => int(a.checked_rem(*b)),
        [Value::Uint(a), Value::Uint(b)] => uint(a.checked_rem(*b)),
        _ => unsupported(),
    }
}

fn negate(args: &[Value]) -> Outcome {
    match args {
        [Value::Int(value)] => int(value.checked_neg()),
        [Value::Double(value)] => Ok((-value).into()),
        [Value::Duration(value)] => nanos(value.checked_neg()),
        _ => unsupported(),
    }
}

fn order(args: &[Value], holds: fn(Ordering) -> bool) -> Outcome {
    args[0].compare(&args[1]).map(|order| holds(order).into())
}

fn is_in(args: &[Value]) -> Outcome {
    match args {
        [value, Value::List(list)] => Ok(list.items.contains(value).into()),
        [key, Value::Map(map)] => Ok(Key::of(key).is_some_and(|key| map.contains_key(&key)).into()),
        _ => unsupported(),
    }
}

fn size(args: &[Value]) -> Outcome {
    match &args[0] {
        value @ (Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_)) => {
            Ok((value.size() as i64).into())
        }
        _ => unsupported(),
    }
}

fn no_conversion(value: &Value, to: &Type) -> Outcome {
    let from = value.type_of();
    let to = to.name();
    Err(format!("type conversion error from '{}' to '{to}'", from.name()).into())
}

/// A parsed value, or the conversion error for `text`.
fn read(text: &Value, to: &Type, value: Option<impl Into<Value>>) -> Outcome {
    value.map_or_else(|| no_conversion(text, to), |value| Ok(value.into()))
}

fn to_bool(args: &[Value]) -> Outcome {
    let value = &args[0];
    match value {
        Value::Bool(_) => Ok(value.clone()),
        Value::String(text) => match &**text {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true.into()),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false.into()),
            _ => no_conversion(value, &Type::Bool),
        },
        _ => unsupported(),
    }
}

fn to_bytes(args: &[Value]) -> Outcome {
    match &args[0] {
        value @ Value::Bytes(_) => Ok(value.clone()),
        Value::String(text) => Ok(Value::Bytes(text.as_bytes().into())),
        _ => unsupported(),
    }
}

fn to_double(args: &[Value]) -> Outcome {
    match &args[0] {
        value @ Value::Double(_) => Ok(value.clone()),
        Value::Int(value) => Ok((*value as f64).into()),
        Value::Uint(value) => Ok((*value as f64).into()),
        value @ Value::String(text) => read(value, &Type::Double, text.parse::<f64>().ok()),
        _ => unsupported(),
    }
}

fn to_int(args: &[Value]) -> Outcome {
    match &args[0] {
        value @ Value::Int(_) => Ok(value.clone()),
        Value::Uint(value) => int(i64::try_from(*value).ok()),
        Value::Double(value) => {
            let range = (i64::MIN as f64, i64::MAX as f64);
            int((*value > range.0 && *value < range.1).then_some(*value as i64))
        }
        value @ Value::String(text) => read(value, &Type::Int, text.parse::<i64>().ok()),
        Value::Duration(nanos) => Ok((*nanos).into()),
        Value::Timestamp(moment) => Ok(time::seconds(*moment).into()),
        _ => unsupported(),
    }
}

fn to_uint(args: &[Value]) -> Outcome {
    match &args[0] {
        value @ Value::Uint(_) => Ok(value.clone()),
        Value::Int(value) => uint(u64::try_from(*value).ok()),
        Value::Double(value) => {
            uint((*value >= 0.0 && *value < u64::MAX as f64).then_some(*value as u64))
        }
        value @ Value::String(text) => {
            let number = text.parse::<u64>().ok().filter(|_| !text.starts_with('+'));
            read(value, &Type::Uint, number)
        }
        _ => unsupported(),
    }
}

fn to_duration(args: &[Value]) -> Outcome {
    match &args[0] {
        value @ Value::Duration(_) => Ok(value.clone()),
        value @ Value::String(text) => {
            read(value, &Type::Duration, duration::parse_nanos(text).map(Value::Duration))
        }
        value @ Value::Int(_) => no_conversion(value, &Type::Duration),
        _ => unsupported(),
    }
}

fn to_timestamp(args: &[Value]) -> Outcome {
    match &args[0] {
        value @ Value::Timestamp(_) => Ok(value.clone()),
        value @ Value::String(text) => {
            read(value, &Type::Timestamp, time::parse_timestamp(text).map(Value::Timestamp))
        }
        Value::Int(seconds) => time::from_seconds(*seconds).map(Value::Timestamp),
        _ => unsupported(),
    }
}

/// A value as text; also for `string.format`.
pub(super) fn to_string(args: &[Value]) -> Outcome {
    let text = match &args[0] {
        Value::Bytes(bytes) => String::from_utf8(bytes.to_vec())
            .map_err(|_| Error::from("invalid UTF-8 in bytes, cannot convert to string"))?,
        value @ (Value::String(_)
        | Value::Null
        | Value::Bool(_)
        | Value::Int(_)
        | Value::Uint(_)
        | Value::Double(_)
        | Value::Duration(_)
        | Value::Timestamp(_)) => format!("{value}"),
        Value::Extension(extension) => match &**extension {
            Extension::Ip(_) | Extension::Cidr(_) => format!("{extension}"),
            _ => return unsupported(),
        },
        _ => return unsupported(),
    };
    Ok(text.into())
}

/// A map with string keys.
pub(super) fn map_of<V: Into<Value>>(entries: Vec<(String, V)>) -> Value {
    let entry = |(key, value): (String, V)| (Key::String(key.into()), value.into());
    entries.into_iter().map(entry).collect::<Map>().into()
}
