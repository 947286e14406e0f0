//! Deletes Events `--event-ttl` after their last occurrence.

use alloc::vec::Vec;
use core::time::Duration;

use jiff::Timestamp;
use knarr_api_core::Resource;
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, InformerCache, Key, Plan, Wake, Watch, Write,
};

const EVENTS: Resource = Resource::new("v1", "events");
const TTL: Duration = Duration::from_secs(3600);
/// The fields that record when an Event occurred.
const TIMESTAMP_FIELDS: [&[&str]; 3] =
    [&["lastTimestamp"], &["series", "lastObservedTime"], &["eventTime"]];

/// The controller's definition. It runs as the user that may delete anything.
pub fn controller() -> Controller {
    Controller {
        name: "event-ttl-controller",
        user: "system:serviceaccount:kube-system:generic-garbage-collector",
        watches: Vec::from([Watch::new(EVENTS, Wake::Itself)]),
        reconcile,
    }
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(event) = cache.get(EVENTS, &key.object).filter(|event| !event.meta.deleting()) else {
        return Plan::none();
    };

    let age = last_observed(event).map(|at| ctx.now.duration_since(at)).unwrap_or_default();
    let age = Duration::try_from(age).unwrap_or_default();
    match ctx.config.event_ttl.unwrap_or(TTL).checked_sub(age) {
        Some(left) if !left.is_zero() => Plan::none().again_after(left),
        _ => Plan::writes([Write::delete(EVENTS, event).if_unchanged(event)].into()),
    }
}

fn last_observed(event: &CachedObject) -> Option<Timestamp> {
    let times = TIMESTAMP_FIELDS.iter().filter_map(|path| event.field(path).as_str()?.parse().ok());
    times.chain(event.meta.creation_timestamp).max()
}
