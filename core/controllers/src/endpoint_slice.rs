//! The EndpointSlice controller: a Service's Pods and their conditions (KEP-752, KEP-1672).

use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_api_core::ip::Family;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Plan, Wake, Watch,
};

use crate::facts::{BY_LABEL, BY_NODE, Selects, Service, selecting};
use crate::fields::{ENDPOINT_SLICES, NODES, PODS, SERVICES, items, text};
use crate::service_selector::{
    Backend, backends, endpoint_port, is_headless, max_backends, services_of,
};
use crate::slices::{
    BY_SERVICE, Group, MANAGED_BY, Owned, SERVICE_NAME, keys_of_slice, limit_size, managed_slices,
    reconcile as settle, truncated,
};
use crate::topology_hints::{self, BY_CAPACITY, BY_TOPOLOGY_MODE, ZONE};

const MANAGER: &str = "endpointslice-controller.k8s.io";
const HEADLESS: &str = "service.kubernetes.io/headless";

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "endpointslice-controller",
        user: "system:serviceaccount:kube-system:endpointslice-controller",
        watches: Vec::from([
            Watch::new(SERVICES, Wake::Itself)
                .with_indexes(&[Service::BY_SELECTOR, BY_TOPOLOGY_MODE]),
            Watch::new(PODS, Wake::With(services_of)).with_indexes(&[BY_LABEL, BY_NODE]),
            Watch::new(
                ENDPOINT_SLICES,
                Wake::With(|_, delta| keys_of_slice(delta, MANAGER, SERVICES)),
            )
            .with_indexes(&[BY_SERVICE]),
            Watch::new(NODES, Wake::With(on_node)).with_indexes(&[BY_CAPACITY]),
        ]),
        reconcile,
    }
}

/// A new node, or a change of its zone, queues the Services of its Pods.
fn on_node(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let hinted = topology_hints::concerned(view, delta);
    if !delta.differs(|node| node.meta.labels.get(ZONE)) {
        return hinted;
    }
    let pods = view.by_index(PODS, &BY_NODE, &delta.latest().key.name);
    pods.flat_map(|pod| selecting::<Service>(view, SERVICES, pod)).chain(hinted).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(SERVICES, &key.object) else { return Plan::none() };
    if !Service::of(row).has_backends() {
        return Plan::none();
    }
    let service = row.tree();
    let families: Vec<Family> = items(&service, "/spec/ipFamilies")
        .filter_map(|family| Family::parse(family.as_str()?))
        .collect();
    let mut groups: Vec<Group> = Vec::new();
    let mut pods = backends(view, row);
    for pod in pods.by_ref().take(max_backends(&service)) {
        let node = view.get(NODES, &ObjectKey::new("", pod.node()));
        if node.is_none() && service["spec"]["publishNotReadyAddresses"] != true {
            continue;
        }
        let ports = ports(&service, &pod);
        for family in &families {
            let addresses = pod.of_family(*family);
            if addresses.is_empty() {
                continue;
            }
            let endpoint = endpoint(&service, row, &pod, node, addresses);
            let same = |group: &&mut Group| group.family == *family && group.ports == ports;
            match groups.iter_mut().find(same) {
                Some(group) => group.endpoints.push(endpoint),
                None => groups.push(Group {
                    family: *family,
                    ports: ports.clone(),
                    endpoints: Vec::from([endpoint]),
                }),
            }
        }
    }
    let existing = managed_slices(view, &row.key, MANAGER);
    let labels = labels(&service, row);
    let owned = Owned {
        owner: row,
        namespace: &row.key.namespace,
        resource: SERVICES,
        kind: "Service",
        labels,
        annotations: Value::Null,
        pods: Some(view),
        seed: ctx.seed,
    };
    let hinted = families.iter().filter(|_| Service::of(row).wants_hints);
    let excess = pods.next().map(|_| truncated(row, "Service", "ports times Pods exceed 262144"));
    let mut events = Vec::from_iter(limit_size(&owned, &mut groups).or(excess));
    events.extend(hinted.filter_map(|it| add_hints(view, row, *it, &mut groups)));

    let message = format!("Error updating Endpoint Slices for Service {}: ", row.key);
    let reason = "FailedToUpdateEndpointSlices";
    let on_refusal = Some(Event::about(row, "v1", "Service", EventKind::Warning, reason, message));
    Plan { events, on_refusal, ..settle(&owned, &families, &existing, groups) }
}

/// Adds topology aware hints to the endpoints of a family, or returns the Event that says why it
/// cannot.
fn add_hints(
    view: &InformerCache,
    row: &CachedObject,
    family: Family,
    groups: &mut [Group],
) -> Option<Event> {
    let groups = groups.iter_mut().filter(|group| group.family == family);
    let endpoints = groups.flat_map(|group| &mut group.endpoints);
    let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true);
    let why = topology_hints::add(view, ready.collect()).err()?;
    let why = format!("{why}, addressType: {}", family.word());
    Some(Event::about(row, "v1", "Service", EventKind::Warning, "TopologyAwareHintsDisabled", why))
}

fn ports(service: &Value, pod: &Backend<'_>) -> Value {
    let ports = items(service, "/spec/ports");
    ports.filter_map(|port| Some(endpoint_port(port, pod.port(port)?))).collect()
}

/// The Service's labels, with those for the service name and the manager.
fn labels(service: &Value, row: &CachedObject) -> Value {
    let mut labels = json!(*row.meta.labels);
    for reserved in [SERVICE_NAME, MANAGED_BY, HEADLESS] {
        labels.as_object_mut().map(|labels| labels.remove(reserved));
    }
    if is_headless(service) {
        labels[HEADLESS] = "".into();
    }
    labels[SERVICE_NAME] = row.key.name.as_str().into();
    labels[MANAGED_BY] = MANAGER.into();
    labels
}

fn endpoint(
    service: &Value,
    row: &CachedObject,
    pod: &Backend<'_>,
    node: Option<&CachedObject>,
    addresses: Vec<alloc::string::String>,
) -> Value {
    let (serving, terminating) = (pod.ready(), pod.terminating());
    let published = service["spec"]["publishNotReadyAddresses"] == true;
    let ready = published || serving && !terminating;
    let mut endpoint = json!({
        "addresses": addresses,
        "conditions": {"ready": ready, "serving": serving, "terminating": terminating},
        "targetRef": pod.target(),
    });
    if !pod.node().is_empty() {
        endpoint["nodeName"] = pod.node().into();
    }
    let zone = node.and_then(|node| node.meta.labels.get(ZONE)).filter(|zone| !zone.is_empty());
    if let Some(zone) = zone {
        endpoint["zone"] = zone.as_str().into();
    }
    if let Some(name) = pod.hostname(row) {
        endpoint["hostname"] = name.into();
    }
    if ready
        && !Service::of(row).wants_hints
        && let Some(hints) = hints(service, pod, zone.map(ToString::to_string))
    {
        endpoint["hints"] = hints;
    }
    endpoint
}

/// The endpoint's hints for `trafficDistribution` (KEP-4444, KEP-3015).
fn hints(service: &Value, pod: &Backend<'_>, zone: Option<alloc::string::String>) -> Option<Value> {
    let wish = text(service, "/spec/trafficDistribution");
    let by_node = wish == "PreferSameNode" && !pod.node().is_empty();
    let by_zone = matches!(wish, "PreferClose" | "PreferSameZone" | "PreferSameNode");
    let mut hints = json!({});
    if let Some(zone) = zone.filter(|_| by_zone) {
        hints["forZones"] = json!([{"name": zone}]);
    }
    if by_node {
        hints["forNodes"] = json!([{"name": pod.node()}]);
    }
    (hints != json!({})).then_some(hints)
}
