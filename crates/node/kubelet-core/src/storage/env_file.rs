//! Environment variables from a file that an init container wrote (KEP-3721).

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;

use knarr_api_core::IoError;
use knarr_typed_core::Container;
use knarr_typed_core::k8s_openapi::api::core::v1::FileKeySelector;

use crate::error::SpecError;

/// Env files by volume and path: their content, or the read error.
pub type EnvFiles = BTreeMap<(String, String), Result<String, IoError>>;

/// The volume and path of each env file that a container refers to.
pub fn files(container: &Container) -> impl Iterator<Item = (String, String)> {
    let sources = container.env.iter().flatten().filter_map(|env| env.value_from.as_ref());
    let keys = sources.filter_map(|source| source.file_key_ref.as_ref());
    keys.map(|key| (key.volume_name.clone(), key.path.clone()))
}

/// The value of a variable; `None` leaves it out.
pub(crate) fn value(key: &FileKeySelector, files: &EnvFiles) -> Result<Option<String>, SpecError> {
    let place = (key.volume_name.clone(), key.path.clone());
    let text = files.get(&place).and_then(|file| file.as_ref().ok());
    let found = text.and_then(|text| parse(text, &key.key).ok());
    match found.ok_or("couldn't parse env file")? {
        value if !value.is_empty() => Ok(Some(value)),
        _ if key.optional.unwrap_or(false) => Ok(None),
        _ => {
            Err(format!("environment variable key {:?} not found in file {:?}", key.key, key.path)
                .into())
        }
    }
}

/// The value of `key` in a file of lines like `KEY='value' # comment`; empty if it is absent.
/// Values are literal and may span lines. Everything before the key must be well-formed.
fn parse(text: &str, key: &str) -> Result<String, &'static str> {
    let blank = [' ', '\t'];
    let text = text.replace("\r\n", "\n");
    let mut rest = text.as_str();

    while !rest.is_empty() {
        let (line, next_lines) = rest.split_once('\n').unwrap_or((rest, ""));
        let line = line.trim_start_matches(blank);
        if line.is_empty() || line.starts_with('#') {
            rest = next_lines;
            continue;
        }

        let (name, value) = line.split_once('=').ok_or("missing '='")?;
        if name.is_empty() || name.ends_with(blank) {
            return Err("no name before '='");
        }
        if value.starts_with(blank) {
            // As in a shell, `KEY= 'value'` sets nothing.
            if name == key {
                return Ok(String::new());
            }
            rest = next_lines;
            continue;
        }

        // The value may span lines, so continue in `rest`, not in `line`.
        let (value, next_lines) = split_quoted_value(rest)?;

        if name == key {
            return Ok(value.to_owned());
        }
        rest = next_lines;
    }
    Ok(String::new())
}

/// Splits `NAME='value' # comment` into the value and the lines after it.
fn split_quoted_value(text: &str) -> Result<(&str, &str), &'static str> {
    let after_equals = text.split_once('=').map_or("", |(_, value)| value);
    let quoted = after_equals.strip_prefix('\'').ok_or("no quoted value")?;
    let (value, after) = quoted.split_once('\'').ok_or("unterminated quote")?;

    let (comment, next_lines) = after.split_once('\n').unwrap_or((after, ""));
    let comment = comment.trim_start_matches([' ', '\t']);
    if !comment.is_empty() && !comment.starts_with('#') {
        return Err("unexpected text after the value");
    }
    Ok((value, next_lines))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Cases of upstream's `pkg/kubelet/util/env`.
    #[test]
    fn env_files_are_parsed_like_upstream() {
        let text = "# c\n\n  A='1'\nB='two\nlines' # why\nC= 'x'\nD='$A \"q\"'\nE=''\n";
        for (key, expected) in
            [("A", "1"), ("B", "two\nlines"), ("C", ""), ("D", "$A \"q\""), ("E", ""), ("F", "")]
        {
            assert_eq!(parse(text, key).as_deref(), Ok(expected), "{key}");
        }
        for bad in ["A", "=x", "A ='1'", "A=1", "A=\"1\"", "A='1", "A='1' x"] {
            assert!(parse(bad, "A").is_err(), "{bad}");
        }
        assert_eq!(parse("A='1'\nrubbish", "A").as_deref(), Ok("1"), "what follows is not read");
    }
}
