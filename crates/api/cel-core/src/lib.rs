//! The Common Expression Language (CEL), as Kubernetes uses it for conditions and validation rules.
//!
//! An [`Environment`] holds the declarations and compiles expressions: `parser` with `macros`, then
//! `checker` and `validate`. An [`Ast`] estimates its maximum cost and becomes a [`Program`], which
//! runs with variable bindings and a cost limit. Error messages, costs and results match cel-go
//! 0.26 and the Kubernetes libraries.
//!
//! Nothing here does IO or reads a clock. All work is bounded by the length of the expression and
//! the cost limit. All stages recurse, to a limited depth: in an unoptimised build, the caller must
//! have 4 MiB of stack left.
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod admission;
mod ast;
mod authorizer;
mod builder;
mod checker;
mod cost;
mod environment;
mod error;
mod escaping;
mod estimate;
mod eval;
mod extension;
mod functions;
mod issue;
mod json;
mod lexer;
mod macros;
mod parser;
mod regexp;
mod semver;
mod time;
mod types;
mod unify;
mod url;
mod validate;
mod value;

#[cfg(test)]
mod tests;

pub use admission::{PolicyEnvironment, admission_environment};
pub use authorizer::{Attributes, Decision};
pub use environment::{Activation, Ast, Environment, Evaluation, Program};
pub use error::Error;
pub use escaping::{escape, is_reserved};
pub use estimate::{Estimate, Sizes};
pub use extension::{Extension, Format, Scope};
pub use issue::{Issue, Issues};
pub use regexp::{Regex, go_regex};
pub use semver::Semver;
pub use time::parse_timestamp;
pub use types::{Generic, Type};
pub use url::Url;
pub use value::{Key, List, Map, Merge, Object, Value};
