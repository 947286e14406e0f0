//! `--runtime-config`: switches the optional resources, and accepts other entries only if they
//! describe what is served anyway.

use knarr_api_core::{Catalog, Feature, Features};
use tracing::warn;

use crate::feature_gates::go_bool;
use crate::server::ServerFlags;

/// An entry of `--runtime-config`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiSetting {
    key: String,
    is_enabled: bool,
}

impl ApiSetting {
    /// Parses `KEY[=BOOL]`.
    pub fn parse(entry: &str) -> Result<Self, String> {
        let (key, value) = entry.split_once('=').unwrap_or((entry, ""));
        let key = key.trim();
        let is_enabled = value.is_empty() || go_bool(value)?;

        match is_served(key)? {
            Some(true) if !is_enabled => {
                Err(format!("knarr always serves {key}; remove the entry"))
            }
            Some(false) if is_enabled => Err(format!(
                "knarr does not serve {key}; only {} can be enabled",
                Feature::API_VERSION
            )),
            _ => Ok(Self { key: key.to_owned(), is_enabled }),
        }
    }
}

/// Whether what a key names is served; `None` if either value is accepted.
fn is_served(key: &str) -> Result<Option<bool>, String> {
    let (group, version, resource) = match key.split('/').collect::<Vec<_>>()[..] {
        [""] => return Ok(None),
        ["api", "ga"] => return Ok(Some(true)),
        ["api", "alpha" | "beta"] => return Ok(Some(false)),
        ["api", "all"] => {
            return Err("knarr serves all stable APIs and few others; name the versions".into());
        }
        ["v1"] | ["api", "v1" | "legacy"] => ("", "v1", None),
        [group, version] => (group, version, None),
        [group, version, resource] => (group, version, Some(resource)),
        _ => return Err("expected GROUP/VERSION[/RESOURCE]=BOOL".into()),
    };

    let is_in = |catalog: Catalog| {
        catalog.kinds().any(|kind| {
            (&*kind.group, &*kind.version) == (group, version)
                && resource.is_none_or(|plural| plural == kind.plural)
        })
    };
    let is_default = is_in(Catalog::builtin());
    let is_optional = is_default != is_in(Catalog::storable());
    Ok(if is_optional { None } else { Some(is_default) })
}

impl ServerFlags {
    /// The enabled gates, and the optional resources that both they and `--runtime-config` enable.
    pub fn features(&self) -> Features {
        served(self.feature_gates.enabled, &self.runtime_config)
    }
}

/// The entry for a resource overrides that for its version.
fn served(gates: Features, settings: &[ApiSetting]) -> Features {
    let last = |key: &str| settings.iter().rfind(|it| it.key == key).map(|it| it.is_enabled);
    Feature::RESOURCES.into_iter().fold(gates, |features, (plural, gate, api)| {
        let setting = last(&format!("{}/{plural}", Feature::API_VERSION));
        let is_enabled = setting.or(last(Feature::API_VERSION)) == Some(true);
        features.with(api, is_enabled && gates.has(gate))
    })
}

/// Logs the resources whose gate is enabled without their API version.
pub(crate) fn warn_of_unserved(features: Features) {
    for (resource, gate, api) in Feature::RESOURCES {
        if features.has(gate) && !features.has(api) {
            let flag = format!("--runtime-config={}=true", Feature::API_VERSION);
            warn!(resource, "the feature gate {gate:?} serves its resource only with {flag}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runtime_config_entries_must_match_the_served_apis() {
        let accepted = "api/ga=true api/beta=false api/alpha=false v1=true apps/v1 /v1/pods=true \
                        batch/v1/jobs=true resource.k8s.io/v1beta2=false";
        for entry in accepted.split(' ') {
            assert!(ApiSetting::parse(entry).is_ok(), "{entry}");
        }
        let refused = "api/all=true api/all=false api/beta=true apps/v1=false batch/v1/jobs=false \
                       resource.k8s.io/v1beta2=true certificates.k8s.io/v1alpha1=true apps=true \
                       certificates.k8s.io/v1beta1/others=true apps/v1=yes";
        for entry in refused.split(' ') {
            assert!(ApiSetting::parse(entry).is_err(), "{entry}");
        }
    }

    #[test]
    fn optional_resource_needs_its_feature_gate_and_api_version() {
        let gates = Features::default().with(Feature::ClusterTrustBundle, true);
        for (entries, expected) in [
            ("", false),
            ("@=true", true),
            ("@=true @=false", false),
            ("@/clustertrustbundles=false @=true", false),
            ("@/clustertrustbundles=true @=false", true),
        ] {
            let entries = entries.replace('@', Feature::API_VERSION);
            let settings: Result<Vec<_>, _> = entries.split(' ').map(ApiSetting::parse).collect();
            let features = served(gates, &settings.unwrap());
            assert_eq!(features, gates.with(Feature::ClusterTrustBundleApi, expected), "{entries}");
        }
    }
}
