//! Resolves a Pod's RuntimeClass to a runtime handler.
//!
//! Invariant: a Pod runs only with the handler that its RuntimeClass names.

use knarr_api_core::{ObjectKey, Resource};
use knarr_client::ClientError;
use knarr_kubelet_core::mounts::RecursiveReadOnly;
use knarr_typed_core::Pod;

use crate::agent::Node;

const RUNTIME_CLASSES: Resource = Resource::new("node.k8s.io/v1", "runtimeclasses");

/// The handler of a Pod's RuntimeClass; empty without one.
pub(crate) async fn runtime_handler(node: &Node, pod: &Pod) -> Result<String, ClientError> {
    let class = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref());
    let Some(class) = class.filter(|class| !class.is_empty()) else { return Ok(String::new()) };
    let found = node.client.get(RUNTIME_CLASSES, &ObjectKey::new("", class)).await?;
    Ok(found["handler"].as_str().unwrap_or_default().to_owned())
}

/// Whether a Pod's handler supports recursive read-only mounts; `None` if its RuntimeClass or the
/// runtime's status cannot be read.
pub(crate) async fn recursive_read_only(node: &Node, pod: &Pod) -> Option<RecursiveReadOnly> {
    let handler = runtime_handler(node, pod).await.ok()?;
    Some(RecursiveReadOnly::of(&node.runtime.status().await.ok()?.runtime_handlers, &handler))
}
