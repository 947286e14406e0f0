//! Quota usage of PersistentVolumeClaims: count and storage, in total and per StorageClass.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::resources::{ResourceList, raise, resource_list};
use knarr_json_core::Value;

use crate::{one, selects, text};

const CLAIMS: &str = "persistentvolumeclaims";
const STORAGE: &str = "requests.storage";
const CLASS: &str = ".storageclass.storage.k8s.io/";
const BETA_CLASS: &str = "/metadata/annotations/volume.beta.kubernetes.io~1storage-class";

pub(crate) fn counts(name: &str) -> bool {
    let name = name.split_once(CLASS).map_or(name, |(_, name)| name);
    [CLAIMS, STORAGE].contains(&name)
}

pub(crate) fn usage(claim: &Value) -> ResourceList {
    let mut storage = resource_list(&claim["spec"]["resources"]["requests"]);
    raise(&mut storage, &resource_list(&claim["status"]["allocatedResources"]));

    let mut usage: ResourceList = [(CLAIMS.to_owned(), one())].into();
    if let Some(mut storage) = storage.remove("storage") {
        storage.round_up(0);
        usage.insert(STORAGE.to_owned(), storage);
    }

    let class = match text(claim, BETA_CLASS) {
        "" => text(claim, "/spec/storageClassName"),
        class => class,
    };
    if !class.is_empty() {
        let by_class =
            usage.iter().map(|(name, amount)| (format!("{class}{CLASS}{name}"), amount.clone()));
        let by_class: Vec<_> = by_class.collect();
        usage.extend(by_class);
    }
    usage
}

/// Whether a claim matches a `VolumeAttributesClass` scope.
pub(crate) fn in_scope(scope: &Value, claim: &Value) -> bool {
    if scope["scopeName"] != "VolumeAttributesClass" {
        return false;
    }

    let pointers = [
        "/spec/volumeAttributesClassName",
        "/status/currentVolumeAttributesClassName",
        "/status/modifyVolumeStatus/targetVolumeAttributesClassName",
    ];
    let names: Vec<&str> = pointers
        .iter()
        .map(|pointer| text(claim, pointer))
        .filter(|name| !name.is_empty())
        .collect();

    match (&names[..], scope["operator"].as_str()) {
        (names, Some("Exists")) => !names.is_empty(),
        ([], _) => selects(scope, None),
        (names, _) => names.iter().any(|name| selects(scope, Some(name))),
    }
}
