//! Lists and purges the local volumes that are kept after their claims' deletion.

use knarr_api_core::json::{items, text};
use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_client::discovery::is_unserved;
use knarr_client::{Client, ClientError};
use knarr_json_core::{Value, json};
use knarr_kubelet_core::kept_volumes::NODE_LOW_ON_SPACE;
use knarr_pod_api_core::kept_volumes::{
    KEPT_SINCE, RECORDS, annotated_time, is_kept, is_kept_snapshot, resource_of,
};
use knarr_pod_api_core::volume_snapshots::CONTENTS;
use knarr_views_core::Node;

const NODES: Resource = Resource::new("v1", "nodes");
const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");

/// The records of the kept volumes and snapshots, oldest first.
pub async fn list(client: &Client) -> Result<Vec<Value>, ClientError> {
    let mut kept = Vec::new();
    for resource in [VOLUMES, RECORDS, CONTENTS] {
        let list = match client.list(resource, "", "").await {
            Err(error) if resource != VOLUMES && is_unserved(&error) => continue,
            listed => listed?,
        };
        kept.extend(
            items(&list, "/items").filter(|it| is_kept(it) || is_kept_snapshot(it)).cloned(),
        );
    }

    kept.sort_by_cached_key(|volume| annotated_time(volume, KEPT_SINCE));
    Ok(kept)
}

/// The names of the nodes that would give a volume up as soon as it is kept.
pub async fn nodes_low_on_space(client: &Client) -> Result<Vec<String>, ClientError> {
    let list = client.list(NODES, "", "").await?;
    let nodes = items(&list, "/items").map(|node| Node(node).metadata());
    let low = nodes.filter(|node| node.annotation(NODE_LOW_ON_SPACE) == Some("true"));
    Ok(low.map(|node| node.name().to_owned()).collect())
}

/// Purges a listed volume. Fails with a conflict if it has changed since, as by a hand-back.
pub async fn purge(client: &Client, volume: &Value) -> Result<(), ClientError> {
    let key = ObjectKey::new("", text(volume, "/metadata/name"));
    let version = text(volume, "/metadata/resourceVersion");
    let options = json!({"preconditions": {"resourceVersion": version}});

    match client.delete(resource_of(volume), &key, &options).await {
        Err(error) if !error.is(Reason::NotFound) => Err(error),
        _ => Ok(()),
    }
}
