//! `kubectl get --decode-secrets`.

use alloc::string::String;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use knarr_json_core::Value;

use crate::tree::{group_kind, map_at};

/// Moves the values of a Secret that are UTF-8 from `data` to `stringData`, so that the result is
/// still a manifest of the same Secret. Other objects are not changed.
pub fn decode(object: &mut Value) {
    if group_kind(object) != ("", "Secret") {
        return;
    }
    let Some(Value::Object(data)) = map_at(object, "").remove("data") else { return };
    for (key, value) in data {
        let bytes = value.as_str().and_then(|text| STANDARD.decode(text).ok());
        match bytes.and_then(|bytes| String::from_utf8(bytes).ok()) {
            Some(text) => map_at(object, "/stringData").insert(key, text.into()),
            None => map_at(object, "/data").insert(key, value),
        };
    }
}
