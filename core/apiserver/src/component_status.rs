//! ComponentStatuses. Upstream probes ports on its own host; here a component is healthy while its
//! leader Lease is current, wherever it runs.

use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{Kind, ObjectKey, Status};
use serde_json::{Value, json};

use crate::call::World;
use crate::filter::Filter;
use crate::object::text;
use crate::read::Rendering;
use crate::request::{Request, RequestInfo};
use crate::response::Response;
use crate::table::table;

/// Each component and its Lease in `kube-system`.
const COMPONENTS: [(&str, &str); 2] =
    [("controller-manager", "kube-controller-manager"), ("scheduler", "kube-scheduler")];

pub(crate) fn serve(
    world: &World,
    request: &Request,
    info: &RequestInfo,
    kind: &Kind,
) -> Result<Response, Status> {
    let (filter, name) = (Filter::parse(info, kind)?, &info.object.name);
    let wanted = COMPONENTS.into_iter().filter(|it| name.is_empty() || it.0 == name);
    let statuses = wanted.map(|(component, lease)| status(world, component, lease));
    let mut items: Vec<Value> = statuses.filter(|it| filter.selects(it)).collect();
    if info.verb == "get" && items.is_empty() {
        return Err(Status::not_found(kind.group_resource(), name));
    }
    let answer = match Rendering::requested(request, info)? {
        Rendering::Table(options) => table(kind, items, options, json!({}), world.now),
        _ if info.verb == "get" => items.remove(0),
        _ => json!({"kind": kind.list_kind, "apiVersion": "v1", "metadata": {}, "items": items}),
    };
    Ok(Response::json(200, &answer))
}

fn status(world: &World, component: &str, lease: &str) -> Value {
    let leases = world.catalog().resource("coordination.k8s.io", "v1", "leases");
    let lease =
        leases.and_then(|it| world.snapshot.tree(it, &ObjectKey::new("kube-system", lease)));
    let condition = match lease.is_some_and(|lease| is_current(&lease, world.now)) {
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
