//! `value["name"]` and `value[0]`.

use alloc::string::String;
use core::ops;

use crate::{Map, Str, Value};

/// The name of a member, or the position of an element.
pub trait Index {
    /// The child, if the value has the right type and has it.
    fn get<'v>(&self, value: &'v Value) -> Option<&'v Value>;

    /// Like [`Index::get`].
    fn get_mut<'v>(&self, value: &'v mut Value) -> Option<&'v mut Value>;

    /// The child. For a name, `null` becomes an object and a missing member becomes `null`.
    ///
    /// # Panics
    /// If the value has another type, or the array is too short.
    fn get_or_insert<'v>(&self, value: &'v mut Value) -> &'v mut Value;
}

impl Index for usize {
    fn get<'v>(&self, value: &'v Value) -> Option<&'v Value> {
        value.as_array()?.get(*self)
    }

    fn get_mut<'v>(&self, value: &'v mut Value) -> Option<&'v mut Value> {
        value.as_array_mut()?.get_mut(*self)
    }

    fn get_or_insert<'v>(&self, value: &'v mut Value) -> &'v mut Value {
        self.get_mut(value).unwrap_or_else(|| panic!("the JSON value has no element {self}"))
    }
}

impl Index for str {
    #[inline]
    fn get<'v>(&self, value: &'v Value) -> Option<&'v Value> {
        value.as_object()?.get(self)
    }

    #[inline]
    fn get_mut<'v>(&self, value: &'v mut Value) -> Option<&'v mut Value> {
        value.as_object_mut()?.get_mut(self)
    }

    fn get_or_insert<'v>(&self, value: &'v mut Value) -> &'v mut Value {
        if value.is_null() {
            *value = Value::Object(Map::new());
        }
        let Some(entries) = value.as_object_mut() else {
            panic!("the JSON value is no object, so it has no member {self:?}")
        };
        entries.entry(self).or_insert(Value::Null)
    }
}

macro_rules! by_target {
    ($([$($generics:tt)*] $ty:ty),*) => {$(
        impl<$($generics)*> Index for $ty {
            #[inline]
            fn get<'v>(&self, value: &'v Value) -> Option<&'v Value> {
                Index::get(&**self, value)
            }

            #[inline]
            fn get_mut<'v>(&self, value: &'v mut Value) -> Option<&'v mut Value> {
                Index::get_mut(&**self, value)
            }

            #[inline]
            fn get_or_insert<'v>(&self, value: &'v mut Value) -> &'v mut Value {
                Index::get_or_insert(&**self, value)
            }
        }
    )*};
}

by_target!([] String, [] Str, [T: Index + ?Sized] &T);

/// Gives `null` if there is no such child.
impl<I: Index> ops::Index<I> for Value {
    type Output = Value;

    #[inline]
    fn index(&self, index: I) -> &Value {
        index.get(self).unwrap_or_default()
    }
}

/// See [`Index::get_or_insert`].
impl<I: Index> ops::IndexMut<I> for Value {
    #[inline]
    fn index_mut(&mut self, index: I) -> &mut Value {
        index.get_or_insert(self)
    }
}

/// Panics if there is no such member.
impl<K: AsRef<str> + ?Sized> ops::Index<&K> for Map {
    type Output = Value;

    fn index(&self, key: &K) -> &Value {
        self.get(key.as_ref()).expect("the JSON object has the member")
    }
}

/// Panics if there is no such member.
impl<K: AsRef<str> + ?Sized> ops::IndexMut<&K> for Map {
    fn index_mut(&mut self, key: &K) -> &mut Value {
        self.get_mut(key.as_ref()).expect("the JSON object has the member")
    }
}
