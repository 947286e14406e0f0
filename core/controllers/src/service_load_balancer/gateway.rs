//! The gateway's Service. It holds its ports on the nodes and publishes its own addresses, unless
//! it requests one from an IPPool.

use knarr_reconcile_core::{CachedObject, InformerCache, Plan};

use super::pools::{self, Source};
use super::{failed, publish, refusal};
use crate::facts::Service;

/// Removes the pool addresses that the gateway may not keep, and reports what it cannot have.
pub(super) fn balance(view: &InformerCache, row: &CachedObject) -> Plan {
    let release = || Plan::writes(publish(row, &[]).into_iter().collect());
    let plan = match Source::of(view, row) {
        _ if Service::of(row).wish.is_none() => release(),
        Source::Unknown => return Plan::view_is_behind(),
        Source::Pools(pools) => pools::settle(view, row, &pools),
        Source::Nodes => release().with_event(failed(row, "no IPPool is ready: create one")),
    };

    match refusal(view, row) {
        Some(why) => plan.with_event(failed(row, &why)),
        None => plan,
    }
}
