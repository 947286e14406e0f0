//! The local-path provisioner: backs a claim with a directory on the node of its first Pod.
//!
//! A node publishes its volume directory in an annotation ([`VOLUMES_DIR`]); without it, the node
//! gets no volumes. A released volume is listed in another annotation ([`RELEASED`]). The node
//! removes the directory and then the entry, and only then is the PersistentVolume deleted.
//!
//! A node creates a volume's directory only while the volume is marked [`UNUSED`]. The mark goes
//! when a Pod has run on it, so that lost data is a failed mount and never an empty directory.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_pod_api_core::storage::{
    LOCAL_PATH_PROVISIONER as PROVISIONER, LOCAL_VOLUME_UNUSED as UNUSED,
    LOCAL_VOLUMES_DIR as VOLUMES_DIR, LOCAL_VOLUMES_RELEASED as RELEASED, PROVISIONED_BY,
    PersistentVolume, PersistentVolumeClaim, SELECTED_NODE, StorageClass,
};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Plan, Wake, Watch,
    Write,
};
use serde_json::{Value, json};

use crate::facts::{BY_VOLUME_CLAIM, Phase, Pod};
use crate::fields::{
    NODES, PERSISTENT_VOLUME_CLAIMS as CLAIMS, PERSISTENT_VOLUMES as VOLUMES, PODS,
    STORAGE_CLASSES, items, text,
};
use crate::persistent_volume::is_still_released;

/// Marks a PersistentVolume that was added to its node's [`RELEASED`] list.
const DELETING: &str = "local-path.knarr.io/deleting";
const HOSTNAME: &str = "kubernetes.io/hostname";

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "local-path-provisioner",
        user: "system:serviceaccount:kube-system:local-path-provisioner",
        watches: Vec::from([
            Watch::new(CLAIMS, Wake::Itself),
            Watch::new(VOLUMES, Wake::Itself),
            Watch::new(STORAGE_CLASSES, Wake::Nobody),
            Watch::new(NODES, Wake::With(keys_of_node)),
            Watch::new(PODS, Wake::With(keys_of_pod)).with_indexes(&[BY_VOLUME_CLAIM]),
        ]),
        reconcile,
    }
}

/// The keys of a node's released volumes, when that list changes or the node is deleted.
fn keys_of_node(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if !delta.differs(released) {
        return Vec::new();
    }
    let names = delta.old.map(released).unwrap_or_default();
    let keys = names.into_iter().map(|name| ObjectKey::new("", name));
    let mut keys: Vec<Key> = keys.map(|key| Key::new(VOLUMES, key)).collect();
    if delta.new.is_none() {
        let ours = view.all(VOLUMES).filter(|row| is_ours(row));
        keys.extend(ours.map(|row| Key::new(VOLUMES, row.key.clone())));
    }
    keys
}

/// The claims of a Pod that has started.
fn keys_of_pod(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let started = delta.new.filter(|pod| has_started(pod) && !delta.old.is_some_and(has_started));
    let keys = started.into_iter().flat_map(|pod| {
        let key = |name: &str| Key::new(CLAIMS, ObjectKey::new(&*pod.key.namespace, name));
        Pod::of(pod).claims.iter().map(move |name| key(name))
    });
    keys.collect()
}

/// Whether a Pod with claims has started a container, which implies that its volumes were mounted.
fn has_started(pod: &CachedObject) -> bool {
    let facts = Pod::of(pod);
    let has_container = || {
        let tree = pod.tree();
        let lists = ["/status/initContainerStatuses", "/status/containerStatuses"];
        lists
            .iter()
            .flat_map(|list| items(&tree, list))
            .any(|c| !text(c, "/containerID").is_empty())
    };
    !facts.claims.is_empty() && (facts.phase == Phase::Running || has_container())
}

/// Removes the [`UNUSED`] mark of a claim's volume once a Pod has run on it.
fn mark_used(view: &InformerCache, claim: &CachedObject, volume: &CachedObject) -> Plan {
    let mut pods = view.by_index(PODS, &BY_VOLUME_CLAIM, &claim.key.to_string());
    if annotation(volume, UNUSED).is_empty() || !pods.any(has_started) {
        return Plan::none();
    }
    let mut tree = volume.tree();
    tree["metadata"]["annotations"].as_object_mut().map(|all| all.remove(UNUSED));
    Plan::writes([Write::put_exact(VOLUMES, volume, "", tree)].into())
}

fn annotation(row: &CachedObject, name: &str) -> String {
    row.tree()["metadata"]["annotations"][name].as_str().unwrap_or_default().to_owned()
}

fn released(node: &CachedObject) -> Vec<String> {
    let names = annotation(node, RELEASED);
    names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

fn is_ours(volume: &CachedObject) -> bool {
    &*volume.facts::<PersistentVolume>().provisioned_by == PROVISIONER
}

fn reconcile(view: &InformerCache, key: &Key, _: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(key.resource, &key.object) else { return Plan::none() };
    match key.resource {
        VOLUMES => delete(view, row),
        _ => provision(view, row),
    }
}

fn provision(view: &InformerCache, row: &CachedObject) -> Plan {
    let claim = row.facts::<PersistentVolumeClaim>();
    let name = format!("pvc-{}", row.meta.uid);
    if let Some(volume) = view.get(VOLUMES, &ObjectKey::new("", &*name)) {
        return mark_used(view, row, volume);
    }
    let is_wanted = &*claim.provisioner == PROVISIONER && claim.volume.is_empty();
    if !is_wanted || row.meta.deleting() {
        return Plan::none();
    }
    let event = |kind, reason, message| {
        Event::about(row, "v1", "PersistentVolumeClaim", kind, reason, message)
    };
    let class = claim.class.as_deref().unwrap_or_default();
    let class = view.get(STORAGE_CLASSES, &ObjectKey::new("", class));
    let node = view.get(NODES, &ObjectKey::new("", &*claim.selected_node));
    let found = node.map(|node| (node, annotation(node, VOLUMES_DIR)));
    let refused =
        match (class, found) {
            (None, _) => return Plan::none(),
            (Some(class), _) if claim.selected_node.is_empty() => {
                if class.facts::<StorageClass>().waits() {
                    return Plan::none();
                }
                "the StorageClass needs volumeBindingMode WaitForFirstConsumer".to_owned()
            }
            (Some(_), _) if &*claim.terms.volume_mode != "Filesystem" => {
                "only volumeMode Filesystem is supported".to_owned()
            }
            // An empty volume in place of a clone or a snapshot would look like lost data.
            (Some(_), _) if has_data_source(row) => "data sources are not supported".to_owned(),
            (Some(class), Some((node, dir))) if !dir.is_empty() => {
                let volume = volume(row, class, node, (&name, &dir));
                let done = format!("Successfully provisioned volume {name}");
                return Plan::writes([Write::create(VOLUMES, "", volume)].into())
                    .with_event(event(EventKind::Normal, "ProvisioningSucceeded", done));
            }
            _ => format!("node {:?} has no directory for local volumes", claim.selected_node),
        };
    let why = format!("failed to provision volume: {refused}");
    let plan = Plan::none().with_event(event(EventKind::Warning, "ProvisioningFailed", why));
    match claim.selected_node.is_empty() {
        true => plan,
        // Makes the scheduler pick another node.
        false => {
            let mut tree = row.tree();
            let annotations = tree["metadata"]["annotations"].as_object_mut();
            annotations.map(|annotations| annotations.remove(SELECTED_NODE));
            plan.then([Write::put_exact(CLAIMS, row, "", tree)].into())
        }
    }
}

fn has_data_source(claim: &CachedObject) -> bool {
    let spec = &claim.tree()["spec"];
    ["dataSource", "dataSourceRef"].iter().any(|field| spec[field].is_object())
}

fn volume(
    row: &CachedObject,
    class: &CachedObject,
    node: &CachedObject,
    (name, dir): (&str, &str),
) -> Value {
    let (claim, class_tree) = (row.tree(), class.tree());
    let ObjectKey { namespace, name: claim_name } = &*row.key;
    let hostname = node.meta.labels.get(HOSTNAME).unwrap_or(&node.key.name);
    let term = json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In",
        "values": [hostname]}]});
    json!({"apiVersion": "v1", "kind": "PersistentVolume",
    "metadata": {"name": name, "annotations": {PROVISIONED_BY: PROVISIONER, UNUSED: "true"}},
    "spec": {
        "capacity": {"storage": claim["spec"]["resources"]["requests"]["storage"]},
        "accessModes": claim["spec"]["accessModes"],
        "volumeMode": "Filesystem",
        "persistentVolumeReclaimPolicy": class_tree["reclaimPolicy"],
        "storageClassName": class.key.name,
        "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "namespace": namespace, "name": claim_name, "uid": row.meta.uid},
        "local": {"path": format!("{dir}/{name}")},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
    }})
}

fn delete(view: &InformerCache, row: &CachedObject) -> Plan {
    let volume = row.facts::<PersistentVolume>();
    let is_over = &*volume.phase == "Released" && &*volume.reclaim_policy == "Delete";
    if !is_ours(row) || !is_over || row.meta.deleting() {
        return Plan::none();
    }
    if !is_still_released(view, row) {
        return Plan::view_is_behind();
    }
    let tree = row.tree();
    let host = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
    let host = text(&tree, host);
    let is_host =
        |node: &&CachedObject| node.meta.labels.get(HOSTNAME).unwrap_or(&node.key.name) == host;
    let gone = || Plan::writes([Write::delete(VOLUMES, row)].into());
    // If the node was deleted, nothing can remove the directory, so only the volume is deleted.
    let Some(node) = view.all(NODES).find(is_host) else { return gone() };
    let mut names = released(node);
    let is_told = tree["metadata"]["annotations"][DELETING] == "yes";
    match (is_told, names.contains(&row.key.name)) {
        (true, true) => Plan::none(),
        (true, false) => gone(),
        (false, is_named) => {
            let mut told = tree;
            told["metadata"]["annotations"][DELETING] = "yes".into();
            let told = Write::put_exact(VOLUMES, row, "", told);
            if is_named {
                return Plan::writes([told].into());
            }
            names.push(row.key.name.clone());
            let list = json!({"metadata": {"annotations": {RELEASED: names.join(",")}}});
            Plan::writes([Write::patch_exact(NODES, node, list)].into()).then([told].into())
        }
    }
}
