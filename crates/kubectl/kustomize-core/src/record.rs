//! Decodes configuration like Go's `encoding/json`, with its error texts: field names match in any
//! case, and null is the zero value. serde's derived code does neither.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Map, Value};

use crate::error::{Error, Result, fail};
use crate::go;
use crate::yaml::config_to_json;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Unknown fields are errors.
    Strict,
    /// As upstream reads plugins: unknown fields are skipped, and a string may be any scalar.
    Lenient,
}

pub(crate) fn decode<T: Field>(value: &Value, mode: Mode) -> Result<T> {
    if value.is_null() {
        return Ok(T::default());
    }
    let root = T::go_type().rsplit('.').next().unwrap_or_default().into();
    T::decode(value, &mut Decoder { mode, path: Vec::from([root]) })
}

/// Decodes the text of a file other than a kustomization.
pub(crate) fn decode_yaml<T: Field>(text: &str, mode: Mode) -> Result<T> {
    let value = config_to_json(text).map_err(|e| e.prefixed("error converting YAML to JSON"))?;
    decode(&value, mode).map_err(|e| e.prefixed("error unmarshaling JSON: while decoding JSON"))
}

pub(crate) trait Field: Default + PartialEq {
    fn go_type() -> String;
    /// Decodes a value, which is never null.
    fn decode(value: &Value, decoder: &mut Decoder) -> Result<Self>;
    fn encode(&self) -> Value;
}

pub(crate) struct Decoder {
    mode: Mode,
    path: Vec<String>,
}

impl Decoder {
    pub fn child<T: Field>(&mut self, name: &str, value: &Value) -> Result<T> {
        if value.is_null() {
            return Ok(T::default());
        }
        self.path.push(name.into());
        let child = T::decode(value, self);
        self.path.pop();
        child
    }

    pub fn fields<'a, T: Field>(&self, value: &'a Value) -> Result<&'a Map> {
        value.as_object().ok_or_else(|| self.mismatch::<T>(value))
    }

    pub fn unknown_field(&self, name: &str) -> Result<()> {
        if self.mode == Mode::Strict {
            fail!("json: unknown field {}", go::quote(name));
        }
        Ok(())
    }

    fn mismatch<T: Field>(&self, value: &Value) -> Error {
        let expected = T::go_type();
        let json_type = match value {
            Value::Number(number) if expected == "int64" => format!("number {number}"),
            Value::Number(_) => "number".into(),
            Value::String(_) => "string".into(),
            Value::Array(_) => "array".into(),
            Value::Object(_) => "object".into(),
            Value::Bool(_) | Value::Null => "bool".into(),
        };
        let target = match self.path.as_slice() {
            [_] => "Go value".into(),
            [.., last] if last.parse::<usize>().is_ok() => self.path.join("."),
            _ => format!("Go struct field {}", self.path.join(".")),
        };

        Error::new(format!("json: cannot unmarshal {json_type} into {target} of type {expected}"))
    }
}

/// Encodes a field of a record, omitting it if it has its zero value.
pub(crate) fn encode_field<T: Field>(
    key: &'static str,
    field: &T,
) -> Option<(&'static str, Value)> {
    (*field != T::default()).then(|| (key, field.encode()))
}

/// Declares structs with the JSON name of each field.
macro_rules! records {
    ($($(#[$doc:meta])* struct $name:ident { $($field:ident: $type:ty = $key:literal,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq)]
        pub(crate) struct $name {
            $(pub $field: $type,)*
        }

        impl $crate::record::Field for $name {
            fn go_type() -> alloc::string::String {
                concat!("types.", stringify!($name)).into()
            }

            fn decode(
                value: &knarr_json_core::Value,
                decoder: &mut $crate::record::Decoder,
            ) -> $crate::error::Result<Self> {
                let mut record = Self::default();
                for (key, value) in decoder.fields::<Self>(value)? {
                    match key {
                        $(_ if key.eq_ignore_ascii_case($key) => {
                            record.$field = decoder.child(key, value)?;
                        })*
                        _ => decoder.unknown_field(key)?,
                    }
                }
                Ok(record)
            }

            fn encode(&self) -> knarr_json_core::Value {
                let fields = [$($crate::record::encode_field($key, &self.$field),)*];
                knarr_json_core::Value::from_iter(fields.into_iter().flatten())
            }
        }
    )*};
}
pub(crate) use records;

impl Field for String {
    fn go_type() -> String {
        "string".into()
    }

    fn decode(value: &Value, decoder: &mut Decoder) -> Result<Self> {
        match value {
            Value::String(text) => Ok(text.to_string()),
            Value::Bool(_) | Value::Number(_) if decoder.mode == Mode::Lenient => {
                Ok(value.to_string())
            }
            _ => Err(decoder.mismatch::<Self>(value)),
        }
    }

    fn encode(&self) -> Value {
        self.as_str().into()
    }
}

impl Field for bool {
    fn go_type() -> String {
        "bool".into()
    }

    fn decode(value: &Value, decoder: &mut Decoder) -> Result<Self> {
        value.as_bool().ok_or_else(|| decoder.mismatch::<Self>(value))
    }

    fn encode(&self) -> Value {
        (*self).into()
    }
}

impl Field for i64 {
    fn go_type() -> String {
        "int64".into()
    }

    fn decode(value: &Value, decoder: &mut Decoder) -> Result<Self> {
        value.as_i64().ok_or_else(|| decoder.mismatch::<Self>(value))
    }

    fn encode(&self) -> Value {
        (*self).into()
    }
}

impl Field for Value {
    fn go_type() -> String {
        "interface {}".into()
    }

    fn decode(value: &Value, _: &mut Decoder) -> Result<Self> {
        Ok(value.clone())
    }

    fn encode(&self) -> Value {
        self.clone()
    }
}

impl<T: Field> Field for Option<T> {
    fn go_type() -> String {
        T::go_type()
    }

    fn decode(value: &Value, decoder: &mut Decoder) -> Result<Self> {
        T::decode(value, decoder).map(Some)
    }

    fn encode(&self) -> Value {
        self.as_ref().map(T::encode).unwrap_or_default()
    }
}

impl<T: Field> Field for Vec<T> {
    fn go_type() -> String {
        format!("[]{}", T::go_type())
    }

    fn decode(value: &Value, decoder: &mut Decoder) -> Result<Self> {
        let items = value.as_array().ok_or_else(|| decoder.mismatch::<Self>(value))?;
        items
            .iter()
            .enumerate()
            .map(|(at, item)| decoder.child::<T>(&at.to_string(), item))
            .collect()
    }

    fn encode(&self) -> Value {
        self.iter().map(T::encode).collect()
    }
}

impl<T: Field> Field for BTreeMap<String, T> {
    fn go_type() -> String {
        format!("map[string]{}", T::go_type())
    }

    fn decode(value: &Value, decoder: &mut Decoder) -> Result<Self> {
        let fields = decoder.fields::<Self>(value)?;
        fields
            .iter()
            .map(|(key, value)| Ok((key.to_string(), decoder.child::<T>(key, value)?)))
            .collect()
    }

    fn encode(&self) -> Value {
        Value::from_iter(self.iter().map(|(key, value)| (key.as_str(), value.encode())))
    }
}
