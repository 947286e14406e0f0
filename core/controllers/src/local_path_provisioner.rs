//! The local-path provisioner: backs a claim with a directory on the node of its first Pod.
//!
//! A node publishes its volume directory in an annotation ([`VOLUMES_DIR`]); without it, the node
//! gets no volumes. See [`removal`] for how a released volume is deleted.
//!
//! A node creates a volume's directory only while the volume is marked [`UNUSED`]. The mark goes
//! when a Pod has run on it, so that lost data is a failed mount and never an empty directory.
//! Clones and volumes on other disks are created earlier: see [`on_node`].

mod on_node;
mod removal;

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::ops::ControlFlow;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::local_volumes::{CreateVolume, NODE_PATH, is_node_path};
use knarr_pod_api_core::storage::{
    LOCAL_PATH_PROVISIONER as PROVISIONER, LOCAL_VOLUME_UNUSED as UNUSED,
    LOCAL_VOLUMES_DIR as VOLUMES_DIR, PROVISIONED_BY, PersistentVolume, PersistentVolumeClaim,
    SELECTED_NODE, StorageClass,
};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Plan, Wake, Watch,
    Write,
};

use self::on_node::PROVISIONING;
use self::removal::BY_RELEASED_VOLUME;
use crate::csi::without_finalizer;
use crate::facts::{BY_VOLUME_CLAIM, Phase, Pod};
use crate::fields::{
    NODES, PERSISTENT_VOLUME_CLAIMS as CLAIMS, PERSISTENT_VOLUMES as VOLUMES, PODS,
    STORAGE_CLASSES, items, text,
};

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
            Watch::new(NODES, Wake::With(removal::keys_of_node))
                .with_indexes(&[BY_RELEASED_VOLUME]),
            Watch::new(PODS, Wake::With(keys_of_pod)).with_indexes(&[BY_VOLUME_CLAIM]),
        ]),
        reconcile,
    }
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

fn is_ours(volume: &CachedObject) -> bool {
    &*volume.facts::<PersistentVolume>().provisioned_by == PROVISIONER
}

fn hostname(node: &CachedObject) -> &str {
    node.meta.labels.get(HOSTNAME).unwrap_or(&node.key.name)
}

/// The [`hostname`] of a volume's node.
fn host_of(volume: &CachedObject) -> String {
    let host = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
    text(&volume.tree(), host).to_owned()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(key.resource, &key.object) else { return Plan::none() };
    match key.resource {
        VOLUMES => removal::reconcile(view, row),
        _ => provision(view, row, ctx),
    }
}

fn provision(view: &InformerCache, row: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let claim = row.facts::<PersistentVolumeClaim>();
    let name = format!("pvc-{}", row.meta.uid);
    if let Some(volume) = view.get(VOLUMES, &ObjectKey::new("", &*name)) {
        return on_node::finish(row, mark_used(view, row, volume));
    }
    let is_wanted = &*claim.provisioner == PROVISIONER && claim.volume.is_empty();
    if !is_wanted || row.meta.deleting() {
        return on_node::abandon(view, row, &name);
    }
    let class = claim.class.as_deref().unwrap_or_default();
    let Some(class) = view.get(STORAGE_CLASSES, &ObjectKey::new("", class)) else {
        return Plan::none();
    };
    if claim.selected_node.is_empty() {
        return match class.facts::<StorageClass>().waits() {
            true => Plan::none(),
            false => failure(row, "the StorageClass needs volumeBindingMode WaitForFirstConsumer"),
        };
    }
    let node = view.get(NODES, &ObjectKey::new("", &*claim.selected_node));
    let Some(node) = node.filter(|node| !annotation(node, VOLUMES_DIR).is_empty()) else {
        let why = format!("node {:?} has no directory for local volumes", claim.selected_node);
        return reschedule(row, failure(row, &why));
    };
    // After a restore the node may still have to remove an earlier directory of this name.
    if removal::is_requested(node, &name) {
        return Plan::none().again_after(on_node::POLL);
    }
    let request = match request(view, row, (class, node), name) {
        Ok(Some(request)) => request,
        Ok(None) => {
            let text = "Assuming an external populator will provision the volume".to_owned();
            return Plan::none().with_event(event(row, EventKind::Normal, "Provisioning", text));
        }
        // The claim stays with a node that may hold a part of its volume.
        Err(why) if row.meta.has_finalizer(PROVISIONING) => {
            return failure(row, &why).back_off(on_node::FIRST_RETRY);
        }
        Err(why) => return reschedule(row, failure(row, &why)),
    };
    let CreateVolume { name, node_path, source, .. } = &request;
    if node_path.is_none() && source.is_none() {
        let path = format!("{}/{name}", annotation(node, VOLUMES_DIR));
        let mut volume = volume(row, class, node, (name, &path));
        volume["metadata"]["annotations"][UNUSED] = "true".into();
        return provisioned(row, class, volume);
    }
    match on_node::create(row, &node.key.name, &request, ctx) {
        ControlFlow::Continue(path) => {
            provisioned(row, class, volume(row, class, node, (name, &path)))
        }
        ControlFlow::Break(plan) => plan,
    }
}

/// The volume that a claim needs; `None` if a populator provides it.
fn request(
    view: &InformerCache,
    row: &CachedObject,
    (class, node): (&CachedObject, &CachedObject),
    name: String,
) -> Result<Option<CreateVolume>, String> {
    let claim = row.facts::<PersistentVolumeClaim>();
    if &*claim.terms.volume_mode != "Filesystem" {
        return Err("only volumeMode Filesystem is supported".to_owned());
    }
    let node_path = class.facts::<StorageClass>().parameters.get(NODE_PATH);
    let node_path = node_path.filter(|path| !path.is_empty()).cloned();
    if !node_path.as_deref().is_none_or(is_node_path) {
        return Err(format!("{NODE_PATH} must be an absolute path below /, without \"..\""));
    }
    // An empty volume in place of another source would look like lost data.
    let tree = row.tree();
    let other = ["dataSourceRef", "dataSource"].map(|field| &tree["spec"][field]);
    match other.into_iter().find(|it| it.is_object() && claim.clone_source.is_none()) {
        Some(other)
            if ["VolumeSnapshot", "PersistentVolumeClaim"].contains(&text(other, "/kind")) =>
        {
            Err("only a claim in the same namespace is supported as a data source".to_owned())
        }
        Some(_) => Ok(None),
        None => {
            let source = on_node::clone_source(view, row, node)?;
            let size = claim.terms.size.unsigned_abs();
            Ok(Some(CreateVolume { name, size, node_path, source }))
        }
    }
}

fn event(claim: &CachedObject, kind: EventKind, reason: &'static str, message: String) -> Event {
    Event::about(claim, "v1", "PersistentVolumeClaim", kind, reason, message)
}

fn failure(claim: &CachedObject, why: &str) -> Plan {
    let why = format!("failed to provision volume: {why}");
    Plan::none().with_event(event(claim, EventKind::Warning, "ProvisioningFailed", why))
}

/// Makes the scheduler pick a node again.
fn reschedule(claim: &CachedObject, plan: Plan) -> Plan {
    let mut tree = match claim.meta.has_finalizer(PROVISIONING) {
        true => without_finalizer(claim, PROVISIONING),
        false => claim.tree(),
    };
    tree["metadata"]["annotations"].as_object_mut().map(|all| all.remove(SELECTED_NODE));
    plan.then([Write::put_exact(CLAIMS, claim, "", tree)].into())
}

/// Creates a claim's volume, and warns of the class's parameters that had no effect.
fn provisioned(claim: &CachedObject, class: &CachedObject, volume: Value) -> Plan {
    let done = format!("Successfully provisioned volume {}", text(&volume, "/metadata/name"));
    let done = event(claim, EventKind::Normal, "ProvisioningSucceeded", done);
    let plan = Plan::writes([Write::create(VOLUMES, "", volume)].into()).with_event(done);
    let parameters = class.facts::<StorageClass>().parameters.keys().map(String::as_str);
    let ignored: Vec<&str> = parameters.filter(|name| *name != NODE_PATH).collect();
    if ignored.is_empty() {
        return plan;
    }
    let (class, ignored) = (&class.key.name, ignored.join(", "));
    let why = format!("StorageClass {class} supports only {NODE_PATH}; ignored: {ignored}");
    plan.with_event(event(claim, EventKind::Warning, "UnsupportedParameters", why))
}

fn volume(
    row: &CachedObject,
    class: &CachedObject,
    node: &CachedObject,
    (name, path): (&str, &str),
) -> Value {
    let (claim, class_tree) = (row.tree(), class.tree());
    let ObjectKey { namespace, name: claim_name } = &*row.key;
    let term = json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In",
        "values": [hostname(node)]}]});
    json!({"apiVersion": "v1", "kind": "PersistentVolume",
    "metadata": {"name": name, "annotations": {PROVISIONED_BY: PROVISIONER}},
    "spec": {
        "capacity": {"storage": claim["spec"]["resources"]["requests"]["storage"]},
        "accessModes": claim["spec"]["accessModes"],
        "volumeMode": "Filesystem",
        "persistentVolumeReclaimPolicy": class_tree["reclaimPolicy"],
        "storageClassName": class.key.name,
        "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "namespace": namespace, "name": claim_name, "uid": row.meta.uid},
        "local": {"path": path},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
    }})
}
