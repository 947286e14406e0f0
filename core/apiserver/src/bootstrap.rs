//! Bootstrap objects: system namespaces, RBAC, priority classes, the custom kinds for load balancer
//! addresses and networks, and the API server and DNS Services.
//!
//! As upstream, they are reconciled at every start: missing objects are created and existing ones
//! are extended ([`updated`]).

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

use knarr_api_core::ip::{Class, Family};
use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_api_core::{Feature, Features};
use knarr_pod_api_core::storage::LOCAL_PATH_PROVISIONER;
use serde_json::{Value, json};

use crate::bootstrap_update::AUTOUPDATE;
pub use crate::bootstrap_update::updated;
use crate::call::Config;
use crate::rbac::Rule;

const RBAC: &str = include_str!("../data/rbac.txt");
/// The RBAC objects that feature gates add.
const GATED_RBAC: [(Feature, &str); 2] = [
    (Feature::ClusterTrustBundle, include_str!("../data/rbac_cluster_trust_bundle.txt")),
    (Feature::PodCertificateRequest, include_str!("../data/rbac_pod_certificate_request.txt")),
];
/// The CRDs of IPPools and BGPPeers, as an array. `knarr_network_api_core` reads the objects.
const ANNOUNCEMENTS: &str = include_str!("../data/announcements.json");
/// The definition of NetworkAttachmentDefinitions, as Multus has it: networks that Pods ask for.
const NETWORKS: &str = include_str!("../data/network-attachments.json");
/// The definition of ClusterNetworkPolicies: the standard channel of the network policy API,
/// v0.2.0, with our own descriptions (see NOTICE).
const CLUSTER_NETWORK_POLICIES: &str = include_str!("../data/cluster-network-policies.json");
const API: &str = "rbac.authorization.k8s.io";

/// The roles of controllers that upstream does not have, after `system:controller:`.
const ADD_ON_ROLES: [&str; 10] = [
    "cluster-network-policy-controller",
    "csi-attacher-controller",
    "csi-provisioner-controller",
    "csi-resizer-controller",
    "gateway",
    "ingress-annotations-controller",
    "local-path-provisioner",
    "network-policy-controller",
    "node-load-balancer",
    "service-ip-repair",
];

/// The set of bootstrap objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// With those of knarr's nodes, DNS, storage, gateway and load balancer.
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
}

impl AddOn {
    /// Each add-on with its name, and its name in k3s.
    pub const NAMES: [(Self, &str, &str); 8] = [
        (Self::Gateway, "gateway", "traefik"),
        (Self::LoadBalancer, "load-balancer", "servicelb"),
        (Self::LocalStorage, "local-storage", "local-storage"),
        (Self::Metrics, "metrics", "metrics-server"),
        (Self::Dns, "dns", "coredns"),
        (Self::NetworkPolicy, "network-policy", "network-policy"),
        (Self::KubeProxy, "kube-proxy", "kube-proxy"),
        (Self::PodNetwork, "pod-network", "flannel"),
    ];

    /// Finds an add-on by either name.
    pub fn named(name: &str) -> Option<Self> {
        Self::NAMES.iter().find(|(_, own, k3s)| [*own, *k3s].contains(&name)).map(|row| row.0)
    }

    /// Its name in `--disable`.
    pub fn name(self) -> &'static str {
        Self::NAMES.iter().find(|row| row.0 == self).map_or("", |row| row.1)
    }

    /// Whether an object is this add-on's own, and not a replacement of the same name.
    pub fn owns(self, object: &Value) -> bool {
        let (kind, metadata) = (&object["kind"], &object["metadata"]);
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
            _ => false,
        }
    }
}

/// Every bootstrap object, with `apiVersion` and `kind`, in the order of creation.
pub fn objects(config: &Config) -> Vec<Value> {
    let mut objects = Vec::new();
    for name in ["default", "kube-system", "kube-public", "kube-node-lease"] {
        objects.push(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}));
    }
    for (name, value, about) in [
        ("system-cluster-critical", 2_000_000_000, "cluster"),
        ("system-node-critical", 2_000_001_000, "node"),
    ] {
        objects.push(json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "value": value,
            "metadata": {"name": name},
            "description": format!("Used for system critical pods that must {}", match about {
                "node" => "not be moved from their current node.",
                _ => "run in the cluster, but can be moved to another node if necessary.",
            }),
        }));
    }
    objects.push(storage_class());
    objects.push(ingress_class());
    objects.extend(serde_json::from_str::<Vec<Value>>(ANNOUNCEMENTS).expect("it is an array"));
    for definition in [NETWORKS, CLUSTER_NETWORK_POLICIES] {
        objects.push(serde_json::from_str(definition).expect("it is an object"));
    }
    objects.extend(rbac(config.features));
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

/// The default class, by the name that people know from k3s: folders on the node of a claim's first
/// Pod.
fn storage_class() -> Value {
    let is_default = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
        "metadata": {"name": "local-path", "annotations": is_default},
        "provisioner": LOCAL_PATH_PROVISIONER, "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true})
}

/// The default class: the gateway in the server's process.
fn ingress_class() -> Value {
    let is_default = json!({"ingressclass.kubernetes.io/is-default-class": "true"});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
        "metadata": {"name": "knarr", "annotations": is_default},
        "spec": {"controller": GATEWAY_CONTROLLER}})
}

/// The cluster DNS address in each family: the tenth address of the Service CIDR.
pub fn dns_addresses(config: &Config) -> Vec<IpAddr> {
    config.service_cidrs.iter().filter_map(|range| range.nth(10)).collect()
}

/// The cluster's own Services and the range they are from. The first address is the API server's.
/// Those of DNS are answered on every node itself, so its Service is none of kube-proxy's business.
fn services(config: &Config) -> Vec<Value> {
    let Some(first) = config.service_cidrs.first().and_then(|range| range.nth(1)) else {
        return Vec::new();
    };
    let cidrs: Vec<String> = config.service_cidrs.iter().map(ToString::to_string).collect();
    let dns: Vec<String> = dns_addresses(config).iter().map(ToString::to_string).collect();
    let policy = if dns.len() > 1 { "RequireDualStack" } else { "SingleStack" };
    let secure = config.advertise.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    let secure: u16 = secure.unwrap_or(6443);
    let labels = json!({"component": "apiserver", "provider": "kubernetes"});
    let dns_labels = json!({"k8s-app": "kube-dns", "kubernetes.io/name": "CoreDNS",
        "kubernetes.io/cluster-service": "true",
        "service.kubernetes.io/service-proxy-name": "knarr"});
    let mut https = port("https", "TCP", 443);
    https["targetPort"] = secure.into();
    [
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
            "metadata": {"name": "kubernetes"}, "spec": {"cidrs": cidrs}}),
        json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "kubernetes", "namespace": "default", "labels": labels},
            "spec": {"clusterIP": first.to_string(), "ports": [https]}}),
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
    let Ok(own) = config.advertise.parse::<SocketAddr>() else { return Vec::new() };
    let family = Family::of(own.ip());
    // A server on loopback is for this machine alone: no Pod reaches it.
    let reached =
        |ip: &&IpAddr| Family::of(**ip) == family && Class::of(**ip).no_endpoint().is_none();
    let addresses: Vec<String> = servers.iter().filter(reached).map(IpAddr::to_string).collect();
    if addresses.is_empty() {
        return Vec::new();
    }
    let (family, port) = (family.word(), own.port());
    let subset: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    let ready = |ip| json!({"addresses": [ip], "conditions": {"ready": true}});
    let ready: Vec<Value> = addresses.iter().map(ready).collect();
    let port = json!([{"name": "https", "protocol": "TCP", "port": port}]);
    let metadata = |labels| json!({"name": "kubernetes", "namespace": "default", "labels": labels});
    let unmirrored = json!({"endpointslice.kubernetes.io/skip-mirror": "true"});
    let of_service = json!({"kubernetes.io/service-name": "kubernetes"});
    [
        json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata(unmirrored),
            "subsets": [{"addresses": subset, "ports": port}]}),
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": metadata(of_service), "addressType": family, "ports": port,
            "endpoints": ready}),
    ]
    .into()
}

/// The RBAC objects of the tables. A role that is named again gets more rules.
fn rbac(features: Features) -> Vec<Value> {
    let (mut objects, mut current) = (Vec::<Value>::new(), 0);
    let gated = GATED_RBAC.iter().filter(|(gate, _)| features.has(*gate));
    let lines = RBAC.lines().chain(gated.flat_map(|(_, table)| table.lines()));
    for line in lines.filter(|line| !line.starts_with('#')) {
        if let Some(line) = line.strip_prefix("  ") {
            objects[current]["rules"].as_array_mut().expect("roles have rules").push(rule(line));
            continue;
        }
        let new = object(line);
        let is_same =
            |old: &Value| old["kind"] == new["kind"] && old["metadata"] == new["metadata"];
        current = objects.iter().position(is_same).unwrap_or(objects.len());
        if current == objects.len() {
            objects.push(new);
        }
    }
    fill_aggregated(&mut objects);
    objects
}

/// What the Node authorizer lets every node do: the rules of `system:node`, whatever became of
/// that role.
pub(crate) fn node_rules(features: Features) -> Vec<Rule> {
    let role = |object: &&Value| {
        object["kind"] == "ClusterRole" && object["metadata"]["name"] == "system:node"
    };
    let roles = rbac(features);
    let rules = roles.iter().find(role).and_then(|role| role["rules"].as_array());
    rules.into_iter().flatten().map(Rule::of).collect()
}

fn rule(line: &str) -> Value {
    let list = |word: &str| -> Vec<String> {
        word.split(',').map(|w| if w == "core" { String::new() } else { w.to_owned() }).collect()
    };
    let words: Vec<&str> = line.split(' ').collect();
    match words[..] {
        [verbs, "URL", paths] => json!({"verbs": list(verbs), "nonResourceURLs": list(paths)}),
        [verbs, groups, resources] => {
            json!({"verbs": list(verbs), "apiGroups": list(groups), "resources": list(resources)})
        }
        [verbs, groups, resources, names] => json!({"verbs": list(verbs),
            "apiGroups": list(groups), "resources": list(resources), "resourceNames": list(names)}),
        _ => panic!("a rule of rbac.txt has three or four words: {line}"),
    }
}

fn object(line: &str) -> Value {
    let words: Vec<&str> = line.split(' ').collect();
    let (kind, namespace, words) = match words[..] {
        ["clusterrole", ref rest @ ..] => ("ClusterRole", None, rest),
        ["clusterrolebinding", ref rest @ ..] => ("ClusterRoleBinding", None, rest),
        ["role", namespace, ref rest @ ..] => ("Role", Some(namespace), rest),
        ["rolebinding", namespace, ref rest @ ..] => ("RoleBinding", Some(namespace), rest),
        _ => panic!("rbac.txt does not know {line}"),
    };
    let mut object = json!({
        "apiVersion": format!("{API}/v1"), "kind": kind,
        "metadata": {
            "name": words[0],
            "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
            "annotations": {AUTOUPDATE: "true"},
        },
    });
    if let Some(namespace) = namespace {
        object["metadata"]["namespace"] = namespace.into();
    }
    if kind.ends_with("Binding") {
        let (role_kind, role) = words[1].split_once('/').unwrap_or(("ClusterRole", words[1]));
        object["roleRef"] = json!({"apiGroup": API, "kind": role_kind, "name": role});
        object["subjects"] = words[2..].iter().map(|word| subject(word)).collect();
        return object;
    }
    object["rules"] = json!([]);
    for word in &words[1..] {
        match word.split_at(1) {
            ("+", label) => object["metadata"]["labels"][format!("{API}/{label}")] = "true".into(),
            (_, label) => {
                let selector = json!({"matchLabels": {format!("{API}/{label}"): "true"}});
                object["aggregationRule"] = json!({"clusterRoleSelectors": [selector]});
            }
        }
    }
    object
}

fn subject(word: &str) -> Value {
    let (kind, name) = word.split_once(':').expect("Kind:name");
    match (kind, name.split_once('/')) {
        ("ServiceAccount", Some((namespace, name))) => {
            json!({"kind": kind, "namespace": namespace, "name": name})
        }
        _ => json!({"apiGroup": API, "kind": kind, "name": name}),
    }
}

/// Fills the rules of aggregated roles from the roles they select, innermost first, so that they
/// work before the aggregation controller has looked at them.
fn fill_aggregated(objects: &mut [Value]) {
    let selected = |role: &Value| -> Option<String> {
        let labels = role.pointer("/aggregationRule/clusterRoleSelectors/0/matchLabels")?;
        labels.as_object()?.keys().next().cloned()
    };
    for name in ["view", "edit", "admin"] {
        let is =
            |object: &Value| object["kind"] == "ClusterRole" && object["metadata"]["name"] == name;
        let Some(at) = objects.iter().position(is) else { continue };
        let Some(label) = selected(&objects[at]) else { continue };
        let parts = objects.iter().filter(|o| o["metadata"]["labels"].get(&label).is_some());
        let rules = parts.flat_map(|o| o["rules"].as_array().cloned().unwrap_or_default());
        objects[at]["rules"] = rules.collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bootstrap_cluster_roles_include_aggregated_rules() {
        let objects = rbac(Features::default());
        let find = |name: &str| {
            objects.iter().find(|o| o["metadata"]["name"] == name).expect("in the table")
        };
        let count = |name: &str| find(name)["rules"].as_array().expect("rules").len();
        assert!(count("view") > 5);
        assert!(count("edit") > count("view"));
        assert!(count("admin") > count("edit"));
        assert_eq!(find("cluster-admin")["rules"][0]["verbs"], json!(["*"]));
        let binding = objects.iter().find(|o| o["kind"] == "RoleBinding").expect("in the table");
        assert_eq!(binding["roleRef"]["kind"], "Role");
        assert_eq!(binding["subjects"][0]["namespace"], "kube-system");
    }
}
