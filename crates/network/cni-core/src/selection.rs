//! Selects the Pod network from the CNI configuration directory.
//!
//! podman and nerdctl keep the networks of their own containers in the same directory. Those are
//! not for Pods: their ranges are outside the cluster's, and the same on every node.

use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

/// The names of configuration files, in the order in which they are tried. Hidden files, such as
/// an editor's lock `.#10-net.conflist`, would sort first and are left out.
pub fn candidates(mut files: Vec<String>) -> Vec<String> {
    files.retain(|file| !file.starts_with('.'));
    files.retain(|file| matches!(file.rsplit_once('.'), Some((_, "conf" | "conflist" | "json"))));
    files.sort();
    files
}

/// The container engine that wrote a configuration for its own containers, if one did.
pub fn container_engine(content: &[u8]) -> Option<&'static str> {
    let config: Value = serde_json::from_slice(content).ok()?;
    let mut plugins = config["plugins"].as_array().into_iter().flatten();
    let mut args = config["args"].as_object().into_iter().flat_map(|args| args.keys());
    let has_podman_bridge =
        |plugin: &Value| plugin["bridge"].as_str().is_some_and(|it| it.starts_with("cni-podman"));
    let is_podman = config["name"] == "podman"
        || plugins.any(has_podman_bridge)
        || args.any(|key| key.starts_with("podman_"));
    is_podman.then_some("podman").or_else(|| config.get("nerdctlID").map(|_| "nerdctl"))
}
