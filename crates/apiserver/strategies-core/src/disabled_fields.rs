//! Drops the fields of removed features and of feature gates that are off, unless the live object
//! uses them. Decoding drops the simple cases (`knarr_schema_core`); these depend on the live
//! object or on their place.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Feature, Features};
use knarr_apiserver_context_core::Attributes;
use knarr_apiserver_context_core::workloads::template_path;
use knarr_json_core::Value;

/// Fields of Pods and Pod templates. `[]` is every element of a list.
const POD: [&str; 3] = [
    "spec.containers[].lifecycle.stopSignal",
    "spec.initContainers[].lifecycle.stopSignal",
    "spec.ephemeralContainers[].lifecycle.stopSignal",
];

/// A pseudo-resource that stands for Pods and Pod templates.
const POD_TEMPLATE: &str = "";

/// Fields whose feature gates can be enabled, by resource. Dropping one from a Pod causes a
/// warning.
const SWITCHABLE: [(&str, &str, Feature); 5] = [
    (
        POD_TEMPLATE,
        "spec.volumes[].projected.sources[].clusterTrustBundle",
        Feature::ClusterTrustBundleProjection,
    ),
    (
        POD_TEMPLATE,
        "spec.volumes[].projected.sources[].podCertificate",
        Feature::PodCertificateRequest,
    ),
    (
        "statefulsets",
        "spec.updateStrategy.rollingUpdate.maxUnavailable",
        Feature::MaxUnavailableStatefulSet,
    ),
    ("csidrivers", "spec.preventPodSchedulingIfMissing", Feature::VolumeLimitScaling),
    ("nodes", "status.nodeInfo.runningInUserNamespace", Feature::KubeletInUserNamespace),
];

/// Other fields, by built-in resource.
const OTHERS: [(&str, &str); 6] = [
    ("pods", "status.containerStatuses[].volumeMounts[].volumeStatus"),
    ("pods", "status.initContainerStatuses[].volumeMounts[].volumeStatus"),
    ("pods", "status.ephemeralContainerStatuses[].volumeMounts[].volumeStatus"),
    ("nodes", "spec.configSource"),
    ("nodes", "status.config"),
    ("endpointslices", "endpoints[].deprecatedTopology"),
];

/// Removes the fields of disabled feature gates.
pub fn drop_disabled(features: Features, attributes: &Attributes<'_>, tree: &mut Value) {
    if attributes.kind.custom {
        return;
    }

    let resource = attributes.resource.resource;
    let template = template_path(attributes.resource.group, resource);
    // A Pod is its own template.
    let template = template.or((resource == "pods").then_some(""));

    let disabled = SWITCHABLE.into_iter().filter(|(.., gate)| !features.has(*gate));
    let disabled = disabled.map(|(owner, path, gate)| (owner, path, Some(gate)));
    let pod_fields = POD.map(|path| (POD_TEMPLATE, path, None));
    let other_fields = OTHERS.map(|(owner, path)| (owner, path, None));

    for (owner, path, gate) in pod_fields.into_iter().chain(disabled).chain(other_fields) {
        let prefix =
            if owner == POD_TEMPLATE { template } else { (owner == resource).then_some("") };
        let Some(prefix) = prefix else { continue };
        let steps = prefix.split_terminator('.').chain(path.split('.'));

        // A field that the stored object already uses is kept.
        let present = pointers(tree, steps.clone());
        let is_used = |live| !pointers(live, steps.clone()).is_empty();
        if present.is_empty() || attributes.old.is_some_and(is_used) {
            continue;
        }

        if owner == POD_TEMPLATE
            && let Some(gate) = gate.map(Feature::gate)
        {
            let field = steps.collect::<Vec<_>>().join(".");
            attributes.warn(format!("{field}: dropped, as the feature gate {gate} is disabled"));
        }
        for pointer in &present {
            remove(tree, pointer, attributes.old);
        }
    }
}

/// JSON pointers to the values at a path.
fn pointers<'p>(tree: &Value, mut steps: impl Iterator<Item = &'p str> + Clone) -> Vec<String> {
    let Some(step) = steps.next() else { return [String::new()].into() };
    let name = step.trim_end_matches("[]");
    match tree.get(name) {
        Some(Value::Array(items)) if name != step => {
            let nested = items.iter().enumerate().flat_map(|(index, item)| {
                let tails = pointers(item, steps.clone()).into_iter();
                tails.map(move |rest| format!("/{name}/{index}{rest}"))
            });
            nested.collect()
        }
        Some(value) => pointers(value, steps).iter().map(|rest| format!("/{name}{rest}")).collect(),
        None => Vec::new(),
    }
}

/// Removes a field. A `lifecycle` left empty is removed too, unless the live object has one there:
/// earlier releases stored it, and removing it would change the Pod or start a rollout.
fn remove(tree: &mut Value, pointer: &str, live: Option<&Value>) {
    let Some((parent, name)) = pointer.rsplit_once('/') else { return };
    let Some(fields) = tree.pointer_mut(parent).and_then(Value::as_object_mut) else { return };
    fields.remove(name);
    let was_empty = |live: &Value| {
        live.pointer(parent).and_then(Value::as_object).is_some_and(|old| old.is_empty())
    };
    if fields.is_empty() && parent.ends_with("/lifecycle") && !live.is_some_and(was_empty) {
        remove(tree, parent, live);
    }
}
