//! Converts CEL values to JSON, for expressions that produce data.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_json_core::Value as Json;

use crate::value::{Key, Map, Object, Value, whole};

impl Value {
    /// Converts the value to JSON.
    ///
    /// # Errors
    /// It contains a value that JSON cannot represent.
    pub fn to_json(&self) -> Result<Json, String> {
        Ok(match self {
            Self::Null | Self::Optional(None) => Json::Null,
            Self::Bool(value) => Json::Bool(*value),
            Self::Int(value) => Json::from(*value),
            Self::Uint(value) => Json::from(*value),
            Self::Double(value) => whole(*value).map_or_else(|| Json::from(*value), Json::from),
            Self::String(text) => Json::from(&**text),
            Self::Bytes(bytes) => Json::from(STANDARD.encode(bytes)),
            Self::Duration(_) | Self::Timestamp(_) => Json::from(format!("{self}")),
            Self::List(list) => {
                let items = list.items.iter().map(Self::to_json);
                Json::Array(items.collect::<Result<_, _>>()?)
            }
            Self::Map(map) => object(map)?,
            Self::Object(typed) => object(&typed.fields)?,
            Self::Optional(Some(value)) => value.to_json()?,
            Self::Type(_) | Self::Extension(_) => {
                return Err(format!("{} cannot be converted to JSON", self.type_of().name()));
            }
        })
    }
}

fn object(map: &Map) -> Result<Json, String> {
    let entry = |(key, value): (&Key, &Value)| match key {
        Key::String(name) => Ok((String::from(&**name), value.to_json()?)),
        _ => {
            let key = Value::from(key);
            Err(format!("map key {key} is of type {}, not string", key.type_of().name()))
        }
    };
    Ok(Json::Object(map.iter().map(entry).collect::<Result<_, String>>()?))
}

impl Object {
    /// Checks that each nested object has its field's type: `Object.spec` in `spec` of an `Object`.
    /// The type checker accepts any type for a field.
    ///
    /// # Errors
    /// One line for each object with the wrong type.
    pub fn check_types(&self) -> Result<(), String> {
        let mut wrong = Vec::new();
        self.check_fields(&self.name, &mut wrong);
        if wrong.is_empty() { Ok(()) } else { Err(wrong.join("\n")) }
    }

    fn check_fields(&self, expected: &str, wrong: &mut Vec<String>) {
        if *self.name != *expected {
            wrong.push(format!(
                "unexpected type name {:?}, expected {expected:?}, which matches field name path \
                 from root Object type",
                self.name
            ));
        }
        for (field, value) in &self.fields {
            check_value(value, &format!("{expected}.{}", Value::from(field)), wrong);
        }
    }
}

fn check_value(value: &Value, expected: &str, wrong: &mut Vec<String>) {
    match value {
        Value::Object(object) => object.check_fields(expected, wrong),
        Value::List(list) => list.items.iter().for_each(|item| check_value(item, expected, wrong)),
        Value::Map(map) => map.values().for_each(|value| check_value(value, expected, wrong)),
        _ => {}
    }
}
