//! The command line: a table of commands and flags, and one engine that behaves like cobra and
//! pflag, with their error texts.

mod complete;
mod dispatch;
mod help;
mod invocation;
mod options;
mod plugins;
mod table;
mod value;

pub use complete::{Completion, Lookup, script as completion_script};
pub use dispatch::{Action, dispatch};
pub use invocation::Invocation;
pub use options::{DryRun, Validation};
pub use plugins::{PluginFile, list_plugins};
pub use table::{Command, Flag, Table};
pub(crate) use value::parse_bool;
pub use value::{FlagType, FlagValue};
