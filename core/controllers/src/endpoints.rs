//! The Endpoints controller: the legacy API, with one object per Service and up to 1,000 addresses.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ip::Family;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::facts::{BY_LABEL, Selects, Service};
use crate::fields::{ENDPOINTS, PODS, SERVICES, items};
use crate::live_read::unless_confirmed;
use crate::service_selector::{
    Backend, Readiness, backends, endpoint_port, is_headless, max_backends, services_of,
    trigger_time,
};
use crate::slices::set_trigger_time;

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
        let Some(existing) = existing.filter(|endpoints| !endpoints.meta.deleting()) else {
            return Plan::none();
        };
        let delete = Write::delete(ENDPOINTS, existing).if_unchanged(existing);
        return unless_confirmed(ctx, SERVICES, &key.object, Value::is_null)
            .unwrap_or_else(|| Plan::writes([delete].into()));
    };
    if !Service::of(row).has_backends() {
        return Plan::none();
    }
    let service = row.tree();
    let groups = groups(view, row, &service);
    let mut subsets = repack(&groups);
    let cut = truncate(&mut subsets);
    let subsets: Vec<Value> = subsets.iter().filter_map(Subset::object).collect();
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
    if existing.is_some() && tree == before {
        return Plan::none();
    }
    let time = match existing {
        Some(_) => trigger_time(view, readiness(&before), readiness(&tree)),
        None => row.meta.creation_timestamp,
    };
    set_trigger_time(&mut tree, time);
    match existing {
        Some(existing) => Plan::writes([Write::put_exact(ENDPOINTS, existing, "", tree)].into()),
        None if row.meta.deleting() => Plan::none(),
        None => Plan::writes([Write::create(ENDPOINTS, &row.key.namespace, tree)].into()),
    }
}

fn readiness(endpoints: &Value) -> impl Iterator<Item = Readiness<'_>> {
    items(endpoints, "/subsets").flat_map(|subset| {
        let ready = items(subset, "/addresses").map(|it| (&it["targetRef"], true));
        ready.chain(items(subset, "/notReadyAddresses").map(|it| (&it["targetRef"], false)))
    })
}

/// The ready and not-ready addresses, by IP, of Pods with the same resolved target ports.
#[derive(Default)]
struct Group {
    ports: Vec<Value>,
    ready: BTreeMap<String, Value>,
    others: BTreeMap<String, Value>,
}

fn groups(view: &InformerCache, row: &CachedObject, service: &Value) -> Vec<Group> {
    let published = service["spec"]["publishNotReadyAddresses"] == true;
    let mut groups: BTreeMap<String, Group> = BTreeMap::new();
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
        let group = groups.entry(Value::from(ports.clone()).to_string()).or_default();
        group.ports = ports;
        match published || pod.ready() {
            true => group.ready.insert(address, shown),
            false => group.others.insert(address, shown),
        };
    }
    groups.into_values().collect()
}

/// Ports that have the same addresses.
struct Subset<'a> {
    ports: Vec<&'a Value>,
    /// The ready addresses, and the not-ready ones.
    addresses: [Vec<&'a Value>; 2],
}

/// Lists each port once, with all of its addresses, as upstream's `RepackSubsets`.
fn repack(groups: &[Group]) -> Vec<Subset<'_>> {
    let ports = || {
        let groups = groups.iter().enumerate();
        groups.flat_map(|(at, group)| group.ports.iter().map(move |port| (at, port)))
    };
    let mut groups_of: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    ports().for_each(|(at, port)| groups_of.entry(port.to_string()).or_default().push(at));
    // A Service without ports has one group.
    let mut ports_of: BTreeMap<Vec<usize>, Vec<&Value>> = BTreeMap::new();
    if groups_of.is_empty() {
        ports_of.insert((0..groups.len()).collect(), Vec::new());
    }
    for (_, port) in ports() {
        if let Some(members) = groups_of.remove(&port.to_string()) {
            ports_of.entry(members).or_default().push(port);
        }
    }
    let subsets = ports_of.into_iter().map(|(members, ports)| {
        let members = || members.iter().map(|at| &groups[*at]);
        let ready: BTreeMap<_, _> = members().flat_map(|group| &group.ready).collect();
        let others: BTreeMap<_, _> = members().flat_map(|group| &group.others).collect();
        Subset { ports, addresses: [ready, others].map(|by_ip| by_ip.into_values().collect()) }
    });
    subsets.collect()
}

impl Subset<'_> {
    /// Builds the subset; `None` if it has no addresses, which would be invalid.
    fn object(&self) -> Option<Value> {
        let [ready, others] = &self.addresses;
        let lists = [("addresses", ready), ("notReadyAddresses", others), ("ports", &self.ports)];
        let lists = lists.into_iter().filter(|(_, list)| !list.is_empty());
        let fields = lists.map(|(field, list)| (field, json!(list)));
        (ready.len() + others.len() > 0).then(|| fields.collect())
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

/// Truncates addresses over capacity, not ready ones first, and each subset in proportion to its
/// size. Returns whether it did.
fn truncate(subsets: &mut [Subset<'_>]) -> bool {
    let (mut room, mut cut) = (MAX_ADDRESSES, false);
    for at in 0..2 {
        let total: usize = subsets.iter().map(|subset| subset.addresses[at].len()).sum();
        let kept = total.min(room);
        cut |= kept < total;
        for list in subsets.iter_mut().map(|subset| &mut subset.addresses[at]) {
            list.truncate((list.len() * kept).div_ceil(total.max(1)).min(room));
            room -= list.len();
        }
    }
    cut
}
