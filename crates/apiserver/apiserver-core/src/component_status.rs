//! ComponentStatuses. Upstream probes ports on its own host; here a component is healthy while its
//! leader Lease is current, wherever it runs.

use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{Kind, ObjectKey, Status};
use knarr_apiserver_context_core::Context;
use knarr_apiserver_context_core::object::text;
use knarr_apiserver_context_core::request::{Request, RequestInfo};
use knarr_json_core::{Value, json};
use knarr_tables_core::table;

use crate::filter::Filter;
use crate::read::Rendering;
use crate::response::Response;

/// Each component and its Lease in `kube-system`.
const COMPONENTS: [(&str, &str); 2] =
    [("controller-manager", "kube-controller-manager"), ("scheduler", "kube-scheduler")];

pub(crate) fn serve(
    ctx: &Context,
    request: &Request,
    info: &RequestInfo,
    kind: &Kind,
) -> Result<Response, Status> {
    let filter = Filter::parse(info, kind)?;
    let name = &info.object.name;
    let wanted = COMPONENTS.into_iter().filter(|it| name.is_empty() || it.0 == name);
    let statuses = wanted.map(|(component, lease)| status(ctx, component, lease));
    let mut items: Vec<Value> = statuses.filter(|it| filter.selects(it)).collect();
    if info.verb == "get" && items.is_empty() {
        return Err(Status::not_found(kind.group_resource(), name));
    }

    let answer = match Rendering::requested(ctx, request, info)? {
        Rendering::Table(options) => table(kind, items, options, json!({}), ctx.now),
        _ if info.verb == "get" => items.remove(0),
        _ => json!({"kind": kind.list_kind, "apiVersion": "v1", "metadata": {}, "items": items}),
    };
    Ok(Response::json(200, &answer))
}

fn status(ctx: &Context, component: &str, lease: &str) -> Value {
    let leases = ctx.catalog().resource("coordination.k8s.io", "v1", "leases");
    let lease = leases.and_then(|it| ctx.snapshot.tree(it, &ObjectKey::new("kube-system", lease)));
    let condition = match lease.is_some_and(|lease| is_current(&lease, ctx.now)) {
        true => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        false => json!({"type": "Healthy", "status": "False", "message": "no current leader"}),
    };
    json!({"kind": "ComponentStatus", "apiVersion": "v1", "metadata": {"name": component},
        "conditions": [condition]})
}

fn is_current(lease: &Value, now: Timestamp) -> bool {
    let duration = lease["spec"]["leaseDurationSeconds"].as_i64().unwrap_or_default();
    let renewed = text(lease, "/spec/renewTime").parse::<Timestamp>();
    !text(lease, "/spec/holderIdentity").is_empty()
        && renewed.is_ok_and(|at| now.as_second() - at.as_second() <= duration)
}
