//! The CRD of a migrated resource: its condition `StorageMigrating`, and its `storedVersions`.
//!
//! Invariant: `storedVersions` shrinks only after a migration that has succeeded, and during which
//! the CRD's spec has not changed. Otherwise objects may be stored in several versions.

use alloc::format;

use knarr_api_core::json::{items, text};
use knarr_api_core::{ObjectKey, PatchType};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{CachedObject, Ctx, DEFINITIONS, InformerCache, Write};

use crate::conditions;

const MIGRATING: &str = "StorageMigrating";

/// Records the CRD's generation at the start of a migration; `None` if there is no such CRD.
pub(super) fn begin(
    cache: &InformerCache,
    name: &ObjectKey,
    migration: &CachedObject,
    ctx: &Ctx<'_>,
) -> Option<Write> {
    let crd = cache.get(DEFINITIONS, name)?;

    let message = format!("Migration {} is running", migration.key.name);
    let condition = conditions::standard(ctx, MIGRATING, "True", "MigrationRunning", &message);
    Some(patch_status(crd, condition, json!({})))
}

/// Records the result of a migration; `None` if there is no such CRD, or it has the result.
pub(super) fn end(
    cache: &InformerCache,
    name: &ObjectKey,
    result: Result<(), &str>,
    ctx: &Ctx<'_>,
) -> Option<Write> {
    let crd = cache.get(DEFINITIONS, name)?;
    let list = conditions::of(crd);
    let running = conditions::find(&list, MIGRATING).filter(|it| it["status"] == "True")?;

    let tree = crd.tree();
    let storage = items(&tree, "/spec/versions").find(|version| version["storage"] == true);
    let is_unchanged = running["observedGeneration"] == tree["metadata"]["generation"];

    let mut status = json!({});
    let (reason, message) = match (result, storage.filter(|_| is_unchanged)) {
        (Err(_), _) => ("MigrationFailed", "The migration has failed"),
        (Ok(()), Some(version)) => {
            status["storedVersions"] = json!([text(version, "/name")]);
            let message = "The migration has succeeded and the stored versions have been updated";
            ("MigrationSucceeded", message)
        }
        (Ok(()), None) => {
            let message = "The migration has succeeded but the stored versions have not been \
                           updated due to a generation mismatch";
            ("MigrationSucceeded", message)
        }
    };
    Some(patch_status(crd, conditions::standard(ctx, MIGRATING, "False", reason, message), status))
}

/// Sets a condition and the fields of `status`, if the CRD is still as cached.
fn patch_status(crd: &CachedObject, mut condition: Value, mut status: Value) -> Write {
    condition["observedGeneration"] = crd.field(&["metadata", "generation"]);
    let mut list = conditions::of(crd);
    conditions::replace(&mut list, condition);
    status["conditions"] = list.into();

    let write = Write::Patch {
        resource: DEFINITIONS,
        object: (*crd.key).clone(),
        subresource: "status",
        form: PatchType::Merge,
        body: json!({"status": status}),
    };
    write.if_unchanged(crd)
}
