//! The ports that Pods declare, and the Service ports that lead to them.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::object::containers;
use crate::references::field_or;
use crate::{Object, items, text};

pub(crate) const PROBES: [&str; 3] = ["startupProbe", "livenessProbe", "readinessProbe"];

/// The `ports` of all containers in a Pod spec.
pub(crate) fn declared(spec: &Value) -> impl Iterator<Item = &Value> {
    containers(spec).flat_map(|container| items(container, "/ports"))
}

pub(crate) fn protocol(port: &Value) -> &str {
    field_or(port, "/protocol", "TCP")
}

/// A port number or name without JSON's quotes.
pub(crate) fn shown(port: &Value) -> String {
    port.as_str().map_or_else(|| port.to_string(), ToString::to_string)
}

/// Lists Service or container ports: `it has 80 (http), 53/UDP`.
pub(crate) fn summary(ports: &[&Value]) -> String {
    if ports.is_empty() { "it declares no ports".into() } else { format!("it has {}", list(ports)) }
}

/// `80 (http), 53/UDP`.
pub(crate) fn list(ports: &[&Value]) -> String {
    let each = ports.iter().map(|port| {
        let mut shown = port.get("port").unwrap_or(&port["containerPort"]).to_string();
        if protocol(port) != "TCP" {
            shown += &format!("/{}", protocol(port));
        }
        match text(port, "/name") {
            "" => shown,
            name => format!("{shown} ({name})"),
        }
    });
    each.collect::<Vec<_>>().join(", ")
}

/// The number or name of the port that a probe connects to.
pub(crate) fn of_probe(probe: &Value) -> Option<&Value> {
    ["/httpGet/port", "/tcpSocket/port", "/grpc/port"].iter().find_map(|at| probe.pointer(at))
}

/// The ports that the probes of a Pod connect to.
pub(crate) fn probed<'a>(pod: &Object<'a>) -> Vec<&'a Value> {
    let probes = containers(pod.at("/spec")).flat_map(|it| PROBES.map(|probe| &it[probe]));
    probes.filter_map(of_probe).collect()
}

/// A Service port's `targetPort`, which defaults to its `port`.
pub(crate) fn target(port: &Value) -> &Value {
    port.get("targetPort").unwrap_or(&port["port"])
}

/// Whether a container port is the one with this number or name.
pub(crate) fn is(port: &Value, wanted: &Value) -> bool {
    !wanted.is_null() && (port["containerPort"] == *wanted || port["name"] == *wanted)
}

/// The number of a Pod's port, given by number or name.
pub(crate) fn number(pod: &Object<'_>, wanted: &Value) -> Option<u64> {
    let named =
        || declared(pod.at("/spec")).find(|port| is(port, wanted))?["containerPort"].as_u64();
    wanted.as_u64().or_else(named)
}
