//! The directories in which upstream's volume plugins keep a Pod's volumes.

use alloc::collections::BTreeMap;
use alloc::string::String;

use knarr_typed_core::Pod;

/// The directory below `volumes` for each of a Pod's inline volumes, by name.
#[must_use]
pub fn directories(pod: &Pod) -> BTreeMap<String, &'static str> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let named = volumes.filter_map(|volume| {
        let plugins = [
            (volume.empty_dir.is_some(), "kubernetes.io~empty-dir"),
            (volume.config_map.is_some(), "kubernetes.io~configmap"),
            (volume.secret.is_some(), "kubernetes.io~secret"),
            (volume.projected.is_some(), "kubernetes.io~projected"),
            (volume.downward_api.is_some(), "kubernetes.io~downward-api"),
            (volume.nfs.is_some(), "kubernetes.io~nfs"),
        ];
        let (_, directory) = plugins.into_iter().find(|(is_used, _)| *is_used)?;
        Some((volume.name.clone(), directory))
    });
    named.collect()
}
