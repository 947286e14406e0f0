//! Lists and purges the local volumes that are kept after their claims' deletion.
//!
//! `knarr store purge-history` works on a stopped server, which reaches no node, and whose state
//! may be outdated. So it leaves a request in the data directory for the next start.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use jiff::Timestamp;
use knarr_api_core::json::{items, text};
use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_client::{Client, ClientError};
use knarr_json_core::{Value, json};
use knarr_os::files::{Durability, replace_file};
use knarr_os::paths::history_purged;
use knarr_pod_api_core::kept_volumes::{KEPT_SINCE, annotated_time, is_kept};
use knarr_process::fatal::Fatal;
use tracing::{info, warn};

const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");
const RETRY: Duration = Duration::from_secs(10);

/// The kept PersistentVolumes, oldest first.
pub async fn list(client: &Client) -> Result<Vec<Value>, ClientError> {
    let all = client.list(VOLUMES, "", "").await?;
    let mut kept: Vec<Value> = items(&all, "/items").filter(|it| is_kept(it)).cloned().collect();
    kept.sort_by_cached_key(|volume| annotated_time(volume, KEPT_SINCE));
    Ok(kept)
}

/// Purges a listed volume. Fails with a conflict if it has changed since, as by a hand-back.
pub async fn purge(client: &Client, volume: &Value) -> Result<(), ClientError> {
    let key = ObjectKey::new("", text(volume, "/metadata/name"));
    let version = text(volume, "/metadata/resourceVersion");
    let options = json!({"preconditions": {"resourceVersion": version}});

    match client.delete(VOLUMES, &key, &options).await {
        Err(error) if !error.is(Reason::NotFound) => Err(error),
        _ => Ok(()),
    }
}

/// Makes a stopped server purge, at its next start, the volumes that are kept now.
pub fn request_purge(data: &Path) -> io::Result<()> {
    let now = knarr_os::clock::now().to_string();
    replace_file(&history_purged(data), now.as_bytes(), Durability::Durable)
}

/// Carries out a [`request_purge`], if there is one.
pub(crate) async fn purge_requested(client: Client, data: PathBuf) {
    let file = history_purged(&data);
    while let Err(Fatal(error)) = try_purge_requested(&client, &file).await {
        warn!(file = %file.display(), error, "failed to purge the kept volumes; will retry");
        tokio::time::sleep(RETRY).await;
    }
}

async fn try_purge_requested(client: &Client, file: &Path) -> Result<(), Fatal> {
    let requested_at: Timestamp = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        content => content?.parse::<Timestamp>()?,
    };

    let volumes = list(client).await?;
    for volume in &volumes {
        if annotated_time(volume, KEPT_SINCE).is_some_and(|since| since <= requested_at) {
            purge(client, volume).await?;
            let name = text(volume, "/metadata/name");
            info!(name, "purging a kept volume along with the history");
        }
    }
    Ok(fs::remove_file(file)?)
}
