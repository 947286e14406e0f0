//! Emulates a round trip through Go structs: drops empty fields and adds required zero values.
use knarr_json_core::{Map, Value};

use crate::mark::Stage;
use crate::scalar;
use crate::table::{Field, Presence, Schema, Shape, TypeId};

impl Schema {
    /// Normalizes `tree` to upstream's output: prunes unknown fields, omits empty ones by their
    /// presence rules, and adds zero values for fields without `omitempty`. Values of the wrong
    /// type are left alone.
    pub fn normalize(&self, id: TypeId, tree: &mut Value) {
        self.normalize_to(Stage::Normalized, id, tree);
    }

    /// Defaults and normalizes a stored object of a built-in type. Decoding, defaulting and
    /// normalizing then skip each of its subtrees until that is changed, so its values must have
    /// their fields' types.
    pub fn complete(&self, id: TypeId, stored: &mut Value) {
        self.default(id, stored);
        self.normalize_to(Stage::Complete, id, stored);
    }

    fn normalize_to(&self, stage: Stage, id: TypeId, tree: &mut Value) {
        let Value::Object(entries) = tree else { return };
        if stage.is_reached(self, id, entries) {
            return;
        }

        let def = self.get(id);
        entries.retain(|name, value| {
            let Some(field) = def.field(name) else { return def.open };
            let Some(normalized) = self.normalize_field(stage, field, Some(value.take())) else {
                return false;
            };
            *value = normalized;
            true
        });

        // Add the absent fields that Go serializes anyway.
        for field in def.fields.iter().filter(|field| !is_optional(field)) {
            if !entries.contains_key(&field.name)
                && let Some(value) = self.normalize_field(Stage::Normalized, field, None)
            {
                entries.insert(field.key(), value);
            }
        }
        stage.mark(self, id, entries);
    }

    /// The value to serialize for a field, if any.
    fn normalize_field(&self, stage: Stage, field: &Field, value: Option<Value>) -> Option<Value> {
        if field.presence == Presence::Given && value.as_ref().is_none_or(Value::is_null) {
            return value;
        }

        let mut value = match (value, &field.presence) {
            (Some(value), _) if !value.is_null() => value,
            // The field is absent or null.
            (_, Presence::Pointer) => return None,
            (_, Presence::Nullable) => Value::Null,
            _ => implicit(field),
        };
        self.normalize_shape(stage, &field.shape, &mut value);

        let is_omitted = match field.presence {
            Presence::Always | Presence::Nullable | Presence::Pointer | Presence::Given => false,
            Presence::OmitEmpty => is_empty(&field.shape, &value),
            Presence::OmitZero => value.is_null() || is_empty(&field.shape, &value),
        };
        (!is_omitted).then_some(value)
    }

    fn normalize_shape(&self, stage: Stage, shape: &Shape, value: &mut Value) {
        match (shape, value) {
            (Shape::Ref(id), value @ Value::Object(_)) => self.normalize_to(stage, *id, value),
            (Shape::List(element), Value::Array(items)) => {
                items.iter_mut().for_each(|item| self.normalize_shape(stage, element, item));
            }
            (Shape::Map(element), Value::Object(entries)) if **element != Shape::String => {
                entries.values_mut().for_each(|item| self.normalize_shape(stage, element, item));
            }
            (
                Shape::SchemaOrArray(id) | Shape::SchemaOrBool(id) | Shape::SchemaOrStrings(id),
                value @ Value::Object(_),
            ) => self.normalize_to(stage, *id, value),
            (Shape::SchemaOrArray(id), Value::Array(items)) => {
                items.iter_mut().for_each(|item| self.normalize_to(stage, *id, item));
            }
            _ => {}
        }
    }
}

/// Whether an absent field is known to stay absent. It saves a lookup for most fields.
pub(crate) fn is_optional(field: &Field) -> bool {
    match field.presence {
        Presence::Pointer | Presence::Given => true,
        Presence::OmitEmpty => {
            matches!(field.shape, Shape::String | Shape::Bool | Shape::List(_) | Shape::Map(_))
        }
        _ => false,
    }
}

/// The zero value of an absent field that is no pointer.
fn implicit(field: &Field) -> Value {
    match field.shape {
        Shape::Ref(_) => Value::Object(Map::new()),
        _ => scalar::zero(&field.shape),
    }
}

/// Whether Go's `omitempty` omits the value. It never omits a struct.
fn is_empty(shape: &Shape, value: &Value) -> bool {
    match shape {
        Shape::String | Shape::Bytes => value.is_null() || value == "",
        Shape::Bool => value == false,
        Shape::Int32 | Shape::Int64 | Shape::Float64 => value.as_f64() == Some(0.0),
        Shape::List(_) => value.as_array().is_none_or(|items| items.is_empty()),
        Shape::Map(_) => value.as_object().is_none_or(|entries| entries.is_empty()),
        _ => false,
    }
}
