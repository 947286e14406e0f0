//! The status of a GatewayClass, and the CustomResourceDefinitions that it depends on.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::Key;
use knarr_reconcile_core::or_default;
use serde::Deserialize;

use crate::cluster::{Class, Kind};
use crate::features::FEATURES;
use crate::objects::{Metadata, Objects};
use crate::status::{Condition, conditions};

const BUNDLE_VERSION: &str = "gateway.networking.k8s.io/bundle-version";
/// The prefix of the supported bundle versions. Others are served on a best-effort basis.
const SUPPORTED: &str = "v1.6.";

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RawDefinition {
    metadata: Metadata,
    spec: Spec,
    status: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    #[serde(deserialize_with = "or_default")]
    versions: Vec<Version>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Version {
    name: String,
    served: bool,
}

/// The used fields of a CustomResourceDefinition.
#[derive(Debug, PartialEq)]
pub(crate) struct Definition {
    is_supported: bool,
    /// The versions that can be watched.
    served: Vec<String>,
}

impl Definition {
    pub(crate) fn new(RawDefinition { metadata, spec, status }: RawDefinition) -> Self {
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let is_established =
            conditions.any(|it| it["type"] == "Established" && it["status"] == "True");
        let served = spec.versions.into_iter().filter(|version| version.served && is_established);

        let bundle = metadata.annotations.get(BUNDLE_VERSION);
        Self {
            is_supported: bundle.is_some_and(|version| version.starts_with(SUPPORTED)),
            served: served.map(|version| version.name).collect(),
        }
    }
}

/// The key of a custom kind's CRD.
pub(crate) fn definition(kind: Kind) -> Key {
    let resource = kind.resource();
    let group = resource.api_version.split('/').next().unwrap_or_default();
    Key::new("", &format!("{}.{group}", resource.plural))
}

/// Whether the API server serves a custom kind in the version that is watched.
pub(crate) fn is_served(kind: Kind, definitions: &Objects<Definition>) -> bool {
    let version = kind.resource().api_version.rsplit('/').next().unwrap_or_default();
    definitions.get(&definition(kind)).is_some_and(|one| one.served.iter().any(|it| it == version))
}

/// A GatewayClass's status; `None` for the class of another controller.
pub(crate) fn status(class: &Class, definitions: &Objects<Definition>) -> Option<Value> {
    let generation = class.own_generation?;
    let accepted =
        if class.has_parameters { invalid_parameters() } else { Condition::good("Accepted") };

    let mut crd_keys = Kind::GATEWAY_API.iter().map(|(kind, _)| definition(*kind));
    let unsupported_crd =
        crd_keys.find(|key| definitions.get(key).is_some_and(|it| !it.is_supported));
    let version = match unsupported_crd {
        None => Condition::good("SupportedVersion"),
        Some(key) => {
            let message = format!("the bundle version of {} is not {SUPPORTED}x", key.name);
            Condition::bad("SupportedVersion", "UnsupportedVersion", message)
        }
    };

    let features: Value = FEATURES.iter().map(|name| json!({"name": name})).collect();
    Some(json!({
        "conditions": conditions(&[accepted, version], generation),
        "supportedFeatures": features,
    }))
}

pub(crate) fn invalid_parameters() -> Condition {
    let message = "parametersRef is not supported on a Gateway or its GatewayClass";
    Condition::bad("Accepted", "InvalidParameters", message)
}
