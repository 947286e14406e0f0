//! The difference between two values, as field sets (upstream's `typed.Comparison`).

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Str, Value};

use crate::set::{self, Node, mark, put};
use crate::typed::{Form, Type, entries, field_element, items};

/// Fields that differ.
#[derive(Clone, Debug, Default)]
pub(crate) struct Comparison {
    /// Fields that were added or modified.
    pub(crate) changed: Node,
    pub(crate) removed: Node,
}

impl Comparison {
    fn put(&mut self, element: impl FnOnce() -> Str, below: Comparison) {
        if below.changed.is_empty() && below.removed.is_empty() {
            return;
        }
        let element = element();
        put(&mut self.changed, element.clone(), below.changed);
        put(&mut self.removed, element, below.removed);
    }
}

/// Compares two values of a type, one of which may be absent.
pub(crate) fn compare(ty: Type<'_>, old: Option<&Value>, new: Option<&Value>) -> Comparison {
    let mut out = Comparison::default();
    // Most of an object is unchanged, so skip the type lookups.
    if old == new {
        return out;
    }

    let forms = [old, new].map(|value| value.map(|value| ty.form(value)));
    match forms {
        // Without a schema, a map may have changed to another type.
        [Some(old_form @ Form::Map(_)), Some(new_form @ Form::Leaf)]
        | [Some(old_form @ Form::Leaf), Some(new_form @ Form::Map(_))] => {
            compare_as(ty, old_form, [old, new], &mut out);
            compare_as(ty, new_form, [old, new], &mut out);
        }
        [Some(form), None] | [_, Some(form)] => compare_as(ty, form, [old, new], &mut out),
        [None, None] => {}
    }
    out
}

fn compare_as(ty: Type<'_>, form: Form<'_>, values: [Option<&Value>; 2], out: &mut Comparison) {
    // Absent and empty values differ, so both are leaves.
    let is_leaf = match form {
        Form::Leaf => true,
        Form::Struct(_) | Form::Map(_) => values.iter().all(|value| entries(*value).is_none()),
        Form::List(..) => values.iter().all(|value| items(*value).is_none()),
    };
    match form {
        _ if is_leaf => {}
        Form::List(..) => compare_items(form, values, out),
        _ => compare_entries(ty, form, values, out),
    }

    match values {
        [None, _] => mark(&mut out.changed),
        [_, None] => mark(&mut out.removed),
        [Some(old), Some(new)] if is_leaf && !same(old, new) => mark(&mut out.changed),
        _ => {}
    }
}

fn compare_entries(
    ty: Type<'_>,
    form: Form<'_>,
    values: [Option<&Value>; 2],
    out: &mut Comparison,
) {
    let [old, new] = values.map(entries);
    for (name, value) in old.into_iter().flatten() {
        let nested = compare(ty.entry(form, name), Some(value), new.and_then(|new| new.get(name)));
        out.put(|| field_element(name), nested);
    }

    for (name, value) in new.into_iter().flatten() {
        if !old.is_some_and(|old| old.contains_key(name)) {
            out.put(|| field_element(name), compare(ty.entry(form, name), None, Some(value)));
        }
    }
}

fn compare_items(form: Form<'_>, values: [Option<&Value>; 2], out: &mut Comparison) {
    let Form::List(keys, inner) = form else { return };
    let mut pairs: BTreeMap<String, [Vec<&Value>; 2]> = BTreeMap::new();
    for (side, value) in values.into_iter().enumerate() {
        for item in items(value).into_iter().flatten() {
            if let Ok(element) = inner.element(keys, item) {
                pairs.entry(element).or_default()[side].push(item);
            }
        }
    }

    for (element, [old, new]) in pairs {
        let nested = match (old.len(), new.len()) {
            (0 | 1, 0 | 1) => compare(inner, old.first().copied(), new.first().copied()),
            // Duplicate items are owned as one.
            (2.., 2..) => {
                let mut nested = Comparison::default();
                if old != new {
                    mark(&mut nested.changed);
                }
                nested
            }
            (2.., _) => {
                // The item is no longer duplicated.
                let mut nested = compare(inner, None, new.first().copied());
                mark(&mut nested.removed);
                nested
            }
            _ => {
                // The item has become duplicated.
                let mut nested = compare(inner, old.first().copied(), None);
                mark(&mut nested.changed);
                nested
            }
        };
        out.put(|| element.into(), nested);
    }
}

/// Compares values, treating `1` and `1.0` as equal.
fn same(old: &Value, new: &Value) -> bool {
    let floats = || old.is_f64() || new.is_f64();
    old == new || (old.is_number() && floats() && old.as_f64() == new.as_f64())
}

/// The set of all fields of a value.
pub(crate) fn fields_of(ty: Type<'_>, value: &Value) -> Node {
    let mut out = Node::new();
    let form = ty.form(value);

    match form {
        Form::Leaf => mark(&mut out),
        Form::Struct(_) | Form::Map(_) => {
            for (name, value) in entries(Some(value)).into_iter().flatten() {
                let mut nested = fields_of(ty.entry(form, name), value);
                let is_struct_field =
                    matches!(form, Form::Struct(def) if def.field(name).is_some());
                // Map keys and empty values are members themselves, not only through their
                // children.
                if !is_struct_field
                    || value.is_null()
                    || value.as_object().is_some_and(|o| o.is_empty())
                {
                    mark(&mut nested);
                }
                put(&mut out, field_element(name), nested);
            }
        }
        Form::List(keys, inner) => {
            for item in items(Some(value)).into_iter().flatten() {
                let Ok(element) = inner.element(keys, item) else { continue };
                // Duplicate items are owned as one.
                let is_duplicate = out.contains_key(&element);
                let mut nested = if is_duplicate { Node::new() } else { fields_of(inner, item) };
                mark(&mut nested);
                put(&mut out, element, nested);
            }
        }
    }
    out
}

/// Adds the struct fields on the path to each member to the set.
pub(crate) fn name_members(ty: Option<Type<'_>>, node: &mut Node) {
    let form = ty.map(|ty| (ty, ty.form(&Value::Null)));
    for (element, nested) in node.iter_mut() {
        let Some(nested) = nested.as_object_mut().filter(|nested| !nested.is_empty()) else {
            continue;
        };

        // `f:` starts a field name, and `k:` the keys of a list item.
        let inner = match (form, element.split_at(2)) {
            (Some((ty, form @ (Form::Struct(_) | Form::Map(_)))), ("f:", name)) => {
                if matches!(form, Form::Struct(def) if def.field(name).is_some()) {
                    mark(nested);
                }
                Some(ty.entry(form, name))
            }
            (Some((_, Form::List(_, inner))), ("k:", _)) => Some(inner),
            _ => None,
        };
        name_members(inner, nested);
    }
}

/// Collapses the ownership below each list or map that has since become atomic. `None` if there is
/// none, so that the set stays shared.
pub(crate) fn collapsed_atomic(ty: Type<'_>, node: &Node) -> Option<Node> {
    let form = ty.form(&Value::Null);
    let mut out = None;
    for (element, nested) in set::children(node).filter(|(_, nested)| !nested.is_empty()) {
        let inner = match (form, element.split_at_checked(2)) {
            (Form::Struct(def), Some(("f:", name))) => ty.declared(def, name),
            (Form::Map(inner) | Form::List(_, inner), Some(_)) => Some(inner),
            _ => None,
        };

        let collapsed = match inner.filter(|inner| !inner.is_untyped()) {
            Some(inner) if matches!(inner.form(&Value::Null), Form::Leaf) => Some(Node::new()),
            Some(inner) => collapsed_atomic(inner, nested),
            None => None,
        };
        if let Some(collapsed) = collapsed {
            out.get_or_insert_with(|| node.clone()).insert(element.clone(), collapsed.into());
        }
    }
    out
}

/// Whether every member of a set is in another.
pub(crate) fn is_within(node: &Node, other: &Node) -> bool {
    set::children(node).all(|(element, below)| match other.get(element) {
        Some(Value::Object(theirs)) => {
            (set::is_member(theirs) || !set::is_member(below)) && is_within(below, theirs)
        }
        _ => false,
    })
}
