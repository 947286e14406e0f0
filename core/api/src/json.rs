//! JSON accessors that treat an absent or mistyped field as empty.

use core::slice::Iter;

use serde_json::Value;

/// The string at a JSON pointer.
pub fn text<'a>(tree: &'a Value, pointer: &str) -> &'a str {
    tree.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The elements of the array at a JSON pointer.
pub fn items<'a>(tree: &'a Value, pointer: &str) -> Iter<'a, Value> {
    tree.pointer(pointer).map(elements).unwrap_or_default()
}

/// The elements of an array.
pub fn elements(array: &Value) -> Iter<'_, Value> {
    array.as_array().map(|array| array.iter()).unwrap_or_default()
}
