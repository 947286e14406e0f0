//! The optional features, which `--feature-gates` and `--runtime-config` enable.

/// A feature that is off by default. The gates have upstream's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The gate for CBOR bodies.
    CborServingAndStorage,
    /// The gate for the RBAC rules and the publisher of ClusterTrustBundles.
    ClusterTrustBundle,
    /// The gate for the `clusterTrustBundle` projected volume source.
    ClusterTrustBundleProjection,
    /// The gate for the `podCertificate` projected volume source, its RBAC rules and its cleaner.
    PodCertificateRequest,
    /// ClusterTrustBundles are served, which takes both the gate and the API version.
    ClusterTrustBundleApi,
    /// PodCertificateRequests are served, which takes both the gate and the API version.
    PodCertificateRequestApi,
}

impl Feature {
    /// The API version of the optional resources.
    pub const API_VERSION: &str = "certificates.k8s.io/v1beta1";
    /// The optional resources: the plural name, the gate, and the feature that serves it.
    pub const RESOURCES: [(&str, Self, Self); 2] = [
        ("clustertrustbundles", Self::ClusterTrustBundle, Self::ClusterTrustBundleApi),
        ("podcertificaterequests", Self::PodCertificateRequest, Self::PodCertificateRequestApi),
    ];
}

/// A set of enabled features; empty by default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features(u8);

impl Features {
    /// Every feature.
    pub const ALL: Self = Self(u8::MAX);

    /// Whether a feature is enabled.
    pub fn has(self, feature: Feature) -> bool {
        self.0 & 1 << feature as u8 != 0
    }

    /// The set with a feature enabled or disabled.
    #[must_use]
    pub fn with(self, feature: Feature, is_enabled: bool) -> Self {
        Self(self.0 & !(1 << feature as u8) | u8::from(is_enabled) << feature as u8)
    }
}
