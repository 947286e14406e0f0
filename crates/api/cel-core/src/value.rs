//! CEL runtime values.

use alloc::collections::BTreeMap;
use alloc::collections::btree_map::Entry;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::fmt;

use jiff::civil::DateTime;

use crate::error::Error;
use crate::extension::Extension;
use crate::time;
use crate::types::Type;

/// A CEL value. Clones share large data.
#[derive(Clone, Debug)]
pub enum Value {
    /// `null`
    Null,
    /// `true`, `false`
    Bool(bool),
    /// `1`
    Int(i64),
    /// `1u`
    Uint(u64),
    /// `1.0`
    Double(f64),
    /// `"text"`
    String(Arc<str>),
    /// `b"bytes"`
    Bytes(Arc<[u8]>),
    /// In nanoseconds.
    Duration(i64),
    /// A moment, in UTC.
    Timestamp(DateTime),
    /// A type as a value.
    Type(Type),
    /// `[1, 2]`
    List(Arc<List>),
    /// `{"key": "value"}`; objects that are given to an expression, too.
    Map(Arc<Map>),
    /// `Name{field: "value"}`
    Object(Arc<Object>),
    /// An optional value.
    Optional(Option<Arc<Value>>),
    /// A value of a library's type.
    Extension(Arc<Extension>),
}

/// The entries of a map.
pub type Map = BTreeMap<Key, Value>;

/// An object that an expression made.
#[derive(Clone, Debug, PartialEq)]
pub struct Object {
    /// Its type.
    pub name: Arc<str>,
    /// Those that are set.
    pub fields: Map,
}

/// A list, and how lists like it are compared and merged.
#[derive(Clone, Debug, Default)]
pub struct List {
    /// Its elements.
    pub items: Vec<Value>,
    /// `x-kubernetes-list-type`
    pub merge: Merge,
}

/// How list elements are identified (`x-kubernetes-list-type`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Merge {
    /// Elements are identified by position.
    #[default]
    Atomic,
    /// Elements are identified by value.
    Set,
    /// Elements are identified by these fields.
    Map(Arc<[Key]>),
}

/// A key of a map. `1` and `1u` are the same key.
#[derive(Clone, Debug)]
pub enum Key {
    /// `true`
    Bool(bool),
    /// `1`
    Int(i64),
    /// `1u`
    Uint(u64),
    /// `"text"`
    String(Arc<str>),
}

impl Key {
    /// Converts a value to a map key. A whole `double` is a valid key too.
    pub(crate) fn of(value: &Value) -> Option<Self> {
        Some(match value {
            Value::Bool(value) => Self::Bool(*value),
            Value::Int(value) => Self::Int(*value),
            Value::Uint(value) => Self::Uint(*value),
            Value::String(text) => Self::String(text.clone()),
            Value::Double(value) => Self::Int(whole(*value)?),
            _ => return None,
        })
    }

    fn rank(&self) -> (u8, i128, &str) {
        match self {
            Self::Bool(value) => (0, i128::from(*value), ""),
            Self::Int(value) => (1, i128::from(*value), ""),
            Self::Uint(value) => (1, i128::from(*value), ""),
            Self::String(text) => (2, 0, text),
        }
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.rank() == other.rank()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        self.rank().cmp(&other.rank())
    }
}

impl From<&Key> for Value {
    fn from(key: &Key) -> Self {
        match key {
            Key::Bool(value) => Self::Bool(*value),
            Key::Int(value) => Self::Int(*value),
            Key::Uint(value) => Self::Uint(*value),
            Key::String(text) => Self::String(text.clone()),
        }
    }
}

impl From<&str> for Key {
    fn from(text: &str) -> Self {
        Self::String(text.into())
    }
}

macro_rules! from {
    ($($from:ty => $variant:ident),*) => {
        $(impl From<$from> for Value {
            fn from(value: $from) -> Self {
                Self::$variant(value.into())
            }
        })*
    };
}

from!(bool => Bool, i64 => Int, u64 => Uint, f64 => Double, &str => String, String => String,
    Extension => Extension);

impl From<Vec<Value>> for Value {
    fn from(items: Vec<Value>) -> Self {
        Self::List(Arc::new(List { items, merge: Merge::Atomic }))
    }
}

impl From<Map> for Value {
    fn from(map: Map) -> Self {
        Self::Map(Arc::new(map))
    }
}

/// JSON without a schema.
impl From<&knarr_json_core::Value> for Value {
    fn from(json: &knarr_json_core::Value) -> Self {
        match json {
            knarr_json_core::Value::Null => Self::Null,
            knarr_json_core::Value::Bool(value) => Self::Bool(*value),
            knarr_json_core::Value::Number(number) => match number.as_i64() {
                Some(value) => Self::Int(value),
                None => Self::Double(number.as_f64().unwrap_or(f64::NAN)),
            },
            knarr_json_core::Value::String(text) => text.as_str().into(),
            knarr_json_core::Value::Array(items) => {
                items.iter().map(Self::from).collect::<Vec<Self>>().into()
            }
            knarr_json_core::Value::Object(fields) => {
                let fields =
                    fields.iter().map(|(name, value)| (name.as_str().into(), value.into()));
                fields.collect::<Map>().into()
            }
        }
    }
}

impl Value {
    /// How many containers are nested in it. `known` has the depths of the shared values so far,
    /// by address: a value can contain the same one exponentially often.
    pub(crate) fn depth(&self, known: &mut BTreeMap<usize, u32>) -> u32 {
        let (address, parts): (usize, &mut dyn Iterator<Item = &Self>) = match self {
            Self::List(list) => (Arc::as_ptr(list).addr(), &mut list.items.iter()),
            Self::Map(map) => (Arc::as_ptr(map).addr(), &mut map.values()),
            Self::Object(object) => (Arc::as_ptr(object).addr(), &mut object.fields.values()),
            Self::Optional(Some(value)) => (Arc::as_ptr(value).addr(), &mut [&**value].into_iter()),
            _ => return 0,
        };
        if let Some(depth) = known.get(&address) {
            return *depth;
        }

        let depth = 1 + parts.map(|part| part.depth(known)).max().unwrap_or(0);
        known.insert(address, depth);
        depth
    }

    pub(crate) fn some(value: Self) -> Self {
        Self::Optional(Some(Arc::new(value)))
    }

    /// The text, if it is one.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    /// The runtime type. The element types of lists and maps are unknown.
    pub fn type_of(&self) -> Type {
        match self {
            Self::Null => Type::Null,
            Self::Bool(_) => Type::Bool,
            Self::Int(_) => Type::Int,
            Self::Uint(_) => Type::Uint,
            Self::Double(_) => Type::Double,
            Self::String(_) => Type::String,
            Self::Bytes(_) => Type::Bytes,
            Self::Duration(_) => Type::Duration,
            Self::Timestamp(_) => Type::Timestamp,
            Self::Type(ty) => Type::type_of(ty.clone()),
            Self::List(_) => Type::list(Type::Dyn),
            Self::Map(_) => Type::map(Type::Dyn, Type::Dyn),
            Self::Object(object) => Type::Object(object.name.clone()),
            Self::Optional(_) => Type::optional(Type::Dyn),
            Self::Extension(extension) => Type::object(extension.type_name()),
        }
    }

    /// Its size in the cost model.
    pub(crate) fn size(&self) -> u64 {
        (match self {
            Self::String(text) => text.chars().count(),
            Self::Bytes(bytes) => bytes.len(),
            Self::List(list) => list.items.len(),
            Self::Map(map) => map.len(),
            Self::Optional(Some(value)) => return value.size(),
            Self::Extension(extension) => return extension.size(),
            _ => 1,
        }) as u64
    }

    /// Whether it is its type's zero value.
    pub(crate) fn is_zero(&self) -> bool {
        match self {
            Self::Null => true,
            Self::Bool(value) => !value,
            Self::Int(value) | Self::Duration(value) => *value == 0,
            Self::Uint(value) => *value == 0,
            Self::Double(value) => *value == 0.0,
            Self::String(_) | Self::Bytes(_) | Self::List(_) | Self::Map(_) => self.size() == 0,
            Self::Object(object) => object.fields.is_empty(),
            _ => false,
        }
    }

    /// Orders two values.
    ///
    /// # Errors
    /// The values are not comparable.
    pub(crate) fn compare(&self, other: &Self) -> Result<Ordering, Error> {
        Ok(match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => a.cmp(b),
            (Self::String(a), Self::String(b)) => a.cmp(b),
            (Self::Bytes(a), Self::Bytes(b)) => a.cmp(b),
            (Self::Duration(a), Self::Duration(b)) => a.cmp(b),
            (Self::Timestamp(a), Self::Timestamp(b)) => a.cmp(b),
            (Self::Int(_) | Self::Uint(_) | Self::Double(_), _) => {
                let order = numbers(self, other).ok_or(Error::NoSuchOverload)?;
                return order.ok_or_else(|| "NaN values cannot be ordered".into());
            }
            _ => return Err(Error::NoSuchOverload),
        })
    }
}

/// Compares two numbers of any numeric types. The inner `None` means NaN.
fn numbers(one: &Value, other: &Value) -> Option<Option<Ordering>> {
    let exact = |value: &Value| match value {
        Value::Int(value) => Some(i128::from(*value)),
        Value::Uint(value) => Some(i128::from(*value)),
        _ => None,
    };
    Some(match (one, other) {
        (Value::Double(a), Value::Double(b)) => a.partial_cmp(b),
        (Value::Double(a), b) => doubles(*a, exact(b)?),
        (a, Value::Double(b)) => doubles(*b, exact(a)?).map(Ordering::reverse),
        (a, b) => Some(exact(a)?.cmp(&exact(b)?)),
    })
}

/// Compares a double with an integer by converting the integer to a double.
fn doubles(double: f64, int: i128) -> Option<Ordering> {
    double.partial_cmp(&(int as f64))
}

/// Converts a whole double to an integer.
pub(crate) fn whole(double: f64) -> Option<i64> {
    let is_within = double >= i64::MIN as f64 && double < i64::MAX as f64;
    (is_within && (double as i64) as f64 == double).then_some(double as i64)
}

/// CEL's `==`: numbers by value, and lists according to their list type.
impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Null, Self::Null) => true,
            (Self::String(a), Self::String(b)) => a == b,
            (Self::Bytes(a), Self::Bytes(b)) => a == b,
            (Self::Type(a), Self::Type(b)) => a.name() == b.name(),
            (Self::List(a), Self::List(b)) => a == b,
            (Self::Map(a), Self::Map(b)) => a == b,
            (Self::Object(a), Self::Object(b)) => a == b,
            (Self::Optional(a), Self::Optional(b)) => a == b,
            (Self::Extension(a), Self::Extension(b)) => a == b,
            _ => self.compare(other).is_ok_and(Ordering::is_eq),
        }
    }
}

impl PartialEq for List {
    fn eq(&self, other: &Self) -> bool {
        if self.items.len() != other.items.len() {
            return false;
        }
        match &self.merge {
            Merge::Atomic => self.items == other.items,
            _ => {
                let positions = self.positions();
                let position_of = |item| positions.get(&self.identity(item));
                other.items.iter().all(|item| {
                    position_of(item).is_some_and(|position| self.items[*position] == *item)
                })
            }
        }
    }
}

impl List {
    /// An element's identity under the list type.
    fn identity(&self, item: &Value) -> String {
        match (&self.merge, item) {
            (Merge::Map(keys), Value::Map(map)) => {
                let values: Vec<Option<&Value>> = keys.iter().map(|key| map.get(key)).collect();
                format!("{values:?}")
            }
            _ => format!("{item:?}"),
        }
    }

    /// The index of each element, by identity.
    fn positions(&self) -> BTreeMap<String, usize> {
        self.items.iter().enumerate().map(|(at, item)| (self.identity(item), at)).collect()
    }

    /// Appends another list. In a set or a map list, existing elements are replaced.
    pub(crate) fn append(&mut self, other: &Self) {
        self.items.reserve(other.items.len());
        if self.merge == Merge::Atomic {
            self.items.extend_from_slice(&other.items);
            return;
        }

        let mut positions = self.positions();
        for item in &other.items {
            match positions.entry(self.identity(item)) {
                Entry::Occupied(entry) => self.items[*entry.get()] = item.clone(),
                Entry::Vacant(entry) => {
                    entry.insert(self.items.len());
                    self.items.push(item.clone());
                }
            }
        }
    }
}

/// A value as error messages show it.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("null"),
            Self::Bool(value) => write!(f, "{value}"),
            Self::Int(value) => write!(f, "{value}"),
            Self::Uint(value) => write!(f, "{value}"),
            Self::Double(value) => f.write_str(&format_general(*value)),
            Self::String(text) => f.write_str(text),
            Self::Bytes(bytes) => f.write_str(&String::from_utf8_lossy(bytes)),
            Self::Duration(nanos) => f.write_str(&time::duration_text(*nanos)),
            Self::Timestamp(moment) => write!(f, "{moment}Z"),
            Self::Type(ty) => f.write_str(ty.name()),
            Self::List(list) => {
                let items: Vec<String> = list.items.iter().map(|item| format!("{item}")).collect();
                write!(f, "[{}]", items.join(", "))
            }
            Self::Map(map) => write!(f, "{{{}}}", joined(map)),
            Self::Object(object) => write!(f, "{}{{{}}}", object.name, joined(&object.fields)),
            Self::Optional(None) => f.write_str("optional.none()"),
            Self::Optional(Some(value)) => write!(f, "optional({value})"),
            Self::Extension(extension) => write!(f, "{extension}"),
        }
    }
}

fn joined(map: &Map) -> String {
    let entry = |(key, value)| format!("{}: {value}", Value::from(key));
    map.iter().map(entry).collect::<Vec<String>>().join(", ")
}

/// Formats a double as C's `%g` does, with the shortest exact digits.
pub(crate) fn format_general(value: f64) -> String {
    if value.is_nan() {
        return "NaN".into();
    }
    if value.is_infinite() {
        return (if value > 0.0 { "+Inf" } else { "-Inf" }).into();
    }

    let scientific = format!("{value:e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    match exponent.parse::<i32>().unwrap_or(0) {
        -4..=5 => format!("{value}"),
        exponent if exponent < 0 => format!("{digits}e-{:02}", -exponent),
        exponent => format!("{digits}e+{exponent:02}"),
    }
}
