//! Optional values (cel-go's `OptionalTypes`).

use alloc::vec::Vec;

use super::{Outcome, Row, Run, unsupported};
use crate::cost::Cost;
use crate::value::Value;

const ONE: Cost = Cost::Fixed(1);

pub(super) const ROWS: &[Row] = &[
    ("optional.of", ONE, Run::Plain(|args| Ok(Value::some(args[0].clone()))), &["(V) optional(V)"]),
    (
        "optional.ofNonZeroValue",
        ONE,
        Run::Plain(|args| match args[0].is_zero() {
            true => Ok(Value::Optional(None)),
            false => Ok(Value::some(args[0].clone())),
        }),
        &["(V) optional(V)"],
    ),
    ("optional.none", ONE, Run::Plain(|_| Ok(Value::Optional(None))), &["() optional(V)"]),
    ("optional.unwrap", ONE, Run::Plain(unwrap), &["(list(optional(V))) list(V)"]),
    ("unwrapOpt", ONE, Run::Plain(unwrap), &["list(optional(V)).() list(V)"]),
    ("value", ONE, Run::Plain(value), &["optional(V).() V"]),
    ("hasValue", ONE, Run::Plain(has_value), &["optional(V).() bool"]),
    ("or", ONE, Run::OptionalOr(true), &["optional(V).(optional(V)) optional(V)"]),
    ("orValue", ONE, Run::OptionalOr(false), &["optional(V).(V) V"]),
    ("_?._", ONE, Run::Attribute, &["(dyn, string) optional(V)"]),
    (
        "_[?_]",
        ONE,
        Run::Attribute,
        &[
            "(list(V), int) optional(V)",
            "(optional(list(V)), int) optional(V)",
            "(map(K, V), K) optional(V)",
            "(optional(map(K, V)), K) optional(V)",
        ],
    ),
    ("first", ONE, Run::Plain(|args| end(args, <[Value]>::first)), &["list(V).() optional(V)"]),
    ("last", ONE, Run::Plain(|args| end(args, <[Value]>::last)), &["list(V).() optional(V)"]),
];

fn value(args: &[Value]) -> Outcome {
    match args {
        [Value::Optional(Some(value))] => Ok((**value).clone()),
        [Value::Optional(None)] => Err("optional.none() dereference".into()),
        _ => unsupported(),
    }
}

fn has_value(args: &[Value]) -> Outcome {
    match args {
        [Value::Optional(value)] => Ok(value.is_some().into()),
        _ => unsupported(),
    }
}

fn unwrap(args: &[Value]) -> Outcome {
    let [Value::List(list)] = args else { return unsupported() };
    let mut values = Vec::new();
    for item in &list.items {
        match item {
            Value::Optional(value) => values.extend(value.as_deref().cloned()),
            other => return Err(alloc::format!("value {other} is not optional").into()),
        }
    }
    Ok(values.into())
}

fn end(args: &[Value], of: fn(&[Value]) -> Option<&Value>) -> Outcome {
    match args {
        [Value::List(list)] => {
            Ok(of(&list.items).cloned().map_or(Value::Optional(None), Value::some))
        }
        _ => unsupported(),
    }
}
