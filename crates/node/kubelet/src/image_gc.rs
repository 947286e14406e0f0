//! Image garbage collection: periodically removes the images that `knarr_kubelet_core` selects, to
//! keep the disk from filling up.

use std::collections::BTreeSet;
use std::sync::Arc;

use knarr_cri::{Code, CriError};
use knarr_cri_core::{ContainerFilter, Image, ImageSpec};
use knarr_kubelet_core::image_gc::{Disk, Present};
use tracing::{info, warn};

use crate::agent::Node;
use crate::{node_status, now};

/// Collects images for as long as the node runs.
pub(crate) async fn collect(node: Arc<Node>) {
    let mut failed_before = false;
    loop {
        let outcome = collect_garbage(&node).await;
        if let Err(error) = &outcome {
            warn!(error, "image garbage collection failed");
            // Record an Event only for a repeated failure.
            if failed_before {
                node_status::node_event(&node, true, "ImageGCFailed", error);
            }
        }

        failed_before = outcome.is_err();
        tokio::time::sleep(node.config.images.gc.period()).await;
    }
}

/// Removes all unused images.
pub(crate) async fn delete_unused(node: &Node) -> Result<(), CriError> {
    let mut history = node.image_history.lock().await;
    let images = images(node).await?;
    history.note(&images, now());
    remove(node, &history.unused(&images, node.config.images.gc, now()), "space").await
}

async fn remove(node: &Node, ids: &[String], reason: &str) -> Result<(), CriError> {
    for id in ids {
        node.images.remove_image(&ImageSpec::from(id.as_str())).await?;
        info!(id, reason, "removed an unused image");
    }
    Ok(())
}

async fn collect_garbage(node: &Node) -> Result<(), String> {
    let mut history = node.image_history.lock().await;
    let mut images = images(node).await.map_err(|error| error.to_string())?;
    history.note(&images, now());

    let present = images.iter().map(|image| image.id.as_str()).collect();
    // On a full disk this write fails, and the collection is needed most.
    if let Err(error) = node.pull_records.retain(&present) {
        warn!(%error, "failed to save the image pull records");
    }

    let expired = history.expired(&images, node.config.images.gc, now());
    // A failed removal does not stop the collection.
    let mut expiry_result = Ok(());
    for id in &expired {
        let removed = remove(node, std::slice::from_ref(id), "age").await;
        if expiry_result.is_ok() {
            expiry_result = removed.map_err(|error| error.to_string());
        }
    }
    images.retain(|image| !expired.contains(&image.id));
    // An image that is pulled again starts with a new age.
    history.note(&images, now());

    let disk = disk(node).await?;
    let removal = history.decide(&images, disk, node.config.images.gc, now());
    remove(node, &removal.images, "space").await.map_err(|error| error.to_string())?;
    match removal.shortage {
        Some(message) => {
            node_status::node_event(node, true, "FreeDiskSpaceFailed", &message);
            Err(message)
        }
        None => expiry_result,
    }
}

/// The disk that the images are on.
async fn disk(node: &Node) -> Result<Disk, String> {
    let info = node.images.image_fs_info().await.map_err(|error| error.to_string())?;
    let disk = rustix::fs::statvfs(info.images_dir());
    let disk = disk.map_err(|error| error.to_string())?;
    let capacity = disk.f_blocks * disk.f_frsize;
    let available = disk.f_bavail * disk.f_frsize;
    Ok(Disk { capacity, available })
}

/// The stored images, marked if a container uses or mounts them.
async fn images(node: &Node) -> Result<Vec<Present>, CriError> {
    let mut used = BTreeSet::new();
    for container in node.runtime.list_containers(&ContainerFilter::default()).await? {
        if container.image_id.is_empty() {
            // Containers of record version 1 and of older CRI runtimes have only the reference.
            let image = node.images.image_status(&container.image_ref.as_str().into()).await?;
            used.extend(image.map(|image| image.id));
        }
        used.insert(container.image_id);

        match node.runtime.container_status(&container.id).await {
            Err(error) if error.code == Code::NotFound => {}
            status => {
                let mounted = status?.mounts.into_iter().filter_map(|mount| mount.image);
                used.extend(mounted.map(|image| image.image));
            }
        }
    }

    // No registry has an imported image. One whose mark cannot be read may be such.
    let marks = knarr_os::paths::imported_images(&node.config.state_dir);
    let is_imported = |id: &str| marks.join(id).try_exists().unwrap_or(true);

    let present = |image: Image| {
        let used = used.contains(&image.id);
        let pinned = image.pinned || node.archives.pins(&image.id) || is_imported(&image.id);
        Present { id: image.id, size: image.size, used, pinned }
    };
    Ok(node.images.list_images().await?.into_iter().map(present).collect())
}
