//! Parses durations, booleans and YAML files in Go's syntax, as upstream's flags use it.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use jiff::SignedDuration;
use knarr_gostd_core::duration::parse_wide;
pub use knarr_os::paths::read_file;
use knarr_yaml_core::Document;

/// Parses a Go duration such as `1m30s`. Rejects zero.
pub fn duration(text: &str) -> Result<Duration, String> {
    match duration_or_zero(text)? {
        Duration::ZERO => {
            Err(format!("invalid duration {text:?}: expected a positive value such as 1m30s"))
        }
        duration => Ok(duration),
    }
}

/// Like [`duration`], but accepts zero.
pub fn duration_or_zero(text: &str) -> Result<Duration, String> {
    let max_term = SignedDuration::from_nanos_i128(u64::MAX.into());
    let duration = parse_wide(text, max_term).and_then(|duration| duration.try_into().ok());
    duration.ok_or_else(|| format!("invalid duration {text:?}: expected a value such as 1m30s"))
}

/// Parses a boolean as Go's `strconv.ParseBool` does.
pub fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("invalid boolean {text:?}: expected true or false")),
    }
}

/// Reads a configuration file. The caller adds the path to the error.
pub fn yaml_file(path: impl AsRef<Path>) -> Result<Document, String> {
    Ok(Document::strict(&read_file(path).map_err(|error| error.to_string())?)?)
}

/// Whether a file is an Emacs lock (`.#NAME`) or macOS metadata (`._NAME`). Both have the extension
/// of the file that they belong to.
pub fn is_editor_file(file: &std::path::Path) -> bool {
    let name = file.file_name().unwrap_or_default().as_encoded_bytes();
    name.starts_with(b".#") || name.starts_with(b"._")
}

/// The text of a file that may be absent. A file that cannot be read is not absent.
pub fn read_optional(file: &Path) -> io::Result<Option<String>> {
    match fs::read(file) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::other(format!("failed to read {}: {error}", file.display()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_in_go_syntax() {
        let read = |text: &str| duration(text).ok().map(|read| read.as_millis());
        assert_eq!(read("50s"), Some(50_000));
        assert_eq!(read("1m30s"), Some(90_000));
        assert_eq!(read("1.5s"), Some(1500));
        assert_eq!(read("3000000h"), Some(10_800_000_000_000));
        assert_eq!(read("1h2ms"), Some(3_600_002));
        for bad in ["", "50", "s", "0", "0s", "-1s", "1d", "99999999999s"] {
            assert_eq!(read(bad), None, "{bad}");
        }
        assert_eq!(duration_or_zero("7000us"), Ok(Duration::from_millis(7)));
        assert_eq!(duration_or_zero("0"), Ok(Duration::ZERO));
        assert!(duration_or_zero("").is_err());
    }
}
