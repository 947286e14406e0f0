//! The generic ephemeral volume controller: creates claims that are owned by a Pod and deleted with
//! it.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::storage::ephemeral_claim;
use knarr_reconcile_core::{
    Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::controller_ref::controller_reference;
use crate::facts::{BY_VOLUME_CLAIM, Pod};
use crate::fields::{PERSISTENT_VOLUME_CLAIMS as CLAIMS, PODS, items, text};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "ephemeral-volume-controller",
        user: "system:serviceaccount:kube-system:ephemeral-volume-controller",
        watches: Vec::from([
            Watch::new(PODS, Wake::With(pod_with_claims)).with_indexes(&[BY_VOLUME_CLAIM]),
            Watch::new(CLAIMS, Wake::With(keys_of_claim)),
        ]),
        reconcile,
    }
}

fn pod_with_claims(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let pod = delta.new.filter(|pod| !Pod::of(pod).claims.is_empty());
    pod.map(|pod| Key::new(PODS, pod.key.clone())).into_iter().collect()
}

/// The keys of the Pods whose claim was deleted.
fn keys_of_claim(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let Some(gone) = delta.old.filter(|_| delta.new.is_none()) else { return Vec::new() };
    let claim = format!("{}/{}", gone.key.namespace, gone.key.name);
    let pods = view.by_index(PODS, &BY_VOLUME_CLAIM, &claim);
    pods.map(|pod| Key::new(PODS, pod.key.clone())).collect()
}

fn reconcile(view: &InformerCache, key: &Key, _: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(PODS, &key.object).filter(|row| !row.meta.deleting()) else {
        return Plan::none();
    };
    let pod = row.tree();
    let owner = controller_reference("v1", "Pod", row);
    let event = |why| Event::about(row, "v1", "Pod", EventKind::Warning, "FailedBinding", why);
    let mut writes = Vec::new();
    for volume in items(&pod, "/spec/volumes").filter(|volume| volume["ephemeral"].is_object()) {
        let volume_name = text(volume, "/name");
        let name = ephemeral_claim(&row.key.name, volume_name);
        match view.get(CLAIMS, &ObjectKey::new(&*row.key.namespace, &*name)) {
            None => writes.push(claim(volume, &name, &owner, &row.key.namespace)),
            Some(found) if found.meta.controller().is_some_and(|o| *o.uid == *row.meta.uid) => {}
            Some(_) => {
                let ObjectKey { namespace, name: pod } = &*row.key;
                return Plan::none().with_event(event(format!(
                    "ephemeral volume {volume_name}: PVC {namespace}/{name} was not created for \
                     pod {namespace}/{pod} (pod is not owner)"
                )));
            }
        }
    }
    let refusal = event("ephemeral volume: create PVC: ".into());
    Plan { on_refusal: Some(refusal), ..Plan::writes(writes) }
}

fn claim(volume: &Value, name: &str, owner: &Value, namespace: &str) -> Write {
    let template = &volume["ephemeral"]["volumeClaimTemplate"];
    let mut metadata = json!({"name": name, "namespace": namespace, "ownerReferences": [owner]});
    for part in ["labels", "annotations"] {
        if let Some(value) = template["metadata"].get(part) {
            metadata[part] = value.clone();
        }
    }
    let object = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata,
        "spec": template["spec"]});
    Write::create(CLAIMS, namespace, object)
}
