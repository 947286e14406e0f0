//! Checks and chooses the node for a move or a standby copy.
//!
//! It compares selectors, affinities and taints. Whether the Pods' requests fit is known only when
//! the scheduler places them.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::from_value;
use knarr_pod_api_core::placement::{RequiredNodeAffinity, Toleration};
use knarr_pod_api_core::storage::{LOCAL_VOLUMES_AVAILABLE, LOCAL_VOLUMES_DIR};
use knarr_reconcile_core::{CachedObject, InformerCache};

use super::policy::Place;
use super::volume::Volume;
use super::{NODES, PODS, cleanup, node, require_ready, site};
use crate::facts::{Node, Pod};
use crate::local_path_provisioner::annotation;

const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";

pub(super) fn is_cordoned(node: &CachedObject) -> bool {
    node.field(&["spec", "unschedulable"]) == true
}

/// Fails unless a node can receive volumes now.
fn require_storage<'a>(cache: &'a InformerCache, name: &str) -> Result<&'a CachedObject, String> {
    require_ready(cache, name)?;
    let node = node(cache, name).filter(|node| !annotation(node, LOCAL_VOLUMES_DIR).is_empty());
    let node = node.ok_or_else(|| format!("node {name} has no directory for local volumes"))?;
    if Node::of(node).is_out_of_service() {
        return Err(format!("node {name} has the taint out-of-service"));
    }
    Ok(node)
}

/// Fails unless a node can become the owner of the volumes of these Pods.
pub(super) fn check(
    cache: &InformerCache,
    name: &str,
    pods: &[&CachedObject],
) -> Result<(), String> {
    let node = require_storage(cache, name)?;
    if is_cordoned(node) {
        return Err(format!("node {name} is cordoned: run `kubectl uncordon {name}`"));
    }
    pods.iter().try_for_each(|pod| check_pod(node, pod))
}

fn check_pod(node: &CachedObject, pod: &CachedObject) -> Result<(), String> {
    let (spec, name) = (pod.field(&["spec"]), &node.key.name);
    let affinity =
        RequiredNodeAffinity::new(&spec["nodeSelector"], &spec["affinity"]["nodeAffinity"]);
    if !affinity.matches(name, |key| node.meta.labels.get(key).map(String::as_str)) {
        return Err(format!(
            "the nodeSelector or nodeAffinity of Pod {} excludes node {name}: change it first",
            pod.key
        ));
    }

    // The taint of a cordon outlasts it for a moment.
    let tolerations: Vec<Toleration> = from_value(spec["tolerations"].clone()).unwrap_or_default();
    let mut taints =
        Node::of(node).taints.iter().filter(|taint| taint.forbids() && taint.key != UNSCHEDULABLE);
    match taints.find(|taint| {
        !tolerations.iter().any(|it| it.tolerates(&taint.key, &taint.value, &taint.effect))
    }) {
        Some(taint) => {
            Err(format!("Pod {} does not tolerate the taint {taint} of node {name}", pod.key))
        }
        None => Ok(()),
    }
}

/// Whether a node runs another replica of one of these Pods.
fn has_replica(cache: &InformerCache, node: &str, pods: &[&CachedObject]) -> bool {
    let controller = |pod: &CachedObject| pod.meta.controller().map(|owner| owner.uid.clone());
    pods.iter().filter(|pod| controller(pod).is_some()).any(|pod| {
        let mut others = cache.in_namespace(PODS, &pod.key.namespace);
        others.any(|other| *Pod::of(other).node == *node && controller(other) == controller(pod))
    })
}

fn available_bytes(node: &CachedObject) -> i64 {
    annotation(node, LOCAL_VOLUMES_AVAILABLE).parse().unwrap_or(0)
}

/// The node for the volumes of a drained one, which stay in their site.
pub(super) fn for_drain(
    cache: &InformerCache,
    volumes: &[Volume<'_>],
    pods: &[&CachedObject],
    owner: &CachedObject,
) -> Result<String, String> {
    let size = volumes.iter().fold(0_i64, |sum, it| sum.saturating_add(it.facts().terms.size));
    let has_copy = |name: &str| {
        volumes.iter().all(|it| it.state.standby.as_ref().is_some_and(|it| it.node == name))
    };
    let has_anti_affinity = pods.iter().any(|pod| {
        let required = [
            "spec",
            "affinity",
            "podAntiAffinity",
            "requiredDuringSchedulingIgnoredDuringExecution",
        ];
        pod.field(&required).is_array()
    });

    let candidates = cache.all(NODES).filter(|node| {
        let name = &node.key.name;
        site(node) == site(owner)
            && check(cache, name, pods).is_ok()
            && (has_copy(name) || available_bytes(node) >= size)
            && !(has_anti_affinity && has_replica(cache, name, pods))
    });
    let best = candidates.max_by_key(|node| {
        (!has_replica(cache, &node.key.name, pods), has_copy(&node.key.name), available_bytes(node))
    });
    best.map(|node| node.key.name.clone()).ok_or_else(|| {
        "no other node of its site is Ready and schedulable, has room, and suits its Pods".into()
    })
}

/// The node for a standby copy. It stays on `current` for as long as the class allows that.
pub(super) fn for_standby(
    cache: &InformerCache,
    place: &Place,
    owner: &CachedObject,
    current: &[&str],
    pods: &[&CachedObject],
) -> Result<String, String> {
    let rank = |node: &CachedObject| match place {
        Place::Nodes(names) => {
            names.iter().position(|name| *name == node.key.name && node.key != owner.key)
        }
        Place::Sites(sites) => {
            sites.iter().position(|name| Some(&**name) == site(node) && site(node) != site(owner))
        }
    };
    if let Some(name) = current.iter().find(|name| node(cache, name).and_then(rank).is_some()) {
        return Ok((*name).into());
    }

    let candidates = cache
        .all(NODES)
        .filter(|node| rank(node).is_some() && require_storage(cache, &node.key.name).is_ok());
    let best = candidates.min_by_key(|node| {
        let copies = cache.count(super::VOLUMES, &cleanup::BY_HOLDER, &node.key.name);
        (check(cache, &node.key.name, pods).is_err(), rank(node), copies)
    });
    best.map(|node| node.key.name.clone()).ok_or_else(|| match place {
        Place::Nodes(names) => {
            let cause = |name: &String| {
                let obstacle =
                    require_storage(cache, name).err().filter(|_| *name != owner.key.name);
                obstacle.unwrap_or_else(|| format!("node {name} has the volume"))
            };
            let causes: Vec<String> = names.iter().map(cause).collect();
            format!("standbyNode names no node for the copy: {}", causes.join("; "))
        }
        Place::Sites(sites) => format!(
            "standbySite {:?} has no Ready node outside the site of the owner, {}",
            sites.join(","),
            owner.key.name
        ),
    })
}
