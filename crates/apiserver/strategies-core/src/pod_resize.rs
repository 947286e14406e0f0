//! Validation of in-place Pod resize (`pods/resize`): upstream's `ValidatePodResize`.

use alloc::vec::Vec;

use knarr_api_core::{Cause, Features};
use knarr_apiserver_context_core::object::text;
use knarr_json_core::{Map, Value};

use crate::part::Part;
use crate::pod::{MIRROR, qos_class};

const LISTS: [&str; 2] = ["containers", "initContainers"];
const ONLY: &str = "only cpu and memory resources are mutable";

/// Why a Pod cannot be resized: `windows` or `static`.
pub(crate) fn unresizable(live: &Value) -> Option<&'static str> {
    match text(live, "/spec/os/name") {
        "" | "linux" => (!live["metadata"]["annotations"][MIRROR].is_null()).then_some("static"),
        _ => Some("windows"),
    }
}

pub(crate) fn validate(pod: &Value, live: &Value, features: Features, out: &mut Vec<Cause>) {
    if let Some(pod_kind) = unresizable(live) {
        *out = [Cause::forbidden("", &alloc::format!("{pod_kind} pods cannot be resized"))].into();
        return;
    }

    let root = Part::root(pod);
    let spec = root.get("spec");
    let class = text(live, "/status/qosClass");
    if class != qos_class(pod, features) {
        let detail = "Pod QOS Class may not change as a result of resizing";
        spec.invalid_as(&class.into(), detail, out);
    }

    if !node_supports_resize(live) {
        spec.forbidden("Pod running on node without support for resize", out);
    }
    validate_pod_level_resize(&spec, &live["spec"], out);
    if !validate_same_containers(&spec, &live["spec"], out) {
        return;
    }

    let pairs = |list: &'static str| {
        let old = live["spec"][list].as_array().into_iter().flatten();
        spec.get(list).items().zip(old)
    };
    for (new, old) in pairs("initContainers").chain(pairs("containers")) {
        forbid_removal(&new.get("resources"), &old["resources"], "resource", out);
    }

    for (new, old) in pairs("containers") {
        if fixed(new.value) != fixed(old) {
            spec.forbidden(ONLY, out);
        }
    }
    for (new, old) in pairs("initContainers") {
        validate_init_container(&new, old, out);
    }
}

/// Whether the Pod's kubelet supports resizing, as shown by resources in the container statuses.
fn node_supports_resize(live: &Value) -> bool {
    let statuses = live.pointer("/status/containerStatuses").and_then(Value::as_array);
    let mut running =
        statuses.into_iter().flatten().filter(|status| status["state"]["running"].is_object());
    running.next().is_none_or(|status| status["resources"].is_object())
}

/// Validates a resize of Pod-level resources.
fn validate_pod_level_resize(spec: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let new = spec.get("resources");
    let old = &live["resources"];
    if old.is_object() && !new.is_set() {
        return new.forbidden("pod-level resources cannot be removed", out);
    }
    if old.is_null() && new.is_set() && new.is_empty() {
        spec.forbidden(ONLY, out);
    }
    forbid_removal(&new, old, "pod-level resource", out);
    if others(new.value) != others(old) {
        spec.forbidden("only cpu and memory resources are mutable at pod-level", out);
    }
}

/// Containers are neither added nor removed, and stay in their order.
fn validate_same_containers(spec: &Part<'_>, live: &Value, out: &mut Vec<Cause>) -> bool {
    let causes_before = out.len();
    for name in LISTS {
        let list = spec.get(name);
        let old = live[name].as_array().map_or(&[][..], Vec::as_slice);
        if list.items().count() != old.len() {
            let detail = alloc::format!("{name} may not be added or removed on resize");
            list.forbidden(&detail, out);
            continue;
        }

        for (new, old) in list.items().zip(old) {
            if new.get("name").value != &old["name"] {
                let detail = alloc::format!("{name} may not be renamed or reordered on resize");
                new.get("name").forbidden(&detail, out);
            }
        }
    }

    out.len() == causes_before
}

/// Forbids removing a request or limit; `what` is for the message.
fn forbid_removal(new: &Part<'_>, old: &Value, what: &str, out: &mut Vec<Cause>) {
    for list in ["requests", "limits"] {
        let mut names = old[list].as_object().into_iter().flat_map(Map::keys);
        if names.any(|name| !new.get(list).key(name).is_set()) {
            new.get(list).forbidden(&alloc::format!("{what} {list} cannot be removed"), out);
        }
    }
}

fn validate_init_container(new: &Part<'_>, old: &Value, out: &mut Vec<Cause>) {
    if fixed(new.value) != fixed(old) {
        let why = "only cpu and memory resources for init or sidecar containers are mutable";
        new.forbidden(why, out);
    }
    let mut policies = new.get("resizePolicy").items();
    let restarts = policies.any(|policy| policy.get("restartPolicy").text() == "RestartContainer");
    if new.value != old && restarts && new.get("restartPolicy").text() != "Always" {
        let why = "non-sidecar init containers with a resize policy of RestartContainer cannot be \
                   resized";
        new.forbidden(why, out);
    }
}

/// A container without its resizable resources.
fn fixed(container: &Value) -> Value {
    let mut fixed = container.clone();
    fixed["resources"] = others(&container["resources"]);
    fixed
}

/// Requests and limits other than CPU and memory.
fn others(resources: &Value) -> Value {
    let list = |name: &str| -> Map {
        let amounts = resources[name].as_object().into_iter().flatten();
        let others = amounts.filter(|(name, _)| !matches!(name.as_str(), "cpu" | "memory"));
        others.map(|(name, amount)| (name.clone(), amount.clone())).collect()
    };
    [list("requests"), list("limits")].into_iter().map(Value::Object).collect()
}
