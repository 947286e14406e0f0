//! `--runtime-config`: switches the optional resources, and accepts other entries only if they
//! describe what is served anyway.

use knarr_api_core::{Catalog, Features, OptionalResource};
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
            Some(false) if is_enabled => {
                let optional = OptionalResource::all().iter().filter(|it| !it.is_stable);
                let keys = Vec::from_iter(optional.map(key_of)).join(", ");
                Err(format!("knarr does not serve {key}; these can be enabled: {keys}"))
            }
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
    /// The settings of `--feature-gates` and `--runtime-config`, at the default version.
    pub fn features(&self) -> Features {
        with_settings(self.feature_gates.enabled, &self.runtime_config)
    }
}

fn key_of(optional: &OptionalResource) -> String {
    format!("{}/{}", optional.resource.api_version, optional.resource.plural)
}

/// The entry for a resource overrides that for its version. An entry for a version that is always
/// served changes nothing.
fn with_settings(gates: Features, settings: &[ApiSetting]) -> Features {
    let last = |key: &str| {
        let setting = settings.iter().rfind(|it| it.key == key)?;
        (is_served(key) == Ok(None)).then_some(setting.is_enabled)
    };

    OptionalResource::all().iter().fold(gates, |features, optional| {
        let setting = last(&key_of(optional)).or_else(|| last(optional.resource.api_version));
        setting.map_or(features, |is_enabled| features.with_resource(optional, is_enabled))
    })
}

/// Logs the optional resources that only one of their gate and `--runtime-config` enables.
pub(crate) fn warn_of_unserved(features: Features) {
    for optional in OptionalResource::all().iter().filter(|it| !it.is_stable) {
        let resource = optional.resource.plural;
        if features.has(optional.gate) && features.preferred(resource).is_none() {
            let gate = optional.gate.gate();
            let flag = format!("--runtime-config={}=true", optional.resource.api_version);
            warn!(resource, "the feature gate {gate} serves its resource only with {flag}");
        }
    }

    for optional in features.ineffective_resources() {
        let cause = match features.with(optional.gate, true).serves(optional) {
            true => format!("the feature gate {} is disabled", optional.gate.gate()),
            false => format!("Kubernetes {} does not have it", features.version()),
        };
        warn!("--runtime-config enables {}, but {cause}", key_of(optional));
    }
}

#[cfg(test)]
mod tests {
    use knarr_api_core::{Feature, KubernetesVersion};

    use super::*;

    #[test]
    fn runtime_config_entries_must_match_the_served_apis() {
        let accepted = "api/ga=true api/beta=false api/alpha=false v1=true apps/v1 /v1/pods=true \
                        batch/v1/jobs=true resource.k8s.io/v1beta2=false \
                        resource.k8s.io/v1beta2=true storagemigration.k8s.io/v1=false \
                        certificates.k8s.io/v1/clustertrustbundles=false";
        for entry in accepted.split(' ') {
            assert!(ApiSetting::parse(entry).is_ok(), "{entry}");
        }
        let refused = "api/all=true api/all=false api/beta=true apps/v1=false batch/v1/jobs=false \
                       resource.k8s.io/v1beta2/resourceclaims=true certificates.k8s.io/v1=false \
                       certificates.k8s.io/v1alpha1=true apps=true \
                       certificates.k8s.io/v1beta1/others=true apps/v1=yes";
        for entry in refused.split(' ') {
            assert!(ApiSetting::parse(entry).is_err(), "{entry}");
        }
    }

    fn features(gates: Features, entries: &str) -> Features {
        let settings: Result<Vec<_>, _> = entries.split(' ').map(ApiSetting::parse).collect();
        with_settings(gates, &settings.unwrap())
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
            let features = features(gates, &entries.replace('@', "certificates.k8s.io/v1beta1"));
            assert_eq!(features.preferred("clustertrustbundles").is_some(), expected, "{entries}");
            assert_eq!(features.preferred("podcertificaterequests"), None, "{entries}");
        }
    }

    #[test]
    fn stable_resource_of_a_later_version_is_served_unless_it_is_disabled() {
        for (entries, expected) in [
            ("", Some("storagemigration.k8s.io/v1")),
            ("@v1=false", None),
            ("@v1=false @v1beta1=true", Some("storagemigration.k8s.io/v1beta1")),
        ] {
            let entries = entries.replace('@', "storagemigration.k8s.io/");
            let features = features(Features::default(), &entries).at(KubernetesVersion::V1_37);
            let served = features.preferred("storageversionmigrations");
            assert_eq!(served.map(|it| it.api_version), expected, "{entries}");
        }

        let unchanged = features(Features::default(), "certificates.k8s.io/v1=true");
        assert_eq!(unchanged, Features::default());
    }
}
