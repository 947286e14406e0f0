//! The objects that a Pod's spec references, which its node must read to run it.

use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::object::text;

/// Volume types that reference no API object, except that some may name a Secret.
const PLAIN_VOLUMES: [&str; 22] = [
    "awsElasticBlockStore",
    "azureDisk",
    "cephfs",
    "cinder",
    "downwardAPI",
    "emptyDir",
    "fc",
    "flexVolume",
    "flocker",
    "gcePersistentDisk",
    "gitRepo",
    "hostPath",
    "image",
    "iscsi",
    "nfs",
    "photonPersistentDisk",
    "portworxVolume",
    "quobyte",
    "rbd",
    "scaleIO",
    "storageos",
    "vsphereVolume",
];

/// The other volume types, and the API objects they reference.
const VOLUMES: [(&str, &str); 7] = [
    ("configMap", "configmaps (via configmap volumes)"),
    ("secret", "secrets (via secret volumes)"),
    ("csi", "csidrivers (via CSI volumes)"),
    ("glusterfs", "endpoints (via glusterFS volumes)"),
    ("persistentVolumeClaim", "persistentvolumeclaims"),
    ("ephemeral", "persistentvolumeclaims (via ephemeral volumes)"),
    ("azureFile", "secrets (via azureFile volumes)"),
];

/// Projected volume sources, and the API objects they reference.
const PROJECTIONS: [(&str, &str); 5] = [
    ("configMap", "configmaps (via projected volumes)"),
    ("secret", "secrets (via projected volumes)"),
    ("serviceAccountToken", "serviceaccounts (via projected volumes)"),
    ("clusterTrustBundle", "clustertrustbundles"),
    ("podCertificate", "podcertificates"),
];

/// The entries of a list in an object; none when it is absent.
pub fn items<'a>(object: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> {
    object[list].as_array().into_iter().flatten()
}

/// Init containers, containers, ephemeral containers.
pub fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let lists = ["initContainers", "containers", "ephemeralContainers"];
    lists.into_iter().flat_map(|list| items(&pod["spec"], list))
}

/// The sources of all projected volumes.
pub fn projections(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["spec"], "volumes").flat_map(|volume| items(&volume["projected"], "sources"))
}

/// The names of the Secrets (`secret`) or ConfigMaps (`configMap`) in a container's environment.
pub(crate) fn environment<'a>(container: &'a Value, what: &str) -> Vec<&'a str> {
    let whole = alloc::format!("/{what}Ref/name");
    let key = alloc::format!("/valueFrom/{what}KeyRef/name");
    let from = items(container, "envFrom").map(|source| text(source, &whole));
    from.chain(items(container, "env").map(|variable| text(variable, &key))).collect()
}

/// The Secrets that a Pod names, those of its volumes' drivers included.
pub fn secrets(pod: &Value) -> Vec<&str> {
    let pulls = items(&pod["spec"], "imagePullSecrets").map(|secret| text(secret, "/name"));
    let containers = containers(pod).flat_map(|container| environment(container, "secret"));
    let volumes = items(&pod["spec"], "volumes").filter_map(Value::as_object).flatten();
    let volumes = volumes.map(|(_, source)| volume_secret(source));
    let projected = projections(pod).map(|source| text(source, "/secret/name"));
    named(pulls.chain(containers).chain(volumes).chain(projected))
}

/// The Secret that a volume source references. The field's name differs by volume type.
fn volume_secret(source: &Value) -> &str {
    let fields = ["/secretName", "/secretRef/name", "/nodePublishSecretRef/name"];
    fields.into_iter().map(|field| text(source, field)).find(|name| !name.is_empty()).unwrap_or("")
}

/// The Secrets that a node needs for a PersistentVolume: namespace and name.
pub(crate) fn volume_secrets(volume: &Value) -> impl Iterator<Item = (&str, &str)> {
    const REFERENCES: [&str; 4] =
        ["secretRef", "nodePublishSecretRef", "nodeStageSecretRef", "nodeExpandSecretRef"];

    let sources = volume["spec"].as_object().into_iter().flatten().map(|(_, source)| source);
    let secrets = sources.flat_map(move |source| {
        let references = REFERENCES.into_iter().map(move |field| &source[field]);
        let referenced =
            references.map(|reference| (text(reference, "/namespace"), text(reference, "/name")));
        let azure_file = (text(source, "/secretNamespace"), text(source, "/secretName"));
        referenced.chain([azure_file])
    });

    let claim_namespace = text(volume, "/spec/claimRef/namespace");
    secrets.filter_map(move |secret| match secret {
        (_, "") => None,
        ("", name) => Some((claim_namespace, name)),
        qualified => Some(qualified),
    })
}

/// The ConfigMaps that a Pod names.
pub fn config_maps(pod: &Value) -> Vec<&str> {
    let containers = containers(pod).flat_map(|container| environment(container, "configMap"));
    let volumes = items(&pod["spec"], "volumes").map(|volume| text(volume, "/configMap/name"));
    let projected = projections(pod).map(|source| text(source, "/configMap/name"));
    named(containers.chain(volumes).chain(projected))
}

fn named<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    names.filter(|name| !name.is_empty()).collect()
}

/// The first kind of API object that a Pod references, in upstream's wording. An unknown volume
/// type is an error.
pub fn api_object(pod: &Value) -> Result<Option<&'static str>, String> {
    let pod_level = [
        (!text(pod, "/spec/serviceAccountName").is_empty(), "serviceaccounts"),
        (!secrets(pod).is_empty(), "secrets"),
        (!config_maps(pod).is_empty(), "configmaps"),
        (items(&pod["spec"], "resourceClaims").next().is_some(), "resourceclaims"),
    ];
    if let Some((_, resource)) = pod_level.into_iter().find(|(has, _)| *has) {
        return Ok(Some(resource));
    }

    for volume in items(&pod["spec"], "volumes") {
        let name = text(volume, "/name");
        let has = |field: &str| volume[field].is_object();
        if let Some((_, resource)) = VOLUMES.iter().find(|(field, _)| has(field)) {
            return Ok(Some(resource));
        }

        for source in items(&volume["projected"], "sources") {
            match PROJECTIONS.iter().find(|(field, _)| source[*field].is_object()) {
                Some((_, resource)) => return Ok(Some(resource)),
                None if source["downwardAPI"].is_object() => {}
                None => return Err(alloc::format!("unknown source for projected volume {name:?}")),
            }
        }
        if !has("projected") && !PLAIN_VOLUMES.iter().any(|field| has(field)) {
            return Err(alloc::format!("unknown volume type for volume  {name:?}"));
        }
    }
    Ok(None)
}
