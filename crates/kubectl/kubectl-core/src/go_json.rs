//! JSON as Go's encoder writes it. Name hashes and the last applied configuration depend on it.

use knarr_json_core::Value;
pub use knarr_jsonpath_core::go_format::json as encode;

/// Turns `2.0` into `2`, which is how a server returns it.
pub(crate) fn drop_zero_fractions(value: &mut Value) {
    match value {
        Value::Number(number) if number.is_f64() => {
            let float = number.as_f64().unwrap_or_default();
            if float.abs() < 9e15 && (float as i64) as f64 == float {
                *value = (float as i64).into();
            }
        }
        Value::Array(items) => items.iter_mut().for_each(drop_zero_fractions),
        Value::Object(entries) => entries.values_mut().for_each(drop_zero_fractions),
        _ => {}
    }
}
