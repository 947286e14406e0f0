//! Merging an applied configuration into a live value, and removing fields from a value.

use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Map, Value};

use crate::set::{Node, children, is_member};
use crate::typed::{Form, Type, entries, items};

/// Merges an applied value into the live one. Removes nothing.
pub(crate) fn merge(ty: Type<'_>, live: &Value, applied: &Value) -> Value {
    let form = ty.form(applied);
    match form {
        Form::Struct(_) | Form::Map(_) => {
            match (entries(Some(live)), entries(Some(applied))) {
                (Some(old), Some(new)) => merge_entries(ty, form, old, new).into(),
                // An empty applied value leaves the live one.
                (Some(_), None) => live.clone(),
                _ => applied.clone(),
            }
        }
        Form::List(..) => match (items(Some(live)), items(Some(applied))) {
            (Some(old), Some(new)) => merge_items(form, old, new).into(),
            (Some(_), None) => live.clone(),
            _ => applied.clone(),
        },
        Form::Leaf => applied.clone(),
    }
}

fn merge_entries(ty: Type<'_>, form: Form<'_>, old: &Map, new: &Map) -> Map {
    let mut out = old.clone();
    for (name, applied) in new {
        let merged = match old.get(name) {
            Some(live) => merge(ty.entry(form, name), live, applied),
            None => applied.clone(),
        };
        out.insert(name.clone(), merged);
    }
    out
}

/// Merges two keyed lists. Items in both follow the applied list's order; the others keep their
/// relative positions.
fn merge_items(form: Form<'_>, old: &[Value], new: &[Value]) -> Vec<Value> {
    let Form::List(keys, inner) = form else { return new.to_vec() };
    let old = elements(keys, inner, old);
    let new = elements(keys, inner, new);
    let mut live: BTreeMap<&str, &Value> = BTreeMap::new();
    for (element, item) in &old {
        // A duplicate item is replaced, not merged.
        live.entry(element).and_modify(|item| *item = &Value::Null).or_insert(item);
    }
    let applied: BTreeSet<&str> = new.iter().map(|(element, _)| element.as_str()).collect();
    let mut shared = new.iter().map(|(element, _)| element).filter(|e| live.contains_key(&***e));
    let mut next_shared = shared.next();
    let mut merged: BTreeSet<&str> = BTreeSet::new();
    let mut out = Vec::with_capacity(old.len().max(new.len()));
    let mut left = old.iter().peekable();
    let mut right = new.iter().peekable();
    while left.peek().is_some() || right.peek().is_some() {
        if let (Some((element, _)), Some((wanted, _))) = (left.peek(), right.peek()) {
            let here = applied.contains(element.as_str());
            if here && element != wanted && next_shared.is_some_and(|next| next != element) {
                left.next();
                continue;
            }
        }
        if let Some((element, item)) = left.peek() {
            if !applied.contains(element.as_str()) {
                out.push((*item).clone());
                left.next();
                continue;
            }
            let at_wanted = right.peek().is_some_and(|(wanted, _)| wanted == element);
            if at_wanted || merged.contains(element.as_str()) {
                left.next();
            }
        }
        if let Some((element, item)) = right.next() {
            let live = live.get(element.as_str());
            out.push(live.map_or_else(|| (*item).clone(), |live| merge(inner, live, item)));
            merged.insert(element);
            if next_shared == Some(element) {
                next_shared = shared.next();
            }
        }
    }
    out
}

/// Items with their path elements.
fn elements<'v>(
    keys: &[Cow<'static, str>],
    inner: Type<'_>,
    list: &'v [Value],
) -> Vec<(String, &'v Value)> {
    list.iter().filter_map(|item| Some((inner.element(keys, item).ok()?, item))).collect()
}

/// Removes the members of a set with their contents. Containers that become empty stay.
pub(crate) fn remove(ty: Type<'_>, value: &mut Value, set: &Node) {
    let form = ty.form(value);
    match (form, value) {
        (Form::Struct(_) | Form::Map(_), Value::Object(object)) => {
            for (element, below) in children(set) {
                let Some(name) = element.strip_prefix("f:") else { continue };
                if is_member(below) {
                    object.remove(name);
                } else if let Some(value) = object.get_mut(name) {
                    remove(ty.entry(form, name), value, below);
                }
            }
        }
        (Form::List(keys, inner), Value::Array(list)) => list.retain_mut(|item| {
            let element = inner.element(keys, item).ok();
            let below = element.and_then(|element| set.get(&element)?.as_object());
            if let Some(below) = below.filter(|below| !is_member(below)) {
                remove(inner, item, below);
                return true;
            }
            below.is_none()
        }),
        _ => {}
    }
}
