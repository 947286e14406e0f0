//! Decodes protobuf messages into trees. Zero values of non-pointer fields are treated as absent.
use alloc::string::String;
use alloc::vec::Vec;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_json_core::{Map, Value};

use super::wire::{Reader, Wire};
use super::{Envelope, MAGIC, ProtobufError, refused};
use crate::decode::whole;
use crate::scalar;
use crate::table::{Field, Presence, Schema, Shape, TypeDef, TypeId};
use crate::time::{Precision, text_of};

/// The maximum nesting of messages. Only schemas and embedded objects go deeper than a dozen.
const MAX_DEPTH: usize = 100;

type Result<T> = core::result::Result<T, ProtobufError>;

impl Schema {
    /// Decodes a message (without envelope) to a tree like that of `decode`: only known fields,
    /// canonical scalars, no `kind` and `apiVersion`. Duplicate fields are merged or replaced by
    /// protobuf's rules.
    pub fn decode_protobuf(&self, id: TypeId, bytes: &[u8]) -> Result<Value> {
        let mut tree = Map::new();
        Message { schema: self, id, depth: 0 }.read([0; 3], bytes, &mut tree)?;
        Ok(Value::Object(tree))
    }

    /// Decodes bytes with an envelope; `kind` and `apiVersion` are part of the tree.
    pub fn decode_envelope(&self, bytes: &[u8]) -> Result<Value> {
        enveloped(self, bytes, 0)
    }
}

fn enveloped(schema: &Schema, bytes: &[u8], depth: usize) -> Result<Value> {
    let envelope = Envelope::unwrap(bytes)?;
    let id = schema.enveloped_type(envelope.api_version, envelope.kind)?;
    let mut tree = Map::new();
    Message { schema, id, depth }.read([0; 3], envelope.raw, &mut tree)?;
    tree.insert("kind", envelope.kind.into());
    tree.insert("apiVersion", envelope.api_version.into());
    Ok(tree.into())
}

/// The context in which a message is decoded.
#[derive(Clone, Copy)]
struct Message<'s> {
    schema: &'s Schema,
    id: TypeId,
    depth: usize,
}

enum TagTarget<'s> {
    Field(&'s Field),
    /// A Go struct that is inlined in JSON, with its path.
    Inlined([u16; 3]),
}

impl TypeDef {
    /// The field with this `number` in the message at `path` of this type.
    fn numbered(&self, mut path: [u16; 3], number: u32) -> Option<TagTarget<'_>> {
        let level = path.iter().position(|n| *n == 0)?;
        path[level] = u16::try_from(number).ok()?;
        let field = |at: &u16| &self.fields[usize::from(*at)];
        let at = self.wire.partition_point(|at| field(at).proto < path);
        let field = self.wire.get(at).map(field)?;
        if field.proto == path {
            return Some(TagTarget::Field(field));
        }
        (field.proto[..=level] == path[..=level]).then_some(TagTarget::Inlined(path))
    }
}

impl Message<'_> {
    fn read(self, path: [u16; 3], bytes: &[u8], tree: &mut Map) -> Result<()> {
        if self.depth > MAX_DEPTH {
            return Err(ProtobufError::Depth);
        }
        let mut reader = Reader(bytes);
        while let Some((number, wire)) = reader.next()? {
            match self.schema.get(self.id).numbered(path, number) {
                Some(TagTarget::Field(field)) => self.field(field, wire, tree)?,
                Some(TagTarget::Inlined(path)) => self.read(path, wire.bytes()?, tree)?,
                None => {}
            }
        }
        Ok(())
    }

    fn field(self, field: &Field, wire: Wire<'_>, tree: &mut Map) -> Result<()> {
        let old = tree.remove(&field.name).unwrap_or_default();
        let value = self.read_value(&field.shape, wire, old)?;
        let is_pointer = matches!(field.presence, Presence::Pointer | Presence::Nullable);
        if !value.is_null() && (is_pointer || value != scalar::zero(&field.shape)) {
            tree.insert(field.name.clone().into_owned(), value);
        }
        Ok(())
    }

    /// Decodes a field's value, merging it into `old`.
    fn read_value(self, shape: &Shape, wire: Wire<'_>, old: Value) -> Result<Value> {
        match shape {
            Shape::List(element) => {
                let mut items = if let Value::Array(items) = old { items } else { Vec::new() };
                self.read_items(element, wire, &mut items)?;
                Ok(items.into())
            }
            Shape::Map(element) => {
                let mut entries = if let Value::Object(map) = old { map } else { Map::new() };
                let (key, value) = self.entry(element, wire.bytes()?)?;
                entries.insert(key, value);
                Ok(entries.into())
            }
            Shape::Ref(id) => self.object(*id, wire.bytes()?, old),
            Shape::SchemaOrArray(id) | Shape::SchemaOrBool(id) | Shape::SchemaOrStrings(id) => {
                self.read_schema_or(shape, *id, wire.bytes()?)
            }
            Shape::Json(_) => self.json(wire.bytes()?),
            scalar => read_scalar(scalar, wire),
        }
    }

    fn object(self, id: TypeId, bytes: &[u8], old: Value) -> Result<Value> {
        let mut tree = if let Value::Object(tree) = old { tree } else { Map::new() };
        Message { id, depth: self.depth + 1, ..self }.read([0; 3], bytes, &mut tree)?;
        Ok(tree.into())
    }

    /// Decodes one element, or a packed run of them.
    fn read_items(self, element: &Shape, wire: Wire<'_>, items: &mut Vec<Value>) -> Result<()> {
        let is_fixed = *element == Shape::Float64;
        let is_varint = matches!(element, Shape::Bool | Shape::Int32 | Shape::Int64);

        match wire {
            Wire::Len(packed) if is_fixed || is_varint => {
                let mut reader = Reader(packed);
                while !reader.0.is_empty() {
                    let wire = match is_fixed {
                        true => Wire::Fixed64(reader.fixed64()?),
                        false => Wire::Varint(reader.varint()?),
                    };
                    items.push(read_scalar(element, wire)?);
                }
            }
            wire => items.push(self.read_value(element, wire, Value::Null)?),
        }
        Ok(())
    }

    /// Decodes a map entry. A zero key or value may be omitted.
    fn entry(self, element: &Shape, bytes: &[u8]) -> Result<(String, Value)> {
        let mut key = "";
        let mut value = zero_element(element);
        let mut reader = Reader(bytes);
        while let Some((number, wire)) = reader.next()? {
            match (number, element) {
                (1, _) => key = wire.text()?,
                (2, Shape::List(item)) => value = self.wrapped(item, wire.bytes()?)?,
                (2, _) => value = self.read_value(element, wire, value)?,
                _ => {}
            }
        }
        Ok((key.into(), value))
    }

    /// Decodes a list that is wrapped in a message, because it is a map's value.
    fn wrapped(self, element: &Shape, bytes: &[u8]) -> Result<Value> {
        let mut items = Vec::new();
        let mut reader = Reader(bytes);
        while let Some((number, wire)) = reader.next()? {
            if number == 1 {
                self.read_items(element, wire, &mut items)?;
            }
        }
        Ok(items.into())
    }

    /// Decodes a union of a schema and a list or a boolean.
    fn read_schema_or(self, shape: &Shape, id: TypeId, bytes: &[u8]) -> Result<Value> {
        let mut schema = Value::Null;
        let mut items = Vec::new();
        let mut allows = false;

        // The fields are `allows = 1, schema = 2` with a boolean, else `schema = 1, list = 2`.
        let mut reader = Reader(bytes);
        while let Some((number, wire)) = reader.next()? {
            match (shape, number) {
                (Shape::SchemaOrBool(_), 1) => allows = wire.varint()? != 0,
                (Shape::SchemaOrBool(_), 2) | (_, 1) => {
                    schema = self.object(id, wire.bytes()?, schema)?;
                }
                (Shape::SchemaOrArray(_), 2) => {
                    items.push(self.object(id, wire.bytes()?, Value::Null)?);
                }
                (_, 2) => items.push(wire.text()?.into()),
                _ => {}
            }
        }

        Ok(match shape {
            _ if !items.is_empty() => items.into(),
            Shape::SchemaOrBool(_) if schema.is_null() => allows.into(),
            _ => schema,
        })
    }

    /// Decodes the `raw` field of a JSON value, which may also hold an object in protobuf.
    fn json(self, bytes: &[u8]) -> Result<Value> {
        match only_field(bytes)? {
            Some(wire) if wire.bytes()?.starts_with(MAGIC) => {
                enveloped(self.schema, wire.bytes()?, self.depth + 1)
            }
            Some(Wire::Len(raw)) if !raw.is_empty() => serde_json::from_slice(raw).map_err(refused),
            Some(wire) => wire.bytes().map(|_| Value::Null),
            None => Ok(Value::Null),
        }
    }
}

/// The zero value of a list or map element.
fn zero_element(shape: &Shape) -> Value {
    match shape {
        Shape::Bytes => "".into(),
        Shape::List(_) => Value::Array(Vec::new()),
        other => scalar::zero(other),
    }
}

/// Field 1 of a message.
fn only_field(bytes: &[u8]) -> Result<Option<Wire<'_>>> {
    let mut found = None;
    let mut reader = Reader(bytes);
    while let Some((number, wire)) = reader.next()? {
        if number == 1 {
            found = Some(wire);
        }
    }
    Ok(found)
}

fn read_scalar(shape: &Shape, wire: Wire<'_>) -> Result<Value> {
    Ok(match shape {
        Shape::String => wire.text()?.into(),
        Shape::Bool => (wire.varint()? != 0).into(),
        Shape::Int32 => (wire.varint()? as i32).into(),
        Shape::Int64 => (wire.varint()? as i64).into(),
        Shape::Float64 => {
            let number = knarr_json_core::Number::from_f64(f64::from_bits(wire.fixed64()?));
            whole(number.ok_or_else(|| refused("json: unsupported value"))?)
        }
        Shape::Bytes => STANDARD.encode(wire.bytes()?).into(),
        Shape::Quantity => match only_field(wire.bytes()?)? {
            Some(text) => scalar::quantity(text.text()?).map_err(refused)?,
            None => "0".into(),
        },
        Shape::IntOrString => read_int_or_string(wire.bytes()?)?,
        Shape::Time => read_time(wire.bytes()?, Precision::Seconds)?,
        Shape::MicroTime => read_time(wire.bytes()?, Precision::Micros)?,
        _ => Value::Null,
    })
}

fn read_int_or_string(bytes: &[u8]) -> Result<Value> {
    let mut is_text = false;
    let mut number = 0;
    let mut text = "";

    let mut reader = Reader(bytes);
    while let Some((field, wire)) = reader.next()? {
        match field {
            1 => is_text = wire.varint()? != 0,
            2 => number = wire.varint()? as i32,
            3 => text = wire.text()?,
            _ => {}
        }
    }

    Ok(if is_text { text.into() } else { number.into() })
}

/// Decodes a timestamp from seconds and nanoseconds since 1970. Go's zero time has neither.
fn read_time(bytes: &[u8], precision: Precision) -> Result<Value> {
    if bytes.is_empty() {
        return Ok(Value::Null);
    }

    let mut seconds = 0;
    let mut nanos = 0;
    let mut reader = Reader(bytes);
    while let Some((number, wire)) = reader.next()? {
        match number {
            1 => seconds = wire.varint()? as i64,
            2 => nanos = wire.varint()? as i32,
            _ => {}
        }
    }

    let micros = nanos.clamp(0, 999_999_999).unsigned_abs() / 1000;
    text_of(seconds, micros, precision)
        .ok_or_else(|| refused("Time.MarshalJSON: year outside of range [0,9999]"))
}
