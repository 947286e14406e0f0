//! What differs between clusters: the switchable feature gates, and the behaviours that a
//! Kubernetes version changed without a gate.

use crate::KubernetesVersion::{self, V1_37};

/// A behaviour that [`Features`](crate::Features) enables or disables.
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
    /// The gate for ClusterTrustBundles, their RBAC rules and their publisher.
    ClusterTrustBundle,
    /// The gate for the `clusterTrustBundle` projected volume source.
    ClusterTrustBundleProjection,
    /// The gate for `/flagz`.
    ComponentFlagz,
    /// The gate for `/statusz`.
    ComponentStatusz,
    /// The gate for DeviceTaintRules, in the allocator and in device taint eviction.
    DraDeviceTaintRules,
    /// The gate for milli-values in the request policy of a device's capacity.
    DraFractionalCapacityRange,
    /// The gate for not calling admission webhooks on token and access reviews.
    ExcludeAdmissionWebhookVirtualResources,
    /// The gate for a HorizontalPodAutoscaler's `generation` and `observedGeneration` fields.
    HpaGeneration,
    /// The gate for `minReplicas: 0` in a HorizontalPodAutoscaler.
    HpaScaleToZero,
    /// The gate for subtracting huge pages from the node's available memory.
    HugepageAwareEviction,
    /// The gate for a kubelet in a user namespace. Rootless mode works without it.
    KubeletInUserNamespace,
    /// The gate for `maxUnavailable` in a StatefulSet's rolling update.
    MaxUnavailableStatefulSet,
    /// The gate for the `Unused` condition of a PersistentVolumeClaim.
    PersistentVolumeClaimUnusedSinceTime,
    /// The gate for PodCertificateRequests and the `podCertificate` projected volume source.
    PodCertificateRequest,
    /// The gate for defaulting Pod-level resources after admission instead of when decoding.
    PodLevelResourcesFixDefaulting,
    /// The gate for ignoring empty Pod-level resources in the QoS class.
    PodLevelResourcesFixKubeletQosClass,
    /// The gate for reloading the kubelet's `--client-ca-file`.
    ReloadKubeletClientCaFile,
    /// The gate for reloading the kubelet's `--tls-cert-file`.
    ReloadKubeletServerCertificateFile,
    /// The gate for scoring nodes by the capacity for volumes that are yet to be provisioned.
    StorageCapacityScoring,
    /// The gate for StorageVersionMigrations and their controller.
    StorageVersionMigrator,
    /// The gate for closing an HTTP/2 connection after an unauthenticated request.
    UnauthenticatedHttp2DosMitigation,
    /// The gate for a CSIDriver's `preventPodSchedulingIfMissing`.
    VolumeLimitScaling,
    /// The gate for gzip on watches that send initial events.
    WatchListCompression,

    /// A device capacity's `validRange` needs a positive `step`, and amounts that fit 63 bits.
    CapacityRangeBounds,
    /// An eviction that a PodDisruptionBudget's invalid state forbids has a cause in its error.
    EvictionForbiddenCauses,
    /// An image volume needs a `reference` in Pod templates too.
    ImageVolumeReferenceRequired,
    /// A Node has the field `runningInUserNamespace`.
    NodeUserNamespaceStatus,
    /// A node may request a Pod certificate only from a signer in the Pod's volumes.
    PodCertificateSignerRestriction,
    /// `metrics.k8s.io` is also served as `v1`.
    ResourceMetricsV1,
    /// The sysctls `tcp_slow_start_after_idle` and `tcp_notsent_lowat` are safe.
    SafeTcpSendSysctls,
    /// The table of StorageClasses marks only the effective default as `(default)`.
    SingleDefaultStorageClass,
}

impl Feature {
    /// The switchable gates, by upstream's names. Their defaults are in `data/feature_gates.txt`.
    pub const GATES: &[(&str, Self)] = &[
        ("AllowParsingUserUIDFromCertAuth", Self::AllowParsingUserUidFromCertAuth),
        ("APIResponseCompression", Self::ApiResponseCompression),
        ("APIServerIdentity", Self::ApiServerIdentity),
        ("CBORServingAndStorage", Self::CborServingAndStorage),
        ("ClusterTrustBundle", Self::ClusterTrustBundle),
        ("ClusterTrustBundleProjection", Self::ClusterTrustBundleProjection),
        ("ComponentFlagz", Self::ComponentFlagz),
        ("ComponentStatusz", Self::ComponentStatusz),
        ("DRADeviceTaintRules", Self::DraDeviceTaintRules),
        ("DRAFractionalCapacityRange", Self::DraFractionalCapacityRange),
        ("ExcludeAdmissionWebhookVirtualResources", Self::ExcludeAdmissionWebhookVirtualResources),
        ("HPAGeneration", Self::HpaGeneration),
        ("HPAScaleToZero", Self::HpaScaleToZero),
        ("HugepageAwareEviction", Self::HugepageAwareEviction),
        ("KubeletInUserNamespace", Self::KubeletInUserNamespace),
        ("MaxUnavailableStatefulSet", Self::MaxUnavailableStatefulSet),
        ("PersistentVolumeClaimUnusedSinceTime", Self::PersistentVolumeClaimUnusedSinceTime),
        ("PodCertificateRequest", Self::PodCertificateRequest),
        ("PodLevelResourcesFixDefaulting", Self::PodLevelResourcesFixDefaulting),
        ("PodLevelResourcesFixKubeletQOSClass", Self::PodLevelResourcesFixKubeletQosClass),
        ("ReloadKubeletClientCAFile", Self::ReloadKubeletClientCaFile),
        ("ReloadKubeletServerCertificateFile", Self::ReloadKubeletServerCertificateFile),
        ("StorageCapacityScoring", Self::StorageCapacityScoring),
        ("StorageVersionMigrator", Self::StorageVersionMigrator),
        ("UnauthenticatedHTTP2DOSMitigation", Self::UnauthenticatedHttp2DosMitigation),
        ("VolumeLimitScaling", Self::VolumeLimitScaling),
        ("WatchListCompression", Self::WatchListCompression),
    ];

    /// The features without a gate, each with the first version that has it.
    pub(crate) const UNGATED: &[(Self, KubernetesVersion)] = &[
        (Self::CapacityRangeBounds, V1_37),
        (Self::EvictionForbiddenCauses, V1_37),
        (Self::ImageVolumeReferenceRequired, V1_37),
        (Self::NodeUserNamespaceStatus, V1_37),
        (Self::PodCertificateSignerRestriction, V1_37),
        (Self::ResourceMetricsV1, V1_37),
        (Self::SafeTcpSendSysctls, V1_37),
        (Self::SingleDefaultStorageClass, V1_37),
    ];

    /// The feature of a switchable gate.
    pub fn of_gate(name: &str) -> Option<Self> {
        Self::GATES.iter().find(|(known, _)| *known == name).map(|(_, feature)| *feature)
    }

    /// The name of its gate; empty if it is not a gate.
    pub fn gate(self) -> &'static str {
        Self::GATES.iter().find(|(_, known)| *known == self).map_or("", |(name, _)| name)
    }

    /// The feature without which this one is disabled.
    pub(crate) fn dependency(self) -> Option<Self> {
        (self == Self::ClusterTrustBundleProjection).then_some(Self::ClusterTrustBundle)
    }
}
