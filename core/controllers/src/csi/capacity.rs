//! Storage capacity tracking: publishes capacity per class and topology for the scheduler if the
//! CSIDriver has `storageCapacity` (external-provisioner's `--enable-capacity`).

use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::{ObjectKey, Resource};
use knarr_csi_core::{
    CallError, CsiDriver, Segments, capacity_name, place, size_of, topology_keys,
};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::storage::StorageClass;
use knarr_reconcile_core::{
    Ask, CachedObject, Controller as ControllerRow, Ctx, Delta, Index, InformerCache, Key, Plan,
    Wake, Watch, Write,
};

use super::{BY_DRIVER, CSI_NODES, Callee, Controller, FIRST_RETRY, changed_drivers};
use crate::fields::{CSI_DRIVERS, NODES, STORAGE_CLASSES, text};

const CAPACITIES: Resource = Resource::new("storage.k8s.io/v1", "csistoragecapacities");
/// The namespace of its CSIStorageCapacities.
const NAMESPACE: &str = "kube-system";
const MANAGED_BY: &str = "csi.storage.k8s.io/managed-by";
const DRIVER: &str = "csi.storage.k8s.io/drivername";
const OURS: &str = "knarr";
/// The polling interval, as the sidecar's `--capacity-poll-interval`.
const INTERVAL: Duration = Duration::from_secs(60);

/// Finds this controller's CSIStorageCapacities by StorageClass.
const BY_CLASS: Index = Index {
    name: "class",
    values: |row| {
        let is_ours = row.meta.labels.get(MANAGED_BY).is_some_and(|by| by == OURS);
        let class = || text(row.facts::<Value>(), "/storageClassName").to_string();
        is_ours.then(class).into_iter().collect()
    },
};

/// The controller's definition.
pub fn controller() -> ControllerRow {
    ControllerRow {
        name: "csi-capacity",
        user: "system:serviceaccount:kube-system:csi-provisioner-controller",
        watches: Vec::from([
            Watch::new(STORAGE_CLASSES, Wake::Itself),
            Watch::new(CAPACITIES, Wake::Nobody).with_indexes(&[BY_CLASS]),
            Watch::new(CSI_DRIVERS, Wake::With(of_driver)),
            Watch::new(CSI_NODES, Wake::With(of_csi_node)).with_indexes(&[BY_DRIVER]),
            Watch::new(NODES, Wake::Nobody),
        ]),
        reconcile,
    }
}

fn classes(view: &InformerCache, driver: &str) -> Vec<Key> {
    let own = |row: &&CachedObject| &*row.facts::<StorageClass>().provisioner == driver;
    let own = view.all(STORAGE_CLASSES).filter(own);
    own.map(|row| Key::new(STORAGE_CLASSES, row.key.clone())).collect()
}

fn of_driver(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    classes(view, &delta.latest().key.name)
}

fn of_csi_node(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    changed_drivers(delta).iter().flat_map(|driver| classes(view, driver)).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let old: Vec<&CachedObject> = view.by_index(CAPACITIES, &BY_CLASS, &key.object.name).collect();
    let class = view.get(STORAGE_CLASSES, &key.object);
    let wanted = class.map(|class| questions(view, class)).unwrap_or_default();
    if wanted.is_empty() {
        return Plan::writes(old.into_iter().map(|row| Write::delete(CAPACITIES, row)).collect());
    }
    let asks: Vec<Ask> = wanted.iter().map(|(_, ask)| ask.clone()).collect();
    let Some(answers) = ctx.answers_to(&asks) else { return Plan::ask(asks) };
    let (mut writes, mut kept, mut has_failed) = (Vec::new(), BTreeSet::new(), false);
    for ((place, _), answer) in wanted.iter().zip(answers) {
        let name = capacity_name(&key.object.name, place);
        match CallError::check(answer) {
            Ok(room) => {
                let object = capacity(class, place, (&name, room));
                let known = old.iter().find(|row| row.key.name == name);
                writes.extend(write(known.copied(), object));
            }
            // Keeps the previous capacity.
            Err(_) => has_failed = true,
        }
        kept.insert(name);
    }
    let gone = old.into_iter().filter(|row| !kept.contains(&row.key.name));
    writes.extend(gone.map(|row| Write::delete(CAPACITIES, row)));
    match has_failed {
        true => Plan::writes(writes).back_off(FIRST_RETRY),
        false => Plan::writes(writes).again_after(INTERVAL),
    }
}

/// The GetCapacity calls for a class, one for each topology segment.
fn questions(view: &InformerCache, class: &CachedObject) -> Vec<(Segments, Ask)> {
    let facts = class.facts::<StorageClass>();
    let driver = view.get(CSI_DRIVERS, &ObjectKey::new("", &*facts.provisioner));
    let is_wanted = driver.is_some_and(|row| row.facts::<CsiDriver>().has_storage_capacity());
    let driver = Controller::of(view, &facts.provisioner).and_then(Result::ok);
    let Some(driver) = driver.filter(|_| is_wanted && facts.waits()) else { return Vec::new() };
    let parameters = &class.tree()["parameters"];
    let parameters = if parameters.is_object() { parameters.clone() } else { json!({}) };
    let ask = |callee: &Callee<'_>, place: &Segments| {
        let place = json!({"segments": place});
        callee.call("GetCapacity", json!({"parameters": parameters, "accessible_topology": place}))
    };
    let places = topology_segments(&driver).into_iter().filter_map(|(place, node)| {
        let callee = driver.on(&node).ok()?;
        let can = callee.capabilities.controller_can("GET_CAPACITY");
        can.then(|| (place.clone(), ask(&callee, &place)))
    });
    places.collect()
}

/// The topology segments of a driver's nodes, each with one node in it.
fn topology_segments(driver: &Controller<'_>) -> Vec<(Segments, String)> {
    let mut found: Vec<(Segments, String)> = Vec::new();
    for row in driver.view.by_index(CSI_NODES, &BY_DRIVER, driver.driver) {
        let Some(node) = driver.view.get(NODES, &row.key) else { continue };
        let keys = topology_keys(row.facts(), driver.driver);
        let place = place(&node.meta.labels, keys.into_iter()).filter(|own| !own.is_empty());
        found.extend(place.map(|place| (place, node.key.name.clone())));
    }
    found.sort();
    found.dedup_by(|one, other| one.0 == other.0);
    found
}

fn capacity(class: Option<&CachedObject>, place: &Segments, (name, room): (&str, &Value)) -> Value {
    let size = |size: &Value| size.as_i64().map(size_of);
    let driver = class.map(|class| &*class.facts::<StorageClass>().provisioner);
    json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIStorageCapacity",
        "metadata": {"name": name, "namespace": NAMESPACE,
            "labels": {DRIVER: driver, MANAGED_BY: OURS}},
        "storageClassName": class.map(|class| &class.key.name),
        "nodeTopology": {"matchLabels": place},
        "capacity": size(&room["available_capacity"]),
        "maximumVolumeSize": size(&room["maximum_volume_size"]["value"])})
}

/// Creates or updates a CSIStorageCapacity, if it changed.
fn write(known: Option<&CachedObject>, object: Value) -> Option<Write> {
    let Some(row) = known else { return Some(Write::create(CAPACITIES, NAMESPACE, object)) };
    let mut tree = row.tree();
    let fields = ["capacity", "maximumVolumeSize"];
    if fields.iter().all(|field| tree[field] == object[field]) {
        return None;
    }
    fields.iter().for_each(|field| tree[field] = object[field].clone());
    Some(Write::put_exact(CAPACITIES, row, "", tree))
}
