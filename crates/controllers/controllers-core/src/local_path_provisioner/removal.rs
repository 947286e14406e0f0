//! Deletes released volumes.
//!
//! A released volume is listed in an annotation of its Node ([`RELEASED`]). The node removes the
//! directory and then the entry, and only then is the PersistentVolume deleted.
//!
//! A node that is down gets the request late, when a restore or another reclaim policy may have
//! made the data wanted again. So the request is withdrawn then, and the node also reads the
//! PersistentVolume before it removes anything.

use alloc::borrow::ToOwned;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::kept_volumes::{
    FINALIZER, RECORDS, is_being_purged, is_kept, resource_of, unmark,
};
use knarr_pod_api_core::local_volumes::{DELETING, is_released, parse_names};
use knarr_pod_api_core::storage::LOCAL_VOLUMES_RELEASED as RELEASED;
use knarr_pod_api_core::volume_transfers::{COPY_OF, DEMOTION, Ownership};
use knarr_reconcile_core::{CachedObject, Ctx, Delta, Index, InformerCache, Key, Plan, Write};
use knarr_views_core as api;

use super::{NODES, VOLUMES, annotation, host_of, hostname, is_ours, keeping};
use crate::csi::without_finalizer;
use crate::persistent_volume::is_still_released;

/// Nodes by the volumes that they are asked to remove.
pub(super) const BY_RELEASED_VOLUME: Index = Index { name: "released volume", values: released };

fn released(node: &CachedObject) -> Vec<String> {
    let annotation = node.field(&["metadata", "annotations", RELEASED]);
    parse_names(&annotation).map(str::to_owned).collect()
}

/// The keys of a node's released volumes, when that list changes or the node is deleted.
pub(super) fn keys_of_node(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if !delta.differs(released) {
        return Vec::new();
    }

    let names = delta.versions().flat_map(released);
    let mut keys: Vec<Key> =
        names.map(|name| Key::new(VOLUMES, ObjectKey::new("", name))).collect();

    if delta.new.is_none() {
        let volumes = cache.all(VOLUMES).filter(|volume| is_ours(volume)).chain(cache.all(RECORDS));
        keys.extend(volumes.map(|volume| Key::new(VOLUMES, volume.key.clone())));
    }
    keys
}

/// Reconciles a local PersistentVolume, or a released KeptVolume.
pub(super) fn reconcile(cache: &InformerCache, volume: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let mut tree = volume.tree();
    let has_finalizer = volume.meta.has_finalizer(FINALIZER);
    if !is_released(api::PersistentVolume(&tree)) {
        if !has_finalizer {
            return withdraw(cache, volume);
        }
        unmark(&mut tree);
        return Plan::writes([Write::put_exact(VOLUMES, volume, "", tree)].into());
    }
    if volume.meta.deleting() && !has_finalizer {
        return Plan::none();
    }
    if !is_still_released(cache, volume) {
        return Plan::cache_is_stale();
    }

    // Any node can list a volume in its own annotation, so a request decides nothing here.
    if is_kept(&tree) {
        return match cache.by_index(NODES, &BY_RELEASED_VOLUME, &volume.key.name).next() {
            Some(_) => withdraw(cache, volume),
            None => keeping::expire(volume, ctx),
        };
    }
    if !is_being_purged(api::PersistentVolume(&tree))
        && let Some(plan) = keeping::begin(cache, volume, ctx)
    {
        return plan;
    }
    remove(cache, volume, tree)
}

/// The next step in the removal of a volume's directory, and then of the volume.
fn remove(cache: &InformerCache, volume: &CachedObject, mut tree: Value) -> Plan {
    let resource = resource_of(&tree);
    let delete = || {
        let write = match volume.meta.deleting() {
            true => Write::put_exact(resource, volume, "", without_finalizer(volume, FINALIZER)),
            // A restore brings a volume back with its UID, so the UID alone is no precondition.
            false => Write::delete(resource, volume).if_unchanged(volume),
        };
        Plan::writes([write].into())
    };

    // The nodes with copies get the request too, but are not waited for.
    let (host, name) = (host_of(volume), &volume.key.name);
    let holders = Ownership::of(&tree).unwrap_or_default().holders;
    let holders = holders.iter().filter_map(|name| cache.get(NODES, &ObjectKey::new("", &**name)));
    // A former owner's data still has the volume's name, and may have diverged.
    let is_former_owner = |node: &CachedObject| {
        let is_copy = |it: &&CachedObject| {
            annotation(it, COPY_OF) == *name && !annotation(it, DEMOTION).is_empty()
        };
        cache.all(RECORDS).filter(is_copy).any(|copy| host_of(copy) == hostname(node))
    };
    let requests = holders
        .filter(|node| hostname(node) != host && !is_former_owner(node))
        .flat_map(|node| request(node, name).stages);
    let requests = || Plan::writes(requests.flatten().collect());

    // If the node was deleted, nothing can remove the directory, so only the volume is deleted.
    let Some(node) = cache.all(NODES).find(|node| hostname(node) == host) else {
        return requests().then(delete().stages.concat());
    };

    // The removal was requested earlier; the request disappears with the directory.
    if api::PersistentVolume(&tree).metadata().annotations()[DELETING] == "yes" {
        return if is_requested(node, name) { Plan::none() } else { delete() };
    }

    tree["metadata"]["annotations"][DELETING] = "yes".into();
    requests()
        .then(request(node, name).stages.concat())
        .then([Write::put_exact(resource, volume, "", tree)].into())
}

/// Takes back the requests to remove a volume whose data is wanted.
fn withdraw(cache: &InformerCache, volume: &CachedObject) -> Plan {
    // The mark goes first: together with a missing request it means that the directory is gone.
    let mut tree = volume.tree();
    let annotations = tree["metadata"]["annotations"].as_object_mut();
    if annotations.and_then(|annotations| annotations.remove(DELETING)).is_some() {
        return Plan::writes([Write::put_exact(resource_of(&tree), volume, "", tree)].into());
    }

    let name = &volume.key.name;
    let without_request = |node: &CachedObject| {
        let mut names = released(node);
        names.retain(|released| released != name);
        set_released(node, &names)
    };
    Plan::writes(cache.by_index(NODES, &BY_RELEASED_VOLUME, name).map(without_request).collect())
}

/// Whether a node has yet to remove a volume's directory.
pub(super) fn is_requested(node: &CachedObject, volume: &str) -> bool {
    released(node).iter().any(|name| name == volume)
}

/// Asks a node to remove a volume's directory.
pub(super) fn request(node: &CachedObject, volume: &str) -> Plan {
    if is_requested(node, volume) {
        return Plan::none();
    }

    let mut names = released(node);
    names.push(volume.to_owned());
    Plan::writes([set_released(node, &names)].into())
}

fn set_released(node: &CachedObject, names: &[String]) -> Write {
    let patch = json!({"metadata": {"annotations": {RELEASED: names.join(",")}}});
    Write::patch_exact(NODES, node, patch)
}
