//! A Pod's secondary networks: those named by its annotation are fetched from the API when the
//! sandbox is created, and the result is reported in another annotation.

use knarr_api_core::{ObjectKey, Resource};
use knarr_cni_core::{NETWORK_STATUS, NETWORKS, attachments};
use knarr_json_core::{Value, json};
use knarr_kubelet_core::config;
use knarr_oci_core::cri::{NetworkAttachment, PodSandboxStatus};
use knarr_typed_core::Pod;

use crate::agent::Node;

const DEFINITIONS: Resource = Resource::new("k8s.cni.cncf.io/v1", "network-attachment-definitions");
/// The API server's limit on annotations, in bytes.
const MAX_ANNOTATIONS: usize = 256 << 10;

/// A Pod's secondary networks. Empty if Multus handles the annotation.
///
/// # Errors
/// A network does not exist, or the Pod may not use it.
pub(crate) async fn of(node: &Node, pod: &Pod) -> Result<Vec<NetworkAttachment>, String> {
    let annotations = pod.metadata.annotations.as_ref();
    let Some(asked) = annotations.and_then(|all| all.get(NETWORKS)) else { return Ok(Vec::new()) };
    if config::host_network(pod) || !node.runtime.attaches_networks() {
        return Ok(Vec::new());
    }
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let mut all = attachments(asked, namespace).map_err(|refused| refused.to_string())?;
    for one in &mut all {
        let key = ObjectKey::new(&one.namespace, &one.name);
        let found = node.client.get(DEFINITIONS, &key).await;
        let found = found.map_err(|why| format!("NetworkAttachmentDefinition {key}: {why}"))?;
        one.config = found["spec"]["config"].as_str().unwrap_or_default().to_owned();
    }
    Ok(all)
}

/// The network status annotation of a Pod with secondary networks.
pub(crate) fn metadata(pod: &Pod, uid: Option<String>, sandboxes: &[PodSandboxStatus]) -> Value {
    let mut told = sandboxes.iter().map(|sandbox| &sandbox.network.annotation);
    let told = told.find(|told| !told.is_empty()).filter(|told| has_room(pod, told));
    match told {
        Some(told) => json!({"uid": uid, "annotations": {NETWORK_STATUS: told}}),
        None => json!({"uid": uid}),
    }
}

/// Whether the annotation fits. Otherwise the API server would reject the whole status update.
fn has_room(pod: &Pod, told: &str) -> bool {
    let others =
        pod.metadata.annotations.iter().flatten().filter(|(key, _)| *key != NETWORK_STATUS);
    let others: usize = others.map(|(key, value)| key.len() + value.len()).sum();
    others + NETWORK_STATUS.len() + told.len() <= MAX_ANNOTATIONS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_status_annotation_is_omitted_if_it_would_not_fit() {
        let mut sandbox = PodSandboxStatus::default();
        assert_eq!(metadata(&Pod::default(), None, &[sandbox.clone()]), json!({"uid": null}));
        sandbox.network.annotation = "[]".to_owned();
        // The API server takes 262144 bytes of keys and values.
        let room = 262_144 - "k8s.v1.cni.cncf.io/network-status[]a".len();
        for (length, fits) in [(room, true), (room + 1, false)] {
            let others = json!({"a": "x".repeat(length), NETWORK_STATUS: "an old one"});
            let pod = json!({"metadata": {"annotations": others}});
            let pod: Pod = knarr_json_core::from_value(pod).expect("it is a Pod");
            let told = metadata(&pod, None, &[sandbox.clone()]);
            assert_eq!(told["annotations"][NETWORK_STATUS] == "[]", fits);
        }
    }
}
