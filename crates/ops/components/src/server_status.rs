//! Publishes the problems of backups, restores, migrations and encryption in a ConfigMap, where
//! `knarr why` reads them. It has a key for each problem, and does not exist before the first.

use std::time::Duration;

use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_client::{Client, ClientError, PatchType};
use knarr_diagnosis_core::server_status::{NAME, NAMESPACE};
use knarr_json_core::json;
use tokio::sync::watch;
use tracing::warn;

const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");
/// The most bytes of a value.
const MAX_TEXT: usize = 2048;
const RETRY: Duration = Duration::from_secs(10);

/// Sets a key, or removes it.
pub(crate) async fn set(
    client: &Client,
    key: &str,
    value: Option<&str>,
) -> Result<(), ClientError> {
    let value = value.map(|text| &text[..text.floor_char_boundary(MAX_TEXT)]);
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME},
        "data": {key: value}});

    let name = ObjectKey::new(NAMESPACE, NAME);
    match client.patch(CONFIG_MAPS, &name, "", PatchType::Merge, &object).await {
        Err(error) if error.is(Reason::NotFound) => match value {
            Some(_) => client.create(CONFIG_MAPS, NAMESPACE, &object).await.map(drop),
            None => Ok(()),
        },
        patched => patched.map(drop),
    }
}

/// Sets or removes a key at each change of `failures`.
pub(crate) async fn publish_failures(
    client: Client,
    key: String,
    mut failures: watch::Receiver<Option<String>>,
) {
    while failures.changed().await.is_ok() {
        let failure = failures.borrow_and_update().clone();
        if let Err(error) = set(&client, &key, failure.as_deref()).await {
            warn!(%key, %error, "failed to publish this server's status; will retry");
            tokio::time::sleep(RETRY).await;
            failures.mark_changed();
        }
    }
}
