//! Looks up a value's type and merge strategy in the type table (upstream's `schema.Atom`).

use alloc::borrow::Cow;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Map, Str, Value};
use knarr_schema_core::{Field, JsonKind, ListKind, Presence, Schema, Shape, TypeDef};

use crate::set::{go_json, key_element};

/// The shape of values without a schema: maps merge by key, and lists are atomic.
static UNTYPED: Shape = Shape::Json(JsonKind::Free);

/// A value's schema type, together with the field that declares its merge strategy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Type<'s> {
    pub(crate) schema: &'s Schema,
    pub(crate) shape: &'s Shape,
    /// The field, if any, whose attributes say how the value merges.
    field: Option<&'s Field>,
}

/// How a value merges.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Form<'s> {
    /// A scalar, or an atomic list or map.
    Leaf,
    /// A struct, merged field by field.
    Struct(&'s TypeDef),
    /// A map, merged by key.
    Map(Type<'s>),
    /// Elements by these keys, or by their values if there are none (a set).
    List(&'s [Cow<'static, str>], Type<'s>),
}

impl<'s> Type<'s> {
    pub(crate) fn new(schema: &'s Schema, shape: &'s Shape) -> Self {
        Self { schema, shape, field: None }
    }

    fn inner(self, shape: &'s Shape) -> Self {
        Self::new(self.schema, shape)
    }

    /// How a value of this type merges. It depends on the value only without a schema.
    pub(crate) fn form(self, value: &Value) -> Form<'s> {
        match self.shape {
            _ if self.is_atomic() => Form::Leaf,
            Shape::Ref(id) => Form::Struct(self.schema.get(*id)),
            Shape::Map(inner) => Form::Map(self.inner(inner)),
            Shape::List(inner) => match self.field.map_or(&ListKind::None, Field::list) {
                ListKind::Set => Form::List(&[], self.inner(inner)),
                ListKind::Map(keys) => Form::List(keys, self.inner(inner)),
                ListKind::None | ListKind::Atomic => Form::Leaf,
            },
            _ if self.is_untyped() && (value.is_object() || value.is_null()) => {
                Form::Map(self.inner(&UNTYPED))
            }
            _ => Form::Leaf,
        }
    }

    /// Whether it has no schema, so that the value decides how it merges.
    pub(crate) fn is_untyped(self) -> bool {
        match self.shape {
            Shape::Json(kind) => matches!(kind, JsonKind::Any | JsonKind::Free),
            Shape::SchemaOrArray(_) | Shape::SchemaOrBool(_) | Shape::SchemaOrStrings(_) => true,
            _ => false,
        }
    }

    /// Whether it is declared atomic.
    pub(crate) fn is_atomic(self) -> bool {
        let said = self.field.and_then(|field| field.extra.as_ref()?.map.as_deref());
        match (said, self.shape) {
            (Some(said), _) => said == "atomic",
            (None, Shape::Ref(id)) => self.schema.get(*id).atomic,
            _ => false,
        }
    }

    /// The type of a declared field.
    pub(crate) fn declared(self, def: &'s TypeDef, name: &str) -> Option<Self> {
        let field = def.field(name)?;
        Some(Self { schema: self.schema, shape: &field.shape, field: Some(field) })
    }

    /// The type of the field or map entry with this name.
    pub(crate) fn entry(self, form: Form<'s>, name: &str) -> Self {
        match form {
            Form::Struct(def) => self.declared(def, name).unwrap_or(self.inner(&UNTYPED)),
            Form::Map(inner) => inner,
            _ => self.inner(&UNTYPED),
        }
    }

    /// The path element for an item of this list, identified by `keys`.
    pub(crate) fn element(
        self,
        keys: &[Cow<'static, str>],
        item: &Value,
    ) -> Result<String, String> {
        if keys.is_empty() {
            return value_element(item).map_err(String::from);
        }
        let object = match item {
            Value::Object(object) => object,
            Value::Null => {
                return Err("associative list with keys may not have a null element".into());
            }
            _ => return Err("associative list with keys may not have non-map elements".into()),
        };

        let value = |key: &str| object.get(key).cloned().or_else(|| self.default_of(key));
        let key_values: Vec<(&str, Value)> =
            keys.iter().filter_map(|key| Some((&**key, value(key)?))).collect();
        if key_values.is_empty() {
            let keys: Vec<String> = keys.iter().map(|key| format!("{key:?}")).collect();
            return Err(format!(
                "associative list with keys has an element that omits all key fields [{}] (and \
                 doesn't have default values for any key fields)",
                keys.join(" ")
            ));
        }
        Ok(key_element(key_values.into_iter()))
    }

    /// A field's default value. In upstream's OpenAPI, a scalar without `omitempty` defaults to its
    /// zero value.
    fn default_of(self, name: &str) -> Option<Value> {
        let Shape::Ref(id) = self.shape else { return None };
        let field = self.schema.get(*id).field(name)?;
        let declared = field.extra.as_ref().and_then(|extra| extra.default.as_deref());
        match (declared, field.presence, &field.shape) {
            (Some(json), ..) => serde_json::from_str(json).ok(),
            (None, Presence::Always, Shape::String) => Some("".into()),
            (None, Presence::Always, Shape::Int32 | Shape::Int64) => Some(0.into()),
            _ => None,
        }
    }
}

/// The path element of an item of a set.
fn value_element(item: &Value) -> Result<String, &'static str> {
    match item {
        Value::Object(_) => Err("associative list without keys has an element that's a map type"),
        Value::Array(_) => Err("not supported: associative list with lists as elements"),
        Value::Null => Err("associative list without keys has an element that's an explicit null"),
        scalar => Ok(format!("v:{}", go_json(scalar))),
    }
}

/// The entries of a value; `None` if there are none.
pub(crate) fn entries(value: Option<&Value>) -> Option<&Map> {
    value.and_then(Value::as_object).filter(|entries| !entries.is_empty())
}

/// The items of a value; `None` if there are none.
pub(crate) fn items(value: Option<&Value>) -> Option<&Vec<Value>> {
    value.and_then(Value::as_array).filter(|items| !items.is_empty())
}

/// The path element of a field.
pub(crate) fn field_element(name: &str) -> Str {
    ["f:", name].into_iter().collect()
}
