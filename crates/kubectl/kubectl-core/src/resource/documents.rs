//! Splits a stream of YAML or JSON into documents.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_yaml_core::{decode_text, to_json};

/// The documents of a file, without empty ones. An error is the last element.
pub fn documents(bytes: &[u8]) -> Vec<Result<Value, String>> {
    let mut text = match decode_text(bytes) {
        Ok(text) => text,
        Err(error) => {
            return with_invalid_comments(bytes).unwrap_or_else(|| vec![Err(error.to_string())]);
        }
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
        let failed = |error| format!("error converting YAML to JSON: yaml: {error}");
        match part.and_then(|part| to_json(part.as_bytes()).map_err(failed)) {
            Ok(Value::Null) => {}
            Ok(document) => documents.push(Ok(document)),
            Err(error) => {
                documents.push(Err(error));
                break;
            }
        }
    }
    documents
}

/// The documents of a file whose invalid UTF-8 is all in comments. Upstream also accepts it in
/// values, and stores U+FFFD instead.
fn with_invalid_comments(bytes: &[u8]) -> Option<Vec<Result<Value, String>>> {
    let text = String::from_utf8_lossy(bytes);
    decode_text(text.as_bytes()).ok()?;
    let documents = documents(text.as_bytes());
    let is_intact = |document: &Value| !document.to_string().contains(char::REPLACEMENT_CHARACTER);
    documents.iter().all(|it| it.as_ref().is_ok_and(is_intact)).then_some(documents)
}

/// The text between `---` lines. An error is the last element.
fn split_yaml(text: &str) -> Vec<Result<&str, String>> {
    let mut parts = Vec::new();
    let mut document_start = 0;
    let mut line_start = 0;
    for line in text.split_inclusive('\n') {
        match line.strip_prefix("---").map(str::trim) {
            Some(rest) if rest.is_empty() || rest.starts_with('#') => {
                parts.push(Ok(&text[document_start..line_start]));
                document_start = line_start + line.len();
            }
            // YAML would read `---apiVersion` as a key, and merge two documents.
            Some(rest) if !line[3..].starts_with([' ', '\t']) => {
                parts.push(Err(format!("invalid Yaml document separator: {rest}")));
                return parts;
            }
            _ => {}
        }
        line_start += line.len();
    }

    parts.push(Ok(&text[document_start..]));
    parts
}
