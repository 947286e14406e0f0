//! Explains why a PersistentVolumeClaim is not bound.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::storage::volume_claim;
use knarr_api_core::{ObjectKey, Resource};
use serde_json::Value;

use crate::{CLAIMS, Finding, Object, PODS, Snapshot, items, text};

const CLASSES: Resource = Resource::new("storage.k8s.io/v1", "storageclasses");
/// Events of provisioners.
const FAILURES: &[&str] = &["ProvisioningFailed", "FailedBinding"];

pub(crate) fn claim(claim: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    match claim.text("/status/phase") {
        "Bound" => None,
        "Lost" => {
            let volume = claim.text("/spec/volumeName");
            Some(claim.finding(&format!("has lost its volume: persistentvolume/{volume} is gone")))
        }
        _ => Some(claim.finding("is not bound").because([pending(claim, cluster)])),
    }
}

fn pending(claim: &Object<'_>, cluster: &Snapshot) -> Finding {
    let name = claim.text("/spec/storageClassName");
    if name.is_empty() {
        let size = claim.text("/spec/resources/requests/storage");
        let why =
            format!("it has no StorageClass, and no available PersistentVolume of {size} matches");
        return Finding::new(why).remedy(
            "create such a volume, or recreate the claim with a class: kubectl get storageclass",
        );
    }
    let key = ObjectKey::new("", name);
    if cluster.is_absent(CLASSES, &key) {
        return Finding::new(format!("storageclass/{name} does not exist")).remedy(
            "kubectl get storageclass lists the classes; a claim's class cannot be changed",
        );
    }
    if let Some(message) = cluster.event(claim, FAILURES) {
        return Finding::new(message);
    }
    let mut pods = cluster.list(PODS, claim.namespace());
    if waits_for_consumer(claim, cluster) && !pods.any(|pod| uses(pod, claim.name())) {
        return Finding::new("it is bound once a Pod uses it (WaitForFirstConsumer)");
    }
    let provisioner = cluster.object(CLASSES, &key).map_or("", |class| text(class, "/provisioner"));
    Finding::new(format!("the provisioner {provisioner:?} has not created a volume yet"))
        .remedy("check that the provisioner is running, and read its logs")
}

fn waits_for_consumer(claim: &Object<'_>, cluster: &Snapshot) -> bool {
    let name = claim.text("/spec/storageClassName");
    let class = cluster.object(CLASSES, &ObjectKey::new("", name)).filter(|_| !name.is_empty());
    class.is_some_and(|class| text(class, "/volumeBindingMode") == "WaitForFirstConsumer")
}

/// Whether a Pod has a claim among its volumes.
pub(crate) fn uses(pod: &Value, claim: &str) -> bool {
    let mut claims = items(pod, "/spec/volumes").filter_map(|volume| volume_claim(pod, volume));
    claims.any(|name| name == claim)
}

/// What keeps a Pod's claims from being bound, but for those that wait for the Pod's node.
pub(crate) fn unbound_claims(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let names = pod.list("/spec/volumes").filter_map(|volume| volume_claim(pod.tree, volume));
    let findings = names.filter_map(|name| {
        let key = ObjectKey::new(pod.namespace(), name.as_str());
        if cluster.is_absent(CLAIMS, &key) {
            return Some(Finding::new(format!("persistentvolumeclaim/{name} does not exist")));
        }
        let object = Object::new("persistentvolumeclaim", cluster.object(CLAIMS, &key)?);
        if waits_for_consumer(&object, cluster) { None } else { claim(&object, cluster) }
    });
    findings.collect()
}
