//! The `json!` macro.

use alloc::borrow::{Cow, ToOwned};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use serde::Serialize;

use crate::{Map, Str, Value};

/// Builds a [`Value`] from JSON syntax. A name may be an expression that converts to [`Str`], and a
/// value any expression that serializes, which is borrowed. An embedded [`Value`] is shared.
///
/// # Panics
/// If an expression fails to serialize, such as a map whose keys are no strings.
#[macro_export]
macro_rules! json {
    // Each of the internal rules moves one element or member to the list in brackets.
    (@items [$($done:expr,)*]) => {
        $crate::Value::Array($crate::expansion::Vec::from([$($done),*]))
    };
    (@items [$($done:expr,)*] $item:tt $(, $($rest:tt)*)?) => {
        $crate::json!(@items [$($done,)* $crate::json!($item),] $($($rest)*)?)
    };
    (@items [$($done:expr,)*] $item:expr $(, $($rest:tt)*)?) => {
        $crate::json!(@items [$($done,)* $crate::json!($item),] $($($rest)*)?)
    };
    (@members [$($done:expr,)*] ()) => {
        $crate::Value::Object($crate::Map::from($crate::expansion::Vec::from([$($done),*])))
    };
    (@members [$($done:expr,)*] ($($name:tt)+) : $value:tt $(, $($rest:tt)*)?) => {
        $crate::json!(@members
            [$($done,)* ($crate::json!(@name $($name)+), $crate::json!($value)),] () $($($rest)*)?)
    };
    (@members [$($done:expr,)*] ($($name:tt)+) : $value:expr $(, $($rest:tt)*)?) => {
        $crate::json!(@members
            [$($done,)* ($crate::json!(@name $($name)+), $crate::json!($value)),] () $($($rest)*)?)
    };
    (@members $done:tt ($($name:tt)*) $next:tt $($rest:tt)*) => {
        $crate::json!(@members $done ($($name)* $next) $($rest)*)
    };
    (@name $name:literal) => { $crate::Str::new_static($name) };
    (@name ($name:expr)) => { $crate::json!(@name $name) };
    (@name $name:expr) => { ::core::convert::Into::<$crate::Str>::into($name) };

    (null) => { $crate::Value::Null };
    ([$($items:tt)*]) => { $crate::json!(@items [] $($items)*) };
    ({}) => { $crate::Value::Object($crate::Map::new()) };
    ({$($members:tt)+}) => { $crate::json!(@members [] () $($members)+) };
    ($operand:expr) => {{
        #[allow(unused_imports)]
        use $crate::expansion::{Copied as _, Serialized as _};
        (&$crate::expansion::Operand(&$operand)).to_json()
    }};
}

/// An expression in [`json!`]. Method resolution prefers [`Copied`], which needs no further
/// reference, to [`Serialized`].
#[derive(Debug)]
pub struct Operand<'a, T: ?Sized>(pub &'a T);

/// Converts the types that need no serializer, which would copy the values in them.
pub trait Copied {
    /// The value.
    fn to_json(&self) -> Value;
}

impl<T: Plain + ?Sized> Copied for Operand<'_, T> {
    #[inline]
    fn to_json(&self) -> Value {
        self.0.value()
    }
}

/// Converts all other types.
pub trait Serialized {
    /// The value.
    fn to_json(&self) -> Value;
}

impl<T: Serialize + ?Sized> Serialized for &Operand<'_, T> {
    fn to_json(&self) -> Value {
        crate::to_value(self.0).expect("an expression in json! serializes")
    }
}

/// A type that [`Copied`] converts.
pub trait Plain {
    fn value(&self) -> Value;
}

macro_rules! plain {
    ($($([$($generics:tt)*] $ty:ty),+ => |$given:ident| $value:expr;)*) => {$($(
        impl<$($generics)*> Plain for $ty {
            #[inline]
            fn value(&self) -> Value {
                let $given = self;
                $value
            }
        }
    )+)*};
}

plain! {
    [T: Plain + ?Sized] &T, [T: Plain + ?Sized] &mut T => |to| T::value(to);
    [] Value => |value| value.clone();
    [] Map, [] Str => |shared| shared.clone().into();
    [] str, [] String => |text| text[..].into();
    [] bool, [] i32, [] i64, [] u16, [] u32, [] u64, [] usize, [] f64 => |plain| (*plain).into();
    [T: Plain + ToOwned + ?Sized] Cow<'_, T>, [T: Plain + ?Sized] Box<T> => |to| T::value(to);
    [T: Plain] Option<T> => |value| value.as_ref().map(T::value).into();
    [T: Plain] [T], [T: Plain, const N: usize] [T; N], [T: Plain] Vec<T>, [T: Plain] BTreeSet<T>
        => |items| items.iter().map(T::value).collect();
    [T: Plain] BTreeMap<String, T>
        => |members| members.iter().map(|(name, value)| (name, T::value(value))).collect();
}
