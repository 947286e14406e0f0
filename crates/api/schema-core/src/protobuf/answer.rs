//! Transcodes JSON responses to protobuf. Lists are converted item by item, because the tree of a
//! long list takes many times its encoded size.

use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use knarr_json_core::{Map, Value};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::wire::{put_bytes, put_message};
use super::{Envelope, LIST_META, ProtobufError, refused};
use crate::table::{Schema, TypeId};

impl Schema {
    /// Converts the JSON of an object, list or Status to enveloped protobuf. Custom resources are
    /// rejected, because their fields have no numbers.
    pub fn json_to_protobuf(&self, json: &[u8]) -> Result<Vec<u8>, ProtobufError> {
        let mut reader = serde_json::Deserializer::from_slice(json);
        reader.deserialize_map(Answer(self)).map_err(refused)
    }

    /// Encodes a length-prefixed watch event. Only its object has an envelope.
    pub fn event_to_protobuf(&self, event: &Value) -> Result<Vec<u8>, ProtobufError> {
        let object = self.encode_enveloped(&event["object"], None)?;
        let mut out = [0; 4].to_vec();
        put_bytes(&mut out, 1, event["type"].as_str().unwrap_or_default().as_bytes());
        put_message(&mut out, 2, |out| put_bytes(out, 1, &object));
        let length = u32::try_from(out.len() - 4).map_err(refused)?;
        out[..4].copy_from_slice(&length.to_be_bytes());
        Ok(out)
    }

    /// An object or a list in its envelope. `items` are a list's, if they are encoded already.
    fn encode_enveloped(
        &self,
        tree: &Value,
        items: Option<Vec<u8>>,
    ) -> Result<Vec<u8>, ProtobufError> {
        let text = |key: &str| tree[key].as_str().unwrap_or_default();
        let api_version = text("apiVersion");
        let kind = text("kind");

        let mut encoded_items = items;
        if encoded_items.is_none()
            && let Some(item_kind) = kind.strip_suffix("List")
            && let Some(list) = tree["items"].as_array()
        {
            let item_type = self.message_type(api_version, item_kind)?;
            let out = encoded_items.insert(Vec::new());
            for item in list {
                self.put_item(item_type, item, out);
            }
        }

        let raw = match encoded_items {
            Some(encoded_items) => {
                let mut raw = Vec::with_capacity(encoded_items.len() + 64);
                let metadata = self.type_id(LIST_META).expect("the table has lists' metadata");
                put_bytes(&mut raw, 1, &self.encode_protobuf(metadata, &tree["metadata"]));
                raw.extend(encoded_items);
                raw
            }
            None => self.encode_protobuf(self.message_type(api_version, kind)?, tree),
        };
        Ok(Envelope { api_version, kind, raw: &raw }.wrap())
    }

    fn put_item(&self, id: TypeId, item: &Value, out: &mut Vec<u8>) {
        put_bytes(out, 2, &self.encode_protobuf(id, item));
    }

    fn message_type(&self, api_version: &str, kind: &str) -> Result<TypeId, ProtobufError> {
        let id = self.enveloped_type(api_version, kind)?;
        let unknown = || ProtobufError::Kind(api_version.to_string(), kind.to_string());
        self.get(id).validator.is_none().then_some(id).ok_or_else(unknown)
    }
}

struct Answer<'s>(&'s Schema);

impl<'de> Visitor<'de> for Answer<'_> {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Vec<u8>, A::Error> {
        let mut tree = Map::new();
        let mut items = None;
        while let Some(key) = fields.next_key::<String>()? {
            // A list's `kind` usually comes before its items.
            let text = |key: &str| tree.get(key).and_then(Value::as_str).unwrap_or_default();
            if key == "items"
                && let Some(item_kind) = text("kind").strip_suffix("List")
            {
                let item_type = self.0.message_type(text("apiVersion"), item_kind);
                let seed = Items(self.0, item_type.map_err(A::Error::custom)?);
                items = Some(fields.next_value_seed(seed)?);
            } else {
                tree.insert(key, fields.next_value()?);
            }
        }

        self.0.encode_enveloped(&tree.into(), items).map_err(A::Error::custom)
    }
}

/// The items of a list, of one type.
struct Items<'s>(&'s Schema, TypeId);

impl<'de> DeserializeSeed<'de> for Items<'_> {
    type Value = Vec<u8>;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<Vec<u8>, D::Error> {
        reader.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for Items<'_> {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the items of a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<u8>, A::Error> {
        let mut out = Vec::new();
        while let Some(item) = items.next_element::<Value>()? {
            self.0.put_item(self.1, &item, &mut out);
        }
        Ok(out)
    }
}
