//! Confirms a cached observation with the API server, before a write that cannot be undone.
//!
//! A precondition covers only the object that is written. When the decision rests on another
//! object, whose watch may lag, the controller reads that one live.

use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::Value;
use knarr_reconcile_core::{Ask, Ctx, Plan};

/// The plan to return instead of the write; `None` once `holds` is true of the live object, which
/// is null if it does not exist.
pub(crate) fn unless_confirmed(
    ctx: &Ctx<'_>,
    resource: Resource,
    key: &ObjectKey,
    holds: impl FnOnce(&Value) -> bool,
) -> Option<Plan> {
    let ask = Ask::get(resource, key.clone());
    match ctx.answer(&ask) {
        None => Some(Plan::ask([ask].into())),
        Some(live) => (!holds(live)).then(Plan::cache_is_stale),
    }
}
