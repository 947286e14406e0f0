//! Borrowed, typed views of the JSON trees of built-in kinds: `Job(&tree).spec().backoff_limit()`.
//!
//! A view is a reference to a tree, and copies nothing. The tables in `api/` list the fields that
//! controllers read, and a test compares them with the API schema. To read another field, add its
//! line. docs/adr/typed-views.md has the reasons.
//!
//! A field that is absent, null or of another JSON type reads as `None`, or else as empty, zero or
//! false. So do all fields below it. Declare an `Option` where absent differs from empty.

mod core_group;
mod named_groups;
#[cfg(test)]
mod tests;

use alloc::vec::Vec;
use core::marker::PhantomData;
use core::slice::Iter;

use jiff::Timestamp;
use knarr_api_core::json::elements;
use knarr_json_core::Value;

pub(crate) use core_group::*;
pub(crate) use named_groups::*;

/// The type of a field or of a list's elements.
pub(crate) trait FromJson<'a>: Sized {
    /// `None` if a scalar has another JSON type.
    fn from_json(value: &'a Value) -> Option<Self>;
}

impl<'a> FromJson<'a> for &'a str {
    fn from_json(value: &'a Value) -> Option<Self> {
        value.as_str()
    }
}

impl FromJson<'_> for i64 {
    fn from_json(value: &Value) -> Option<Self> {
        value.as_i64()
    }
}

impl FromJson<'_> for bool {
    fn from_json(value: &Value) -> Option<Self> {
        value.as_bool()
    }
}

impl FromJson<'_> for Timestamp {
    fn from_json(value: &Value) -> Option<Self> {
        value.as_str()?.parse().ok()
    }
}

/// For maps, quantities, and fields that are a number or a string.
impl<'a> FromJson<'a> for &'a Value {
    fn from_json(value: &'a Value) -> Option<Self> {
        Some(value)
    }
}

impl<'a, T: FromJson<'a>> FromJson<'a> for Option<T> {
    fn from_json(value: &'a Value) -> Option<Self> {
        Some(T::from_json(value))
    }
}

impl<'a, T> FromJson<'a> for List<'a, T> {
    fn from_json(value: &'a Value) -> Option<Self> {
        Some(Self(elements(value), PhantomData))
    }
}

/// Iterates over an array. It skips scalars of another JSON type.
#[derive(Default)]
pub(crate) struct List<'a, T>(Iter<'a, Value>, PhantomData<T>);

impl<'a, T> List<'a, T> {
    pub(crate) fn json(&self) -> &'a [Value] {
        self.0.as_slice()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.json().is_empty()
    }

    /// Copies the elements, for an update.
    pub(crate) fn to_vec(&self) -> Vec<Value> {
        self.json().to_vec()
    }
}

impl<'a, T: FromJson<'a>> Iterator for List<'a, T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        self.0.find_map(T::from_json)
    }
}

impl ObjectMeta<'_> {
    pub(crate) fn is_terminating(self) -> bool {
        !self.deletion_timestamp().is_null()
    }
}

/// Declares a struct for each type, with a method for each field.
macro_rules! views {
    ($($view:ident in $package:literal { $($method:ident $field:literal: $type:ty,)* })*) => {
        $(
            #[derive(Clone, Copy, Default)]
            pub(crate) struct $view<'a>(pub(crate) &'a Value);

            impl<'a> $view<'a> {
                /// The tree, to copy it or to pass it on; null if it is absent.
                #[allow(dead_code, reason = "not every type is copied")]
                pub(crate) fn json(self) -> &'a Value {
                    self.0
                }

                $(pub(crate) fn $method(self) -> $type {
                    FromJson::from_json(&self.0[$field]).unwrap_or_default()
                })*
            }

            impl<'a> FromJson<'a> for $view<'a> {
                fn from_json(value: &'a Value) -> Option<Self> {
                    Some(Self(value))
                }
            }
        )*

        #[cfg(test)]
        pub(super) const FIELDS: &[super::tests::Field] = &[$($(super::tests::Field {
            package: $package,
            view: stringify!($view),
            method: stringify!($method),
            name: $field,
            rust_type: stringify!($type),
        },)*)*];
    };
}

use views;
