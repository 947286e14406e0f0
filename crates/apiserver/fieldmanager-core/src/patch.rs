//! Merges a mutating admission policy's apply configuration into an object without recording
//! ownership (upstream's `policy/mutating/patch/smd.go`).

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_schema_core::{Schema, Shape, TypeId};

use crate::merge::merge;
use crate::set::shown;
use crate::typed::{Form, Type, field_element};
use crate::validate::{entry, validate};

/// Merges an apply configuration into an object. Atomic lists and maps are rejected, because naming
/// a part of one would drop the rest.
///
/// # Errors
/// If the configuration does not match the type, with upstream's message.
pub fn merge_patch(
    schema: &Schema,
    id: TypeId,
    object: &Value,
    patch: &Value,
) -> Result<Value, String> {
    let shape = Shape::Ref(id);
    let ty = Type::new(schema, &shape);
    if let Some(error) = validate(ty, patch) {
        return Err(format!("failed to convert patch object to typed object: {error}"));
    }

    let mut atomic = Vec::new();
    find_atomic(ty, patch, "", &mut atomic);
    match atomic.is_empty() {
        true => Ok(merge(ty, object, patch)),
        false => Err(format!(
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
            atomic.join(", ")
        )),
    }
}

fn find_atomic(ty: Type<'_>, value: &Value, path: &str, out: &mut Vec<String>) {
    let is_container = value.is_object() || value.is_array();
    if is_container && matches!(ty.form(value), Form::Leaf) {
        out.push(path.into());
    }

    match (ty.shape, value) {
        (Shape::Ref(_), Value::Object(object)) => {
            for (name, value) in object {
                if let Some(inner) = entry(ty, name) {
                    find_atomic(
                        inner,
                        value,
                        &format!("{path}{}", shown(&field_element(name))),
                        out,
                    );
                }
            }
        }
        (Shape::List(inner), Value::Array(list)) => {
            for (index, item) in list.iter().enumerate() {
                find_atomic(Type::new(ty.schema, inner), item, &format!("{path}[{index}]"), out);
            }
        }
        _ => {}
    }
}
