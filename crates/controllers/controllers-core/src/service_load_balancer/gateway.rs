//! The gateway's Service. It holds its ports on the nodes and publishes its own addresses, unless
//! it requests one from an IPPool.

use alloc::string::ToString;

use knarr_reconcile_core::{CachedObject, EventKind, InformerCache, Plan};

use super::pools::{self, Source};
use super::{event, failure_event, publish, refusal};
use crate::facts::Service;

const MASQUERADED: &str = "Clients of the pool address can appear with a node's address, and pass \
    source lists that allow the nodes: set externalTrafficPolicy to Local";

/// Removes the pool addresses that the gateway may not keep, and reports what it cannot have.
pub(super) fn balance(cache: &InformerCache, cached_service: &CachedObject) -> Plan {
    let release = || Plan::writes(publish(cached_service, &[]).into_iter().collect());
    let mut plan = match Source::of(cache, cached_service) {
        _ if Service::of(cached_service).request.is_none() => release(),
        Source::Unknown => return Plan::cache_is_stale(),
        Source::Pools(pools) => pools::prune(cache, cached_service, &pools),
        Source::Nodes => {
            release().with_event(failure_event(cached_service, "no IPPool is ready: create one"))
        }
    };

    // `Local` cannot be the default: no node would announce a gateway that runs on no node.
    let service = Service::of(cached_service);
    if service.request.is_some() && !service.has_gateway_status() && !service.balances_locally() {
        let warning = event(
            cached_service,
            EventKind::Warning,
            "ClientAddressHidden",
            MASQUERADED.to_string(),
        );
        plan = plan.with_event(warning);
    }

    match refusal(cache, cached_service) {
        Some(why) => plan.with_event(failure_event(cached_service, &why)),
        None => plan,
    }
}
