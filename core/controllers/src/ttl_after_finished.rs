//! The TTL-after-finished controller: deletes finished Jobs after `ttlSecondsAfterFinished`.

use alloc::vec::Vec;
use core::time::Duration;

use jiff::SignedDuration;
use knarr_json_core::json;
use knarr_reconcile_core::{Controller, Ctx, InformerCache, Key, Plan, Wake, Watch, Write};

use crate::facts::{BY_CONTROLLER, Selects, Workload};
use crate::fields::{JOBS, int, items, text, time};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "ttl-after-finished-controller",
        user: "system:serviceaccount:kube-system:ttl-after-finished-controller",
        watches: Vec::from([
            Watch::new(JOBS, Wake::Itself).with_indexes(&[Workload::BY_SELECTOR, BY_CONTROLLER])
        ]),
        reconcile,
    }
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(JOBS, &key.object) else { return Plan::none() };
    let tree = row.tree();
    let Some(ttl) = int(&tree, "/spec/ttlSecondsAfterFinished") else { return Plan::none() };
    let mut ends = items(&tree, "/status/conditions").filter(|one| {
        one["status"] == "True" && (one["type"] == "Complete" || one["type"] == "Failed")
    });
    let end = ends.next().and_then(|one| time(text(one, "/lastTransitionTime")));
    let Some(end) = end.filter(|_| !row.meta.deleting()) else { return Plan::none() };
    let left = SignedDuration::from_secs(ttl) - ctx.now.duration_since(end);
    match Duration::try_from(left) {
        Ok(left) if !left.is_zero() => Plan::none().again_after(left),
        _ => {
            // The TTL may have been raised since.
            let options = json!({"propagationPolicy": "Foreground"});
            Plan::writes([Write::delete_with(JOBS, row, options).if_unchanged(row)].into())
        }
    }
}
