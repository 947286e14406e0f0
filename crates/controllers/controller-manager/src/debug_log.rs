//! Logs the controllers' inputs and plans at debug level.

use std::collections::BTreeSet;

use knarr_reconcile_core::{Activity, Controller, Delta, InformerCache, Key, Observer, Plan};
use tracing::{Level, Span, debug, debug_span};

/// The engine's observer, if this module's debug level is on.
pub(crate) fn observer() -> Option<Observer> {
    tracing::enabled!(Level::DEBUG).then_some(log)
}

/// The span of a reconcile and of its plan's requests.
pub(crate) fn reconcile_span(controller: &str, key: &Key) -> Span {
    debug_span!("reconcile", controller, resource = %key.resource, key = %key.object)
}

fn log(controllers: &[Controller], cache: &InformerCache, activity: Activity<'_>) {
    match activity {
        Activity::Changed { delta, keys } => {
            let enqueued = keys.iter().map(|(index, _)| controllers[*index].name).collect();
            log_change(delta, &enqueued);
        }
        Activity::Planned { controller, key, plan } => {
            let _span = reconcile_span(controllers[controller].name, key).entered();
            log_plan(cache, key, plan);
        }
    }
}

fn log_change(delta: &Delta<'_>, enqueued: &BTreeSet<&str>) {
    let object = delta.latest();
    debug!(
        resource = %delta.resource,
        key = %object.key,
        revision = object.revision,
        ?enqueued,
        change = %delta.summary(),
        "watch event"
    );
}

fn log_plan(cache: &InformerCache, key: &Key, plan: &Plan) {
    debug!(
        revision = cache.get(key.resource, &key.object).map(|object| object.revision),
        queries = plan.asks.len(),
        writes = plan.stages.iter().flatten().count(),
        retry_after = plan.retry_after.map(tracing::field::debug),
        back_off = plan.back_off.map(tracing::field::debug),
        "plan"
    );

    for query in &plan.asks {
        debug!(request = %query.summary(), "planned query");
    }
    for (stage, writes) in plan.stages.iter().enumerate() {
        for write in writes {
            debug!(stage, request = %write.summary(cache), "planned write");
        }
    }
    for event in &plan.events {
        debug!(reason = %event.reason, "planned Event");
    }
}
