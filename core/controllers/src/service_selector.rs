//! Maps a Service to the Pods that it selects, and a Pod to its Services.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::ObjectKey;
use knarr_api_core::ip::Family;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{CachedObject, Delta, InformerCache, Key};

use crate::facts::{BY_LABEL, Pod, Service, selected, selecting};
use crate::fields::{PODS, SERVICES, items, text, time};

/// The limit on a Service's port count times its Pod count.
const MAX_PORT_BACKENDS: usize = 1 << 18;

/// The limit on the Pods of a Service that become endpoints.
pub(crate) fn max_backends(service: &Value) -> usize {
    MAX_PORT_BACKENDS / items(service, "/spec/ports").count().max(1)
}

/// The keys of the Services whose endpoints a Pod's change may affect.
pub(crate) fn services_of(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let moved = delta.differs(|pod| &pod.meta.labels);
    let shown = |row| {
        let pod @ Pod { node, ready, addresses, ports, hostname, subdomain, .. } = Pod::of(row);
        let state = (ready.is_some(), pod.finished(), row.meta.deleting());
        (state, node, addresses, ports, hostname, subdomain)
    };
    match moved {
        true => delta.rows().flat_map(|pod| selecting::<Service>(view, SERVICES, pod)).collect(),
        false if delta.differs(shown) => selecting::<Service>(view, SERVICES, delta.latest()),
        false => Vec::new(),
    }
}

/// A Pod as an endpoint.
pub(crate) struct Backend<'a> {
    row: &'a CachedObject,
    pod: &'a Pod,
}

/// A Service's selected Pods, excluding terminated Pods and Pods without an IP.
pub(crate) fn backends<'a>(
    view: &'a InformerCache,
    service: &'a CachedObject,
) -> impl Iterator<Item = Backend<'a>> {
    let selector = Service::of(service).selector.iter();
    let pods = selector
        .flat_map(|selector| selected(view, PODS, &BY_LABEL, &service.key.namespace, selector));
    pods.map(|row| Backend { row, pod: Pod::of(row) })
        .filter(|backend| !backend.pod.finished() && !backend.pod.addresses.is_empty())
}

impl<'a> Backend<'a> {
    /// Its addresses of one family, as text.
    pub(crate) fn of_family(&self, family: Family) -> Vec<String> {
        let of_family = self.pod.addresses.iter().filter(|ip| Family::of(**ip) == family);
        of_family.map(ToString::to_string).collect()
    }

    pub(crate) fn ready(&self) -> bool {
        self.pod.ready.is_some()
    }

    pub(crate) fn terminating(&self) -> bool {
        self.row.meta.deleting()
    }

    /// Its `targetRef`.
    pub(crate) fn target(&self) -> Value {
        let key = &self.row.key;
        json!({"kind": "Pod", "namespace": key.namespace, "name": key.name,
            "uid": self.row.meta.uid})
    }

    pub(crate) fn node(&self) -> &'a str {
        &self.pod.node
    }

    /// Its hostname, if its subdomain is the Service's name.
    pub(crate) fn hostname(&self, service: &CachedObject) -> Option<&'a str> {
        let named = *self.pod.subdomain == *service.key.name;
        Some(&*self.pod.hostname).filter(|name| named && !name.is_empty())
    }

    /// Resolves a Service port's `targetPort` for this Pod.
    pub(crate) fn port(&self, service_port: &Value) -> Option<i64> {
        let target = &service_port["targetPort"];
        let Some(name) = target.as_str() else {
            return target.as_i64().or(service_port["port"].as_i64());
        };
        let protocol = word(service_port, "protocol");
        let mut ports = self.pod.ports.iter();
        let found = ports.find(|port| *port.name == *name && *port.protocol == *protocol);
        found.map(|port| port.number)
    }
}

fn word<'a>(port: &'a Value, field: &str) -> &'a str {
    port[field].as_str().unwrap_or("TCP")
}

/// An endpoint's `targetRef`, and whether its Pod is ready.
pub(crate) type Readiness<'a> = (&'a Value, bool);

/// The trigger time of a change of endpoints: the earliest transition of the Ready condition among
/// the Pods that were added or whose readiness changed.
pub(crate) fn trigger_time<'a>(
    view: &InformerCache,
    old: impl Iterator<Item = Readiness<'a>>,
    new: impl Iterator<Item = Readiness<'a>>,
) -> Option<Timestamp> {
    let old: BTreeSet<_> = old.map(|(target, ready)| (text(target, "/uid"), ready)).collect();
    let changed = new.filter(|(target, ready)| !old.contains(&(text(target, "/uid"), *ready)));
    let transitions = changed.filter_map(|(target, _)| {
        let key = ObjectKey::new(text(target, "/namespace"), text(target, "/name"));
        let conditions = view.get(PODS, &key)?.field(&["status", "conditions"]);
        let ready = items(&conditions, "").find(|condition| condition["type"] == "Ready")?;
        time(text(ready, "/lastTransitionTime"))
    });
    transitions.min()
}

/// Whether a Service has no cluster IP.
pub(crate) fn is_headless(service: &Value) -> bool {
    matches!(text(service, "/spec/clusterIP"), "" | "None")
}

/// Converts a Service port to an endpoint port.
pub(crate) fn endpoint_port(service_port: &Value, number: i64) -> Value {
    let mut port = json!({"name": service_port["name"].as_str().unwrap_or_default(),
        "port": number, "protocol": word(service_port, "protocol")});
    if let Some(protocol) = service_port["appProtocol"].as_str() {
        port["appProtocol"] = protocol.to_owned().into();
    }
    port
}
