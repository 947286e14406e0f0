//! Validation of a Pod's volumes, in upstream's order.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;
use knarr_api_core::{Cause, Feature, names};
use knarr_apiserver_context_core::Attributes;
use knarr_apiserver_context_core::workloads::pod_template;
use knarr_json_core::Value;

use crate::part::Part;
use crate::persistent_volume::validate_claim_spec;
use crate::volume_source::{self, Owner};
use crate::{certificate_projection, container, formats};

/// The volume sources, in upstream's order of validation.
const SOURCES: &str = "emptyDir hostPath gitRepo gcePersistentDisk awsElasticBlockStore secret nfs \
iscsi glusterfs persistentVolumeClaim rbd cinder cephfs flocker downwardAPI fc flexVolume \
configMap azureFile vsphereVolume quobyte photonPersistentDisk portworxVolume scaleIO azureDisk \
storageos projected csi ephemeral image";

pub(crate) type Volumes<'v> = BTreeMap<&'v str, &'v Value>;

/// Validates all volumes, and returns the valid ones.
pub(crate) fn validate_volumes<'v>(list: &Part<'v>, out: &mut Vec<Cause>) -> Volumes<'v> {
    let mut valid = Volumes::new();
    for volume in list.items() {
        let causes_before = out.len();
        validate_source(&volume, out);
        let name = volume.get("name");
        name.require_valid(names::dns1123_label, out);
        if valid.contains_key(name.text()) {
            name.duplicate(name.value, out);
        }

        if out.len() == causes_before {
            valid.insert(name.text(), volume.value);
        }
    }
    valid
}

/// Requires the `reference` of each image volume in a Pod's spec.
pub(crate) fn require_image_references(spec: &Part<'_>, out: &mut Vec<Cause>) {
    for volume in spec.get("volumes").items().filter(|volume| volume.get("image").is_set()) {
        volume.get("image").get("reference").require(out);
    }
}

/// Like [`require_image_references`] for an object's Pod template, if it has one.
pub(crate) fn validate_template_images(
    attributes: &Attributes<'_>,
    tree: &Value,
    out: &mut Vec<Cause>,
) {
    if attributes.features.has(Feature::ImageVolumeReferenceRequired)
        && let Some((path, template)) = pod_template(attributes, tree)
    {
        let template = Part::root(template).shown_at(path.into());
        require_image_references(&template.get("spec"), out);
    }
}

fn validate_source(volume: &Part<'_>, out: &mut Vec<Cause>) {
    let sources = SOURCES.split(' ').map(|name| (name, volume.get(name)));
    let mut given = sources.filter(|(_, part)| part.is_set());

    match given.next() {
        None => volume.required("must specify a volume type", out),
        Some(("emptyDir", part)) => {
            let limit = part.get("sizeLimit").text().parse::<Quantity>();
            if limit.is_ok_and(|limit| limit < Quantity::default()) {
                let detail = "SizeLimit field must be a valid resource quantity";
                part.get("sizeLimit").forbidden(detail, out);
            }
        }
        Some(("secret", part)) => validate_files(&part, "secretName", out),
        Some(("configMap", part)) => validate_files(&part, "name", out),
        Some(("downwardAPI", part)) => {
            formats::validate_file_mode(&part.get("defaultMode"), out);
            part.get("items").items().for_each(|item| validate_downward_file(&item, &part, out));
        }
        Some(("projected", part)) => validate_projected(&part, out),
        Some(("persistentVolumeClaim", part)) => drop(part.get("claimName").require(out)),
        Some(("ephemeral", part)) => {
            let template = part.get("volumeClaimTemplate");
            match template.is_set() {
                true => {
                    template.get("metadata").template_metadata(out);
                    validate_claim_spec(&template.get("spec"), out);
                }
                false => template.required("", out),
            }
        }
        Some(("image", part)) => {
            part.get("pullPolicy").one_of(&["Always", "IfNotPresent", "Never"], out);
        }
        Some((kind, _)) => volume_source::validate(volume, kind, Owner::Pod, out),
    }

    given.for_each(|(_, part)| part.forbidden("may not specify more than 1 volume type", out));
}

/// Validates a ConfigMap or Secret volume.
fn validate_files(part: &Part<'_>, name: &str, out: &mut Vec<Cause>) {
    part.get(name).require(out);
    formats::validate_file_mode(&part.get("defaultMode"), out);
    part.get("items").items().for_each(|item| validate_key_to_path(&item, out));
}

fn validate_key_to_path(item: &Part<'_>, out: &mut Vec<Cause>) {
    let path = item.get("path");
    item.get("key").require(out);
    path.require(out);
    validate_local_name(&path, out);
    formats::validate_file_mode(&item.get("mode"), out);
}

/// Validates a path inside a volume. Names that start with `..` are reserved.
pub(crate) fn validate_local_name(path: &Part<'_>, out: &mut Vec<Cause>) {
    formats::validate_local_path(path, out);
    if path.text().starts_with("..") && !path.text().starts_with("../") {
        path.invalid("must not start with '..'", out);
    }
}

const FIELDS: [&str; 5] = [
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];
const RESOURCES: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

const HUGE: [&str; 2] = ["limits.hugepages-", "requests.hugepages-"];
const CPU_UNITS: &str = "1m and 1";
const UNITS: &str = "1, 1k, 1M, 1G, 1T, 1P, 1E, 1Ki, 1Mi, 1Gi, 1Ti, 1Pi, 1Ei";

/// Validates a downward API file. Upstream reports errors at the source's path, not the item's.
fn validate_downward_file(item: &Part<'_>, source: &Part<'_>, out: &mut Vec<Cause>) {
    let item = item.shown_at(source.path());
    let path = item.get("path");
    path.require(out);
    validate_local_name(&path, out);

    let field = item.get("fieldRef");
    let resource = item.get("resourceFieldRef");
    match (field.is_set(), resource.is_set()) {
        (true, has_both) => {
            container::validate_field_ref(&field, &FIELDS, out);
            if has_both {
                let detail = "fieldRef and resourceFieldRef can not be specified simultaneously";
                item.invalid_as(&"resource".into(), detail, out);
            }
        }
        (false, true) => {
            if resource.get("containerName").require(out) {
                validate_resource_ref(&resource, out);
            }
        }
        (false, false) => item.required("one of fieldRef and resourceFieldRef is required", out),
    }

    formats::validate_file_mode(&item.get("mode"), out);
}

/// Validates a `resourceFieldRef` and its divisor.
pub(crate) fn validate_resource_ref(part: &Part<'_>, out: &mut Vec<Cause>) {
    let name = part.get("resource");
    let divisor = part.get("divisor");
    let is_huge = |name: &str| HUGE.iter().any(|prefix| name.starts_with(prefix));
    if name.require(out) && !is_huge(name.text()) && !RESOURCES.contains(&name.text()) {
        name.not_supported(&RESOURCES, out);
    }

    let (units, what) = match name.text() {
        "limits.cpu" | "requests.cpu" => (CPU_UNITS, "cpu"),
        "limits.memory" | "requests.memory" => (UNITS, "memory"),
        name if is_huge(name) => (UNITS, "hugepages"),
        name if RESOURCES.contains(&name) => (UNITS, "local ephemeral storage"),
        _ => return,
    };

    // `units` is the list as the message words it.
    let is_known = units.replace(" and ", ", ").split(", ").any(|unit| unit == divisor.text());
    if !is_known && !["", "0"].contains(&divisor.text()) {
        let detail =
            format!("only divisor's values {units} are supported with the {what} resource");
        divisor.invalid_as(name.value, &detail, out);
    }
}

/// Validates a projected volume; its sources' paths must not conflict.
fn validate_projected(part: &Part<'_>, out: &mut Vec<Cause>) {
    formats::validate_file_mode(&part.get("defaultMode"), out);

    let mut seen_paths = BTreeSet::new();
    for source in part.get("sources").items() {
        validate_projection(&source, part, &mut seen_paths, out);
        certificate_projection::validate(&source, part, &mut seen_paths, out);

        let kinds = source.value.as_object().into_iter().flatten();
        let kind_count = kinds.filter(|(_, kind)| !kind.is_null()).count();
        if kind_count > 1 {
            source.forbidden("may not specify more than 1 volume type per source", out);
        }
    }
}

fn validate_projection<'v>(
    source: &Part<'v>,
    volume: &Part<'_>,
    seen_paths: &mut BTreeSet<&'v str>,
    out: &mut Vec<Cause>,
) {
    for kind in ["secret", "configMap", "downwardAPI"] {
        let part = source.get(kind);
        let is_named = kind != "downwardAPI";
        if part.is_set() && is_named {
            part.get("name").require(out);
        }

        for item in part.get("items").items() {
            if is_named {
                validate_key_to_path(&item, out);
            } else {
                validate_downward_file(&item, &part, out);
            }
            let path = item.get("path").text();
            if !path.is_empty() && !seen_paths.insert(path) {
                let shown = if is_named { part.get("name").text() } else { path };
                volume.invalid_as(&shown.into(), "conflicting duplicate paths", out);
            }
        }
    }

    let token = source.get("serviceAccountToken");
    if token.is_set() {
        validate_token_projection(&token, volume, out);
    }
}

fn validate_token_projection(token: &Part<'_>, volume: &Part<'_>, out: &mut Vec<Cause>) {
    let seconds = token.get("expirationSeconds");
    match seconds.int() {
        Some(..600) => seconds.invalid("may not specify a duration less than 10 minutes", out),
        Some(4_294_967_297..) => {
            seconds.invalid("may not specify a duration larger than 2^32 seconds", out);
        }
        _ => {}
    }

    let path = token.get("path").shown_at(volume.get("path").path());
    if path.require(out) {
        validate_local_name(&path, out);
    }
}
