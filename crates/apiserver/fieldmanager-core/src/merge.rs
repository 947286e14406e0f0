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

    let mut live_by_key: BTreeMap<&str, &Value> = BTreeMap::new();
    for (element, item) in &old {
        // A duplicate item is replaced, not merged.
        live_by_key.entry(element).and_modify(|item| *item = &Value::Null).or_insert(item);
    }

    let applied_keys: BTreeSet<&str> = new.iter().map(|(element, _)| element.as_str()).collect();
    let mut shared_keys =
        new.iter().map(|(element, _)| element).filter(|e| live_by_key.contains_key(&***e));
    let mut next_shared = shared_keys.next();

    let mut merged_keys: BTreeSet<&str> = BTreeSet::new();
    let mut out = Vec::with_capacity(old.len().max(new.len()));
    let mut live_items = old.iter().peekable();
    let mut applied_items = new.iter().peekable();

    while live_items.peek().is_some() || applied_items.peek().is_some() {
        if let Some((element, item)) = live_items.peek().copied() {
            // An item that is only in the live list keeps its position.
            if !applied_keys.contains(element.as_str()) {
                out.push((*item).clone());
                live_items.next();
                continue;
            }

            // Skip a shared item that is out of order: it is merged at its applied position.
            let next_applied = applied_items.peek().copied().map(|(key, _)| key);
            let is_out_of_order = next_applied.is_some_and(|next| next != element)
                && next_shared.is_some_and(|next| next != element);
            if is_out_of_order {
                live_items.next();
                continue;
            }

            if next_applied == Some(element) || merged_keys.contains(element.as_str()) {
                live_items.next();
            }
        }

        if let Some((element, item)) = applied_items.next() {
            out.push(match live_by_key.get(element.as_str()) {
                Some(live_item) => merge(inner, live_item, item),
                None => (*item).clone(),
            });
            merged_keys.insert(element);
            if next_shared == Some(element) {
                next_shared = shared_keys.next();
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
            for (element, nested) in children(set) {
                let Some(name) = element.strip_prefix("f:") else { continue };
                if is_member(nested) {
                    object.remove(name);
                } else if let Some(value) = object.get_mut(name) {
                    remove(ty.entry(form, name), value, nested);
                }
            }
        }
        (Form::List(keys, inner), Value::Array(list)) => list.retain_mut(|item| {
            let element = inner.element(keys, item).ok();
            let nested = element.and_then(|element| set.get(&element)?.as_object());
            let Some(nested) = nested else { return true };
            if is_member(nested) {
                return false;
            }
            remove(inner, item, nested);
            true
        }),
        _ => {}
    }
}
