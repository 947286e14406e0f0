//! Applies patches without a server, for `--local` and `--dry-run=client`.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::ToString;

use knarr_api_core::PatchType;
use knarr_json_core::Value;
use knarr_schema_core::{Schema, json_patch, merge_patch};

use super::{MergeRules, Patch};
use crate::Result;
use crate::tree::{group_version_kind, type_of};

impl Patch {
    /// The patched object.
    pub fn apply(&self, schema: &Schema, object: &Value) -> Result<Value> {
        let mut copy = object.clone();
        let body = self.body.clone();

        let patched = match self.kind {
            PatchType::Json => json_patch(object, &body),
            PatchType::Merge => merge_patch(&mut copy, body).map(|()| copy),
            PatchType::Strategic => {
                let id = MergeRules::builtin(schema, object).and(type_of(schema, object));
                let id = id.ok_or_else(|| {
                    let kind = group_version_kind(object);
                    format!(
                        "strategic merge patch is not supported for {kind} locally, try \
                     --type merge"
                    )
                })?;
                schema.strategic_merge(id, copy, body)
            }
        };
        Ok(patched.map_err(|error| error.to_string())?)
    }
}

/// Removes the null members of all maps, which mean "delete" only in a patch.
pub fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.retain(|_, member| !member.is_null());
            members.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

/// Replaces the values of two versions of a Secret for `kubectl diff`, so that only the fact of a
/// change shows. Unlike upstream, it also hides the copy in the last applied configuration.
pub fn mask_secrets(live: &mut Value, merged: &mut Value) {
    const COPY: &str = "/metadata/annotations/kubectl.kubernetes.io~1last-applied-configuration";
    let keys = [&*live, &*merged].map(|it| it["data"].as_object()).into_iter().flatten();
    let keys = keys.flat_map(|data| data.keys());
    let pointers = keys.map(|key| format!("/data/{}", key.replace('~', "~0").replace('/', "~1")));
    for pointer in pointers.chain([COPY.to_string()]).collect::<BTreeSet<_>>() {
        match (live.pointer_mut(&pointer), merged.pointer_mut(&pointer)) {
            (Some(old), Some(new)) if old != new => {
                (*old, *new) = ("*** (before)".into(), "*** (after)".into());
            }
            (old, new) => old.into_iter().chain(new).for_each(|value| *value = "***".into()),
        }
    }
}
