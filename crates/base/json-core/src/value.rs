//! A JSON value and its accessors.

use alloc::borrow::Cow;
use alloc::vec::Vec;
use core::fmt;

use crate::{Index, Map, Number, Str};

/// A JSON value. A clone copies arrays down to the next object, which it shares.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Value {
    /// `null`.
    #[default]
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// An integer of 64 bits, or a finite float.
    Number(Number),
    /// A string.
    String(Str),
    /// An array.
    Array(Vec<Value>),
    /// An object.
    Object(Map),
}

/// Defines the accessor of a variant, and its predicate if it is named.
macro_rules! accessors {
    ($($get:ident $(/ $is:ident)?: $ty:ty = $pattern:pat => $result:expr;)*) => {$(
        /// The content, if the value has this type.
        #[inline]
        pub fn $get(&self) -> Option<$ty> {
            match self {
                $pattern => $result,
                _ => None,
            }
        }

        $(
            /// Whether the value has this type.
            #[inline]
            pub fn $is(&self) -> bool {
                self.$get().is_some()
            }
        )?
    )*};
}

impl Value {
    accessors! {
        as_bool / is_boolean: bool = Self::Bool(flag) => Some(*flag);
        as_number / is_number: &Number = Self::Number(number) => Some(number);
        as_i64 / is_i64: i64 = Self::Number(number) => number.as_i64();
        as_u64 / is_u64: u64 = Self::Number(number) => number.as_u64();
        as_f64: f64 = Self::Number(number) => number.as_f64();
        as_str / is_string: &str = Self::String(text) => Some(text);
        as_array / is_array: &Vec<Value> = Self::Array(items) => Some(items);
        as_object / is_object: &Map = Self::Object(entries) => Some(entries);
    }

    /// Whether it is `null`.
    #[inline]
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// Whether it is a number that was not written as an integer of 64 bits.
    pub fn is_f64(&self) -> bool {
        self.as_number().is_some_and(Number::is_f64)
    }

    /// The elements, if it is an array.
    #[inline]
    pub fn as_array_mut(&mut self) -> Option<&mut Vec<Value>> {
        match self {
            Self::Array(items) => Some(items),
            _ => None,
        }
    }

    /// The members, if it is an object.
    #[inline]
    pub fn as_object_mut(&mut self) -> Option<&mut Map> {
        match self {
            Self::Object(entries) => Some(entries),
            _ => None,
        }
    }

    /// A member of an object, or an element of an array.
    #[inline]
    pub fn get(&self, index: impl Index) -> Option<&Value> {
        index.get(self)
    }

    /// A member of an object, or an element of an array.
    #[inline]
    pub fn get_mut(&mut self, index: impl Index) -> Option<&mut Value> {
        index.get_mut(self)
    }

    /// The heap memory that the value keeps, roughly. Spare capacity and shared parts count.
    pub fn heap_bytes(&self) -> usize {
        match self {
            Self::String(text) => heap_bytes(text),
            Self::Array(items) => {
                let inner: usize = items.iter().map(Self::heap_bytes).sum();
                inner + items.capacity() * size_of::<Self>()
            }
            Self::Object(members) => {
                let of_member = |(name, value): (_, &Self)| heap_bytes(name) + value.heap_bytes();
                members.node_bytes() + members.iter().map(of_member).sum::<usize>()
            }
            _ => 0,
        }
    }

    /// Moves the value out, and leaves `null`.
    #[inline]
    pub fn take(&mut self) -> Value {
        core::mem::take(self)
    }

    /// The value at a JSON pointer (RFC 6901).
    pub fn pointer(&self, pointer: &str) -> Option<&Value> {
        tokens(pointer)?.try_fold(self, |value, token| match value {
            Self::Array(items) => items.get(array_index(&token)?),
            _ => value.get(&*token),
        })
    }

    /// The value at a JSON pointer (RFC 6901).
    pub fn pointer_mut(&mut self, pointer: &str) -> Option<&mut Value> {
        self.pointer(pointer)?;
        tokens(pointer)?.try_fold(self, |value, token| match value {
            Self::Array(items) => items.get_mut(array_index(&token)?),
            _ => value.get_mut(&*token),
        })
    }
}

fn heap_bytes(text: &Str) -> usize {
    if text.is_heap_allocated() { text.len() } else { 0 }
}

/// The unescaped reference tokens of a pointer; `None` if it is none.
fn tokens(pointer: &str) -> Option<impl Iterator<Item = Cow<'_, str>>> {
    let mut rest = if pointer.is_empty() { None } else { Some(pointer.strip_prefix('/')?) };
    Some(core::iter::from_fn(move || {
        let text = rest?;
        let end = text.bytes().position(|byte| byte == b'/').unwrap_or(text.len());
        let token = &text[..end];
        rest = text.get(end + 1..);
        Some(match token.bytes().any(|byte| byte == b'~') {
            true => token.replace("~1", "/").replace("~0", "~").into(),
            false => token.into(),
        })
    }))
}

/// An array index has neither a sign nor leading zeros.
fn array_index(token: &str) -> Option<usize> {
    let is_canonical = token == "0" || !token.starts_with(['0', '+']);
    token.parse().ok().filter(|_| is_canonical)
}

impl Default for &Value {
    fn default() -> Self {
        &Value::Null
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("Null"),
            Self::Bool(flag) => write!(f, "Bool({flag})"),
            Self::Number(number) => write!(f, "Number({number})"),
            Self::String(text) => write!(f, "String({text:?})"),
            Self::Array(items) => f.write_str("Array ").and_then(|()| items.fmt(f)),
            Self::Object(entries) => f.write_str("Object ").and_then(|()| entries.fmt(f)),
        }
    }
}
