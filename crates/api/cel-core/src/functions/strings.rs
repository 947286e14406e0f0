//! String functions: the standard library, cel-go's `ext.Strings` and Kubernetes' `find`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::lists::{index_of, last_index_of};
use super::{Outcome, Row, Run, format as formatting, unsupported};
use crate::cost::Cost;
use crate::error::Error;
use crate::regexp::Regex;
use crate::value::Value;

const TEST: &[&str] = &["string.(string) bool"];

pub(super) const ROWS: &[Row] = &[
    ("contains", Cost::Contains, Run::Plain(|args| test(args, |a, b| a.contains(b))), TEST),
    ("startsWith", Cost::Affix, Run::Plain(|args| test(args, |a, b| a.starts_with(b))), TEST),
    ("endsWith", Cost::Affix, Run::Plain(|args| test(args, |a, b| a.ends_with(b))), TEST),
    (
        "matches",
        Cost::Match,
        Run::Pattern(|pattern, args| match &args[0] {
            Value::String(text) => Ok(pattern.is_match(text).into()),
            _ => unsupported(),
        }),
        &["(string, string) bool", "string.(string) bool"],
    ),
    ("find", Cost::Find, Run::Pattern(find), &["string.(string) string"]),
    (
        "findAll",
        Cost::Find,
        Run::Pattern(find_all),
        &["string.(string) list(string)", "string.(string, int) list(string)"],
    ),
    ("charAt", Cost::Fixed(1), Run::Plain(char_at), &["string.(int) string"]),
    (
        "indexOf",
        Cost::Traverse,
        Run::Plain(index_of),
        &["string.(string) int", "string.(string, int) int", "list(A).(A) int"],
    ),
    (
        "lastIndexOf",
        Cost::Traverse,
        Run::Plain(last_index_of),
        &["string.(string) int", "string.(string, int) int", "list(A).(A) int"],
    ),
    (
        "lowerAscii",
        Cost::Text,
        Run::Plain(|args| map(args, str::to_ascii_lowercase)),
        &["string.() string"],
    ),
    (
        "upperAscii",
        Cost::Text,
        Run::Plain(|args| map(args, str::to_ascii_uppercase)),
        &["string.() string"],
    ),
    ("trim", Cost::Text, Run::Plain(|args| map(args, |a| a.trim().into())), &["string.() string"]),
    (
        "replace",
        Cost::Replace,
        Run::Plain(replace),
        &["string.(string, string) string", "string.(string, string, int) string"],
    ),
    (
        "split",
        Cost::Split,
        Run::Plain(split),
        &["string.(string) list(string)", "string.(string, int) list(string)"],
    ),
    (
        "substring",
        Cost::Text,
        Run::Plain(substring),
        &["string.(int) string", "string.(int, int) string"],
    ),
    (
        "join",
        Cost::Join,
        Run::Plain(join),
        &["list(string).() string", "list(string).(string) string"],
    ),
    ("format", Cost::Read, Run::Plain(formatting::format), &["string.(list(dyn)) string"]),
    ("strings.quote", Cost::Quote, Run::Plain(|args| map(args, quote)), &["(string) string"]),
];

fn test(args: &[Value], holds: fn(&str, &str) -> bool) -> Outcome {
    match args {
        [Value::String(text), Value::String(part)] => Ok(holds(text, part).into()),
        _ => unsupported(),
    }
}

fn map(args: &[Value], f: fn(&str) -> String) -> Outcome {
    match args {
        [Value::String(text)] => Ok(f(text).into()),
        _ => unsupported(),
    }
}

fn find(pattern: &Regex, args: &[Value]) -> Outcome {
    match &args[0] {
        Value::String(text) => Ok(pattern.find_all(text, 1).concat().into()),
        _ => unsupported(),
    }
}

fn find_all(pattern: &Regex, args: &[Value]) -> Outcome {
    let (text, limit) = match args {
        [Value::String(text), _] => (text, usize::MAX),
        [Value::String(text), _, Value::Int(limit)] => {
            (text, usize::try_from(*limit).unwrap_or(usize::MAX))
        }
        _ => return unsupported(),
    };
    let found = pattern.find_all(text, limit).into_iter();
    Ok(found.map(Value::from).collect::<Vec<Value>>().into())
}

fn out_of_range(at: i64) -> Error {
    format!("index out of range: {at}").into()
}

fn char_at(args: &[Value]) -> Outcome {
    let [Value::String(text), Value::Int(at)] = args else { return unsupported() };
    let index = usize::try_from(*at).map_err(|_| out_of_range(*at))?;
    match text.chars().nth(index) {
        Some(c) => Ok(String::from(c).into()),
        None if index == text.chars().count() => Ok("".into()),
        None => Err(out_of_range(*at)),
    }
}

fn replace(args: &[Value]) -> Outcome {
    match args {
        [Value::String(text), Value::String(old), Value::String(new)] => {
            Ok(text.replace(&**old, new).into())
        }
        [Value::String(text), Value::String(old), Value::String(new), Value::Int(times)] => {
            let times = usize::try_from(*times).unwrap_or(usize::MAX);
            Ok(text.replacen(&**old, new, times).into())
        }
        _ => unsupported(),
    }
}

fn split(args: &[Value]) -> Outcome {
    let (text, separator, limit) = match args {
        [Value::String(text), Value::String(separator)] => (text, separator, usize::MAX),
        [Value::String(text), Value::String(separator), Value::Int(limit)] => {
            (text, separator, usize::try_from(*limit).unwrap_or(usize::MAX))
        }
        _ => return unsupported(),
    };
    let parts: Vec<Value> = if separator.is_empty() {
        split_characters(text, limit)
    } else {
        text.splitn(limit, &**separator).map(Value::from).collect()
    };
    Ok(parts.into())
}

/// Splits between characters into at most `limit` parts, with no empty first or last part.
fn split_characters(text: &str, limit: usize) -> Vec<Value> {
    let mut rest = text;
    let mut parts: Vec<Value> = Vec::new();
    while parts.len() < limit
        && let Some(c) = rest.chars().next()
    {
        let is_last = parts.len() + 1 == limit;
        let (part, after) = rest.split_at(if is_last { rest.len() } else { c.len_utf8() });
        parts.push(part.into());
        rest = after;
    }
    parts
}

fn substring(args: &[Value]) -> Outcome {
    let (text, start, end) = match args {
        [Value::String(text), Value::Int(start)] => (text, *start, None),
        [Value::String(text), Value::Int(start), Value::Int(end)] => (text, *start, Some(*end)),
        _ => return unsupported(),
    };

    let length = text.chars().count();
    if let Some(end) = end
        && start > end
    {
        return Err(format!("invalid substring range. start: {start}, end: {end}").into());
    }
    let end = end.unwrap_or(length as i64);

    let index = |position: i64| {
        usize::try_from(position)
            .ok()
            .filter(|position| *position <= length)
            .ok_or_else(|| out_of_range(position))
    };
    let start = index(start)?;
    let end = index(end)?;
    Ok(text.chars().skip(start).take(end - start).collect::<String>().into())
}

fn join(args: &[Value]) -> Outcome {
    let (list, separator) = match args {
        [Value::List(list)] => (list, ""),
        [Value::List(list), Value::String(separator)] => (list, &**separator),
        _ => return unsupported(),
    };
    let texts = list.items.iter().map(|item| {
        item.as_str().ok_or_else(|| Error::from(format!("join: invalid input: {item}")))
    });
    Ok(texts.collect::<Result<Vec<&str>, Error>>()?.join(separator).into())
}

fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '\u{7}' => quoted.push_str("\\a"),
            '\u{8}' => quoted.push_str("\\b"),
            '\u{c}' => quoted.push_str("\\f"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            '\u{b}' => quoted.push_str("\\v"),
            '\\' | '"' => quoted.extend(['\\', c]),
            _ => quoted.push(c),
        }
    }
    quoted + "\""
}
