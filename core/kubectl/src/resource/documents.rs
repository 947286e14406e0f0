//! Splits a stream of YAML or JSON into documents.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;

use serde_json::Value;

/// Converts one YAML document to JSON.
pub type ParseYaml<'a> = &'a dyn Fn(&str) -> Result<Value, String>;

/// The documents of a file, without empty ones. An error is the last element.
pub fn documents(bytes: &[u8], parse_yaml: ParseYaml<'_>) -> Vec<Result<Value, String>> {
    let text = match decode(bytes) {
        Ok(text) => text,
        Err(why) => return vec![Err(why)],
    };
    let mut documents = Vec::new();
    if text.trim_start().starts_with('{') {
        for document in serde_json::Deserializer::from_str(&text).into_iter::<Value>() {
            documents.push(document.map_err(|error| format!("json: {error}")));
        }
        // One JSON document before an error may be the beginning of a YAML stream.
        if documents.len() > 2 || documents.iter().all(Result::is_ok) {
            return documents;
        }
        documents.clear();
    }
    for part in split_yaml(&text) {
        match parse_yaml(part) {
            Ok(Value::Null) => {}
            Ok(document) => documents.push(Ok(document)),
            Err(why) => {
                documents.push(Err(format!("error converting YAML to JSON: yaml: {why}")));
                break;
            }
        }
    }
    documents
}

/// UTF-8, or UTF-16 with a byte order mark, as PowerShell writes it.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = rest.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16(&units).map_err(|error| error.to_string())
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            String::from_utf8(rest.to_vec()).map_err(|error| error.to_string())
        }
    }
}

fn split_yaml(text: &str) -> Vec<&str> {
    let (mut parts, mut start, mut end) = (Vec::new(), 0, 0);
    for line in text.split_inclusive('\n') {
        let rest = line.strip_prefix("---").map(str::trim);
        if rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('#')) {
            parts.push(&text[start..end]);
            start = end + line.len();
        }
        end += line.len();
    }
    parts.push(&text[start..]);
    parts
}
