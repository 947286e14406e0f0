//! The gateway's Service. It holds its ports on the nodes and publishes its own addresses, unless
//! it requests one from an IPPool.

use alloc::string::ToString;

use knarr_reconcile_core::{CachedObject, EventKind, InformerCache, Plan};

use super::pools::{self, Source};
use super::{event, failed, publish, refusal};
use crate::facts::Service;

const MASQUERADED: &str = "Clients of the pool address can appear with a node's address, and pass \
    source lists that allow the nodes: set externalTrafficPolicy to Local";

/// Removes the pool addresses that the gateway may not keep, and reports what it cannot have.
pub(super) fn balance(view: &InformerCache, row: &CachedObject) -> Plan {
    let release = || Plan::writes(publish(row, &[]).into_iter().collect());
    let mut plan = match Source::of(view, row) {
        _ if Service::of(row).wish.is_none() => release(),
        Source::Unknown => return Plan::view_is_behind(),
        Source::Pools(pools) => pools::settle(view, row, &pools),
        Source::Nodes => release().with_event(failed(row, "no IPPool is ready: create one")),
    };

    // `Local` cannot be the default: no node would announce a gateway that runs on no node.
    let service = Service::of(row);
    if service.wish.is_some() && !service.has_gateway_status() && !service.balances_locally() {
        let warning =
            event(row, EventKind::Warning, "ClientAddressHidden", MASQUERADED.to_string());
        plan = plan.with_event(warning);
    }

    match refusal(view, row) {
        Some(why) => plan.with_event(failed(row, &why)),
        None => plan,
    }
}
