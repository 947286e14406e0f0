//! Lists: Kubernetes' library, cel-go's `ext.Lists` and `ext.Sets`.

use alloc::format;
use alloc::vec::Vec;
use core::cmp::Ordering;

use super::standard::ROWS as STANDARD;
use super::{Outcome, Row, Run, unsupported};
use crate::cost::Cost;
use crate::error::Error;
use crate::value::{List, Value};

const SORTED: &[&str] = &[
    "list(int).() bool",
    "list(uint).() bool",
    "list(double).() bool",
    "list(bool).() bool",
    "list(duration).() bool",
    "list(timestamp).() bool",
    "list(string).() bool",
    "list(bytes).() bool",
];
const ENDS: &[&str] = &[
    "list(int).() int",
    "list(uint).() uint",
    "list(double).() double",
    "list(bool).() bool",
    "list(duration).() duration",
    "list(timestamp).() timestamp",
    "list(string).() string",
    "list(bytes).() bytes",
];
const SORT: &[&str] = &[
    "list(int).() list(int)",
    "list(uint).() list(uint)",
    "list(double).() list(double)",
    "list(bool).() list(bool)",
    "list(duration).() list(duration)",
    "list(timestamp).() list(timestamp)",
    "list(string).() list(string)",
    "list(bytes).() list(bytes)",
];
const SORT_BY: &[&str] = &[
    "list(T).(list(int)) list(T)",
    "list(T).(list(uint)) list(T)",
    "list(T).(list(double)) list(T)",
    "list(T).(list(bool)) list(T)",
    "list(T).(list(duration)) list(T)",
    "list(T).(list(timestamp)) list(T)",
    "list(T).(list(string)) list(T)",
    "list(T).(list(bytes)) list(T)",
];
const SETS: &[&str] = &["(list(T), list(T)) bool"];

pub(super) const ROWS: &[Row] = &[
    ("isSorted", Cost::Traverse, Run::Plain(is_sorted), SORTED),
    (
        "sum",
        Cost::Traverse,
        Run::Plain(sum),
        &[
            "list(int).() int",
            "list(uint).() uint",
            "list(double).() double",
            "list(duration).() duration",
        ],
    ),
    ("max", Cost::Traverse, Run::Plain(|args| end(args, "max", Ordering::Less)), ENDS),
    ("min", Cost::Traverse, Run::Plain(|args| end(args, "min", Ordering::Greater)), ENDS),
    ("slice", Cost::Slice, Run::Plain(slice), &["list(T).(int, int) list(T)"]),
    (
        "flatten",
        Cost::Flatten,
        Run::Plain(flatten),
        &["list(list(T)).() list(T)", "list(dyn).(int) list(dyn)"],
    ),
    ("sort", Cost::Sort(0), Run::Plain(|args| sort(args, args)), SORT),
    ("@sortByAssociatedKeys", Cost::Sort(1), Run::Plain(|args| sort(args, &args[1..])), SORT_BY),
    ("lists.range", Cost::Range, Run::Plain(range), &["(int) list(int)"]),
    (
        "reverse",
        Cost::Reverse,
        Run::Plain(|args| {
            Ok(list(args)?.items.iter().rev().cloned().collect::<Vec<Value>>().into())
        }),
        &["list(T).() list(T)"],
    ),
    ("distinct", Cost::Sort(0), Run::Plain(distinct), &["list(T).() list(T)"]),
    ("sets.contains", Cost::Sets(1), Run::Plain(|args| contains(&args[0], &args[1])), SETS),
    (
        "sets.equivalent",
        Cost::Sets(2),
        Run::Plain(|args| match contains(&args[0], &args[1])? {
            Value::Bool(true) => contains(&args[1], &args[0]),
            other => Ok(other),
        }),
        SETS,
    ),
    (
        "sets.intersects",
        Cost::Sets(1),
        Run::Plain(|args| {
            let one = list(args)?;
            let other = list(&args[1..])?;
            Ok(one.items.iter().any(|item| other.items.contains(item)).into())
        }),
        SETS,
    ),
];

fn list(args: &[Value]) -> Result<&List, Error> {
    match args.first() {
        Some(Value::List(list)) => Ok(list),
        _ => Err(Error::NoSuchOverload),
    }
}

fn contains(one: &Value, other: &Value) -> Outcome {
    match (one, other) {
        (Value::List(one), Value::List(other)) => {
            Ok(other.items.iter().all(|item| one.items.contains(item)).into())
        }
        _ => unsupported(),
    }
}

fn is_sorted(args: &[Value]) -> Outcome {
    for pair in list(args)?.items.windows(2) {
        if pair[0].compare(&pair[1])?.is_gt() {
            return Ok(false.into());
        }
    }
    Ok(true.into())
}

/// The sum of an empty list is an `int`, because its element type is unknown.
fn sum(args: &[Value]) -> Outcome {
    let add = STANDARD.iter().find_map(|(name, _, run, _)| match run {
        Run::Plain(run) if *name == "_+_" => Some(run),
        _ => None,
    });
    let add = add.ok_or(Error::NoSuchOverload)?;
    let mut items = list(args)?.items.iter();
    let first = items.next().cloned().unwrap_or(Value::Int(0));
    items.try_fold(first, |sum, item| add(&[sum, item.clone()]))
}

/// The minimum or the maximum, as `better` selects.
fn end(args: &[Value], name: &str, better: Ordering) -> Outcome {
    let mut items = list(args)?.items.iter();
    let first = items.next().ok_or_else(|| Error::from(format!("{name} called on empty list")))?;
    let best = items.try_fold(first, |best, item| {
        best.compare(item).map(|order| if order == better { item } else { best })
    });
    best.cloned()
}

/// The index of an element, or of a substring from an offset on.
pub(super) fn index_of(args: &[Value]) -> Outcome {
    match args {
        [Value::List(list), item] => Ok(place(list.items.iter().position(|other| other == item))),
        [Value::String(_), Value::String(_)] => index_of_substring(args, 0, false),
        [Value::String(_), Value::String(_), Value::Int(from)] => {
            index_of_substring(args, *from, false)
        }
        _ => unsupported(),
    }
}

/// The last such index. A string is searched backwards from the offset.
pub(super) fn last_index_of(args: &[Value]) -> Outcome {
    match args {
        [Value::List(list), item] => Ok(place(list.items.iter().rposition(|other| other == item))),
        [Value::String(text), Value::String(part)] => {
            let length = text.chars().count() as i64;
            let from = if part.is_empty() { length } else { (length - 1).max(0) };
            index_of_substring(args, from, true)
        }
        [Value::String(_), Value::String(_), Value::Int(from)] => {
            index_of_substring(args, *from, true)
        }
        _ => unsupported(),
    }
}

fn place(at: Option<usize>) -> Value {
    Value::Int(at.map_or(-1, |at| at as i64))
}

/// Finds a substring. Indexes count characters.
fn index_of_substring(args: &[Value], from: i64, backwards: bool) -> Outcome {
    let [Value::String(text), Value::String(part), ..] = args else { return unsupported() };
    if part.is_empty() {
        return Ok(from.into());
    }

    let start =
        usize::try_from(from).map_err(|_| Error::from(format!("index out of range: {from}")))?;
    if start >= text.chars().count() {
        return Ok(place(None));
    }

    let mut matches = text
        .char_indices()
        .enumerate()
        .filter(|(_, (offset, _))| text[*offset..].starts_with(&**part))
        .map(|(index, _)| index);
    let index = if backwards {
        matches.take_while(|index| *index <= start).last()
    } else {
        matches.find(|index| *index >= start)
    };
    Ok(place(index))
}

fn slice(args: &[Value]) -> Outcome {
    let [Value::List(list), Value::Int(start), Value::Int(end)] = args else {
        return unsupported();
    };

    let length = list.items.len();
    let problem = match (usize::try_from(*start), usize::try_from(*end)) {
        (Ok(start), Ok(end)) if start <= end && end <= length => {
            return Ok(list.items[start..end].to_vec().into());
        }
        (Ok(start), Ok(end)) if start > end => {
            "start index must be less than or equal to end index".into()
        }
        (Ok(_), Ok(_)) => format!("list is length {length}"),
        _ => "negative indexes not supported".into(),
    };
    Err(format!("cannot slice({start}, {end}), {problem}").into())
}

fn flatten(args: &[Value]) -> Outcome {
    let depth = match args.get(1) {
        Some(Value::Int(depth)) => *depth,
        Some(_) => return unsupported(),
        None => 1,
    };
    if depth < 0 {
        return Err("level must be non-negative".into());
    }

    let mut items = list(args)?.items.clone();
    for _ in 0..depth {
        if !items.iter().any(|item| matches!(item, Value::List(_))) {
            break;
        }
        let inner = |item| match item {
            Value::List(list) => list.items.clone(),
            other => Vec::from([other]),
        };
        items = items.into_iter().flat_map(inner).collect();
    }
    Ok(items.into())
}

/// Sorts one list by the keys in another.
fn sort(args: &[Value], keys: &[Value]) -> Outcome {
    let (list, keys) = (list(args)?, list(keys)?);
    let count = list.items.len();
    let key_count = keys.items.len();
    if count != key_count {
        return Err(format!(
            "@sortByAssociatedKeys() expected a list of the same size as the associated keys list, \
             but got {count} and {key_count} elements respectively"
        )
        .into());
    }

    let Some(first) = keys.items.first() else { return Ok(args[0].clone()) };
    let is_comparable = first.compare(first).is_ok();
    if !is_comparable {
        return Err("list elements must be comparable".into());
    }
    if keys.items.iter().any(|key| key.type_of() != first.type_of()) {
        return Err("list elements must have the same type".into());
    }

    let mut order: Vec<usize> = (0..count).collect();
    order.sort_by(|a, b| keys.items[*a].compare(&keys.items[*b]).unwrap_or(Ordering::Equal));
    Ok(order.into_iter().map(|index| list.items[index].clone()).collect::<Vec<Value>>().into())
}

fn range(args: &[Value]) -> Outcome {
    match args {
        [Value::Int(end)] => Ok((0..*end).map(Value::Int).collect::<Vec<Value>>().into()),
        _ => unsupported(),
    }
}

fn distinct(args: &[Value]) -> Outcome {
    let mut items: Vec<Value> = Vec::new();
    for item in &list(args)?.items {
        if !items.contains(item) {
            items.push(item.clone());
        }
    }
    Ok(items.into())
}
