//! Orphaned Pods: those that the runtime or the disk has, and the API does not.

use std::collections::HashSet;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use knarr_kubelet_core::config::POD_UID_LABEL;
use knarr_kubelet_core::grace;
use knarr_oci_core::cri::{Container, ContainerFilter, PodSandboxFilter, PodSandboxMetadata};
use knarr_typed_core::{Pod, PodSpec};
use tokio::time::Instant;
use tracing::{info, warn};

use super::{PodWorkers, Removal, deleted};
use crate::agent::{Node, blocking};
use crate::pod_volumes::release_volumes;
use crate::{csi, files};

/// Upstream's container annotation for the Pod's `terminationGracePeriodSeconds`.
const GRACE_ANNOTATION: &str = "io.kubernetes.pod.terminationGracePeriod";
/// The delay after a failed search for orphans.
const CHECK_RETRY: Duration = Duration::from_secs(5);
/// The first retry delay of a failed unmount; it grows each time.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(120);

/// Records a Pod's grace period on a container, for when its spec is gone.
pub(crate) fn grace_annotation(pod: &Pod) -> (String, String) {
    (GRACE_ANNOTATION.to_owned(), grace(pod).to_string())
}

impl PodWorkers {
    /// Removes the sandboxes and directories of the Pods that are neither known nor `listed`.
    pub(super) async fn remove_orphans(&mut self, listed: &HashSet<&String>) {
        self.orphan_check_at = None;

        if let Err(error) = self.try_remove_orphans(listed).await {
            warn!(%error, "failed to look for orphaned Pods; will retry");
            self.orphan_check_at = Some(Instant::now() + CHECK_RETRY);
        }
    }

    async fn try_remove_orphans(
        &mut self,
        listed: &HashSet<&String>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let runtime = &self.node.runtime;
        let sandboxes = runtime.list_pod_sandbox(&PodSandboxFilter::default()).await?;
        let containers = runtime.list_containers(&ContainerFilter::default()).await?;

        for sandbox in sandboxes {
            let PodSandboxMetadata { name, uid, namespace, .. } = &sandbox.metadata;
            // The UID becomes part of paths, and any CRI client may have chosen it.
            let is_uid = !uid.is_empty() && !uid.contains(['/', '.']);
            if !is_uid || listed.contains(uid) || self.is_known(uid) {
                continue;
            }

            info!(pod = name, namespace, uid, "stopping an orphaned Pod");
            let pod = reconstruct_pod(sandbox.metadata, &containers);
            self.update(deleted(&self.node, pod, Removal::Vanished), None);
        }

        // Pods without a sandbox may still have directories and partly mounted volumes.
        for uid in files::pod_uids(&self.node.config)? {
            if !listed.contains(&uid) && !self.is_known(&uid) {
                self.tasks.spawn(remove_folders(self.node.clone(), uid));
            }
        }
        Ok(())
    }

    /// Whether a Pod has a worker, or may get one once it is decoded or its mirror Pod is
    /// recreated.
    fn is_known(&self, uid: &str) -> bool {
        self.running.contains_key(uid)
            || self.undecodable.contains(uid)
            || self.node.static_pods.borrow().contains_key(uid)
    }
}

/// A sandbox's Pod, with only its identity and grace period. Containers of release 0.3.0 and
/// earlier record none, so the default applies.
fn reconstruct_pod(sandbox: PodSandboxMetadata, containers: &[Container]) -> Pod {
    let termination_grace_period_seconds = containers
        .iter()
        .filter(|container| container.labels.get(POD_UID_LABEL) == Some(&sandbox.uid))
        .find_map(|container| container.annotations.get(GRACE_ANNOTATION)?.parse().ok());
    let spec = PodSpec { termination_grace_period_seconds, ..PodSpec::default() };

    let mut pod = Pod { spec: Some(spec), ..Pod::default() };
    pod.metadata.name = Some(sandbox.name);
    pod.metadata.namespace = Some(sandbox.namespace);
    pod.metadata.uid = Some(sandbox.uid);
    pod
}

/// Removes a Pod's directories, after its drivers have released it. Retries, since drivers may
/// register later.
async fn remove_folders(node: Arc<Node>, uid: String) -> String {
    let paths = files::orphan_paths(&node.config, &uid);
    let mut wait = FIRST_RETRY;
    while let Err(why) = release_volumes(&node, Path::new(&paths.pod)).await {
        warn!(
            uid,
            why = why.to_string(),
            "failed to release the volumes or devices of an orphaned Pod; will retry"
        );
        tokio::time::sleep(wait).await;
        wait = (wait * 2).min(LAST_RETRY);
    }

    if let Err(error) = csi::release(&node, &uid).await {
        warn!(
            uid,
            error = error.to_string(),
            "failed to release unused volumes; they stay attached"
        );
    }

    match blocking(move || files::remove_pod(&paths)).await {
        Ok(()) => info!(uid, "removed the directories of an orphaned Pod"),
        Err(error) => warn!(uid, %error, "failed to remove the directories of an orphaned Pod"),
    }
    uid
}
