//! Conversions to values, and comparisons with Rust's own types.

use alloc::borrow::Cow;
use alloc::string::String;
use alloc::vec::Vec;

use crate::{Map, Number, Str, Value};

macro_rules! from {
    ($($($ty:ty),+ => |$given:pat_param| $value:expr;)*) => {$($(
        impl From<$ty> for Value {
            #[inline]
            fn from($given: $ty) -> Self {
                $value
            }
        }
    )+)*};
}

from! {
    () => |()| Value::Null;
    bool => |flag| Value::Bool(flag);
    i8, i16, i32, i64, isize, u8, u16, u32, u64, usize => |number| Value::Number(number.into());
    f64 => |number| Number::from_f64(number).map_or(Value::Null, Value::Number);
    Number => |number| Value::Number(number);
    &str, String, Cow<'_, str> => |text| Value::String(text.into());
    Str => |text| Value::String(text);
    Map => |entries| Value::Object(entries);
}

impl From<serde_json::Value> for Value {
    fn from(value: serde_json::Value) -> Self {
        match value {
            serde_json::Value::Null => Self::Null,
            serde_json::Value::Bool(flag) => flag.into(),
            serde_json::Value::Number(number) => number.into(),
            serde_json::Value::String(text) => text.into(),
            serde_json::Value::Array(items) => items.into(),
            serde_json::Value::Object(entries) => entries.into_iter().collect(),
        }
    }
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl<T: Into<Value>> From<Vec<T>> for Value {
    fn from(items: Vec<T>) -> Self {
        items.into_iter().collect()
    }
}

impl<T: Into<Value>, const N: usize> From<[T; N]> for Value {
    fn from(items: [T; N]) -> Self {
        items.into_iter().collect()
    }
}

impl<T: Clone + Into<Value>> From<&[T]> for Value {
    fn from(items: &[T]) -> Self {
        items.iter().cloned().collect()
    }
}

impl<T: Into<Value>> FromIterator<T> for Value {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self::Array(items.into_iter().map(Into::into).collect())
    }
}

impl<K: Into<Str>, V: Into<Value>> FromIterator<(K, V)> for Value {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(members: I) -> Self {
        Self::Object(members.into_iter().map(|(name, value)| (name, value.into())).collect())
    }
}

/// Implements `==` in both directions, and for `&Value` and `&mut Value` on the left.
macro_rules! compare {
    ($($($ty:ty),+ => |$value:ident, $other:ident| $equal:expr;)*) => {$($(
        impl PartialEq<$ty> for Value {
            #[inline]
            fn eq(&self, $other: &$ty) -> bool {
                let $value = self;
                $equal
            }
        }

        impl PartialEq<Value> for $ty {
            #[inline]
            fn eq(&self, value: &Value) -> bool {
                <Value as PartialEq<$ty>>::eq(value, self)
            }
        }
    )+)*};
    (references: $($ty:ty),*) => {$(
        impl PartialEq<$ty> for &Value {
            fn eq(&self, other: &$ty) -> bool {
                **self == *other
            }
        }

        impl PartialEq<$ty> for &mut Value {
            fn eq(&self, other: &$ty) -> bool {
                **self == *other
            }
        }
    )*};
}

compare! {
    str, &str, String, Str => |value, text| {
        value.as_str().is_some_and(|own| own.as_bytes() == text.as_bytes())
    };
    bool => |value, flag| value.as_bool() == Some(*flag);
    i8, i16, i32, i64, isize, u8, u16, u32, u64, usize
        => |value, number| value.as_number() == Some(&Number::from(*number));
    f64 => |value, number| value.as_f64() == Some(*number);
}

compare!(references: bool, i8, i16, i32, i64, isize, u8, u16, u32, u64, usize, f64);
