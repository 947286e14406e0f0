//! Computed defaults, which depend on image tags, sums over containers or other names.
use alloc::string::ToString;

use knarr_api_core::pod_level_defaults;
use knarr_json_core::{Map, Value, json};

type Object = Map;

const MAX_IMAGE_NAME: usize = 255;

/// The function a `call` line names.
pub(super) fn function(name: &str) -> Option<fn(&mut Object)> {
    Some(match name {
        "image_pull_policy" => image_pull_policy,
        "volume_pull_policy" => volume_pull_policy,
        "empty_dir" => empty_dir,
        "pod_level_resources" => default_pod_level_resources,
        "negative_grace_period" => negative_grace_period,
        "pod_ips" => |status| first_of_list(status, ["podIP", "podIPs"], Some("ip")),
        "pod_cidrs" => |spec| first_of_list(spec, ["podCIDR", "podCIDRs"], None),
        "crd_names" => default_crd_names,
        _ => return None,
    })
}

fn image_pull_policy(container: &mut Object) {
    pull_policy(container, "image", "imagePullPolicy");
}

fn volume_pull_policy(volume: &mut Object) {
    pull_policy(volume, "reference", "pullPolicy");
}

fn pull_policy(object: &mut Object, image: &str, policy: &str) {
    if text(object.get(policy)).is_empty() {
        let value = if is_latest(text(object.get(image))) { "Always" } else { "IfNotPresent" };
        object.insert(policy, value.into());
    }
}

fn text(value: Option<&Value>) -> &str {
    value.and_then(Value::as_str).unwrap_or_default()
}

/// Whether an image reference means the tag `latest`: it says so, or has neither tag nor digest.
/// A malformed reference does not.
fn is_latest(image: &str) -> bool {
    let (name, digest) = image.split_once('@').unwrap_or((image, ""));
    let (path, tag) = match name.rsplit_once(':') {
        Some((path, tag)) if !tag.contains('/') => (path, tag),
        _ => (name, ""),
    };
    let path = match path.split_once('/') {
        Some((host, _)) if host.starts_with(['.', '-']) => return false,
        Some((host, rest)) if host.contains(['.', ':']) || host == "localhost" => rest,
        _ => path,
    };

    let is_image_id = image.len() == 64 && image.bytes().all(|b| b.is_ascii_hexdigit());
    // The limit applies to the full name, with Docker Hub's prefix where there is no registry.
    let prefix = if name.contains('/') { "" } else { "docker.io/library/" };
    let fits = prefix.len() + path.len() <= MAX_IMAGE_NAME;

    let is_valid = path.split('/').all(is_image_path_component) && fits && !is_image_id;
    is_valid && (tag == "latest" || tag.is_empty() && digest.is_empty())
}

fn is_image_path_component(part: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    part.starts_with(is_alphanumeric)
        && part.ends_with(is_alphanumeric)
        && part.chars().all(|c| is_alphanumeric(c) || "._-".contains(c))
}

fn negative_grace_period(pod: &mut Object) {
    let seconds =
        pod.get_mut("spec").and_then(|spec| spec.get_mut("terminationGracePeriodSeconds"));
    if let Some(seconds) = seconds.filter(|seconds| seconds.as_i64().is_some_and(|n| n < 0)) {
        *seconds = 1.into();
    }
}

/// Keeps a field from before dual-stack equal to the first element of its list. The single field
/// wins, since older clients change only that. `key` is the value's field in an element.
fn first_of_list(object: &mut Object, [single, list]: [&str; 2], key: Option<&str>) {
    let first = object.get(list).and_then(|list| list.get(0));
    let first = text(first.and_then(|first| key.map_or(Some(first), |key| first.get(key))));
    let (name, value) = match text(object.get(single)) {
        given if given == first => return,
        "" => (single, first.into()),
        given => (list, key.map_or_else(|| json!([given]), |key| json!([{key: given}]))),
    };
    object.insert(name, value);
}

/// A volume without a source defaults to emptyDir.
fn empty_dir(volume: &mut Object) {
    if volume.keys().all(|key| key == "name") {
        volume.insert("emptyDir", json!({}));
    }
}

fn default_pod_level_resources(pod: &mut Object) {
    if let Some(spec) = pod.get_mut("spec") {
        pod_level_defaults::add_requests_for_limits(spec);
    }
}

/// Defaults a CRD's `singular` and `listKind` from its kind, and `storedVersions` from its storage
/// version.
fn default_crd_names(crd: &mut Object) {
    let Some(spec) = crd.get_mut("spec").and_then(Value::as_object_mut) else { return };
    let versions = spec.get("versions").and_then(Value::as_array).into_iter().flatten();
    let storage_version = versions.filter(|v| v["storage"] == true);
    let storage_version = storage_version.map(|v| text(v.get("name")).to_string()).next();

    if let Some(names) = spec.get_mut("names").and_then(Value::as_object_mut) {
        let kind = text(names.get("kind")).to_string();
        if text(names.get("singular")).is_empty() {
            names.insert("singular", kind.to_lowercase().into());
        }
        if text(names.get("listKind")).is_empty() && !kind.is_empty() {
            names.insert("listKind", (kind + "List").into());
        }
    }

    let Some(storage_version) = storage_version else { return };
    let status = crd.entry("status").or_insert_with(|| json!({}));
    let has_stored = status["storedVersions"].as_array().is_some_and(|v| !v.is_empty());
    if !has_stored && let Value::Object(status) = status {
        status.insert("storedVersions", json!([storage_version]));
    }
}
