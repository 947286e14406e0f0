//! Splits a stream of YAML or JSON into documents.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;

use knarr_yaml_core::{decode_text, to_json};
use serde_json::Value;

/// The documents of a file, without empty ones. An error is the last element.
pub fn documents(bytes: &[u8]) -> Vec<Result<Value, String>> {
    let mut text = match decode_text(bytes) {
        Ok(text) => text,
        Err(why) => return vec![Err(why.to_string())],
    };
    let mut documents = Vec::new();
    if text.trim_start().starts_with('{') {
        for document in serde_json::Deserializer::from_str(&text).into_iter::<Value>() {
            documents.push(document.map_err(|error| format!("json: {error}")));
        }
        // If at most one JSON document precedes an error, the input may be a YAML stream instead.
        if documents.len() > 2 || documents.iter().all(Result::is_ok) {
            return documents;
        }
        documents.clear();
    }
    // Upstream terminates every line, so a final block scalar always ends with a line feed.
    if !text.ends_with('\n') {
        text.to_mut().push('\n');
    }
    for part in split_yaml(&text) {
        match to_json(part.as_bytes()) {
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
