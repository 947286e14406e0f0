//! Normalizes a Service before validation: reconciles dependent fields, and restores allocated
//! values that the client did not send back.

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};

use knarr_apiserver_context_core::object::{remove, set, text};
use knarr_json_core::{Value, json};

/// Whether a Service of this type has cluster IPs.
pub(super) fn needs_cluster_ip(service: &Value) -> bool {
    text(service, "/spec/type") != "ExternalName"
}

/// Whether a Service of this type has node ports.
pub(super) fn needs_node_ports(service: &Value) -> bool {
    matches!(text(service, "/spec/type"), "NodePort" | "LoadBalancer")
}

/// Whether a Service needs a health check node port.
pub(super) fn needs_health_port(service: &Value) -> bool {
    text(service, "/spec/type") == "LoadBalancer"
        && text(service, "/spec/externalTrafficPolicy") == "Local"
}

/// Whether a Service is reachable from outside the cluster.
pub(super) fn is_external(service: &Value) -> bool {
    let addresses = service["spec"]["externalIPs"].as_array();
    needs_node_ports(service)
        || text(service, "/spec/type") == "ClusterIP" && addresses.is_some_and(|l| !l.is_empty())
}

pub(super) fn is_headless(service: &Value) -> bool {
    service["spec"]["clusterIPs"].as_array().is_some_and(|ips| ips == &[json!("None")])
}

fn is_blank(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::String(text) => text.is_empty(),
        Value::Number(number) => number.as_i64() == Some(0),
        other => other.is_null(),
    }
}

fn same(a: &Value, b: &Value, field: &str) -> bool {
    let a = &a["spec"][field];
    let b = &b["spec"][field];
    a == b || is_blank(a) && is_blank(b)
}

/// On create, fills `clusterIPs` from `clusterIP`.
pub(super) fn create(service: &mut Value) {
    let single = text(service, "/spec/clusterIP").to_owned();
    if !single.is_empty() && is_blank(&service["spec"]["clusterIPs"]) {
        set(service, &["spec", "clusterIPs"], json!([single]));
    }
}

/// Normalizes an update against the live Service.
pub(super) fn update(service: &mut Value, live: &Value) {
    preserve_allocated(service, live);
    align_addresses(service, live);
    drop_type_dependent_fields(service, live);
}

/// Keeps allocated values that the update omits.
fn preserve_allocated(service: &mut Value, live: &Value) {
    let preserve = |service: &mut Value, field: &str| {
        if is_blank(&service["spec"][field]) && !is_blank(&live["spec"][field]) {
            service["spec"][field] = live["spec"][field].clone();
        }
    };

    if needs_cluster_ip(live) && needs_cluster_ip(service) {
        preserve(service, "clusterIP");
        preserve(service, "clusterIPs");
    }
    if needs_node_ports(live) && needs_node_ports(service) && allocates(live) && allocates(service)
    {
        preserve_node_ports(service, live);
    }
    if needs_health_port(live) && needs_health_port(service) {
        preserve(service, "healthCheckNodePort");
    }
}

/// Whether node ports are allocated automatically.
pub(super) fn allocates(service: &Value) -> bool {
    text(service, "/spec/type") == "NodePort"
        || service["spec"]["allocateLoadBalancerNodePorts"].as_bool() != Some(false)
}

/// The node ports that a Service names.
pub(super) fn node_ports(service: &Value) -> BTreeSet<u16> {
    let ports = service["spec"]["ports"].as_array().into_iter().flatten();
    let numbers = ports.filter_map(|port| port["nodePort"].as_u64());
    numbers.filter_map(|number| u16::try_from(number).ok()).filter(|number| *number != 0).collect()
}

fn preserve_node_ports(service: &mut Value, live: &Value) {
    let old = node_ports(live);
    let new = node_ports(service);
    let in_use: BTreeSet<u64> = old.intersection(&new).map(|port| u64::from(*port)).collect();
    let live_ports = live["spec"]["ports"].as_array().into_iter().flatten();
    let by_name: BTreeMap<&str, u64> = live_ports
        .map(|port| (text(port, "/name"), port["nodePort"].as_u64().unwrap_or_default()))
        .collect();

    // A port without a node port gets the one that it had, unless another port now names it.
    let ports = service["spec"]["ports"].as_array_mut().into_iter().flatten();
    for port in ports.filter(|port| port["nodePort"].as_u64().unwrap_or_default() == 0) {
        let previous = by_name.get(text(port, "/name")).copied().unwrap_or_default();
        if previous != 0 && !in_use.contains(&previous) {
            port["nodePort"] = previous.into();
        }
    }
}

/// Syncs `clusterIPs` with `clusterIP`, which is all that old clients know.
fn align_addresses(service: &mut Value, live: &Value) {
    let old = text(live, "/spec/clusterIP");
    let new = text(service, "/spec/clusterIP").to_owned();
    if old == new {
        if is_blank(&service["spec"]["clusterIPs"]) && !is_blank(&live["spec"]["clusterIPs"]) {
            service["spec"]["clusterIPs"] = live["spec"]["clusterIPs"].clone();
        }
    } else if same(service, live, "clusterIPs") {
        match new.as_str() {
            "" => drop(remove(service, &["spec", "clusterIPs"])),
            _ => set(service, &["spec", "clusterIPs"], json!([new])),
        }
    }
}

/// Drops unchanged fields that the new type does not allow.
fn drop_type_dependent_fields(service: &mut Value, live: &Value) {
    let drop_if_unchanged = |service: &mut Value, fields: &[&str]| {
        if fields.iter().all(|field| same(service, live, field)) {
            for field in fields {
                remove(service, &["spec", field]);
            }
        }
    };

    if needs_cluster_ip(live) && !needs_cluster_ip(service) {
        drop_if_unchanged(service, &["clusterIP", "clusterIPs"]);
        drop_if_unchanged(service, &["ipFamilies"]);
        drop_if_unchanged(service, &["ipFamilyPolicy"]);
    }
    if needs_health_port(live) && !needs_health_port(service) {
        drop_if_unchanged(service, &["healthCheckNodePort"]);
    }

    let is_load_balancer = |service: &Value| text(service, "/spec/type") == "LoadBalancer";
    if is_load_balancer(live) && !is_load_balancer(service) {
        drop_if_unchanged(service, &["allocateLoadBalancerNodePorts"]);
        drop_if_unchanged(service, &["loadBalancerClass"]);
    }
    if is_external(live) && !is_external(service) {
        drop_if_unchanged(service, &["externalTrafficPolicy"]);
    }

    if needs_node_ports(live)
        && !needs_node_ports(service)
        && node_ports(live).is_superset(&node_ports(service))
    {
        for port in service["spec"]["ports"].as_array_mut().into_iter().flatten() {
            remove(port, &["nodePort"]);
        }
    }

    let loses_addresses = !is_load_balancer(service) || must_clear_balancer_status(service, live);
    if loses_addresses && !is_blank(&service["status"]["loadBalancer"]) {
        set(service, &["status", "loadBalancer"], json!({}));
    }
}

/// Whether the load balancer status must be cleared because ports were added. The built-in load
/// balancer uses node addresses, on which a new port may already belong to another Service or to
/// the node. Every node would forward that port while the status lists those addresses.
fn must_clear_balancer_status(service: &Value, live: &Value) -> bool {
    is_blank(&service["spec"]["loadBalancerClass"]) && !ports(service).is_subset(&ports(live))
}

/// Protocols and numbers of a Service's own ports.
fn ports(service: &Value) -> BTreeSet<(&str, u64)> {
    let ports = service["spec"]["ports"].as_array().into_iter().flatten();
    ports.map(|port| (text(port, "/protocol"), port["port"].as_u64().unwrap_or_default())).collect()
}
