//! Maps schemas to CEL types and objects to CEL values (upstream's `SchemaDeclType` and
//! `UnstructuredToVal`).

use alloc::borrow::ToOwned;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use knarr_cel_core::{Environment, Estimate, Key, List, Map, Merge, Type, Value, parse_timestamp};
use knarr_json_core::{Str, Value as Json, json};
use spin::Once;

use super::{MAX_REQUEST, Rule};
use crate::formats::duration;

/// The maximum length of a string, without its quotes.
const MAX_TEXT: u64 = MAX_REQUEST - 2;

/// The type that a schema has in expressions (upstream's `DeclType`).
#[derive(Debug)]
pub(super) struct Declaration {
    pub(super) ty: Type,
    /// The maximum number of elements, characters or bytes.
    max_elements: u64,
    /// The minimum size of a value of this type, as JSON.
    pub(super) min_size: u64,
    pub(super) inner: Inner,
    pub(super) rules: Vec<Rule>,
    /// Whether the schema or a nested one has rules.
    pub(super) has_rules: bool,
}

#[derive(Debug)]
pub(super) enum Inner {
    Scalar,
    List(Box<Declaration>, Merge),
    Map(Box<Declaration>),
    /// The fields with their JSON names, keyed by their CEL names ([`field_key`]).
    Object(BTreeMap<Arc<str>, (String, Declaration)>),
}

impl Declaration {
    /// The CEL type of a schema; `None` if it is not visible to expressions.
    pub(super) fn new(
        schema: &Json,
        name: &str,
        is_resource: bool,
        environment: &mut Environment,
    ) -> Option<Self> {
        if schema["x-kubernetes-int-or-string"] == true {
            // A character takes up to four bytes.
            let max_bytes = bound(schema, "maxLength").map(|max| max.saturating_mul(4));
            return Some(Self::scalar(Type::Dyn, max_bytes.unwrap_or(MAX_TEXT), 1));
        }

        Some(match schema["type"].as_str()? {
            "array" => Self::of_list(schema, name, environment)?,
            "object" if schema["additionalProperties"].is_object() => {
                Self::of_map(schema, name, environment)?
            }
            "object" => Self::object(schema, name, is_resource, environment),
            "string" => Self::text(schema),
            "boolean" => Self::scalar(Type::Bool, 0, 4),
            "number" => Self::scalar(Type::Double, 0, 1),
            "integer" => Self::scalar(Type::Int, 0, 1),
            _ => return None,
        })
    }

    fn of_list(schema: &Json, name: &str, environment: &mut Environment) -> Option<Self> {
        let element = Self::inner(&schema["items"], &format!("{name}.@idx"), environment)?;
        let max_in_request =
            (MAX_REQUEST - size_of_text("[]")) / (element.min_size + size_of_text(","));
        let max_elements = bound(schema, "maxItems").unwrap_or(max_in_request);

        let ty = Type::list(element.ty.clone());
        let inner = Inner::List(element.into(), merge(schema));
        Some(Self { inner, ..Self::scalar(ty, max_elements, 2) })
    }

    fn of_map(schema: &Json, name: &str, environment: &mut Environment) -> Option<Self> {
        let element_schema = &schema["additionalProperties"];
        let element = Self::inner(element_schema, &format!("{name}.@elem"), environment)?;

        // Upstream's estimate for a key with its quotes, colon and comma.
        let entry_overhead = 6;
        let max_in_request =
            (MAX_REQUEST - size_of_text("{}")) / (element.min_size + entry_overhead);
        let max_elements = bound(schema, "maxProperties").unwrap_or(max_in_request);

        let ty = Type::map(Type::String, element.ty.clone());
        Some(Self { inner: Inner::Map(element.into()), ..Self::scalar(ty, max_elements, 2) })
    }

    fn inner(schema: &Json, name: &str, environment: &mut Environment) -> Option<Self> {
        let is_resource = schema["x-kubernetes-embedded-resource"] == true;
        Self::new(schema, name, is_resource, environment)
    }

    fn scalar(ty: Type, max_elements: u64, min_size: u64) -> Self {
        Self {
            ty,
            max_elements,
            min_size,
            inner: Inner::Scalar,
            rules: Vec::new(),
            has_rules: false,
        }
    }

    fn text(schema: &Json) -> Self {
        let max_length = bound(schema, "maxLength");
        match schema["format"].as_str().unwrap_or_default() {
            "byte" => Self::scalar(Type::Bytes, max_length.unwrap_or(MAX_TEXT), 2),
            "duration" => Self::scalar(Type::Duration, 32, 3),
            "date" => Self::scalar(Type::Timestamp, 12, 12),
            "date-time" => Self::scalar(Type::Timestamp, 32, 21),
            _ => {
                let max_bytes = max_length.map(|characters| characters.saturating_mul(4));
                let max_bytes = max_bytes.or_else(|| longest_enum_value(schema));
                Self::scalar(Type::String, max_bytes.unwrap_or(MAX_TEXT), 2)
            }
        }
    }

    fn object(schema: &Json, name: &str, is_resource: bool, environment: &mut Environment) -> Self {
        let is_required = |property: &str| {
            schema["required"]
                .as_array()
                .is_some_and(|required| required.iter().any(|it| it == property))
        };

        let mut fields = BTreeMap::new();
        let mut min_size = size_of_text("{}");
        for (property, schema) in properties(schema, is_resource) {
            let key = field_key(property);
            let field = Self::inner(schema, &format!("{name}.{key}"), environment);
            let Some(field) = field else { continue };

            if is_required(property) && schema["default"].is_null() {
                let punctuation = size_of_text(r#""":,"#);
                min_size += size_of_text(property) + field.min_size + punctuation;
            }
            fields.insert(key, (property.to_owned(), field));
        }

        // A leading NUL marks a field without a valid CEL name.
        let named = fields.iter().filter(|(key, _)| !key.starts_with('\0'));
        let types = named.map(|(key, (_, field))| (key.to_string(), field.ty.clone()));
        *environment = mem::take(environment).object(name, types);

        let ty = Type::object(name);
        Self { inner: Inner::Object(fields), ..Self::scalar(ty, 0, min_size) }
    }

    /// The size estimate of the value at a path from a variable.
    pub(super) fn size(&self, path: &[Arc<str>]) -> Option<Estimate> {
        let (_, steps) = path.split_first()?;
        let mut declaration = self;
        for step in steps {
            declaration = match (&declaration.inner, &**step) {
                (Inner::List(element, _) | Inner::Map(element), "@items" | "@values") => element,
                (Inner::Map(_), "@keys") => return Some(Estimate::exactly(0)),
                (Inner::Object(fields), name) => &fields.get(name)?.1,
                _ => return None,
            };
        }
        Some(Estimate { min: 0, max: declaration.max_elements })
    }

    /// Converts JSON to a CEL value. A part that does not match its schema is converted without a
    /// type.
    pub(super) fn value(&self, json: &Json) -> Value {
        match (&self.inner, json) {
            (Inner::List(element, merge), Json::Array(items)) => {
                let items = items.iter().map(|item| element.value(item)).collect();
                Value::List(List { items, merge: merge.clone() }.into())
            }
            (Inner::Map(element), Json::Object(entries)) => {
                let entries = entries.iter();
                let entry = |(name, value): (&Str, _)| (name.as_str().into(), element.value(value));
                entries.map(entry).collect::<Map>().into()
            }
            (Inner::Object(fields), Json::Object(entries)) => {
                let entry = |(name, value): (&Str, &Json)| {
                    let key = field_key(name);
                    match fields.get(&key) {
                        Some((_, field)) => (Key::String(key), field.value(value)),
                        // Undeclared fields count only in comparisons of objects.
                        None => (Key::String(format!("\0{name}").into()), value.into()),
                    }
                };

                let present = entries.iter().filter(|(_, value)| !value.is_null());
                present.map(entry).collect::<Map>().into()
            }
            _ => read(&self.ty, json).unwrap_or_else(|| json.into()),
        }
    }
}

fn size_of_text(json: &str) -> u64 {
    json.len() as u64
}

/// In bytes; `None` if the schema has no `enum`.
fn longest_enum_value(schema: &Json) -> Option<u64> {
    let allowed = schema["enum"].as_array().filter(|allowed| !allowed.is_empty())?;
    let lengths = allowed.iter().filter_map(Json::as_str).map(|text| text.len() as u64);
    Some(lengths.max().unwrap_or(0))
}

/// Converts the values whose CEL type differs from their JSON type.
fn read(ty: &Type, json: &Json) -> Option<Value> {
    match ty {
        Type::Double => json.as_f64().map(Value::Double),
        Type::Duration => duration(json.as_str()?).map(Value::Duration),
        Type::Timestamp => {
            let text = json.as_str()?;
            let date = || parse_timestamp(&format!("{text}T00:00:00Z"));
            parse_timestamp(text).or_else(date).map(Value::Timestamp)
        }
        Type::Bytes => STANDARD.decode(json.as_str()?).ok().map(|bytes| Value::Bytes(bytes.into())),
        _ => None,
    }
}

fn bound(schema: &Json, name: &str) -> Option<u64> {
    schema[name].as_i64().map(|bound| bound.max(0) as u64)
}

fn merge(schema: &Json) -> Merge {
    match schema["x-kubernetes-list-type"].as_str() {
        Some("set") => Merge::Set,
        Some("map") => {
            let names = schema["x-kubernetes-list-map-keys"].as_array().into_iter().flatten();
            let names = names.filter_map(Json::as_str);
            Merge::Map(names.map(|name| Key::String(field_key(name))).collect())
        }
        _ => Merge::Atomic,
    }
}

/// A field's CEL name. It starts with NUL if the field has no valid one.
pub(super) fn field_key(name: &str) -> Arc<str> {
    knarr_cel_core::escape(name).unwrap_or_else(|| format!("\0{name}")).into()
}

/// The properties of a schema. A resource has `apiVersion`, `kind`, `metadata.name` and
/// `metadata.generateName` whatever its schema says.
fn properties(schema: &Json, is_resource: bool) -> BTreeMap<&str, &Json> {
    const STRING_FIELDS: [&str; 4] =
        ["apiVersion", "kind", "metadata/properties/name", "metadata/properties/generateName"];

    let declared = schema["properties"].as_object().into_iter().flatten();
    let mut properties: BTreeMap<&str, &Json> =
        declared.map(|(name, property)| (name.as_str(), property)).collect();

    let declares_implicit_fields =
        || STRING_FIELDS.iter().all(|path| declares_string(schema, path));
    if is_resource && !declares_implicit_fields() {
        for (name, property) in implicit_properties().as_object().into_iter().flatten() {
            properties.insert(name.as_str(), property);
        }
    }

    properties
}

fn declares_string(schema: &Json, path: &str) -> bool {
    schema.pointer(&format!("/properties/{path}/type")).is_some_and(|ty| ty == "string")
}

/// The schemas of the properties that every resource has.
fn implicit_properties() -> &'static Json {
    static PROPERTIES: Once<Json> = Once::new();

    PROPERTIES.call_once(|| {
        json!({
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": {
                "type": "object",
                "properties": {"name": {"type": "string"}, "generateName": {"type": "string"}},
            },
        })
    })
}
