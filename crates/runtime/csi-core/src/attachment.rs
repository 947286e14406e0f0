//! Checks that a volume is attached to a node: first in the Node's status, then in its attachment.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};

use knarr_json_core::Value;

use crate::text;

/// Whether a Node's status lists a volume as attached, by its [`crate::unique_name`].
pub fn is_attached_to(node: &Value, volume: &str) -> bool {
    let attached = node.pointer("/status/volumesAttached").and_then(Value::as_array);
    attached.into_iter().flatten().any(|attached| attached["name"] == volume)
}

/// Whether a VolumeAttachment has failed with gRPC's `RESOURCE_EXHAUSTED`.
pub fn is_resource_exhausted(attachment: &Value) -> bool {
    attachment["status"]["attachError"]["errorCode"] == 8
}

/// The publish context that the driver's controller returned when it attached the volume.
///
/// # Errors
/// If the volume is not attached, with upstream's message.
pub fn publish_context(
    attachment: &Value,
    handle: &str,
) -> Result<BTreeMap<String, String>, String> {
    if attachment["metadata"]["deletionTimestamp"].is_string() {
        return Err("volume attachment is being deleted".to_owned());
    }

    let status = &attachment["status"];
    if status["attached"] != true {
        let name = text(&attachment["metadata"]["name"]);
        return Err(match status["attachError"]["message"].as_str() {
            Some(message) => message.to_owned(),
            None => format!("volume {handle} is not attached for volume attachment {name}"),
        });
    }

    let metadata = status["attachmentMetadata"].as_object().into_iter().flatten();
    Ok(metadata.map(|(name, value)| (name.to_string(), text(value))).collect())
}
