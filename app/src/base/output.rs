//! Writes command output as text, JSON or YAML.

use std::fmt;
use std::io::Write as _;

use clap::ValueEnum;

use crate::base::fatal::Fatal;

/// The value of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text.
    Text,
    /// JSON.
    Json,
    /// YAML.
    Yaml,
}

impl Format {
    /// Prints `tree` as JSON or YAML, or else `text`.
    pub(crate) fn print(self, tree: &knarr_json_core::Value, text: &str) -> Result<(), Fatal> {
        let text = match self {
            Self::Text => text.to_owned(),
            Self::Json => serde_json::to_string_pretty(tree)?,
            Self::Yaml => knarr_yaml_core::to_string(tree),
        };
        println!("{}", text.trim_end());
        Ok(())
    }
}

/// Prints a line to standard output and ignores errors: a server must keep running when, for
/// example, the disk behind its output is full.
pub(crate) fn print_line(text: impl fmt::Display) {
    let _ = writeln!(std::io::stdout(), "{text}");
}
