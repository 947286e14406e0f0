//! kubectl's output formats, byte for byte.
//!
//! [`OutputFlags`] turns `-o` and its companions into a [`Printer`] for objects, or tells `get` to
//! use a [`TablePrinter`] for the server's Tables. [`SortBy`] orders either input first.
//!
//! The caller's duties:
//!
//! - Write the output buffer to standard output and clear it as often as it likes, and also after
//!   an error, which may leave partial output.
//! - Flush a printer after each batch: a list, or one watch event.
//! - Use one [`TablePrinter`] for each resource, with an empty line between their outputs.
//!
//! Members are printed in the order of their names, as upstream does for objects from a server or a
//! file. Recursion is as deep as the object, which serde_json limits to 128 levels.
#![no_std]

extern crate alloc;

pub mod cells;
mod changes;
pub mod colour;
mod custom_columns;
mod flags;
mod go_template;
mod go_template_check;
mod kyaml;
mod printer;
mod sort_by;
mod table;
mod tabwriter;
pub mod terminal;

use alloc::string::String;

pub use changes::Change;
pub use flags::{GetOutput, OutputFlags, ReadFile};
pub use knarr_jsonpath_core::MissingKeys;
pub use knarr_yaml_core as yaml;
pub use printer::Printer;
pub use sort_by::SortBy;
pub use table::{TableOptions, TablePrinter};
pub use tabwriter::TabWriter;

/// A failure with upstream's text, which kubectl prints after `error: `.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub enum Error {
    /// A flag or a template is invalid, whatever the objects are.
    Usage(String),
    /// An object cannot be printed in this format.
    Print(String),
    /// The objects cannot be sorted by this field.
    Sort(String),
}
