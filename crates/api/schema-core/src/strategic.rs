//! Strategic merge patch, with all directives. The merge keys of lists come from the type table.
//!
//! In a patch, `$patch: delete|replace` acts on the object it stands in, `$retainKeys` clears all
//! other keys, `$deleteFromPrimitiveList/x` removes values of list `x` and `$setElementOrder/x`
//! says how its elements are to be ordered. Texts and the order of checks are upstream's.
use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};

use knarr_json_core::{Map, Str, Value};

use crate::go_text::{go_fmt, go_type_of};
use crate::order;
use crate::patch::{PatchError, drop_nulls};
use crate::table::{Field, Presence, Schema, Shape, TypeId};

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const DELETE_FROM_LIST: &str = "$deleteFromPrimitiveList";
const SET_ORDER: &str = "$setElementOrder";

type Object = Map;

impl Schema {
    /// Applies a strategic merge patch to an object of type `id`.
    pub fn strategic_merge(
        &self,
        id: TypeId,
        original: Value,
        patch: Value,
    ) -> Result<Value, PatchError> {
        let bad = || PatchError::BadPatch("invalid JSON document".into());
        let (Value::Object(original), Value::Object(patch)) = (original, patch) else {
            return Err(bad());
        };
        let merged = Merger { schema: self }.merge_map(original, patch, &Shape::Ref(id))?;
        Ok(Value::Object(merged))
    }
}

struct Merger<'s> {
    schema: &'s Schema,
}

/// A merged list, and the assumed previous order of its elements.
struct Merged {
    list: Vec<Value>,
    before: Vec<Value>,
}

/// A field's patch strategy and merge key.
struct Meta<'s> {
    shape: &'s Shape,
    merge_key: &'s str,
    strategy: Strategy,
    is_pointer: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Strategy {
    Default,
    Merge,
    Replace,
}

impl<'s> Merger<'s> {
    fn merge_map(
        &self,
        mut original: Object,
        mut patch: Object,
        shape: &Shape,
    ) -> Result<Object, PatchError> {
        if let Some(directive) = patch.get(DIRECTIVE).cloned() {
            return object_directive(&directive, patch);
        }

        retain_keys(&mut original, &mut patch)?;
        self.set_element_orders(&mut original, &mut patch, shape)?;

        for (key, value) in patch {
            if key.starts_with(DELETE_FROM_LIST) {
                let key = directive_target(&key, DELETE_FROM_LIST)?;
                delete_from_list(&mut original, key, &value)?;
            } else if value.is_null() {
                original.remove(&key);
            } else {
                self.merge_entry(&mut original, key, value, shape)?;
            }
        }
        Ok(original)
    }

    fn merge_entry(
        &self,
        original: &mut Object,
        key: Str,
        value: Value,
        shape: &Shape,
    ) -> Result<(), PatchError> {
        let merged = match (original.remove(&key), value) {
            (Some(Value::Object(old)), Value::Object(new)) => {
                let meta = self.struct_meta(shape, &key)?;
                Some(Value::Object(match meta.strategy {
                    Strategy::Replace => new,
                    _ => self.merge_map(old, new, meta.shape)?,
                }))
            }
            (Some(Value::Array(old)), Value::Array(new)) => {
                let meta = self.list_meta(shape, &key)?;
                Some(Value::Array(self.merge_by_strategy(old, new, &meta)?.list))
            }
            (_, mut new) => {
                drop_nulls(&mut new);
                without_directives(new)
            }
        };

        original.extend(merged.map(|value| (key, value)));
        Ok(())
    }

    fn merge_by_strategy(
        &self,
        old: Vec<Value>,
        new: Vec<Value>,
        meta: &Meta<'_>,
    ) -> Result<Merged, PatchError> {
        match meta.strategy {
            Strategy::Merge => self.merge_list(old, new, meta),
            _ => Ok(Merged { list: new, before: old }),
        }
    }

    fn merge_list(
        &self,
        old: Vec<Value>,
        new: Vec<Value>,
        meta: &Meta<'_>,
    ) -> Result<Merged, PatchError> {
        if old.is_empty() && new.is_empty() {
            return Ok(Merged { list: old, before: new });
        }
        let has_objects = order::element_type(&[&old, &new])? == "map[string]interface {}";
        if !has_objects {
            let list = order::arrange(order::union(&old, &new), &new, &old, "")?;
            return Ok(Merged { list, before: old });
        }
        if meta.merge_key.is_empty() {
            let text = "cannot merge lists without merge key for struct";
            return Err(PatchError::Internal(text.into()));
        }

        let original_length = old.len();
        let (old, new) = apply_list_directives(old, new, meta.merge_key)?;
        let remaining = old.clone();
        let merged = self.merge_elements(old, &new, meta)?;

        // Upstream appends in place, so a new element may take the position of a deleted one.
        let before = merged.iter().take(original_length).cloned().collect();
        let list = order::arrange(merged, &new, &remaining, meta.merge_key)?;
        Ok(Merged { list, before })
    }

    fn merge_elements(
        &self,
        mut old: Vec<Value>,
        new: &[Value],
        meta: &Meta<'_>,
    ) -> Result<Vec<Value>, PatchError> {
        let mut positions = order::Positions::new(&old, meta.merge_key);
        for element in new {
            match positions.of(element)? {
                Some(position) => {
                    let before = object(old[position].take())?;
                    let patch = object(element.clone())?;
                    old[position] = Value::Object(self.merge_map(before, patch, meta.shape)?);
                }
                None => {
                    positions.add(element, old.len());
                    old.push(element.clone());
                }
            }
        }
        Ok(old)
    }

    /// Handles every `$setElementOrder/x` of a patch, merging list `x` on the way.
    fn set_element_orders(
        &self,
        original: &mut Object,
        patch: &mut Object,
        shape: &Shape,
    ) -> Result<(), PatchError> {
        let directives: Vec<Str> =
            patch.keys().filter(|key| key.starts_with(SET_ORDER)).cloned().collect();

        for directive in directives {
            let element_order = patch.remove(&directive).unwrap_or_default();
            let element_order = list(element_order)?;
            let key = directive_target(&directive, SET_ORDER)?;
            self.set_element_order(original, patch, shape, key, element_order)?;
        }
        Ok(())
    }

    fn set_element_order(
        &self,
        original: &mut Object,
        patch: &mut Object,
        shape: &Shape,
        key: &str,
        element_order: Vec<Value>,
    ) -> Result<(), PatchError> {
        let old = original.get(key).cloned().map(list).transpose()?;
        let new = patch.get(key).cloned().map(list).transpose()?;
        let meta = self.list_meta(shape, key)?;
        if let Some(new) = &new {
            check_order(new, &element_order, meta.merge_key)?;
        }

        // Computed before the merge consumes the lists, but reported after the merge's errors.
        let empty: &[Value] = &[];
        let both = [old.as_deref().unwrap_or(empty), new.as_deref().unwrap_or(empty)];
        let type_check = order::element_type(&both).map(drop);

        let merged = match (old, new) {
            (Some(old), None) => Merged { list: old.clone(), before: old },
            (None, Some(new)) => match without_directives(Value::Array(new)) {
                Some(Value::Array(list)) => Merged { list, before: vec![] },
                _ => return Ok(()),
            },
            (Some(old), Some(new)) => self.merge_by_strategy(old, new, &meta)?,
            (None, None) => return Ok(()),
        };
        type_check?;

        let arranged = order::arrange(merged.list, &element_order, &merged.before, meta.merge_key)?;
        original.insert(key, Value::Array(arranged));
        patch.remove(key);
        Ok(())
    }

    fn field<'a>(&'a self, shape: &Shape, key: &str) -> Result<&'a Field, PatchError> {
        let id = match shape {
            Shape::Ref(id) => *id,
            other => return Err(PatchError::Internal(not_a_struct(other))),
        };
        let def = self.schema.get(id);
        def.field(key).ok_or_else(|| {
            PatchError::Internal(format!(
                "unable to find api field in struct {} for the json field {key:?}",
                def.short_name()
            ))
        })
    }

    fn struct_meta<'a>(&'a self, shape: &Shape, key: &str) -> Result<Meta<'a>, PatchError> {
        let field = self.field(shape, key)?;
        Ok(Meta {
            shape: &field.shape,
            merge_key: field.merge_key().unwrap_or_default(),
            strategy: strategy(field),
            is_pointer: matches!(field.presence, Presence::Pointer | Presence::Nullable),
        })
    }

    fn list_meta<'a>(&'a self, shape: &Shape, key: &str) -> Result<Meta<'a>, PatchError> {
        let meta = self.struct_meta(shape, key)?;
        match meta.shape {
            Shape::List(element) => Ok(Meta { shape: element, ..meta }),
            // For a pointer field, upstream's reflection takes the struct as the element.
            Shape::Ref(_) if meta.is_pointer => Ok(meta),
            _ => {
                let text = "expected slice or array type, but got: struct";
                Err(PatchError::Internal(text.into()))
            }
        }
    }
}

fn strategy(field: &Field) -> Strategy {
    let tagged = field.strategy().unwrap_or_default();
    match tagged.split(',').find(|s| *s != "retainKeys") {
        Some("merge") => Strategy::Merge,
        Some("replace") => Strategy::Replace,
        _ => Strategy::Default,
    }
}

fn not_a_struct(shape: &Shape) -> String {
    let kind = match shape {
        Shape::Map(_) => "map",
        Shape::List(_) | Shape::Bytes => "slice",
        _ => "struct",
    };
    format!("merging an object in json but data type is not struct, instead is: {kind}")
}

/// Applies the `$patch` directive of an object.
fn object_directive(directive: &Value, mut patch: Object) -> Result<Object, PatchError> {
    match directive.as_str() {
        Some("replace") => {
            patch.remove(DIRECTIVE);
            Ok(patch)
        }
        Some("delete") => Ok(Object::new()),
        _ => Err(unknown_directive(directive, patch)),
    }
}

fn unknown_directive(directive: &Value, patch: Object) -> PatchError {
    let directive = go_fmt(directive);
    let patch = go_fmt(&Value::Object(patch));
    PatchError::Internal(format!("unknown patch type: {directive} in map: {patch}"))
}

/// Applies `$patch` directives in a list's elements: deletes matching elements, or replaces the
/// list.
fn apply_list_directives(
    mut old: Vec<Value>,
    new: Vec<Value>,
    merge_key: &str,
) -> Result<(Vec<Value>, Vec<Value>), PatchError> {
    let mut plain = vec![];
    let mut deleted = BTreeSet::new();
    let mut replace = false;

    for element in new {
        let Some(directive) = element.get(DIRECTIVE).cloned() else {
            plain.push(element);
            continue;
        };
        match directive.as_str() {
            Some("delete") => _ = deleted.insert(merge_key_of(&element, merge_key)?.to_string()),
            Some("replace") => replace = true,
            Some("merge") => {
                let text = "merging lists cannot yet be specified in the patch";
                return Err(PatchError::Internal(text.into()));
            }
            _ => return Err(unknown_directive(&directive, object(element)?)),
        }
    }

    old.retain(|item| item.get(merge_key).is_none_or(|key| !deleted.contains(&key.to_string())));
    Ok(if replace { (plain, vec![]) } else { (old, plain) })
}

fn retain_keys(original: &mut Object, patch: &mut Object) -> Result<(), PatchError> {
    let Some(keys) = patch.remove(RETAIN_KEYS) else { return Ok(()) };
    let bad = || PatchError::BadPatch("invalid patch format of retainKeys".into());
    let keys = BTreeSet::from_iter(keys.as_array().ok_or_else(bad)?.iter().map(Value::as_str));
    let kept = |key: &str| keys.contains(&Some(key));
    let is_marker = |key: &str| key.starts_with(DELETE_FROM_LIST) || key.starts_with(SET_ORDER);
    if patch.iter().any(|(key, value)| !value.is_null() && !is_marker(key) && !kept(key)) {
        return Err(bad());
    }
    original.retain(|key, _| kept(key));
    Ok(())
}

/// Extracts the field name `x` from the key `$directive/x`.
fn directive_target<'a>(key: &'a str, prefix: &str) -> Result<&'a str, PatchError> {
    let target = key.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('/'));
    target.ok_or_else(|| match prefix {
        SET_ORDER => bad_order(),
        _ => PatchError::BadPatch("invalid patch format of primitive list".into()),
    })
}

fn bad_order() -> PatchError {
    PatchError::BadPatch("invalid patch format of setElementOrder list".into())
}

fn delete_from_list(original: &mut Object, key: &str, unwanted: &Value) -> Result<(), PatchError> {
    if unwanted.is_null() {
        original.remove(key);
        return Ok(());
    }
    if let (Some(Value::Array(items)), Value::Array(unwanted)) = (original.get_mut(key), unwanted) {
        if !items.is_empty() || !unwanted.is_empty() {
            order::element_type(&[items, unwanted])?;
        }
        let unwanted = BTreeSet::from_iter(unwanted.iter().map(Value::to_string));
        items.retain(|item| !unwanted.contains(&item.to_string()));
    }
    Ok(())
}

/// The patch list must be in the order that `$setElementOrder` asks for.
fn check_order(new: &[Value], wanted: &[Value], merge_key: &str) -> Result<(), PatchError> {
    if new.is_empty() || wanted.is_empty() {
        return Ok(());
    }

    let is_deleted = |v: &&Value| !merge_key.is_empty() && v.get(DIRECTIVE).is_some();
    let mut remaining = new.iter().filter(|v| !is_deleted(v)).peekable();
    for entry in wanted {
        let Some(next) = remaining.peek() else { break };
        if order::same_key(next, entry, merge_key)? {
            remaining.next();
        }
    }
    if remaining.peek().is_none() {
        return Ok(());
    }

    let new = go_fmt(&Value::from(new));
    let wanted = go_fmt(&Value::from(wanted));
    Err(PatchError::Internal(format!(
        "The order in patch list:\n{new}\n doesn't match {SET_ORDER} list:\n{wanted}\n"
    )))
}

/// Removes the objects with a `$patch` directive from a new value; `None` if the value is one
/// itself.
fn without_directives(value: Value) -> Option<Value> {
    match value {
        Value::Object(entries) if entries.contains_key(DIRECTIVE) => None,
        Value::Object(entries) => {
            let kept = entries.into_iter().filter_map(|(k, v)| Some((k, without_directives(v)?)));
            Some(Value::Object(kept.collect()))
        }
        Value::Array(items) => {
            Some(Value::Array(items.into_iter().filter_map(without_directives).collect()))
        }
        other => Some(other),
    }
}

fn merge_key_of<'a>(element: &'a Value, merge_key: &str) -> Result<&'a Value, PatchError> {
    element.get(merge_key).ok_or_else(|| order::no_merge_key(element, merge_key))
}

fn list(value: Value) -> Result<Vec<Value>, PatchError> {
    match value {
        Value::Array(items) => Ok(items),
        other => Err(order::wrong_type("[]interface {}", &other)),
    }
}

fn object(value: Value) -> Result<Object, PatchError> {
    match value {
        Value::Object(entries) => Ok(entries),
        other => Err(PatchError::Internal(format!(
            "expected a map[string]interface {{}}, but received a {}",
            go_type_of(&other)
        ))),
    }
}
