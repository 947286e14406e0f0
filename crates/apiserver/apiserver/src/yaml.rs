//! YAML request bodies. A duplicate key is not an error in itself: the last value wins, and the
//! request's field validation decides whether to reject it.

use knarr_api_core::Status;
use knarr_apiserver_core::Content;
use knarr_yaml_core::{Document, Duplicate};

/// Converts the first document of a body to JSON.
///
/// # Errors
/// If it is not valid YAML. The message starts with `what`.
pub(crate) fn as_json(what: &str, body: &[u8]) -> Result<Content, Status> {
    let bad =
        |error| Status::bad_request(format!("{what}error converting YAML to JSON: yaml: {error}"));
    let Document { root, duplicates } = Document::first(body).map_err(bad)?;
    let tree = root.to_json().map_err(bad)?;
    let json = serde_json::to_vec(&tree).expect("a tree has a JSON form").into();
    let message =
        |Duplicate { at, key }| format!("line {}: key {key:?} already set in map", at.line);
    Ok(Content { json, duplicates: duplicates.into_iter().map(message).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_body_is_parsed_like_go_yaml() {
        let content = as_json("", b"defaultMode: 0644\nreplicas: 2.0\n---\n").expect("YAML");
        assert_eq!(&content.json[..], br#"{"defaultMode":420,"replicas":2}"#);
    }

    #[test]
    fn last_duplicate_key_wins_and_duplicates_are_reported() {
        let text = "a: 1\nb:\n  c: [x, {d: 1, d: 2}]\n  c: ~\na: {e: 1.5, f: true}\n";
        let content = as_json("", text.as_bytes()).expect("YAML");
        assert_eq!(&content.json[..], br#"{"a":{"e":1.5,"f":true},"b":{"c":null}}"#);
        assert_eq!(
            content.duplicates,
            [
                "line 3: key \"d\" already set in map",
                "line 4: key \"c\" already set in map",
                "line 5: key \"a\" already set in map",
            ]
        );
    }
}
