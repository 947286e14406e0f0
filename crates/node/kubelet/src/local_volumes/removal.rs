//! Removes the directories of the volumes that the Node's annotation lists.
//!
//! A request can be older than the state that it rests on: the node was down, and a restore has
//! bound the volume again. So its PersistentVolume and its KeptVolume are read from the API server
//! first.

use std::time::Duration;

use knarr_api_core::{ObjectKey, Reason};
use knarr_client::{ClientError, PatchType, discovery};
use knarr_informer::Scope;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::kept_volumes::RECORDS;
use knarr_pod_api_core::local_volumes::{is_reclaimable, is_volume_name, released_volumes};
use knarr_pod_api_core::storage::LOCAL_VOLUMES_RELEASED;
use knarr_reconcile_core::Change;
use knarr_views_core as api;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{VOLUMES, dirs};
use crate::NODES;
use crate::agent::{Node, blocking};
use crate::node_status::{node_event, own_key};

/// The interval of attempts while the Node lists a volume.
const RETRY: Duration = Duration::from_secs(30);

/// Follows the Node, and removes the volumes that it lists.
pub(super) async fn follow_requests(node: &Node) {
    let (sender, mut changes) = mpsc::channel(1);
    let scope = Scope::with_field(NODES, "metadata.name", &node.config.name);

    let removals = async {
        let mut node_object = Value::Null;
        loop {
            let has_requests = released_volumes(api::Node(&node_object)).next().is_some();
            tokio::select! {
                change = changes.recv() => match change {
                    Some((_, Change::Put(object, _))) => {
                        node_object = serde_json::from_slice(&object).unwrap_or_default();
                    }
                    Some((_, Change::Deleted(..) | Change::Restarted(_))) => {
                        node_object = Value::Null;
                    }
                    Some(_) => continue,
                    None => return,
                },
                () = sleep(RETRY), if has_requests => {}
            }
            remove_released(node, &node_object).await;
        }
    };
    tokio::join!(node.informers.subscribe(scope, sender), removals);
}

/// Removes the listed volumes, and takes those that are gone off the list.
async fn remove_released(node: &Node, node_object: &Value) {
    let mut remaining = Vec::new();
    for name in released_volumes(api::Node(node_object)) {
        if !is_volume_name(name) {
            warn!(name, "ignoring a removal request with an invalid volume name");
        } else if !(may_remove(node, name).await && remove(node, name).await) {
            remaining.push(name);
        }
    }
    if remaining.len() == released_volumes(api::Node(node_object)).count() {
        return;
    }

    // On a conflict, the newer version arrives through the watch.
    let version = &node_object["metadata"]["resourceVersion"];
    let annotations = json!({LOCAL_VOLUMES_RELEASED: remaining.join(",")});
    let patch = json!({"metadata": {"resourceVersion": version, "annotations": annotations}});
    let patched = node.client.patch(NODES, &own_key(node), "", PatchType::Merge, &patch).await;
    if let Err(error) = patched {
        warn!(%error, "failed to report removed volumes");
    }
}

/// Whether the API server's current state allows the removal of a volume's directory.
async fn may_remove(node: &Node, name: &str) -> bool {
    // Either object can replace the other between two reads, so the first is read again.
    for resource in [VOLUMES, RECORDS, VOLUMES] {
        match node.client.get(resource, &ObjectKey::new("", name)).await {
            Ok(volume) if is_reclaimable(api::PersistentVolume(&volume)) => {}
            Ok(_) => {
                warn!(name, "keeping a volume despite a request to remove it: its data is wanted");
                return false;
            }
            // A claim that is deleted during a copy leaves a directory without either.
            Err(error) if error.is(Reason::NotFound) => {}
            Err(error) if resource == RECORDS && lacks_records(node, &error).await => {}
            Err(error) => {
                warn!(name, %error, "failed to check a volume before its removal; will retry");
                return false;
            }
        }
    }
    true
}

/// Whether the read of a KeptVolume has failed because the API server has no such kind.
async fn lacks_records(node: &Node, error: &ClientError) -> bool {
    let served = || discovery::resources(&node.client, RECORDS.api_version);
    matches!(error, ClientError::Refused(_)) && served().await.is_ok_and(|it| it.is_empty())
}

/// Returns whether the directory is gone.
async fn remove(node: &Node, name: &str) -> bool {
    let (transfers, volume_dirs, volume) =
        (node.volume_transfers.clone(), dirs(&node.config), name.to_owned());
    let result = match blocking(move || transfers.forget(&volume_dirs, &volume)).await {
        Ok(()) => node.volume_jobs.remove(dirs(&node.config), name.to_owned()).await,
        Err(error) => Err(error),
    };

    match &result {
        Ok(()) => info!(name, "removed a volume"),
        Err(error) => {
            warn!(name, %error, "failed to remove a volume");
            let message = format!("failed to remove volume {name}: {error}");
            node_event(node, true, "VolumeFailedDelete", &message);
        }
    }
    result.is_ok()
}
