//! Creates the StorageClasses of `--storage-classes`, for manifests that name another tool's class.

use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_client::{Client, ClientError, PatchType, START_TIMEOUT, is_transient, retry};
use knarr_json_core::json;
use tracing::warn;

const STORAGE_CLASSES: Resource = Resource::new("storage.k8s.io/v1", "storageclasses");

/// Copies `local-path` to each name that has no class yet. A failure is only logged.
pub async fn create(client: &Client, names: &[String]) {
    for name in names {
        if let Err(error) = retry(START_TIMEOUT, || copy(client, name), is_transient).await {
            warn!(name, %error, "failed to copy the StorageClass local-path for --storage-classes");
        }
    }
}

/// Moves the mark of the default class from `local-path` to `name`. A failure is only logged.
pub async fn make_default(client: &Client, name: &str) {
    for (name, mark) in [(name, "true"), ("local-path", "false")] {
        let key = ObjectKey::new("", name);
        let annotations = json!({"storageclass.kubernetes.io/is-default-class": mark});
        let patch = json!({"metadata": {"annotations": annotations}});

        let send = || client.patch(STORAGE_CLASSES, &key, "", PatchType::Merge, &patch);
        if let Err(error) = retry(START_TIMEOUT, send, is_transient).await {
            warn!(name, %error, "failed to change the default StorageClass");
            return;
        }
    }
}

async fn copy(client: &Client, name: &str) -> Result<(), ClientError> {
    let mut class = client.get(STORAGE_CLASSES, &ObjectKey::new("", "local-path")).await?;
    class["metadata"] = json!({"name": name});
    match client.create(STORAGE_CLASSES, "", &class).await {
        Err(error) if !error.is(Reason::AlreadyExists) => Err(error),
        _ => Ok(()),
    }
}
