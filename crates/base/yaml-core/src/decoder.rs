//! Decodes a document into a type with serde, with errors that have a position and quote no value.
//!
//! As with Go's types, null is an empty string, list or struct, and any scalar is a string where
//! one is expected.

use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, btree_map};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cell::RefCell;
use core::fmt;

use serde::de::value::{MapAccessDeserializer, SeqDeserializer, StrDeserializer};
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Expected, IntoDeserializer, MapAccess, Unexpected,
    Visitor,
};
use serde::{Deserializer, forward_to_deserialize_any};

use crate::node::Content;
use crate::resolve::parse_bool_ignoring_case;
use crate::{Document, Error, Node, Position};

/// The maximum number of unknown keys reported. Each costs a pass over the document.
const MAX_UNKNOWN_KEYS: usize = 100;

/// The unknown keys that earlier passes found.
type UnknownKeys = RefCell<BTreeMap<Position, Error>>;

impl Document {
    /// Decodes the document into a type.
    ///
    /// # Errors
    /// As [`Self::decode_with`].
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, String> {
        self.decode_with(|decoder| T::deserialize(decoder).map_err(|error| error.to_string()))
    }

    /// Decodes the document with a function that also validates. serde stops at the first unknown
    /// key, so `read` runs again without it until all are found.
    ///
    /// # Errors
    /// A line for each unknown key, and the error of `read` with [its position](Node::locate).
    pub fn decode_with<T>(
        &self,
        read: impl Fn(Decoder<'_>) -> Result<T, String>,
    ) -> Result<T, String> {
        let unknown_keys = UnknownKeys::default();
        let last_error = loop {
            let count_before = unknown_keys.borrow().len();
            let result = read(Decoder { node: &self.root, unknown: &unknown_keys });
            let result = result.map_err(|error| self.root.locate(&error));

            let count = unknown_keys.borrow().len();
            if count == 0 {
                return result;
            }
            if count == count_before {
                // This pass found no new unknown key, so an error has another cause.
                break result.err();
            }
            if count >= MAX_UNKNOWN_KEYS {
                break None;
            }
        };

        let lines = unknown_keys.into_inner().into_values().map(String::from).chain(last_error);
        Err(lines.collect::<Vec<_>>().join("\n"))
    }
}

/// A serde deserializer for a node.
#[derive(Clone, Copy)]
pub struct Decoder<'a> {
    node: &'a Node,
    unknown: &'a UnknownKeys,
}

/// The error of a [`Decoder`].
#[derive(Debug, thiserror::Error)]
#[error("{}{message}", .at.map(|at| alloc::format!("{at}: ")).unwrap_or_default())]
pub struct DecodeError {
    /// The position of the innermost node that the error propagates through.
    at: Option<Position>,
    message: String,
    is_unknown_key: bool,
}

impl DecodeError {
    fn at(self, node: &Node) -> Self {
        Self { at: self.at.or(Some(node.at)), ..self }
    }
}

impl de::Error for DecodeError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self { at: None, message: message.to_string(), is_unknown_key: false }
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let found = match found {
            Unexpected::Unit => "no value",
            Unexpected::Bool(_) => "a boolean",
            Unexpected::Unsigned(_) | Unexpected::Signed(_) | Unexpected::Float(_) => "a number",
            Unexpected::Str(_) | Unexpected::Char(_) => "a string",
            Unexpected::Seq => "a list",
            Unexpected::Map => "a mapping",
            _ => "another type",
        };
        Self::custom(format!("expected {}, found {found}", describe(expected)))
    }

    fn invalid_value(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::custom(format!("invalid value: expected {}", describe(expected)))
    }

    fn unknown_variant(_: &str, known: &'static [&'static str]) -> Self {
        Self::custom(format!("unsupported value; use one of {}", known.join(", ")))
    }

    fn unknown_field(key: &str, known: &'static [&'static str]) -> Self {
        let error = Error::unknown_key(Position::START, key, known.iter().copied());
        Self { at: None, message: error.message, is_unknown_key: true }
    }
}

/// Rewords serde's description of the expected value, which uses Rust type names.
fn describe(expected: &dyn Expected) -> String {
    let text = expected.to_string();
    match text.split_at_checked(1) {
        Some(("u" | "i", bits)) if bits == "size" || bits.parse::<u8>().is_ok() => {
            let sign = if text.starts_with('u') { "a non-negative" } else { "an" };
            format!("{sign} integer within the field's range")
        }
        Some(("f", "32" | "64")) => "a number".into(),
        _ if text.starts_with("struct ") || text == "a map" => "a mapping".into(),
        _ if text.starts_with("enum ") => "a name".into(),
        _ if text == "a sequence" => "a list".into(),
        _ => text,
    }
}

impl<'a> Decoder<'a> {
    fn child(self, node: &'a Node) -> Self {
        Self { node, ..self }
    }

    fn list<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        let items = self.node.items().unwrap_or_default().iter().map(|item| self.child(item));
        SeqDeserializer::new(items).deserialize_any(visitor)
    }

    fn entries(self) -> Entries<'a> {
        Entries { parent: self, members: self.node.members().into_iter(), value: self.node }
    }

    fn located<T>(self, result: Result<T, DecodeError>) -> Result<T, DecodeError> {
        result.map_err(|error| error.at(self.node))
    }
}

impl IntoDeserializer<'_, DecodeError> for Decoder<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Decoder<'_> {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        use knarr_json_core::Value;
        self.located(match &self.node.content {
            Content::List(_) => self.list(visitor),
            Content::Map(_) => visitor.visit_map(self.entries()),
            Content::Plain(_) | Content::Str(_) => match self.node.to_json() {
                Ok(Value::Bool(value)) => visitor.visit_bool(value),
                Ok(Value::String(text)) => visitor.visit_string(text.into()),
                Ok(Value::Number(number)) => match (number.as_u64(), number.as_i64()) {
                    (Some(number), _) => visitor.visit_u64(number),
                    (_, Some(number)) => visitor.visit_i64(number),
                    _ => visitor.visit_f64(number.as_f64().unwrap_or_default()),
                },
                Ok(_) => visitor.visit_unit(),
                Err(error) => Err(de::Error::custom(error.message)),
            },
        })
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.node.plain_text().and_then(parse_bool_ignoring_case) {
            Some(value) => self.located(visitor.visit_bool(value)),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.node.text() {
            Some(_) if self.node.is_null() => self.located(visitor.visit_str("")),
            Some(text) => self.located(visitor.visit_str(text)),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        if self.node.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.node.is_null() {
            true => self.located(self.list(visitor)),
            false => self.deserialize_any(visitor),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match &self.node.content {
            // serde would take the items for the fields of a struct, in their order.
            Content::List(_) => {
                self.located(Err(de::Error::invalid_type(Unexpected::Seq, &visitor)))
            }
            _ if self.node.is_null() => self.located(visitor.visit_map(self.entries())),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.deserialize_map(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.located(match (self.node.text(), self.node.entries().map(Iterator::count)) {
            (Some(name), _) => visitor.visit_enum(StrDeserializer::new(name)),
            (_, Some(1)) => visitor.visit_enum(MapAccessDeserializer::new(self.entries())),
            _ => Err(de::Error::custom(format!("expected exactly one of {}", variants.join(", ")))),
        })
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_unit()
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char bytes byte_buf unit unit_struct tuple
        tuple_struct identifier
    }
}

struct Entries<'a> {
    parent: Decoder<'a>,
    members: btree_map::IntoIter<Cow<'a, str>, (&'a Node, &'a Node)>,
    /// The value of the last key.
    value: &'a Node,
}

impl<'de> MapAccess<'de> for Entries<'_> {
    type Error = DecodeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, DecodeError> {
        let unknown = self.parent.unknown;
        let next = self.members.find(|(_, (key, _))| !unknown.borrow().contains_key(&key.at));
        let Some((name, (key, value))) = next else { return Ok(None) };
        self.value = value;

        seed.deserialize(StrDeserializer::<DecodeError>::new(&name)).map(Some).map_err(|error| {
            if error.is_unknown_key {
                unknown.borrow_mut().insert(key.at, Error::new(key.at, error.message.clone()));
            }
            error.at(key)
        })
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, DecodeError> {
        let value = self.parent.child(self.value);
        value.located(seed.deserialize(value))
    }
}
