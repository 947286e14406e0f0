//! Defaulting: walks an object and applies the default rules of each type in it.
use alloc::string::ToString;

use knarr_api_core::quantity::Quantity;
use knarr_json_core::{Map, Value};

use crate::mark::Stage;
use crate::rules::{RESOURCE_LIST, inner_type};
use crate::table::{Field, Presence, Schema, Shape, TypeId};

/// The most bytes of JSON that a CRD's defaults may add to an object. They can multiply, because
/// defaults apply to every list item and inside other defaults.
const MAX_DEFAULTED_BYTES: usize = 3 << 20;

impl Schema {
    /// Applies upstream's defaults to a `tree` from `decode`. As in upstream's generated
    /// defaulters, a struct is defaulted before its fields. Returns false if it stopped because a
    /// CRD's defaults added over 3 MiB.
    pub fn default(&self, id: TypeId, tree: &mut Value) -> bool {
        let mut added = 0;
        self.default_shape(&Shape::Ref(id), tree, &mut added);
        added <= MAX_DEFAULTED_BYTES
    }

    fn default_object(&self, id: TypeId, object: &mut Map, added: &mut usize) {
        if *added > MAX_DEFAULTED_BYTES || Stage::Complete.is_reached(self, id, object) {
            return;
        }
        *added += self.table(id).rules.apply(id, object);
        for field in &self.get(id).fields {
            self.default_field(field, object, added);
        }
    }

    fn default_field(&self, field: &Field, object: &mut Map, added: &mut usize) {
        if field.go() == Some(RESOURCE_LIST) {
            round_to_milli(object.get_mut(&field.name));
        }
        if !inner_type(&field.shape).is_some_and(|id| self.table(id).rules.reaches(id)) {
            return;
        }

        if let Some(value) = object.get_mut(&field.name) {
            self.default_shape(&field.shape, value, added);
        } else if let Shape::Ref(id) = &field.shape
            && !matches!(field.presence, Presence::Pointer | Presence::Nullable | Presence::Given)
        {
            // A Go struct value exists even if it is absent, so it gets its defaults.
            let mut implicit = Map::new();
            self.default_object(*id, &mut implicit, added);
            if !implicit.is_empty() {
                object.insert(field.key(), Value::Object(implicit));
            }
        }
    }

    fn default_shape(&self, shape: &Shape, value: &mut Value, added: &mut usize) {
        match (shape, value) {
            (Shape::Ref(id), Value::Object(object)) => self.default_object(*id, object, added),
            (Shape::List(element), Value::Array(items)) => {
                items.iter_mut().for_each(|item| self.default_shape(element, item, added));
            }
            (Shape::Map(element), Value::Object(entries)) => {
                entries.values_mut().for_each(|item| self.default_shape(element, item, added));
            }
            _ => {}
        }
    }
}

/// Rounds the quantities of a ResourceList up to thousandths.
fn round_to_milli(list: Option<&mut Value>) {
    for value in list.and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut) {
        let Some(mut quantity) = value.as_str().and_then(|t| t.parse::<Quantity>().ok()) else {
            continue;
        };
        if !quantity.round_up(-3) {
            *value = quantity.to_string().into();
        }
    }
}
