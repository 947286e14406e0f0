//! The optional features, which `--feature-gates` and `--runtime-config` switch.

/// A feature that can be enabled and disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The gate for the user's UID in a client certificate's subject.
    AllowParsingUserUidFromCertAuth,
    /// The gate for gzip on large responses.
    ApiResponseCompression,
    /// The gate for each API server's identity Lease.
    ApiServerIdentity,
    /// The gate for CBOR bodies.
    CborServingAndStorage,
    /// The gate for the RBAC rules and the publisher of ClusterTrustBundles.
    ClusterTrustBundle,
    /// The gate for the `clusterTrustBundle` projected volume source.
    ClusterTrustBundleProjection,
    /// The gate for `/flagz`.
    ComponentFlagz,
    /// The gate for `/statusz`.
    ComponentStatusz,
    /// The gate for `minReplicas: 0` in a HorizontalPodAutoscaler.
    HpaScaleToZero,
    /// The gate for `maxUnavailable` in a StatefulSet's rolling update.
    MaxUnavailableStatefulSet,
    /// The gate for the `podCertificate` projected volume source, its RBAC rules and its cleaner.
    PodCertificateRequest,
    /// The gate for reloading the kubelet's `--client-ca-file`.
    ReloadKubeletClientCaFile,
    /// The gate for reloading the kubelet's `--tls-cert-file`.
    ReloadKubeletServerCertificateFile,
    /// The gate for closing an HTTP/2 connection after an unauthenticated request.
    UnauthenticatedHttp2DosMitigation,
    /// ClusterTrustBundles are served, which takes both the gate and the API version.
    ClusterTrustBundleApi,
    /// PodCertificateRequests are served, which takes both the gate and the API version.
    PodCertificateRequestApi,
}

impl Feature {
    /// The switchable gates, by upstream's names.
    pub const GATES: [(&str, Self); 14] = [
        ("AllowParsingUserUIDFromCertAuth", Self::AllowParsingUserUidFromCertAuth),
        ("APIResponseCompression", Self::ApiResponseCompression),
        ("APIServerIdentity", Self::ApiServerIdentity),
        ("CBORServingAndStorage", Self::CborServingAndStorage),
        ("ClusterTrustBundle", Self::ClusterTrustBundle),
        ("ClusterTrustBundleProjection", Self::ClusterTrustBundleProjection),
        ("ComponentFlagz", Self::ComponentFlagz),
        ("ComponentStatusz", Self::ComponentStatusz),
        ("HPAScaleToZero", Self::HpaScaleToZero),
        ("MaxUnavailableStatefulSet", Self::MaxUnavailableStatefulSet),
        ("PodCertificateRequest", Self::PodCertificateRequest),
        ("ReloadKubeletClientCAFile", Self::ReloadKubeletClientCaFile),
        ("ReloadKubeletServerCertificateFile", Self::ReloadKubeletServerCertificateFile),
        ("UnauthenticatedHTTP2DOSMitigation", Self::UnauthenticatedHttp2DosMitigation),
    ];
    /// The API version of the optional resources.
    pub const API_VERSION: &str = "certificates.k8s.io/v1beta1";
    /// The optional resources: the plural name, the gate, and the feature that serves it.
    pub const RESOURCES: [(&str, Self, Self); 2] = [
        ("clustertrustbundles", Self::ClusterTrustBundle, Self::ClusterTrustBundleApi),
        ("podcertificaterequests", Self::PodCertificateRequest, Self::PodCertificateRequestApi),
    ];

    /// The feature of a switchable gate.
    pub fn of_gate(name: &str) -> Option<Self> {
        Self::GATES.into_iter().find(|(known, _)| *known == name).map(|(_, feature)| feature)
    }

    /// The name of its gate; empty if it is not a gate.
    pub fn gate(self) -> &'static str {
        Self::GATES.into_iter().find(|(_, known)| *known == self).map_or("", |(name, _)| name)
    }
}

/// A set of enabled features.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Features(u32);

impl Default for Features {
    /// The gates that upstream enables by default.
    fn default() -> Self {
        let enabled = [
            Feature::AllowParsingUserUidFromCertAuth,
            Feature::ApiResponseCompression,
            Feature::ApiServerIdentity,
            Feature::ComponentFlagz,
            Feature::ComponentStatusz,
            Feature::ReloadKubeletClientCaFile,
            Feature::ReloadKubeletServerCertificateFile,
            Feature::UnauthenticatedHttp2DosMitigation,
        ];

        enabled.into_iter().fold(Self(0), |features, feature| features.with(feature, true))
    }
}

impl Features {
    /// Every feature.
    pub const ALL: Self = Self(u32::MAX);

    /// Whether a feature is enabled.
    pub fn has(self, feature: Feature) -> bool {
        self.0 & 1 << feature as u8 != 0
    }

    /// The set with a feature enabled or disabled.
    #[must_use]
    pub fn with(self, feature: Feature, is_enabled: bool) -> Self {
        Self(self.0 & !(1 << feature as u8) | u32::from(is_enabled) << feature as u8)
    }
}
