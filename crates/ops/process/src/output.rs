//! Writes command output as text, JSON or YAML.

use std::fmt;
use std::io::Write as _;

use clap::ValueEnum;

use crate::fatal::Fatal;

/// The value of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text.
    Text,
    /// JSON.
    Json,
    /// YAML.
    Yaml,
}

impl Format {
    /// Prints `tree` as JSON or YAML, or else `text`.
    pub fn print(self, tree: &knarr_json_core::Value, text: &str) -> Result<(), Fatal> {
        let text = match self {
            Self::Text => text.to_owned(),
            Self::Json => escape_controls(&serde_json::to_string_pretty(tree)?),
            Self::Yaml => knarr_yaml_core::to_string(tree),
        };
        println!("{}", text.trim_end());
        Ok(())
    }
}

/// Escapes DEL and the C1 controls in JSON. It allows them in strings, but a terminal obeys them.
fn escape_controls(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        match character {
            '\u{7f}'..='\u{9f}' => escaped += &format!("\\u{:04x}", u32::from(character)),
            _ => escaped.push(character),
        }
    }
    escaped
}

/// Prints a line to standard output and ignores errors: a server must keep running when, for
/// example, the disk behind its output is full.
pub fn print_line(text: impl fmt::Display) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_yaml_have_no_raw_control_characters() {
        let tree = knarr_json_core::json!({"log": "é\u{9b}2J\u{7f}"});

        assert_eq!(escape_controls(&tree.to_string()), r#"{"log":"é\u009b2J\u007f"}"#);
        assert!(!knarr_yaml_core::to_string(&tree).contains(['\u{9b}', '\u{7f}']));
    }
}
