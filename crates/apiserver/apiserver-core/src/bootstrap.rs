//! Bootstrap objects: system namespaces, RBAC, priority classes, the custom kinds for load balancer
//! addresses and networks, and the API server and DNS Services.
//!
//! As upstream, they are reconciled at every start: missing objects are created and existing ones
//! are extended ([`updated`]).

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

use knarr_api_core::ip::{Class, Family};
use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_apiserver_context_core::config::Config;
use knarr_apiserver_context_core::default_roles;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::storage::LOCAL_PATH_PROVISIONER;

pub use crate::bootstrap_update::updated;
pub use knarr_apiserver_context_core::add_on::{AddOn, Scope};

/// The CRDs of IPPools and BGPPeers, as an array. `knarr_network_api_core` reads the objects.
const ANNOUNCEMENTS: &str = include_str!("../data/announcements.json");
/// The CRDs of HelmCharts and HelmChartConfigs, as an array, compatible with k3s.
const HELM_CHARTS: &str = include_str!("../data/helm-charts.json");
/// The NetworkAttachmentDefinition CRD, compatible with Multus.
const NETWORKS: &str = include_str!("../data/network-attachments.json");
/// The definition of ClusterNetworkPolicies: the standard channel of the network policy API,
/// v0.2.0, with our own descriptions (see NOTICE).
const CLUSTER_NETWORK_POLICIES: &str = include_str!("../data/cluster-network-policies.json");

/// The position of the cluster DNS address in a Service CIDR.
const DNS_OFFSET: u128 = 10;
const DEFAULT_SECURE_PORT: u16 = 6443;

/// The roles of knarr's own controllers, without the prefix `system:controller:`.
const ADD_ON_ROLES: [&str; 12] = [
    "acme",
    "cluster-network-policy-controller",
    "csi-attacher-controller",
    "csi-provisioner-controller",
    "csi-resizer-controller",
    "gateway",
    "helm-controller",
    "ingress-annotations-controller",
    "local-path-provisioner",
    "network-policy-controller",
    "node-load-balancer",
    "service-ip-repair",
];

/// Every bootstrap object, with `apiVersion` and `kind`, in the order of creation.
pub fn objects(config: &Config) -> Vec<Value> {
    let mut objects = Vec::new();
    for name in ["default", "kube-system", "kube-public", "kube-node-lease"] {
        objects.push(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}));
    }
    for (name, value, requirement) in [
        (
            "system-cluster-critical",
            2_000_000_000,
            "run in the cluster, but can be moved to another node if necessary.",
        ),
        ("system-node-critical", 2_000_001_000, "not be moved from their current node."),
    ] {
        objects.push(json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "value": value,
            "metadata": {"name": name},
            "description": format!("Used for system critical pods that must {requirement}"),
        }));
    }

    objects.push(storage_class());
    objects.push(ingress_class());
    for definitions in [ANNOUNCEMENTS, HELM_CHARTS] {
        objects.extend(serde_json::from_str::<Vec<Value>>(definitions).expect("it is an array"));
    }
    for definition in [NETWORKS, CLUSTER_NETWORK_POLICIES] {
        objects.push(serde_json::from_str(definition).expect("it is an object"));
    }

    objects.extend(default_roles::objects(config.features));
    objects.extend(services(config));
    objects.extend(knarr_flowcontrol_core::defaults());

    objects.retain(|object| config.bootstrap == Scope::All || !is_add_on(object));
    objects.retain(|object| !config.disabled.iter().any(|add_on| add_on.owns(object)));
    objects
}

fn is_add_on(object: &Value) -> bool {
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    match object["kind"].as_str().unwrap_or_default() {
        "StorageClass" | "IngressClass" | "CustomResourceDefinition" => true,
        "Service" => name == "kube-dns",
        _ => {
            let controller = name.strip_prefix("system:controller:");
            name.starts_with("knarr:") || controller.is_some_and(|it| ADD_ON_ROLES.contains(&it))
        }
    }
}

/// The default StorageClass, with k3s's name. It provisions local-path volumes.
fn storage_class() -> Value {
    let is_default = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
        "metadata": {"name": "local-path", "annotations": is_default},
        "provisioner": LOCAL_PATH_PROVISIONER, "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true})
}

/// The default IngressClass, served by the built-in gateway.
fn ingress_class() -> Value {
    let is_default = json!({"ingressclass.kubernetes.io/is-default-class": "true"});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
        "metadata": {"name": "knarr", "annotations": is_default},
        "spec": {"controller": GATEWAY_CONTROLLER}})
}

/// Whether a StorageClass or an IngressClass is marked as the default.
pub fn is_default_class(class: &Value) -> bool {
    let mut annotations = class["metadata"]["annotations"].as_object().into_iter().flatten();
    // StorageClasses also have a beta annotation.
    annotations
        .any(|(key, value)| key.ends_with("kubernetes.io/is-default-class") && value == "true")
}

/// The cluster DNS address in each family: the tenth address of the Service CIDR.
pub fn dns_addresses(config: &Config) -> Vec<IpAddr> {
    config.service_cidrs.iter().filter_map(|range| range.nth(DNS_OFFSET)).collect()
}

/// The default ServiceCIDR, and the Services of the API server (first address) and of cluster DNS.
/// Each node answers DNS itself, so kube-proxy skips that Service.
fn services(config: &Config) -> Vec<Value> {
    let Some(api_address) = config.service_cidrs.first().and_then(|range| range.nth(1)) else {
        return Vec::new();
    };

    let cidrs: Vec<String> = config.service_cidrs.iter().map(ToString::to_string).collect();
    let dns: Vec<String> = dns_addresses(config).iter().map(ToString::to_string).collect();
    let policy = if dns.len() > 1 { "RequireDualStack" } else { "SingleStack" };

    let secure_port = config.advertise.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    let secure_port: u16 = secure_port.unwrap_or(DEFAULT_SECURE_PORT);

    let labels = json!({"component": "apiserver", "provider": "kubernetes"});
    let dns_labels = json!({"k8s-app": "kube-dns", "kubernetes.io/name": "CoreDNS",
        "kubernetes.io/cluster-service": "true",
        "service.kubernetes.io/service-proxy-name": "knarr"});
    let mut https = port("https", "TCP", 443);
    https["targetPort"] = secure_port.into();

    [
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
            "metadata": {"name": "kubernetes"}, "spec": {"cidrs": cidrs}}),
        json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "kubernetes", "namespace": "default", "labels": labels},
            "spec": {"clusterIP": api_address.to_string(), "ports": [https]}}),
        json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "kube-dns", "namespace": "kube-system", "labels": dns_labels},
            "spec": {"clusterIP": dns[0], "clusterIPs": dns, "ipFamilyPolicy": policy, "ports": [
                port("dns", "UDP", 53), port("dns-tcp", "TCP", 53)]}}),
    ]
    .into()
}

fn port(name: &str, protocol: &str, number: u16) -> Value {
    json!({"name": name, "protocol": protocol, "port": number})
}

/// The Endpoints and EndpointSlice of the Service `kubernetes`, with the addresses in the cluster's
/// primary family. They track the current servers, so they are updated as well as created.
pub fn api_server_endpoints(config: &Config, servers: &BTreeSet<IpAddr>) -> Vec<Value> {
    let Ok(advertised) = config.advertise.parse::<SocketAddr>() else { return Vec::new() };
    let family = Family::of(advertised.ip());

    // Pods cannot reach an API server that advertises a loopback address.
    let is_reachable =
        |ip: &&IpAddr| Family::of(**ip) == family && Class::of(**ip).no_endpoint().is_none();
    let addresses: Vec<String> =
        servers.iter().filter(is_reachable).map(IpAddr::to_string).collect();
    if addresses.is_empty() {
        return Vec::new();
    }

    let family = family.word();
    let port = advertised.port();
    let subset: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    let ready_endpoint = |ip| json!({"addresses": [ip], "conditions": {"ready": true}});
    let endpoints: Vec<Value> = addresses.iter().map(ready_endpoint).collect();
    let ports = json!([{"name": "https", "protocol": "TCP", "port": port}]);

    let metadata = |labels| json!({"name": "kubernetes", "namespace": "default", "labels": labels});
    let unmirrored = json!({"endpointslice.kubernetes.io/skip-mirror": "true"});
    let of_service = json!({"kubernetes.io/service-name": "kubernetes"});
    [
        json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata(unmirrored),
            "subsets": [{"addresses": subset, "ports": ports}]}),
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": metadata(of_service), "addressType": family, "ports": ports,
            "endpoints": endpoints}),
    ]
    .into()
}
