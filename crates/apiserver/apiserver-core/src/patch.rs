//! PATCH requests: detects the patch type and applies the patch.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use knarr_api_core::json::{has_duplicate_names, parse};
use knarr_api_core::{Kind, Reason, Status};
use knarr_json_core::{Map, Value};
use knarr_schema_core::{PatchError, Schema, TypeId};

#[derive(Clone, Debug)]
pub(crate) enum Patch {
    Json(Value),
    Merge(Value),
    Strategic(Value),
}

const JSON: &str = "application/json-patch+json";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

fn media_type(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim()
}

/// Whether this is server-side apply's content type.
pub(crate) fn applies(content_type: &str) -> bool {
    media_type(content_type) == APPLY
}

/// Refuses a patch type that the kind does not support.
pub(crate) fn check_type(kind: &Kind, content_type: &str) -> Result<(), Status> {
    let known: &[&str] = match kind.custom {
        true => &[JSON, MERGE, APPLY],
        false => &[JSON, MERGE, STRATEGIC, APPLY],
    };
    if known.contains(&media_type(content_type)) {
        return Ok(());
    }
    let text = "the body of the request was in an unknown format - accepted media types include";
    Err(Status::new(Reason::UnsupportedMediaType, format!("{text}: {}", known.join(", "))))
}

/// Parses a server-side apply configuration.
pub(crate) fn configuration(body: &[u8]) -> Result<Value, Status> {
    let bad = |why: &dyn fmt::Display| Status::bad_request(format!("error decoding YAML: {why}"));
    let tree: Value = serde_json::from_slice(body).map_err(|error| bad(&error))?;
    match tree {
        Value::Object(_) => Ok(tree),
        _ => Err(bad(&"a configuration is an object")),
    }
}

impl Patch {
    /// Reads a body by its media type.
    pub(crate) fn parse(content_type: &str, body: &[u8]) -> Result<Self, Status> {
        let make: fn(Value) -> Self = match media_type(content_type) {
            JSON => Self::Json,
            MERGE => Self::Merge,
            _ => Self::Strategic,
        };
        let tree = parse(body)
            .map_err(|error| Status::bad_request(format!("error decoding patch: {error}")))?;
        Ok(make(tree))
    }

    /// Applies the patch to `shown`, the subresource's view of the object.
    pub(crate) fn apply(
        &self,
        schema: &Schema,
        id: TypeId,
        kind: &Kind,
        name: &str,
        shown: &Value,
    ) -> Result<Value, Status> {
        let result = match self {
            // A Go client encodes a nil list of operations as null.
            Self::Json(Value::Null) => Ok(shown.clone()),
            Self::Json(patch) => knarr_schema_core::json_patch(shown, patch),
            Self::Merge(patch) => {
                let mut tree = shown.clone();
                knarr_schema_core::merge_patch(&mut tree, patch.clone()).map(|()| tree)
            }
            Self::Strategic(patch) => schema.strategic_merge(id, shown.clone(), patch.clone()),
        };
        result.map_err(|error| refusal(kind, name, &error))
    }
}

/// Strict decoding errors of the patch itself, in upstream's wording.
pub(crate) fn issues(schema: &Schema, patch: &Patch, body: &[u8]) -> Vec<String> {
    if let Patch::Merge(tree) | Patch::Strategic(tree) = patch
        && !has_duplicate_names(body, tree)
    {
        return Vec::new();
    }

    let Ok(decoded) = schema.decode_any(body) else { return Vec::new() };
    let duplicates = decoded.issues.iter().map(ToString::to_string);
    if !matches!(patch, Patch::Json(_)) {
        return duplicates.collect();
    }

    let operations = decoded.tree.as_array().into_iter().flatten().enumerate();
    let unknown = operations.flat_map(|(index, operation)| {
        let names = operation.as_object().into_iter().flat_map(Map::keys);
        let names = names.filter(|name| !["op", "path", "from", "value"].contains(&name.as_str()));
        names.map(move |name| format!("unknown field \"[{index}].{name}\""))
    });
    unknown.chain(duplicates).map(|issue| format!("json patch {issue}")).collect()
}

fn refusal(kind: &Kind, name: &str, error: &PatchError) -> Status {
    match error {
        PatchError::BadPatch(text) => Status::bad_request(text.clone()),
        PatchError::Internal(text) => Status::internal(text),
        PatchError::TooLarge(text) => {
            Status::new(Reason::RequestEntityTooLarge, format!("Request entity too large: {text}"))
        }
        PatchError::Unprocessable(text) => {
            let mut status = Status::invalid(kind, name, &[]);
            status.message = text.to_string();
            status
        }
    }
}
