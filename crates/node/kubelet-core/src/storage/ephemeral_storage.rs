//! Enforces `ephemeral-storage` limits and emptyDir size limits.
//!
//! Upstream: `localStorageEviction` in `pkg/kubelet/eviction`. A Pod over its limit is evicted at
//! the next check.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};

use knarr_api_core::quantity::Quantity;
use knarr_typed_core::{Container, Pod};

use crate::pod::volumes;

/// A Pod's ephemeral storage usage, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// emptyDirs on disk, by volume name.
    pub volumes: BTreeMap<String, i64>,
    /// Writable layer and logs, by container name.
    pub containers: BTreeMap<String, i64>,
    /// Files of the node's that its containers may write: `/etc/hosts` and the like, termination
    /// messages.
    pub files: i64,
}

/// Whether a Pod has any ephemeral storage limit. Others need not be measured.
pub fn is_bounded(pod: &Pod) -> bool {
    let volumes = volumes(pod).filter_map(|volume| volume.empty_dir.as_ref());
    let mut limits = apps(pod).filter_map(limit);
    { volumes }.any(|volume| volume.size_limit.is_some()) || limits.next().is_some()
}

fn apps(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.spec.iter().flat_map(|spec| &spec.containers)
}

fn limit(container: &Container) -> Option<Quantity> {
    let limits = container.resources.as_ref()?.limits.as_ref()?;
    bound(&limits.get("ephemeral-storage")?.0)
}

/// Parses a size limit; zero means none.
fn bound(text: &str) -> Option<Quantity> {
    text.parse::<Quantity>().ok().filter(|bound| bound.value() > 0)
}

/// The eviction message, if a Pod exceeds a limit.
pub fn exceeded(pod: &Pod, usage: &Usage) -> Option<String> {
    exceeded_by_volume(pod, usage)
        .or_else(|| exceeded_by_pod(pod, usage))
        .or_else(|| exceeded_by_container(pod, usage))
}

fn exceeded_by_volume(pod: &Pod, usage: &Usage) -> Option<String> {
    for volume in volumes(pod) {
        let limit = volume.empty_dir.as_ref().and_then(|dir| dir.size_limit.as_ref());
        let Some(limit) = limit.and_then(|quantity| bound(&quantity.0)) else { continue };
        let name = &volume.name;
        if usage.volumes.get(name).is_some_and(|used| *used > limit.value()) {
            let limit = limit.to_string();
            return Some(format!(
                "Usage of EmptyDir volume {name:?} exceeds the limit {limit:?}. "
            ));
        }
    }
    None
}

fn exceeded_by_pod(pod: &Pod, usage: &Usage) -> Option<String> {
    // Usage that cannot be measured counts as the maximum.
    let parts = usage.volumes.values().chain(usage.containers.values());
    let used = parts.fold(usage.files, |sum, part| sum.saturating_add(*part));
    let total = apps(pod).filter_map(limit).reduce(|total, limit| &total + &limit)?;

    let what = "Pod ephemeral local storage usage exceeds the total limit of containers";
    (used > total.value()).then(|| format!("{what} {total}. "))
}

fn exceeded_by_container(pod: &Pod, usage: &Usage) -> Option<String> {
    for container in apps(pod) {
        let name = &container.name;
        let Some(limit) = limit(container) else { continue };
        if usage.containers.get(name).is_some_and(|used| *used > limit.value()) {
            let text = limit.to_string();
            return Some(format!(
                "Container {name} exceeded its local ephemeral storage limit {text:?}. "
            ));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_json_core::json;

    #[test]
    fn ephemeral_storage_limits_apply_per_volume_container_and_pod() {
        let limit = |size: &str| json!({"limits": {"ephemeral-storage": size}});
        let pod = json!({"spec": {"volumes": [{"name": "v", "emptyDir": {"sizeLimit": "5Mi"}},
                {"name": "free", "emptyDir": {}}],
            "containers": [{"name": "a", "resources": limit("10Mi")},
                {"name": "b", "resources": limit("20Mi")}]}});
        let pod: Pod = knarr_json_core::from_value(pod).expect("a Pod");

        let mi = |count: i64| count << 20;
        let message_with_files = |v: i64, free: i64, a: i64, b: i64, files: i64| {
            let named = |list: [(&str, i64); 2]| list.map(|(name, n)| (name.into(), mi(n))).into();
            let usage = Usage {
                volumes: named([("v", v), ("free", free)]),
                containers: named([("a", a), ("b", b)]),
                files,
            };
            exceeded(&pod, &usage).unwrap_or_default()
        };
        let message = |v: i64, free: i64, a: i64, b: i64| message_with_files(v, free, a, b, 0);

        assert!(is_bounded(&pod));
        assert_eq!(message(5, 5, 10, 10), "");
        assert_eq!(
            message(6, 0, 0, 0),
            "Usage of EmptyDir volume \"v\" exceeds the limit \"5Mi\". "
        );

        let pod_message =
            "Pod ephemeral local storage usage exceeds the total limit of containers 30Mi. ";
        assert_eq!(message(0, 31, 0, 0), pod_message);
        assert_eq!(message_with_files(0, 0, 0, 0, mi(30)), "");
        assert_eq!(message_with_files(0, 1, 0, 0, mi(30)), pod_message);
        assert_eq!(
            message_with_files(0, 1, 1, 1, i64::MAX),
            pod_message,
            "more than can be counted"
        );

        let container_message = "Container a exceeded its local ephemeral storage limit \"10Mi\". ";
        assert_eq!(message(0, 0, 11, 0), container_message);
    }
}
