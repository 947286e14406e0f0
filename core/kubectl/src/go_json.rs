//! JSON as Go's encoder writes it. Name hashes and the last applied configuration depend on it.

use alloc::string::{String, ToString};

use serde_json::Value;

/// Compact JSON with sorted keys.
pub fn encode(value: &Value) -> String {
    let mut value = value.clone();
    drop_zero_fractions(&mut value);
    // These characters occur only inside strings.
    let escapes = [
        ('<', "\\u003c"),
        ('>', "\\u003e"),
        ('&', "\\u0026"),
        ('\u{2028}', "\\u2028"),
        ('\u{2029}', "\\u2029"),
    ];
    escapes.into_iter().fold(value.to_string(), |text, (from, to)| text.replace(from, to))
}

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
