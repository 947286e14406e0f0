//! Marks on objects that a walk has finished. A write changes few subtrees of the live object, and
//! the others keep their marks, so decoding, defaulting and normalizing skip them.
use knarr_json_core::Map;

use crate::table::{BUILTIN, Schema, TypeId};

/// The walks that would leave an object unchanged. Each stage includes those before it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stage {
    Normalized = 1,
    /// Decoded, defaulted and normalized.
    Complete = 2,
}

impl Stage {
    /// Marks an object of a built-in type. A custom type can be redefined under its id.
    pub(crate) fn mark(self, schema: &Schema, id: TypeId, object: &Map) {
        if id.table == BUILTIN {
            object.set_mark(type_mark(schema, id) << 2 | self as u64);
        }
    }

    /// Whether the object has reached this stage as a value of the type.
    pub(crate) fn is_reached(self, schema: &Schema, id: TypeId, object: &Map) -> bool {
        let mark = object.mark();
        id.table == BUILTIN && mark >> 2 == type_mark(schema, id) && mark & 3 >= self as u64
    }
}

/// Includes the schema's version, because an id names another type in each.
fn type_mark(schema: &Schema, id: TypeId) -> u64 {
    let minor = schema.version().map_or(0, |version| version.minor());
    u64::from(id.index) << 16 | u64::from(minor)
}
