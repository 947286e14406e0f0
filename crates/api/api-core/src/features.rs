//! The features and optional resources of a cluster: the defaults of its Kubernetes version, and
//! the settings of `--feature-gates` and `--runtime-config`.

use spin::Once;

use crate::{Feature, FeatureGate, GateState, KubernetesVersion, OptionalResource, Resource};

/// The most features, and the most optional resources, that [`Settings`] can hold.
const CAPACITY: usize = u64::BITS as usize;

/// A Kubernetes version with explicit settings.
///
/// Invariant: what the version does not have is disabled, even if it was enabled explicitly. So a
/// feature can rely on the kinds and fields of its first version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features {
    version: KubernetesVersion,
    features: Settings,
    resources: Settings,
}

impl Features {
    /// Every feature and optional resource of the latest version, enabled explicitly.
    pub const ALL: Self = Self {
        version: KubernetesVersion::LATEST,
        features: Settings::ALL_ENABLED,
        resources: Settings::ALL_ENABLED,
    };

    /// The defaults of a version.
    pub fn of(version: KubernetesVersion) -> Self {
        Self::default().at(version)
    }

    /// The version that decides the defaults.
    pub fn version(self) -> KubernetesVersion {
        self.version
    }

    /// The same explicit settings with the defaults of another version.
    #[must_use]
    pub fn at(self, version: KubernetesVersion) -> Self {
        Self { version, ..self }
    }

    /// Whether a feature is enabled.
    pub fn has(self, feature: Feature) -> bool {
        let Some(default) = defaults(self.version)[feature as usize] else { return false };

        self.features.get(feature as usize).unwrap_or(default)
            && feature.dependency().is_none_or(|dependency| self.has(dependency))
    }

    /// Enables or disables a feature explicitly.
    #[must_use]
    pub fn with(self, feature: Feature, is_enabled: bool) -> Self {
        Self { features: self.features.with(feature as usize, is_enabled), ..self }
    }

    /// Whether an optional resource is served: the version has it, and both it and its gate are
    /// enabled.
    pub fn serves(self, optional: &OptionalResource) -> bool {
        optional.row.is_in(self.version)
            && self.has(optional.gate)
            && self.resources.get(optional.index).unwrap_or(optional.is_stable)
    }

    /// Enables or disables an optional resource explicitly.
    #[must_use]
    pub fn with_resource(self, optional: &OptionalResource, is_enabled: bool) -> Self {
        Self { resources: self.resources.with(optional.index, is_enabled), ..self }
    }

    /// The preferred version in which an optional resource, such as `clustertrustbundles`, is
    /// served: stable before beta.
    pub fn preferred(self, plural: &str) -> Option<Resource> {
        let mut served = OptionalResource::all().iter().filter(|optional| self.serves(optional));
        served.find(|optional| optional.resource.plural == plural).map(|it| it.resource)
    }

    /// The gates that were enabled explicitly, and are disabled because the version lacks them or a
    /// gate that they depend on is disabled.
    pub fn ineffective_gates(self) -> impl Iterator<Item = Feature> {
        let gates = Feature::GATES.iter().map(|(_, feature)| *feature);
        gates.filter(move |it| self.features.get(*it as usize) == Some(true) && !self.has(*it))
    }

    /// The optional resources that were enabled explicitly, and are not served.
    pub fn ineffective_resources(self) -> impl Iterator<Item = &'static OptionalResource> {
        let all = OptionalResource::all().iter();
        all.filter(move |it| self.resources.get(it.index) == Some(true) && !self.serves(it))
    }
}

/// Explicit settings, as one bit per index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Settings {
    is_set: u64,
    is_enabled: u64,
}

impl Settings {
    const ALL_ENABLED: Self = Self { is_set: u64::MAX, is_enabled: u64::MAX };

    fn get(self, index: usize) -> Option<bool> {
        let bit = 1 << index;
        (self.is_set & bit != 0).then_some(self.is_enabled & bit != 0)
    }

    fn with(self, index: usize, is_enabled: bool) -> Self {
        let bit = 1 << index;
        let is_enabled = if is_enabled { self.is_enabled | bit } else { self.is_enabled & !bit };
        Self { is_set: self.is_set | bit, is_enabled }
    }
}

/// The default of each feature; `None` if the version does not have it.
type Defaults = [Option<bool>; CAPACITY];

fn defaults(version: KubernetesVersion) -> &'static Defaults {
    static DEFAULTS: Once<[Defaults; KubernetesVersion::ALL.len()]> = Once::new();
    &DEFAULTS.call_once(|| KubernetesVersion::ALL.map(read_defaults))[version as usize]
}

fn read_defaults(version: KubernetesVersion) -> Defaults {
    let mut defaults = [None; CAPACITY];
    for gate in FeatureGate::all(version) {
        if let GateState::Switchable(feature) = gate.state {
            defaults[feature as usize] = gate.default;
        }
    }
    for (feature, since) in Feature::UNGATED {
        defaults[*feature as usize] = (*since <= version).then_some(true);
    }
    defaults
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;
    use crate::KubernetesVersion::{V1_36, V1_37};

    fn enabled_gates(features: Features) -> Vec<&'static str> {
        let enabled = Feature::GATES.iter().filter(|(_, feature)| features.has(*feature));
        enabled.map(|(name, _)| *name).collect()
    }

    fn optional(api_version: &'static str, plural: &'static str) -> &'static OptionalResource {
        let resource = Resource::new(api_version, plural);
        OptionalResource::all().iter().find(|it| it.resource == resource).unwrap()
    }

    #[test]
    fn gates_have_upstream_defaults() {
        let in_both = "AllowParsingUserUIDFromCertAuth APIResponseCompression APIServerIdentity \
                       ComponentFlagz ComponentStatusz ReloadKubeletClientCAFile \
                       ReloadKubeletServerCertificateFile UnauthenticatedHTTP2DOSMitigation";
        assert_eq!(enabled_gates(Features::default()).join(" "), in_both);

        let latest = Features::of(V1_37);
        let disabled = Feature::GATES.iter().filter(|(_, feature)| !latest.has(*feature));
        let disabled = Vec::from_iter(disabled.map(|(name, _)| *name));
        assert_eq!(disabled, ["CBORServingAndStorage", "DRAFractionalCapacityRange"]);
    }

    #[test]
    fn explicit_settings_survive_a_change_of_version() {
        // Both settings are the defaults of 1.36.
        let flags = Features::default()
            .with(Feature::HpaScaleToZero, false)
            .with(Feature::ComponentFlagz, true);

        let moved = flags.at(V1_37);
        assert_eq!(moved.version(), V1_37);
        assert!(!moved.has(Feature::HpaScaleToZero));
        assert!(moved.has(Feature::MaxUnavailableStatefulSet));
        assert!(moved.has(Feature::ResourceMetricsV1));
        assert_eq!(moved.at(V1_36), flags);
    }

    #[test]
    fn feature_of_a_later_version_cannot_be_enabled() {
        let flags = Features::of(V1_36).with(Feature::HpaGeneration, true);

        assert!(!flags.has(Feature::HpaGeneration));
        assert!(!Features::ALL.at(V1_36).has(Feature::ResourceMetricsV1));
        assert_eq!(Vec::from_iter(flags.ineffective_gates()), [Feature::HpaGeneration]);
        assert_eq!(flags.at(V1_37).ineffective_gates().next(), None);
    }

    #[test]
    fn feature_is_disabled_with_its_dependency() {
        let features = Features::of(V1_37).with(Feature::ClusterTrustBundle, false);
        assert!(!features.has(Feature::ClusterTrustBundleProjection));
    }

    #[test]
    fn preferred_resource_is_the_stable_one_if_it_is_served() {
        let stable = optional("certificates.k8s.io/v1", "clustertrustbundles");
        let beta = optional("certificates.k8s.io/v1beta1", "clustertrustbundles");
        let with_gate = Features::of(V1_36).with(Feature::ClusterTrustBundle, true);
        let with_beta = with_gate.with_resource(beta, true);

        for (features, expected) in [
            (with_gate, None),
            (with_gate.with_resource(stable, true), None),
            (Features::of(V1_36).with_resource(beta, true), None),
            (with_beta, Some(beta)),
            (with_beta.at(V1_37), Some(stable)),
            (with_beta.at(V1_37).with_resource(stable, false), Some(beta)),
            (Features::of(V1_37), Some(stable)),
            (Features::of(V1_37).with(Feature::ClusterTrustBundle, false), None),
        ] {
            let expected = expected.map(|it| it.resource);
            assert_eq!(features.preferred("clustertrustbundles"), expected, "{features:?}");
        }

        let without_gate = with_beta.with(Feature::ClusterTrustBundle, false);
        assert_eq!(Vec::from_iter(without_gate.ineffective_resources()), [beta]);
    }
}
