//! Decides whether a node's grace period has expired.
//!
//! Under overload the cache may lack recent Lease renewals, so a live read confirms each expiry.

use core::time::Duration;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::Value;
use knarr_reconcile_core::{Ask, CachedObject, Ctx, InformerCache};

use crate::fields::{items, text, time};

pub(crate) const LEASES: Resource = Resource::new("coordination.k8s.io/v1", "leases");
const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Upstream's default node monitor grace period.
const GRACE: Duration = Duration::from_secs(50);
/// The resolution of the timestamps in `managedFields`: a smaller clock skew is not measurable.
const MIN_SKEW: SignedDuration = SignedDuration::from_secs(1);

/// The state of a node's grace period.
pub(crate) enum Grace {
    /// The time until it expires.
    Left(Duration),
    /// Expired in the cache; this read has to confirm it.
    Unconfirmed(Ask),
    Expired,
}

/// Checks a node's heartbeats. `asked_at` is when the read of [`Grace::Unconfirmed`] was planned:
/// its answer may have waited in the queue, and says nothing about later renewals.
pub(crate) fn grace(
    view: &InformerCache,
    (row, node): (&CachedObject, &Value),
    asked_at: Option<Timestamp>,
    ctx: &Ctx<'_>,
) -> Grace {
    let left = |deadline: Timestamp| {
        (deadline > ctx.now).then(|| deadline.duration_since(ctx.now).unsigned_abs())
    };
    let key = ObjectKey::new(LEASE_NAMESPACE, &*row.key.name);
    let lease = view.get(LEASES, &key).map(|lease| lease.tree()).unwrap_or_default();
    let cached = deadline(row, node, &lease, ctx);
    if let Some(left) = left(cached) {
        return Grace::Left(left);
    }
    let read = Ask::Watched { resource: LEASES, object: key };
    let Some((answer, asked_at)) = ctx.answer(&read).zip(asked_at) else {
        return Grace::Unconfirmed(read);
    };
    match deadline(row, node, answer, ctx).max(cached) {
        live if live <= asked_at => Grace::Expired,
        live => left(live).map_or(Grace::Unconfirmed(read), Grace::Left),
    }
}

/// The end of the grace period. It counts from the last heartbeat (Lease or status), or from the
/// Node's creation if there is none, but never from before the controllers started.
fn deadline(row: &CachedObject, node: &Value, lease: &Value, ctx: &Ctx<'_>) -> Timestamp {
    let renewed = time(text(lease, "/spec/renewTime"));
    let conditions = items(node, "/status/conditions");
    let posted = conditions.filter_map(|it| time(text(it, "/lastHeartbeatTime"))).max();
    let skew = renewed.and_then(|renewed| clock_skew(lease, renewed)).unwrap_or_default();
    let last = renewed.max(posted).and_then(|last| last.saturating_add(skew).ok());
    let start = last.or(row.meta.creation_timestamp).unwrap_or(ctx.now).max(ctx.since);
    let grace = ctx.config.node_monitor_grace_period.unwrap_or(GRACE);
    start.saturating_add(grace).unwrap_or(Timestamp::MAX)
}

/// A node's clock skew at its last Lease renewal; positive if it is behind the API server, which
/// records the time of that write in the Lease's `managedFields`.
fn clock_skew(lease: &Value, renewed: Timestamp) -> Option<SignedDuration> {
    let owners = items(lease, "/metadata/managedFields");
    let owners = owners.filter(|entry| entry["fieldsV1"]["f:spec"]["f:renewTime"].is_object());
    let written = owners.filter_map(|entry| time(text(entry, "/time"))).max()?;
    Some(written.duration_since(renewed)).filter(|skew| skew.abs() > MIN_SKEW)
}
