//! Decodes objects by type, with Go's error messages. The result contains only known fields.
//!
//! One pass over serde's events, steered by the table, serves bytes and trees alike. Like Go's
//! decoder it goes on after a value of the wrong type and reports the first one; a value that its
//! own parser refuses (quantity, time, base64) is reported before all others.
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use core::fmt::{self, Write};

use knarr_api_core::{FeatureGate, GateState, KubernetesVersion};
use knarr_json_core::{Map, Str, Value, json};
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use spin::Once;

use crate::mark::Stage;
use crate::scalar;
use crate::table::{Field, JsonKind, Presence, Schema, Shape, TypeDef, TypeId};

/// Strict decoding reports at most this many issues, as upstream does.
const MAX_ISSUES: usize = 100;

const FREE: Shape = Shape::Json(JsonKind::Free);

/// A decoded object and its strict decoding issues.
#[derive(Debug)]
pub struct Decoded {
    /// Only known fields; nulls dropped; quantities and times canonical.
    pub tree: Value,
    /// Unknown and duplicate fields, at most 100; empty means strictly valid.
    pub issues: Vec<FieldIssue>,
}

/// One complaint of strict decoding; Display is upstream's text (`unknown field "spec.foo"`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FieldIssue {
    /// The field does not exist in this type; it was pruned.
    Unknown(String),
    /// The same key twice in one object; the last one won.
    Duplicate(String),
}

impl fmt::Display for FieldIssue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FieldIssue::Unknown(path) => write!(f, "unknown field {path:?}"),
            FieldIssue::Duplicate(path) => write!(f, "duplicate field {path:?}"),
        }
    }
}

/// Upstream's `strict decoding error: …` message for all issues.
pub fn strict_error(issues: &[FieldIssue]) -> String {
    let texts: Vec<String> = issues.iter().map(FieldIssue::to_string).collect();
    format!("strict decoding error: {}", texts.join(", "))
}

/// Why bytes are not an object of the type; Display is Go's text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub enum DecodeError {
    /// Not JSON.
    Syntax(String),
    /// JSON, but a value does not fit its field.
    Type(String),
}

impl Schema {
    /// Decodes JSON bytes as an object of type `id`.
    pub fn decode(&self, id: TypeId, json: &[u8]) -> Result<Decoded, DecodeError> {
        if !self.get(id).custom {
            return self.decode_shape(&Shape::Ref(id), json);
        }
        // For a custom resource, duplicate keys are reported even inside unknown fields.
        let sent = self.decode_any(json)?;
        let mut decoded = self.decode_value(id, &sent.tree)?;
        let unknown = core::mem::replace(&mut decoded.issues, sent.issues);
        decoded.issues.extend(unknown);
        Ok(decoded)
    }

    /// Parses untyped JSON, such as a patch. Nulls are kept, and duplicate keys are reported as
    /// issues.
    pub fn decode_any(&self, json: &[u8]) -> Result<Decoded, DecodeError> {
        self.decode_shape(&FREE, json)
    }

    fn decode_shape(&self, shape: &Shape, json: &[u8]) -> Result<Decoded, DecodeError> {
        let mut parser = serde_json::Deserializer::from_slice(json);
        let mut cx = Cx::new(self);
        let tree = Seed { cx: &mut cx, shape, go: None }.deserialize(&mut parser);
        cx.finish(tree.and_then(|tree| parser.end().map(|()| tree)), json)
    }

    /// Like [`Self::decode`], for a value that is already parsed (YAML, a patched object).
    pub fn decode_value(&self, id: TypeId, value: &Value) -> Result<Decoded, DecodeError> {
        let mut cx = Cx { source: Some(value), ..Cx::new(self) };
        let tree = Seed { cx: &mut cx, shape: &Shape::Ref(id), go: None }.deserialize(value);
        if self.get(id).custom {
            cx.issues.sort();
        }
        cx.finish(tree, b"")
    }
}

/// Maps the start of our parser's message to the end of Go's.
const SYNTAX: [(&str, &str); 7] = [
    ("trailing characters", "after top-level value"),
    ("expected value", "looking for beginning of value"),
    ("trailing comma", "looking for beginning of value"),
    ("key must be a string", "looking for beginning of object key string"),
    ("expected `:`", "after object key"),
    ("expected `,` or `}`", "after object key:value pair"),
    ("expected `,` or `]`", "after array element"),
];

/// Go's message for a syntax error.
fn syntax_error(error: &serde_json::Error, json: &[u8]) -> DecodeError {
    let serde_message = error.to_string();
    if error.is_eof() {
        return DecodeError::Syntax("unexpected end of JSON input".to_string());
    }

    let line = json.split(|b| *b == b'\n').nth(error.line().saturating_sub(1)).unwrap_or(b"");
    let rest = line.get(error.column().saturating_sub(1)..).unwrap_or(b"");
    let character = String::from_utf8_lossy(rest).chars().next().unwrap_or('\n');

    let translation = SYNTAX.iter().find(|(start, _)| serde_message.starts_with(start));
    DecodeError::Syntax(match translation {
        Some(("trailing comma", _)) if character == '}' => {
            format!("invalid character {character:?} looking for beginning of object key string")
        }
        Some((_, context)) => format!("invalid character {character:?} {context}"),
        None => serde_message,
    })
}

/// The decoder's current path and the issues found.
struct Cx<'s> {
    schema: &'s Schema,
    /// The value at the current path, if the input is a tree.
    source: Option<&'s Value>,
    issues: Vec<(Finder, FieldIssue)>,
    error: Option<Found>,
    /// `spec.containers[0]`, for strict issues.
    strict_path: String,
    /// `spec`, `containers`: Go's error path has no indexes and no map keys.
    fields: Vec<&'s str>,
    /// Name of the innermost struct.
    owner: &'s str,
    /// Whether the innermost struct belongs to a custom resource.
    custom: bool,
}

/// The passes that find unknown fields in a custom resource, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Finder {
    Metadata,
    Schema,
    EmbeddedMetadata,
}

struct Found {
    text: String,
    fatal: bool,
}

impl<'s> Cx<'s> {
    fn new(schema: &'s Schema) -> Self {
        Cx {
            schema,
            source: None,
            issues: vec![],
            error: None,
            strict_path: String::new(),
            fields: vec![],
            owner: "",
            custom: false,
        }
    }

    fn finish(
        self,
        tree: Result<Value, serde_json::Error>,
        json: &[u8],
    ) -> Result<Decoded, DecodeError> {
        let issues = self.issues.into_iter().map(|(_, issue)| issue).collect();
        match (self.error, tree) {
            (_, Err(error)) => Err(syntax_error(&error, json)),
            (Some(error), _) => Err(DecodeError::Type(error.text)),
            (None, Ok(Value::Null)) => Ok(Decoded { tree: json!({}), issues }),
            (None, Ok(tree)) => Ok(Decoded { tree, issues }),
        }
    }

    /// Records a value of the wrong type. Only the first is reported.
    fn mismatch(&mut self, value: &str, go_type: &str) {
        if self.error.is_none() {
            let text = self.mismatch_text(value, go_type);
            self.error = Some(Found { text, fatal: false });
        }
    }

    fn mismatch_text(&self, value: &str, go_type: &str) -> String {
        if self.owner.is_empty() {
            return format!("json: cannot unmarshal {value} into Go value of type {go_type}");
        }
        let owner = self.owner;
        let path = self.fields.join(".");
        format!(
            "json: cannot unmarshal {value} into Go struct field {owner}.{path} of type {go_type}"
        )
    }

    /// Records a value that its own parser rejects. Go stops decoding there.
    fn refuse(&mut self, text: String) {
        if !self.error.as_ref().is_some_and(|e| e.fatal) {
            self.error = Some(Found { text, fatal: true });
        }
    }

    fn issue(&mut self, make: fn(String) -> FieldIssue, key: &str) {
        let dot = if self.strict_path.is_empty() { "" } else { "." };
        let finder = match self.custom {
            true => Finder::Schema,
            false if self.strict_path.starts_with("metadata") => Finder::Metadata,
            false => Finder::EmbeddedMetadata,
        };
        let issue = (finder, make(format!("{}{dot}{key}", self.strict_path)));
        if self.issues.len() < MAX_ISSUES && !self.issues.contains(&issue) {
            self.issues.push(issue);
        }
    }

    /// Runs `f` one step deeper in the strict path.
    fn step<T>(&mut self, key: Step<'_>, f: impl FnOnce(&mut Self) -> T) -> T {
        let parent_length = self.strict_path.len();
        let parent = self.source;

        self.source = parent.and_then(|parent| match key {
            Step::Key(key) => parent.get(key),
            Step::Index(index) => parent.get(index),
        });
        match key {
            Step::Key(key) if parent_length > 0 => {
                self.strict_path.push('.');
                self.strict_path.push_str(key);
            }
            Step::Key(key) => self.strict_path.push_str(key),
            Step::Index(index) => write!(self.strict_path, "[{index}]").expect("a string grows"),
        }

        let result = f(self);
        self.strict_path.truncate(parent_length);
        self.source = parent;
        result
    }
}

#[derive(Clone, Copy)]
enum Step<'a> {
    Key(&'a str),
    Index(usize),
}

/// One value to decode: its shape, and its Go type name if the shape does not imply it.
struct Seed<'c, 's, 'a> {
    cx: &'c mut Cx<'s>,
    shape: &'a Shape,
    go: Option<&'a str>,
}

impl<'de> DeserializeSeed<'de> for Seed<'_, '_, '_> {
    type Value = Value;
    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        match self.cx.source.filter(|source| is_decoded(self.cx.schema, self.shape, source)) {
            Some(source) => input.deserialize_ignored_any(IgnoredAny).map(|_| source.clone()),
            None => input.deserialize_any(self),
        }
    }
}

/// Whether decoding would only copy the value.
fn is_decoded(schema: &Schema, shape: &Shape, value: &Value) -> bool {
    match (shape, value) {
        (Shape::Ref(id), Value::Object(object)) => Stage::Complete.is_reached(schema, *id, object),
        (Shape::Json(kind), _) => *kind != JsonKind::Free,
        _ => false,
    }
}

impl Seed<'_, '_, '_> {
    fn scalar<E: fmt::Display>(self, result: Result<Value, E>) -> Value {
        result.unwrap_or_else(|error| {
            self.cx.refuse(error.to_string());
            Value::Null
        })
    }

    /// Whether a value of the wrong type is kept for validation to report.
    fn keeps_any_value(&self) -> bool {
        self.cx.custom
            && match self.shape {
                Shape::Ref(id) => self.cx.schema.get(*id).custom,
                shape => matches!(shape, Shape::List(_) | Shape::Map(_)),
            }
    }

    fn number(self, number: knarr_json_core::Number) -> Value {
        if self.keeps_any_value() {
            return whole(number);
        }

        let fits = match self.shape {
            Shape::Int32 | Shape::IntOrString => {
                number.as_i64().is_some_and(|n| i32::try_from(n).is_ok())
            }
            Shape::Int64 => number.is_i64(),
            Shape::Float64 | Shape::Json(JsonKind::Free) => return whole(number),
            Shape::Json(_) => true,
            Shape::Quantity => return self.scalar(scalar::quantity(&number.to_string())),
            _ => return self.report_wrong_type("number"),
        };
        if fits { number.into() } else { self.report_wrong_type(&format!("number {number}")) }
    }

    /// Handles a value of the wrong type; `value` is Go's name for its kind. A type with its own Go
    /// decoder reports its inner type, and stops decoding.
    fn report_wrong_type(self, value: &str) -> Value {
        let inner_type = match self.shape {
            Shape::IntOrString => "int32",
            Shape::Time | Shape::MicroTime => "string",
            Shape::Quantity => return self.scalar(scalar::quantity(value)),
            Shape::SchemaOrBool(_) => {
                self.cx.refuse("boolean or JSON schema expected".to_string());
                return Value::Null;
            }
            Shape::SchemaOrArray(_) | Shape::SchemaOrStrings(_) => return Value::Null,
            shape => {
                let unnamed_type = || go_type(self.cx.schema, shape);
                let go_type = self.go.map_or_else(unnamed_type, ToString::to_string);
                self.cx.mismatch(value, &go_type);
                return Value::Null;
            }
        };

        let text = self.cx.mismatch_text(value, inner_type);
        self.cx.refuse(text);
        Value::Null
    }
}

impl<'de> Visitor<'de> for Seed<'_, '_, '_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(match self.shape {
            Shape::Bool | Shape::Json(_) | Shape::SchemaOrBool(_) => Value::Bool(value),
            _ if self.keeps_any_value() => Value::Bool(value),
            _ => self.report_wrong_type("bool"),
        })
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(self.number(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(self.number(value.into()))
    }

    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<Value, E> {
        let number = knarr_json_core::Number::from_f64(value);
        number.map(|n| self.number(n)).ok_or_else(|| E::custom("number out of range"))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(match self.shape {
            Shape::String | Shape::Json(_) | Shape::IntOrString => Value::from(text),
            Shape::Quantity => self.scalar(scalar::quantity(text)),
            Shape::Time => self.scalar(scalar::time(text)),
            Shape::MicroTime => self.scalar(scalar::micro_time(text)),
            Shape::Bytes => self.scalar(scalar::bytes(text)),
            _ if self.keeps_any_value() => Value::from(text),
            _ => self.report_wrong_type("string"),
        })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        match self.shape {
            Shape::List(element) => {
                let go = self.go.and_then(|go| go.strip_prefix("[]"));
                decode_list(self.cx, element, go, seq)
            }
            Shape::Json(JsonKind::Free) => decode_list(self.cx, &FREE, None, seq),
            Shape::Json(_) => any_seq(seq),
            Shape::SchemaOrArray(id) => {
                schema_or(self.cx, |cx| decode_list(cx, &Shape::Ref(*id), None, seq))
            }
            Shape::SchemaOrStrings(_) => decode_list(self.cx, &Shape::String, None, seq),
            _ if self.keeps_any_value() => decode_list(self.cx, &FREE, None, seq),
            _ => {
                while seq.next_element::<IgnoredAny>()?.is_some() {}
                Ok(self.report_wrong_type("array"))
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        match self.shape {
            Shape::Ref(id) => decode_object(self.cx, *id, map),
            Shape::Map(element) => {
                let go_map = self.go.and_then(|go| go.strip_prefix("map[")?.split_once(']'));
                let go_element = go_map.map(|(_key_type, value_type)| value_type);
                decode_string_map(self.cx, element, go_element, map)
            }
            Shape::Json(JsonKind::Free) => decode_string_map(self.cx, &FREE, None, map),
            Shape::Json(_) => any_map(map),
            Shape::SchemaOrArray(id) | Shape::SchemaOrBool(id) | Shape::SchemaOrStrings(id) => {
                schema_or(self.cx, |cx| decode_object(cx, *id, map))
            }
            _ if self.keeps_any_value() => decode_string_map(self.cx, &FREE, None, map),
            _ => {
                while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
                Ok(self.report_wrong_type("object"))
            }
        }
    }
}

fn decode_list<'de, A: SeqAccess<'de>>(
    cx: &mut Cx<'_>,
    shape: &Shape,
    go: Option<&str>,
    mut seq: A,
) -> Result<Value, A::Error> {
    let mut items = Vec::new();
    loop {
        let index = Step::Index(items.len());
        let next = cx.step(index, |cx| seq.next_element_seed(Seed { cx, shape, go }))?;
        match next {
            Some(item) if cx.custom => items.push(item),
            Some(item) => items.push(filled(item, shape)),
            None => return Ok(Value::Array(items)),
        }
    }
}

fn decode_string_map<'de, A: MapAccess<'de>>(
    cx: &mut Cx<'_>,
    shape: &Shape,
    go: Option<&str>,
    mut map: A,
) -> Result<Value, A::Error> {
    let mut entries = Map::new();
    while let Some(key) = map.next_key::<Str>()? {
        if entries.contains_key(&key) {
            cx.issue(FieldIssue::Duplicate, &key);
        }
        let value = cx.step(Step::Key(&key), |cx| map.next_value_seed(Seed { cx, shape, go }))?;
        entries.insert(key, if cx.custom { value } else { filled(value, shape) });
    }
    Ok(Value::Object(entries))
}

/// Converts a whole float to an integer, as Go writes 5.0 as 5.
pub(crate) fn whole(number: knarr_json_core::Number) -> Value {
    let as_float = number.as_f64().filter(|n| number.is_f64() && n.abs() < 1e15);
    let as_whole = as_float.map(|n| (n, n as i64)).filter(|(n, i)| *n == *i as f64);
    as_whole.map_or(Value::Number(number), |(_, whole)| whole.into())
}

/// Replaces a null element of a list or map with the element's zero value.
fn filled(item: Value, shape: &Shape) -> Value {
    match (item, shape) {
        (Value::Null, Shape::Bytes) => "".into(),
        (Value::Null, _) => scalar::zero(shape),
        (item, _) => item,
    }
}

fn decode_object<'de, A: MapAccess<'de>>(
    cx: &mut Cx<'_>,
    id: TypeId,
    mut map: A,
) -> Result<Value, A::Error> {
    let def = cx.schema.get(id);
    let outer_owner = core::mem::replace(&mut cx.owner, def.short_name());
    let outer_custom = core::mem::replace(&mut cx.custom, def.custom);

    let mut seen: Vec<&str> = Vec::new();
    let mut entries = Map::new();
    while let Some(key) = map.next_key::<Str>()? {
        let Some(field) = def.field(&key) else {
            if def.open {
                let free = Seed { cx: &mut *cx, shape: &FREE, go: None };
                entries.insert(key, map.next_value_seed(free)?);
                continue;
            }
            cx.issue(FieldIssue::Unknown, &key);
            map.next_value::<IgnoredAny>()?;
            continue;
        };

        if seen.contains(&field.name.as_ref()) {
            cx.issue(FieldIssue::Duplicate, &key);
        }
        seen.push(&field.name);

        cx.fields.push(&field.name);
        let shape = &field.shape;
        let go = field.go();
        let value = cx.step(Step::Key(&key), |cx| map.next_value_seed(Seed { cx, shape, go }))?;
        cx.fields.pop();

        let is_given = !value.is_null() || field.presence == Presence::Given;
        if is_given && !is_gated_off(field) {
            entries.insert(field.key(), value);
        }
    }

    (cx.owner, cx.custom) = (outer_owner, outer_custom);
    Ok(Value::Object(entries))
}

/// Disabled feature gates whose fields are not dropped here. The API server's strategies drop them,
/// depending on the live object or the field's path.
const GATES_OF_STRATEGIES: [&str; 3] =
    ["ContainerStopSignals", "CrossNamespaceVolumeDataSource", "ImageVolumeWithDigest"];

/// The gates that are not implemented. Their fields are dropped silently, as upstream drops them by
/// default in every version.
fn gates_off() -> &'static [&'static str] {
    static GATES_OFF: Once<Vec<&str>> = Once::new();
    GATES_OFF.call_once(|| {
        let gates = FeatureGate::all(KubernetesVersion::LATEST);
        let off = gates.filter(|gate| gate.state == GateState::Missing).map(|gate| gate.name);
        off.filter(|name| !GATES_OF_STRATEGIES.contains(name)).collect()
    })
}

pub(crate) fn is_gated_off(field: &Field) -> bool {
    field.gate().is_some_and(|gates| gates.split(',').any(|gate| gates_off().contains(&gate)))
}

/// Decodes a `SchemaOr…` union without strict checks, as Go's custom decoders do.
fn schema_or<T>(cx: &mut Cx<'_>, f: impl FnOnce(&mut Cx<'_>) -> T) -> T {
    let issues = cx.issues.len();
    let result = f(cx);
    cx.issues.truncate(issues);
    result
}

fn any_seq<'de, A: SeqAccess<'de>>(seq: A) -> Result<Value, A::Error> {
    serde::Deserialize::deserialize(serde::de::value::SeqAccessDeserializer::new(seq))
}

fn any_map<'de, A: MapAccess<'de>>(map: A) -> Result<Value, A::Error> {
    serde::Deserialize::deserialize(serde::de::value::MapAccessDeserializer::new(map))
}

/// Go's name for an unnamed type.
fn go_type(schema: &Schema, shape: &Shape) -> String {
    match shape {
        Shape::String => "string".into(),
        Shape::Bool => "bool".into(),
        Shape::Int32 => "int32".into(),
        Shape::Int64 => "int64".into(),
        Shape::Float64 => "float64".into(),
        Shape::Bytes => "[]uint8".into(),
        Shape::Ref(id) => TypeDef::go_name(schema.get(*id)).into(),
        Shape::List(inner) => format!("[]{}", go_type(schema, inner)),
        Shape::Map(inner) => format!("map[string]{}", go_type(schema, inner)),
        Shape::Quantity => "resource.Quantity".into(),
        Shape::IntOrString => "intstr.IntOrString".into(),
        Shape::Time => "v1.Time".into(),
        Shape::MicroTime => "v1.MicroTime".into(),
        Shape::Json(JsonKind::Raw) => "runtime.RawExtension".into(),
        Shape::Json(JsonKind::Fields) => "v1.FieldsV1".into(),
        Shape::Json(JsonKind::Any) => "v1.JSON".into(),
        Shape::Json(JsonKind::Free) => "interface {}".into(),
        Shape::SchemaOrArray(_) => "v1.JSONSchemaPropsOrArray".into(),
        Shape::SchemaOrBool(_) => "v1.JSONSchemaPropsOrBool".into(),
        Shape::SchemaOrStrings(_) => "v1.JSONSchemaPropsOrStringArray".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gates_of_fields() -> Vec<&'static str> {
        let words = include_str!("../data/types.txt").split_whitespace();
        let gates = words.filter_map(|word| word.strip_prefix("gate="));
        gates.flat_map(|gates| gates.split(',')).collect()
    }

    #[test]
    fn every_gate_of_a_field_is_in_the_feature_gate_table() {
        let known = Vec::from_iter(FeatureGate::all(KubernetesVersion::LATEST).map(|it| it.name));
        let mut unknown = gates_of_fields();
        unknown.retain(|gate| !known.contains(gate));
        assert!(unknown.is_empty(), "add rows to feature_gates.txt: {unknown:?}");
    }

    #[test]
    fn no_field_is_dropped_that_upstream_keeps_by_default() {
        let used = gates_of_fields();
        for gate in KubernetesVersion::ALL.into_iter().flat_map(FeatureGate::all) {
            let is_dropped = gate.state == GateState::Missing && used.contains(&gate.name);
            let is_default = gate.default == Some(true);
            assert!(!(is_dropped && is_default), "implement or refuse the fields of {}", gate.name);
        }
    }

    #[test]
    fn only_fields_of_unimplemented_gates_are_dropped() {
        for gate in ["CoordinatedLeaderElection", "GenericWorkload", "H2CContainerProbe"] {
            assert!(gates_off().contains(&gate), "{gate}");
        }
        for gate in ["EnvFiles", "MaxUnavailableStatefulSet", "VolumeLimitScaling"] {
            assert!(!gates_off().contains(&gate), "{gate}");
        }
    }
}
