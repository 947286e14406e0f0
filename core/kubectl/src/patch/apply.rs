//! Client-side `apply`: the last applied configuration, and the patch for an existing object.

use alloc::format;
use alloc::string::ToString;

use knarr_api_core::PatchType;
use serde_json::{Value, json};

use super::{Conflicts, DiffError, MergeRules, Patch, merge_three_way, strategic_three_way};
use crate::go_json;
use crate::tree::map_at;

/// The annotation that holds the configuration of the last `apply`.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The text of an object's last applied configuration.
pub fn last_applied(object: &Value) -> Option<&str> {
    object["metadata"]["annotations"][LAST_APPLIED].as_str().filter(|text| !text.is_empty())
}

/// The object with itself as its last applied configuration, for `apply` and `--save-config`.
pub fn with_last_applied(object: &Value) -> Value {
    let mut object = object.clone();
    map_at(&mut object, "/metadata/annotations").remove(LAST_APPLIED);
    let text = format!("{}\n", go_json::encode(&object));
    map_at(&mut object, "/metadata/annotations").insert(LAST_APPLIED.to_string(), text.into());
    object
}

/// Gives `to` the last applied configuration of `from`, or none.
pub fn copy_last_applied(from: &Value, to: &mut Value) {
    let annotations = map_at(to, "/metadata/annotations");
    annotations.remove(LAST_APPLIED);
    annotations.extend(last_applied(from).map(|text| (LAST_APPLIED.to_string(), text.into())));
    if annotations.is_empty() {
        map_at(to, "/metadata").remove("annotations");
    }
}

/// The patch that applies a manifest to the live object. Without `rules` it is a merge patch, for
/// which conflicts are not detected.
pub fn apply_patch(
    rules: Option<MergeRules<'_>>,
    manifest: &Value,
    live: &Value,
    conflicts: Conflicts,
) -> Result<Patch, DiffError> {
    let applied = last_applied(live).map_or(Ok(json!({})), serde_json::from_str::<Value>);
    let applied = applied.map_err(|_| DiffError::Invalid("invalid JSON document".to_string()))?;
    let wanted = with_last_applied(manifest);
    if let Some(rules) = rules {
        let body = strategic_three_way(rules, [&applied, &wanted, live], conflicts)?;
        return Ok(Patch { kind: PatchType::Strategic, body });
    }
    let body = merge_three_way(&applied, &wanted, live);
    if ["/apiVersion", "/kind", "/metadata/name"].iter().any(|it| body.pointer(it).is_some()) {
        let problem = "At least one of apiVersion, kind and name was changed";
        return Err(DiffError::Invalid(problem.to_string()));
    }
    Ok(Patch { kind: PatchType::Merge, body })
}
