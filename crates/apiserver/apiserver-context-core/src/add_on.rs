//! The built-in replacements for cluster add-ons, which `--disable` switches off.

use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_json_core::Value;
use knarr_pod_api_core::storage::LOCAL_PATH_PROVISIONER;

/// The set of bootstrap objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Also includes the objects for knarr's nodes, DNS, storage, gateway and load balancer.
    All,
    /// Only those that upstream's kube-apiserver creates.
    Upstream,
}

/// A built-in replacement for a cluster add-on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddOn {
    /// The Ingress and Gateway API controller.
    Gateway,
    /// Addresses for LoadBalancer Services.
    LoadBalancer,
    /// The local-path provisioner.
    LocalStorage,
    /// The resource metrics API.
    Metrics,
    /// The cluster DNS.
    Dns,
    /// Enforcement of network policies.
    NetworkPolicy,
    /// The Service proxy.
    KubeProxy,
    /// The Pod network.
    PodNetwork,
    /// The controller of HelmChart objects.
    Helm,
}

impl AddOn {
    /// Each add-on with its name, and its name in k3s.
    pub const NAMES: [(Self, &str, &str); 9] = [
        (Self::Gateway, "gateway", "traefik"),
        (Self::LoadBalancer, "load-balancer", "servicelb"),
        (Self::LocalStorage, "local-storage", "local-storage"),
        (Self::Metrics, "metrics", "metrics-server"),
        (Self::Dns, "dns", "coredns"),
        (Self::NetworkPolicy, "network-policy", "network-policy"),
        (Self::KubeProxy, "kube-proxy", "kube-proxy"),
        (Self::PodNetwork, "pod-network", "flannel"),
        (Self::Helm, "helm-controller", "helm-controller"),
    ];

    /// Finds an add-on by either name.
    pub fn named(name: &str) -> Option<Self> {
        let entry = Self::NAMES.iter().find(|(_, knarr, k3s)| [*knarr, *k3s].contains(&name));
        entry.map(|(add_on, ..)| *add_on)
    }

    /// Its name in `--disable`.
    pub fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(add_on, ..)| *add_on == self).map_or("", |(_, name, _)| *name)
    }

    /// Whether an object is this add-on's own, and not a replacement of the same name.
    pub fn owns(self, object: &Value) -> bool {
        let kind = &object["kind"];
        let metadata = &object["metadata"];

        match self {
            Self::Gateway => {
                let field = if kind == "IngressClass" { "controller" } else { "loadBalancerClass" };
                object["spec"][field] == GATEWAY_CONTROLLER
            }
            Self::LocalStorage => {
                kind == "StorageClass" && object["provisioner"] == LOCAL_PATH_PROVISIONER
            }
            Self::Dns => {
                let proxy = &metadata["labels"]["service.kubernetes.io/service-proxy-name"];
                kind == "Service" && proxy == "knarr"
            }
            Self::Helm => object["spec"]["group"] == "helm.cattle.io",
            _ => false,
        }
    }
}
