//! Purges the part of the history that is on the nodes: kept volumes and log tails.
//!
//! `knarr store purge-history` works on a stopped server, which reaches no node, and whose state
//! may be outdated. So it leaves a request in the data directory for the next start.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use jiff::Timestamp;
use knarr_api_core::json::{items, text};
use knarr_api_core::{ObjectKey, Resource};
use knarr_client::{Client, ClientError, PatchType};
use knarr_json_core::json;
use knarr_kubelet_core::log_tails::PURGE_REQUEST;
use knarr_os::files::{Durability, replace_file};
use knarr_os::paths::history_purged;
use knarr_pod_api_core::kept_volumes::{KEPT_SINCE, annotated_time};
use knarr_process::fatal::Fatal;
use tracing::{info, warn};

use crate::kept_volumes;

const NODES: Resource = Resource::new("v1", "nodes");
const RETRY: Duration = Duration::from_secs(10);

/// Makes a stopped server purge, at its next start, the volumes and log tails that are kept now.
pub fn request(data: &Path) -> io::Result<()> {
    let now = knarr_os::clock::now().to_string();
    replace_file(&history_purged(data), now.as_bytes(), Durability::Durable)
}

/// Carries out a [`request`], if there is one.
pub(crate) async fn finish(client: Client, data: PathBuf) {
    let file = history_purged(&data);
    while let Err(Fatal(error)) = try_finish(&client, &file).await {
        warn!(file = %file.display(), error, "failed to purge volumes and log tails; will retry");
        tokio::time::sleep(RETRY).await;
    }
}

async fn try_finish(client: &Client, file: &Path) -> Result<(), Fatal> {
    let requested_at = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        content => content?.parse::<Timestamp>()?,
    };

    purge_volumes(client, requested_at).await?;
    purge_log_tails(client).await?;
    Ok(fs::remove_file(file)?)
}

async fn purge_volumes(client: &Client, requested_at: Timestamp) -> Result<(), ClientError> {
    let volumes = kept_volumes::list(client).await?;
    for volume in &volumes {
        if annotated_time(volume, KEPT_SINCE).is_some_and(|since| since <= requested_at) {
            kept_volumes::purge(client, volume).await?;
            let name = text(volume, "/metadata/name");
            info!(name, "purging a kept volume along with the history");
        }
    }
    Ok(())
}

/// A node that is down finds the request when it returns.
async fn purge_log_tails(client: &Client) -> Result<(), ClientError> {
    let patch = json!({"metadata": {"annotations": {PURGE_REQUEST: "true"}}});
    let nodes = client.list(NODES, "", "").await?;

    for node in items(&nodes, "/items") {
        let key = ObjectKey::new("", text(node, "/metadata/name"));
        client.patch(NODES, &key, "", PatchType::Merge, &patch).await?;
    }
    Ok(())
}
