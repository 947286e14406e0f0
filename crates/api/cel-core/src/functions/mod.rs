//! The function table. Each entry has a cost, an implementation, and overloads in the order in
//! which the checker tries them.
//!
//! To add a function, add an entry in the file of its library.

mod authz;
mod format;
mod kubernetes;
mod lists;
mod optional;
mod standard;
mod strings;
mod times;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use spin::Once;

use crate::Activation;
use crate::cost::Cost;
use crate::error::Error;
use crate::regexp::Regex;
use crate::types::Type;
use crate::value::Value;

pub(crate) use format::check as check_format;
pub(crate) use standard::{append, insert};

pub(crate) type Outcome = Result<Value, Error>;

/// How a function is evaluated.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Run {
    Plain(fn(&[Value]) -> Outcome),
    /// The second argument is a pattern.
    Pattern(fn(&Regex, &[Value]) -> Outcome),
    /// Calls the authorizer.
    Authorize(fn(&dyn Activation, &[Value]) -> Outcome),
    /// An attribute operator: `a.?b`, `a[b]`, `a[?b]`, `a ? b : c`.
    Attribute,
    /// Short-circuits when a term has this value.
    Logic(bool),
    /// An error counts as true.
    NotStrictlyFalse,
    /// The second argument is the fallback for an empty optional. `true` means that it is an
    /// optional too.
    OptionalOr(bool),
}

/// A function's name, cost, implementation and overloads.
type Row = (&'static str, Cost, Run, &'static [&'static str]);

#[derive(Debug)]
pub(crate) struct Function {
    pub(crate) name: &'static str,
    pub(crate) cost: Cost,
    pub(crate) run: Run,
    pub(crate) overloads: Vec<Overload>,
}

/// A function's signature.
#[derive(Debug)]
pub(crate) struct Overload {
    /// Whether the first argument is the receiver.
    pub(crate) member: bool,
    pub(crate) args: Vec<Type>,
    pub(crate) result: Type,
}

impl Overload {
    /// Reads `(string, int) bool`, or `string.(int) bool` for a call on a string.
    fn read(text: &str) -> Self {
        let (target, rest) = text.split_once('(').expect("a signature has parentheses");
        // The target may have parentheses itself: `list(A).(A) int`.
        let (target, mut rest) = match text.split_once(".(") {
            Some((target, rest)) => (target, rest),
            None => (target, rest),
        };

        let mut args = Vec::new();
        if !target.is_empty() {
            args.push(Type::read(target).0);
        }
        while !rest.starts_with(')') {
            let (arg, after) = Type::read(rest.trim_start_matches([',', ' ']));
            args.push(arg);
            rest = after;
        }

        Self { member: !target.is_empty(), args, result: Type::read(rest[1..].trim()).0 }
    }
}

pub(crate) fn find(name: &str) -> Option<&'static Function> {
    static FUNCTIONS: Once<BTreeMap<&'static str, Function>> = Once::new();
    FUNCTIONS.call_once(index_functions).get(name)
}

fn index_functions() -> BTreeMap<&'static str, Function> {
    let libraries = [
        standard::ROWS,
        times::ROWS,
        optional::ROWS,
        strings::ROWS,
        lists::ROWS,
        kubernetes::ROWS,
        authz::ROWS,
    ];

    let mut functions = BTreeMap::new();
    for &(name, cost, run, signatures) in libraries.into_iter().flatten() {
        let overloads = signatures.iter().map(|text| Overload::read(text)).collect();
        functions.insert(name, Function { name, cost, run, overloads });
    }
    functions
}

/// The error for argument types without an overload.
fn unsupported() -> Outcome {
    Err(Error::NoSuchOverload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn overload_signatures_are_parsed() {
        let overload = Overload::read("list(A).(A, map(string, int)) optional(A)");
        assert!(overload.member);
        let args: Vec<_> = overload.args.iter().map(ToString::to_string).collect();
        assert_eq!(args, ["list(dyn)", "dyn", "map(string, int)"]);
        assert_eq!(overload.result.to_string(), "optional_type(dyn)");
        assert!(Overload::read("() int").args.is_empty());
    }

    #[test]
    fn no_function_is_declared_twice() {
        let libraries = [standard::ROWS, times::ROWS, optional::ROWS, strings::ROWS, lists::ROWS];
        let rows = libraries.into_iter().chain([kubernetes::ROWS, authz::ROWS]).flatten();
        let mut names: Vec<_> = rows.map(|row| row.0).collect();
        names.sort_unstable();
        let count = names.len();
        names.dedup();
        assert_eq!(names.len(), count);
    }
}
