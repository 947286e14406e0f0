//! The Endpoints controller: the legacy API, with one object per Service and up to 1,000 addresses.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ip::Family;
use knarr_reconcile_core::{
    Ask, CachedObject, Controller, Ctx, Delta, InformerCache, Key, Plan, Wake, Watch, Write,
};
use serde_json::{Value, json};

use crate::facts::{BY_LABEL, Selects, Service};
use crate::fields::{ENDPOINTS, PODS, SERVICES, items};
use crate::service_selector::{
    Backend, backends, endpoint_port, is_headless, max_backends, services_of,
};

const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const MANAGER: &str = "endpoint-controller";
const HEADLESS: &str = "service.kubernetes.io/headless";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
const MAX_ADDRESSES: usize = 1000;

/// The controller's definition. Its keys are Services.
pub fn controller() -> Controller {
    Controller {
        name: "endpoints-controller",
        user: "system:serviceaccount:kube-system:endpoint-controller",
        watches: Vec::from([
            Watch::new(SERVICES, Wake::Itself).with_indexes(&[Service::BY_SELECTOR]),
            Watch::new(PODS, Wake::With(services_of)).with_indexes(&[BY_LABEL]),
            Watch::new(ENDPOINTS, Wake::With(of_service)),
        ]),
        reconcile,
    }
}

/// Endpoints of Services without a selector are managed by users.
fn of_service(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let row = delta.latest();
    let service = view.get(SERVICES, &row.key);
    let ours = row.meta.labels.get(MANAGED_BY).is_some_and(|by| by == MANAGER);
    let key = Key::new(SERVICES, row.key.clone());
    (ours || service.is_some()).then_some(key).into_iter().collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let existing = view.get(ENDPOINTS, &key.object);
    let Some(row) = view.get(SERVICES, &key.object) else {
        let Some(existing) = existing else { return Plan::none() };
        let ask = Ask::get(SERVICES, (*key.object).clone());
        return match ctx.answer(&ask) {
            None => Plan::ask([ask].into()),
            Some(Value::Null) => Plan::writes([Write::delete(ENDPOINTS, existing)].into()),
            Some(_) => Plan::view_is_behind(),
        };
    };
    if !Service::of(row).has_backends() {
        return Plan::none();
    }
    let service = row.tree();
    let mut subsets = subsets(view, row, &service);
    let cut = truncate(&mut subsets);
    let mut labels = json!(*row.meta.labels);
    labels.as_object_mut().map(|labels| labels.remove(HEADLESS));
    if is_headless(&service) {
        labels[HEADLESS] = "".into();
    }
    labels[MANAGED_BY] = MANAGER.into();
    let mut tree = existing.map(CachedObject::tree).unwrap_or_else(|| {
        json!({
        "apiVersion": "v1", "kind": "Endpoints", "metadata": {
        "name": row.key.name, "namespace": row.key.namespace}})
    });
    let before = tree.clone();
    tree["metadata"]["labels"] = labels;
    match cut {
        true => tree["metadata"]["annotations"][OVER_CAPACITY] = "truncated".into(),
        false => {
            let annotations = tree["metadata"].get_mut("annotations");
            annotations.and_then(Value::as_object_mut).map(|map| map.remove(OVER_CAPACITY));
        }
    }
    match subsets.is_empty() {
        true => drop(tree.as_object_mut().map(|tree| tree.remove("subsets"))),
        false => tree["subsets"] = subsets.into(),
    }
    match existing {
        Some(_) if tree == before => Plan::none(),
        Some(existing) => Plan::writes([Write::put_exact(ENDPOINTS, existing, "", tree)].into()),
        None if row.meta.deleting() => Plan::none(),
        None => Plan::writes([Write::create(ENDPOINTS, &row.key.namespace, tree)].into()),
    }
}

/// The ready and not ready addresses that share a set of ports.
#[derive(Default)]
struct Subset {
    ports: Vec<Value>,
    ready: BTreeMap<String, Value>,
    others: BTreeMap<String, Value>,
}

fn subsets(view: &InformerCache, row: &CachedObject, service: &Value) -> Vec<Value> {
    let published = service["spec"]["publishNotReadyAddresses"] == true;
    let mut subsets: BTreeMap<String, Subset> = BTreeMap::new();
    let pods = backends(view, row).take(max_backends(service));
    for pod in pods.filter(|pod| published || !pod.terminating()) {
        let Some(address) = own_family(service, &pod) else { continue };
        let ports: Vec<Value> = items(service, "/spec/ports")
            .filter_map(|port| Some(bare(endpoint_port(port, pod.port(port)?))))
            .collect();
        if ports.is_empty() && items(service, "/spec/ports").next().is_some() {
            continue;
        }
        let shown = shown(row, &pod, &address);
        let subset = subsets.entry(Value::from(ports.clone()).to_string()).or_default();
        subset.ports = ports;
        match published || pod.ready() {
            true => subset.ready.insert(address, shown),
            false => subset.others.insert(address, shown),
        };
    }
    subsets.into_values().map(Subset::object).collect()
}

impl Subset {
    fn object(self) -> Value {
        let mut object = json!({});
        let lists = [
            ("addresses", self.ready.into_values().collect::<Vec<_>>()),
            ("notReadyAddresses", self.others.into_values().collect()),
            ("ports", self.ports),
        ];
        for (field, list) in lists {
            if !list.is_empty() {
                object[field] = list.into();
            }
        }
        object
    }
}

/// Endpoints hold only the Service's primary IP family.
fn own_family(service: &Value, pod: &Backend<'_>) -> Option<String> {
    let first = items(service, "/spec/ipFamilies").next().and_then(Value::as_str);
    let family = first.and_then(Family::parse).unwrap_or(Family::V4);
    pod.of_family(family).into_iter().next()
}

/// Omits an empty port name.
fn bare(mut port: Value) -> Value {
    if port["name"] == "" {
        port.as_object_mut().map(|port| port.remove("name"));
    }
    port
}

fn shown(service: &CachedObject, pod: &Backend<'_>, address: &str) -> Value {
    let mut shown = json!({"ip": address, "targetRef": pod.target()});
    if !pod.node().is_empty() {
        shown["nodeName"] = pod.node().into();
    }
    if let Some(name) = pod.hostname(service) {
        shown["hostname"] = name.into();
    }
    shown
}

fn list<'a>(subset: &'a mut Value, field: &str) -> Option<&'a mut Vec<Value>> {
    subset.get_mut(field)?.as_array_mut()
}

/// Truncates addresses over capacity, not ready ones first. Returns whether it did.
fn truncate(subsets: &mut [Value]) -> bool {
    let mut room = MAX_ADDRESSES;
    let mut cut = false;
    for field in ["addresses", "notReadyAddresses"] {
        for list in subsets.iter_mut().filter_map(|subset| list(subset, field)) {
            cut |= list.len() > room;
            list.truncate(room);
            room -= list.len();
        }
    }
    cut
}
