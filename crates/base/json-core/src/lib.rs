//! The JSON tree of API objects. It has the interface and the encoding of `serde_json::Value`, but
//! short strings are inline, small objects are sorted vectors, and clones share their objects.
//! `docs/adr/json-trees.md` has the reasons.
#![no_std]

extern crate alloc;

mod convert;
mod de;
mod index;
mod literal;
mod map;
mod ser;
mod value;

pub use de::from_value;
pub use index::Index;
pub use map::{Entry, Map};
pub use ser::{to_value, write_string};
pub use serde_json::Number;
pub use value::Value;

/// An immutable string. Up to 23 bytes are inline; a longer one is static or shared.
pub type Str = smol_str::SmolStr;

#[doc(hidden)]
pub mod expansion {
    pub use alloc::vec::Vec;

    pub use crate::literal::{Copied, Operand, Serialized};
}
