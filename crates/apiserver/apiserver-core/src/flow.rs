//! API Priority and Fairness in the request pipeline: flow classification, seat estimate and
//! result.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{GroupResource, Kind, ObjectKey, User};
use knarr_apiserver_context_core::exchange::Cost;
use knarr_apiserver_context_core::metadata::seconds;
use knarr_apiserver_context_core::object::text;
use knarr_apiserver_context_core::request::RequestInfo;
use knarr_apiserver_context_core::{Context, Exchange};
use knarr_flowcontrol_core::Flow;
use knarr_history_core::{DIFF_PATH, TIMELINE_PATH};
use knarr_json_core::{Value, json};
use knarr_mvcc_core::KeyRange;

use crate::filter::Filter;
use crate::response::Response;

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const SCHEMAS: &str = "flowschemas";
const LEVELS: &str = "prioritylevelconfigurations";
/// As upstream: the bytes that a list may load per seat, and the most that it holds at once.
const BYTES_PER_SEAT: usize = 100_000;
const MAX_LOADED: usize = 1_000_000;
/// Long-running subresources.
const SESSIONS: [&str; 5] = ["attach", "exec", "log", "portforward", "proxy"];

pub(crate) fn is_session(info: &RequestInfo) -> bool {
    SESSIONS.contains(&info.subresource.as_str())
}

/// Acquires the request's seats, or returns the rejection.
pub(crate) async fn acquire_seats(
    exchange: &Exchange,
    info: &RequestInfo,
    user: &User,
) -> (Option<Flow>, Result<(), Response>) {
    if is_session(info) {
        return (None, Ok(()));
    }

    let ctx = exchange.context();
    let flow = ctx.views.flow.flow(&info.attributes(user));
    let seated = exchange.seat(flow.clone(), cost(&ctx, info)).await;
    let refused = |()| {
        let text = "Too many requests, please try again later.\n";
        Response { retry_after: Some(1), ..Response::text(429, text) }
    };
    (Some(flow), seated.map_err(refused))
}

fn cost(ctx: &Context, info: &RequestInfo) -> Cost {
    // These may scan the whole history, so they cost as much as the largest list.
    if info.path == TIMELINE_PATH || info.path == DIFF_PATH {
        return Cost::Seats((MAX_LOADED / BYTES_PER_SEAT) as u32);
    }

    let Some(kind) = &info.kind else { return Cost::Seats(1) };
    let starts_with_state = matches!(info.query.get("resourceVersion"), "" | "0");

    match info.verb {
        "list" => Cost::Seats(list_seats(ctx, info)),
        // A watch that sends initial events costs as many seats as a list.
        "watch" if starts_with_state || info.query.flag("sendInitialEvents") => {
            Cost::Seats(list_seats(ctx, info))
        }
        // A token request causes no watch events.
        "create" | "update" | "patch" | "delete" if info.subresource != "token" => {
            let ObjectKey { namespace, name } = &info.object;
            let mut watch_keys = Vec::from([kind.prefix()]);
            if !namespace.is_empty() {
                watch_keys.push(kind.namespace_prefix(namespace));
            }
            if !name.is_empty() {
                watch_keys.push(kind.key(&info.object));
            }
            Cost::Watched(watch_keys)
        }
        _ => Cost::Seats(1),
    }
}

/// A list's seats grow with the bytes it loads, estimated from its first object's size.
fn list_seats(ctx: &Context, info: &RequestInfo) -> u32 {
    let is_named = !info.attributes(&User::default()).name.is_empty();
    let kind = match &info.kind {
        Some(kind) if !is_named => kind,
        _ => return 1,
    };
    let filter = Filter::parse(info, kind).unwrap_or_default();

    let snapshot = &ctx.snapshot;
    let revision = ctx.snapshot.revision();
    let range = KeyRange::prefix(kind.namespace_prefix(&info.object.namespace).into_bytes());
    let object_bytes = snapshot.first(&range).map_or(1, |kv| kv.value.len().max(1));

    let page_limit = info.query.get("limit").parse().ok().filter(|page_limit| *page_limit > 0);
    let limit = MAX_LOADED.div_ceil(object_bytes).min(page_limit.unwrap_or(usize::MAX));
    let count = match filter.indexed_keys(&ctx.views, kind, &range, revision) {
        Some(keys) => keys.len().min(limit),
        None => snapshot.count(&range, revision, limit).unwrap_or_default(),
    };

    let loaded = (count * object_bytes).min(MAX_LOADED);
    loaded.div_ceil(BYTES_PER_SEAT).max(1) as u32
}

/// A write that maintains the API Priority and Fairness objects.
#[derive(Clone, Debug, PartialEq)]
pub enum FlowUpkeep {
    /// A mandatory object in its required form.
    Object(Value),
    /// A FlowSchema's name and a patch for its status.
    Status(String, Value),
}

/// The writes that restore the mandatory objects and update each FlowSchema's condition on whether
/// its priority level exists.
pub fn flow_upkeep(ctx: &Context) -> Vec<FlowUpkeep> {
    let kind = |resource| ctx.catalog().preferred(GroupResource { group: GROUP, resource });
    let (Some(schemas), Some(levels)) = (kind(SCHEMAS), kind(LEVELS)) else { return Vec::new() };

    let due = knarr_flowcontrol_core::due(|kind, name| {
        let of_kind = if kind == "FlowSchema" { schemas } else { levels };
        ctx.snapshot.tree(of_kind, &ObjectKey::new("", name))
    });

    let stored = ctx.snapshot.prefix(&schemas.prefix());
    let stale = stored.iter().filter_map(|kv| dangling_update(ctx, levels, &kv.value));
    due.into_iter().map(FlowUpkeep::Object).chain(stale).collect()
}

/// The update of a stored FlowSchema's Dangling condition; `None` if it is up to date.
fn dangling_update(ctx: &Context, levels: &Kind, stored: &[u8]) -> Option<FlowUpkeep> {
    let schema: Value = serde_json::from_slice(stored).ok()?;
    let level = text(&schema, "/spec/priorityLevelConfiguration/name");
    let (status, reason, outcome) = match ctx.snapshot.get(levels, &ObjectKey::new("", level)) {
        Some(_) => ("False", "Found", "and it exists"),
        None => ("True", "NotFound", "but there is no such object"),
    };
    let message = format!(
        "This FlowSchema references the PriorityLevelConfiguration object named {level:?} {outcome}"
    );

    let mut conditions = schema["status"]["conditions"].as_array().into_iter().flatten();
    if conditions.any(|it| it["type"] == "Dangling" && it["message"] == *message) {
        return None;
    }

    let condition = json!({"type": "Dangling", "status": status, "reason": reason,
        "message": message, "lastTransitionTime": seconds(ctx.now)});
    let patch = json!({"status": {"conditions": [condition]}});
    Some(FlowUpkeep::Status(text(&schema, "/metadata/name").into(), patch))
}
