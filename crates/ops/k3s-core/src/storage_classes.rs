//! Hands the StorageClasses of k3s's local-path-provisioner to the built-in provisioner.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::{items, text};
use knarr_json_core::Value;
use knarr_pod_api_core::storage::LOCAL_PATH_PROVISIONER;

use crate::objects::{K3S_PROVISIONER, Objects, describe, is_packaged};

const CONFIG: &str = "/registry/configmaps/kube-system/local-path-config";
const ALL_NODES: &str = "DEFAULT_PATH_FOR_NON_LISTED_NODES";

/// Edits the classes. New volumes stay on the disk that the provisioner was configured with, but
/// not in `data_dir`, which is deleted with k3s. Returns a line for each setting that is lost.
pub(crate) fn adopt(objects: &mut Objects, data_dir: &str) -> Vec<String> {
    let config = objects.get(CONFIG).map_or("", |map| text(map, "/data/config.json"));
    let config: Value = serde_json::from_str(config).unwrap_or_default();

    let mut paths = configured_paths(&config);
    let is_in_k3s = |path: &str| format!("{path}/").starts_with(&format!("{data_dir}/"));
    paths.retain(|(_, path)| !is_in_k3s(path));
    let default_index = paths.iter().position(|(node, _)| *node == ALL_NODES);
    let default_path = default_index.map(|index| paths.remove(index)).map(|(_, path)| path);

    let is_adopted =
        |it: &&mut Value| it["kind"] == "StorageClass" && it["provisioner"] == K3S_PROVISIONER;
    let mut lost_parameters = Vec::new();
    for class in objects.values_mut().filter(is_adopted) {
        class["provisioner"] = LOCAL_PATH_PROVISIONER.into();
        if is_packaged(class) {
            class["allowVolumeExpansion"] = true.into();
        }

        lost_parameters.extend(remove_unsupported_parameters(class, is_in_k3s));

        if let Some(path) = default_path
            && class["parameters"]["nodePath"].is_null()
        {
            class["parameters"]["nodePath"] = path.to_owned().into();
        }
    }

    let describe_lost_path = |(_, path): (&str, &str)| {
        format!(
            "ConfigMap kube-system/local-path-config: new volumes get {path} only from a \
             StorageClass that has it as its parameter nodePath"
        )
    };
    paths.into_iter().map(describe_lost_path).chain(lost_parameters).collect()
}

/// Returns a line for each parameter that it removes from the class.
fn remove_unsupported_parameters(
    class: &mut Value,
    is_in_k3s: impl Fn(&str) -> bool,
) -> Vec<String> {
    let name = describe(class);
    let Some(parameters) = class.get_mut("parameters").and_then(Value::as_object_mut) else {
        return Vec::new();
    };

    let mut lost_parameters = Vec::new();
    let node_path = parameters.get("nodePath").and_then(Value::as_str);
    if let Some(path) = node_path.filter(|path| is_in_k3s(path)) {
        lost_parameters.push(format!("{name}: nodePath {path}, which is deleted with k3s"));
        parameters.remove("nodePath");
    }
    if parameters.remove("pathPattern").is_some() {
        lost_parameters
            .push(format!("{name}: pathPattern; directories are named after their volumes"));
    }
    lost_parameters
}

/// The provisioner's directories as (node, path). A shared file system has an empty node name.
fn configured_paths(config: &Value) -> Vec<(&str, &str)> {
    let mut paths = Vec::new();
    for entry in items(config, "/nodePathMap") {
        for path in items(entry, "/paths").filter_map(Value::as_str) {
            paths.push((text(entry, "/node"), path));
        }
    }
    if let Some(path) = config["sharedFileSystemPath"].as_str() {
        paths.push(("", path));
    }
    paths
}
