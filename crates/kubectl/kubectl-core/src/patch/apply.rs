//! Client-side `apply`: the last applied configuration, and the patch for an existing object.

use alloc::format;
use alloc::string::ToString;

use knarr_api_core::PatchType;
use knarr_json_core::{Value, json};

use super::{Conflicts, DiffError, MergeRules, Patch, merge_three_way, strategic_three_way};
use crate::go_json;
use crate::tree::map_at;

/// The annotation that holds the configuration of the last `apply`.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The text of an object's last applied configuration.
pub fn last_applied(object: &Value) -> Option<&str> {
    object["metadata"]["annotations"][LAST_APPLIED].as_str().filter(|text| !text.is_empty())
}

/// The configuration that a manifest stands for: it has no last applied configuration of its own,
/// and an annotation without a value is empty.
pub fn without_last_applied(object: &Value) -> Value {
    let mut object = object.clone();
    let annotations = map_at(&mut object, "/metadata/annotations");
    annotations.remove(LAST_APPLIED);
    annotations.values_mut().filter(|value| value.is_null()).for_each(|value| *value = "".into());
    object
}

/// The object with itself as its last applied configuration, for `apply` and `--save-config`.
pub fn with_last_applied(object: &Value) -> Value {
    let mut object = without_last_applied(object);
    let text = format!("{}\n", go_json::encode(&object));
    map_at(&mut object, "/metadata/annotations").insert(LAST_APPLIED.to_string(), text.into());
    object
}

/// The patch that gives the live object the `wanted` configuration, which is the result of
/// [`with_last_applied`] or [`without_last_applied`]. Without `rules` it is a merge patch, for
/// which conflicts are not detected.
pub fn apply_patch(
    rules: Option<MergeRules<'_>>,
    wanted: &Value,
    live: &Value,
    conflicts: Conflicts,
) -> Result<Patch, DiffError> {
    let applied = last_applied(live).map_or(Ok(json!({})), serde_json::from_str::<Value>);
    let applied = applied.map_err(|_| DiffError::Invalid("invalid JSON document".to_string()))?;

    if let Some(rules) = rules {
        let body = strategic_three_way(rules, [&applied, wanted, live], conflicts)?;
        return Ok(Patch { kind: PatchType::Strategic, body });
    }

    let body = merge_three_way(&applied, wanted, live);
    if ["/apiVersion", "/kind", "/metadata/name"].iter().any(|it| body.pointer(it).is_some()) {
        let problem = "At least one of apiVersion, kind and name was changed";
        return Err(DiffError::Invalid(problem.to_string()));
    }
    Ok(Patch { kind: PatchType::Merge, body })
}
