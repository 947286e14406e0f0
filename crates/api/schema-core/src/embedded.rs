//! Validation of embedded resources (`x-kubernetes-embedded-resource`): each must name its kind and
//! have valid object metadata.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

/// Validates the embedded resources in the value at `path`.
pub(crate) fn validate(schema: &Value, value: &Value, path: &str, out: &mut Vec<Cause>) {
    match value {
        Value::Object(entries) => {
            if schema["x-kubernetes-embedded-resource"] == true {
                validate_resource(value, path, out);
            }

            for (name, value) in entries {
                match schema["properties"].get(name) {
                    Some(inner) => validate(inner, value, &format!("{path}.{name}"), out),
                    None => {
                        let inner = &schema["additionalProperties"];
                        validate(inner, value, &format!("{path}[{name}]"), out);
                    }
                }
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                validate(&schema["items"], item, &format!("{path}[{index}]"), out);
            }
        }
        _ => {}
    }
}

fn validate_resource(value: &Value, path: &str, out: &mut Vec<Cause>) {
    for name in ["apiVersion", "kind"] {
        let field = format!("{path}.{name}");
        let text = value[name].as_str();
        match text {
            None => out.push(Cause::required(field, "")),
            Some("") => out.push(Cause::invalid(field, &"".into(), "must not be empty")),
            Some(text) => {
                let rule = if name == "kind" { check_kind } else { check_version };
                if let Err(problem) = rule(text) {
                    out.push(Cause::invalid(field, &text.into(), &problem));
                }
            }
        }
    }

    validate_metadata(&value["metadata"], &format!("{path}.metadata"), out);
}

fn check_kind(kind: &str) -> Result<(), String> {
    names::dns1035_label(&kind.to_lowercase())
        .map_err(|why| format!("may have mixed case, but should otherwise match: {why}"))
}

fn check_version(version: &str) -> Result<(), String> {
    match version.matches('/').count() {
        0 | 1 => Ok(()),
        _ => Err(format!("unexpected GroupVersion string: {version}")),
    }
}

type Rule = fn(&str) -> names::Verdict;

fn validate_metadata(metadata: &Value, path: &str, out: &mut Vec<Cause>) {
    let mut check = |field: String, text: &str, rule: Rule| {
        if let Err(problem) = rule(text) {
            out.push(Cause::invalid(field, &text.into(), &problem));
        }
    };

    let rules: [(&str, Rule); 3] = [
        ("generateName", names::path_segment),
        ("name", names::path_segment),
        ("namespace", names::dns1123_label),
    ];
    for (name, rule) in rules {
        let text = metadata[name].as_str().unwrap_or_default();
        if !text.is_empty() {
            check(format!("{path}.{name}"), text, rule);
        }
    }

    for (key, value) in metadata["labels"].as_object().into_iter().flatten() {
        check(format!("{path}.labels"), key, names::qualified_name);
        check(format!("{path}.labels"), value.as_str().unwrap_or_default(), names::label_value);
    }
    for key in metadata["annotations"].as_object().into_iter().flat_map(knarr_json_core::Map::keys)
    {
        check(format!("{path}.annotations"), &key.to_lowercase(), names::qualified_name);
    }
}
