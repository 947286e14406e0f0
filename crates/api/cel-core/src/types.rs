//! The type checker's representation of types.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

/// Types with more parts become `dyn`: their size can double with each step of an expression.
const MAX_PARTS: usize = 1000;

/// The type of an expression, of a variable, or of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Type {
    /// The type of an invalid expression. It matches any type, so that an error is reported once.
    Error,
    /// Known at run time only.
    Dyn,
    /// `null`
    Null,
    /// `true`, `false`
    Bool,
    /// 64 bits with sign
    Int,
    /// 64 bits without sign
    Uint,
    /// 64 bits, IEEE 754
    Double,
    /// Unicode text
    String,
    /// Bytes
    Bytes,
    /// `google.protobuf.Duration`
    Duration,
    /// `google.protobuf.Timestamp`
    Timestamp,
    /// A named type: an object with fields, or a library type.
    Object(Arc<str>),
    /// A type parameter in the signature of a function.
    Param(char),
    /// A type that is still to be inferred.
    Variable(usize),
    /// A type made of others.
    Generic(Generic, Arc<[Type]>),
}

/// A parameterized type's constructor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Generic {
    /// `list(A)`
    List,
    /// `map(K, V)`
    Map,
    /// `optional_type(A)`
    Optional,
    /// `type(A)`: the type as a value
    Type,
}

impl Generic {
    fn name(self) -> &'static str {
        match self {
            Self::List => "list",
            Self::Map => "map",
            Self::Optional => "optional_type",
            Self::Type => "type",
        }
    }
}

impl Type {
    pub(crate) fn generic(generic: Generic, parts: impl Into<Arc<[Type]>>) -> Self {
        let parts = parts.into();
        match parts.iter().map(Self::parts).sum::<usize>() {
            0..MAX_PARTS => Self::Generic(generic, parts),
            _ => Self::Dyn,
        }
    }

    fn parts(&self) -> usize {
        match self {
            Self::Generic(_, parts) => 1 + parts.iter().map(Self::parts).sum::<usize>(),
            _ => 1,
        }
    }

    /// `list(A)`
    pub fn list(element: Self) -> Self {
        Self::generic(Generic::List, [element])
    }

    /// `map(K, V)`
    pub fn map(key: Self, value: Self) -> Self {
        Self::generic(Generic::Map, [key, value])
    }

    /// `optional_type(A)`
    pub fn optional(value: Self) -> Self {
        Self::generic(Generic::Optional, [value])
    }

    pub(crate) fn type_of(value: Self) -> Self {
        Self::generic(Generic::Type, [value])
    }

    /// A type by its name.
    pub fn object(name: &str) -> Self {
        Self::Object(name.into())
    }

    pub(crate) fn is_dyn(&self) -> bool {
        *self == Self::Dyn
    }

    /// The inner type of an optional.
    pub(crate) fn as_optional(&self) -> Option<&Self> {
        match self {
            Self::Generic(Generic::Optional, parts) => parts.first(),
            _ => None,
        }
    }

    /// The type arguments of a list, a map or an optional.
    pub(crate) fn arguments(&self) -> &[Self] {
        match self {
            Self::Generic(_, parts) => parts,
            _ => &[],
        }
    }

    /// The type's runtime name, as used in conversion errors.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Error => "error",
            Self::Dyn | Self::Param(_) | Self::Variable(_) => "dyn",
            Self::Null => "null_type",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Duration => "google.protobuf.Duration",
            Self::Timestamp => "google.protobuf.Timestamp",
            Self::Object(name) => name,
            Self::Generic(generic, _) => generic.name(),
        }
    }

    /// The type that an identifier such as `int` denotes as a value.
    pub(crate) fn named(name: &str) -> Option<Self> {
        const NAMED: [Type; 9] = [
            Type::Null,
            Type::Bool,
            Type::Int,
            Type::Uint,
            Type::Double,
            Type::String,
            Type::Bytes,
            Type::Duration,
            Type::Timestamp,
        ];

        let plain = NAMED.into_iter().find(|candidate| candidate.name() == name);
        plain.or_else(|| match name {
            "list" => Some(Self::list(Self::Dyn)),
            "map" => Some(Self::map(Self::Dyn, Self::Dyn)),
            "optional_type" => Some(Self::optional(Self::Dyn)),
            "type" => Some(Self::type_of(Self::Dyn)),
            "net.IP" | "net.CIDR" => Some(Self::object(name)),
            _ => None,
        })
    }

    /// The type with each parameter replaced.
    pub(crate) fn instantiate(&self, fresh: &mut dyn FnMut(char) -> Self) -> Self {
        match self {
            Self::Param(name) => fresh(*name),
            Self::Generic(generic, parts) => {
                let parts: Vec<Self> = parts.iter().map(|part| part.instantiate(fresh)).collect();
                Self::generic(*generic, parts)
            }
            _ => self.clone(),
        }
    }

    /// Reads a type as signatures have it: `map(string, list(int))`.
    pub fn parse(text: &str) -> Self {
        Self::read(text).0
    }

    /// Parses a type, and returns the rest of the text.
    pub(crate) fn read(text: &str) -> (Self, &str) {
        let end = text.find(['(', ')', ',']).unwrap_or(text.len());
        let (name, mut rest) = text.split_at(end);

        let mut parts = Vec::new();
        if rest.starts_with('(') {
            while !rest.starts_with(')') {
                // Skip the `(` or `,` before the argument.
                let (part, after) = Self::read(rest[1..].trim_start());
                parts.push(part);
                rest = after;
            }
            rest = &rest[1..];
        }

        let generic = |generic, parts: Vec<Self>| Self::generic(generic, parts);
        let ty = match name.trim() {
            "list" => generic(Generic::List, parts),
            "map" => generic(Generic::Map, parts),
            "optional" => generic(Generic::Optional, parts),
            "type" => generic(Generic::Type, parts),
            "dyn" => Self::Dyn,
            "duration" => Self::Duration,
            "timestamp" => Self::Timestamp,
            name if name.len() == 1 => Self::Param(name.as_bytes()[0].into()),
            name => Self::named(name).unwrap_or_else(|| Self::object(name)),
        };
        (ty, rest)
    }
}

/// Formats the type for error messages.
impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Error => f.write_str("!error!"),
            Self::Null => f.write_str("null"),
            Self::Duration => f.write_str("duration"),
            Self::Timestamp => f.write_str("timestamp"),
            Self::Variable(number) => write!(f, "_var{number}"),
            Self::Generic(generic, parts) => write!(f, "{}({})", generic.name(), joined(parts)),
            _ => f.write_str(self.name()),
        }
    }
}

pub(crate) fn joined(types: &[Type]) -> String {
    let texts: Box<[String]> = types.iter().map(|part| format!("{part}")).collect();
    texts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn types_are_parsed_and_formatted() {
        let (read, rest) = Type::read("map(string, list(optional(A))), int");
        assert_eq!(read.to_string(), "map(string, list(optional_type(dyn)))");
        assert_eq!(rest, ", int");
    }

    #[test]
    fn exponentially_growing_type_is_capped_in_size() {
        let double = |part: Type, _| Type::map(part.clone(), part);
        assert_eq!((0..8).fold(Type::Int, double).parts(), 511);
        assert!((0..200).fold(Type::Int, double).parts() <= MAX_PARTS);
    }
}
