//! Writes the annotations of this node's Node.

use std::time::Duration;

use knarr_api_core::ObjectKey;
use knarr_client::{Client, ClientError, PatchType};
use knarr_json_core::{Value, json};
use knarr_pod_routes_core::NodeTable;
use tokio::sync::watch;
use tracing::warn;

/// The least time between two writes.
const RETRY: Duration = Duration::from_secs(1);

/// Sets annotations; a null value removes one.
pub(crate) async fn patch(
    client: &Client,
    node: &str,
    annotations: Value,
) -> Result<(), ClientError> {
    let key = ObjectKey::new("", node);
    let patch = json!({"metadata": {"annotations": annotations}});
    client.patch(NodeTable::NODES, &key, "", PatchType::Merge, &patch).await.map(drop)
}

/// Writes the latest annotations whenever they change, at most once per [`RETRY`].
pub(crate) async fn publish(client: Client, node: String, mut wanted: watch::Receiver<Value>) {
    let mut has_failed = false;

    while has_failed || wanted.changed().await.is_ok() {
        let annotations = wanted.borrow_and_update().clone();
        let patched = patch(&client, &node, annotations).await;

        if let (Err(error), false) = (&patched, has_failed) {
            warn!(%error, "failed to publish the Node's network annotations; will retry");
        }
        has_failed = patched.is_err();
        tokio::time::sleep(RETRY).await;
    }
}
