//! Which load balancer a Service is meant for.

use knarr_api_core::json::{items, text};
use knarr_json_core::Value;

/// The field managers of knarr's controller, and of its predecessor in an imported cluster.
const OWN_MANAGERS: [&str; 2] = ["kube-controller-manager", "k3s"];

/// The annotations, with their values, that ask a cloud for a load balancer without a public
/// address.
const INTERNAL: [(&str, &str); 13] = [
    ("cloud.google.com/load-balancer-type", "internal"),
    ("load-balancer.hetzner.cloud/disable-public-network", "true"),
    ("networking.gke.io/load-balancer-type", "internal"),
    ("oci-network-load-balancer.oraclecloud.com/internal", "true"),
    ("service.beta.kubernetes.io/alibaba-cloud-loadbalancer-address-type", "intranet"),
    ("service.beta.kubernetes.io/aws-load-balancer-internal", "0.0.0.0/0"),
    ("service.beta.kubernetes.io/aws-load-balancer-internal", "true"),
    ("service.beta.kubernetes.io/aws-load-balancer-scheme", "internal"),
    ("service.beta.kubernetes.io/azure-load-balancer-internal", "true"),
    ("service.beta.kubernetes.io/do-loadbalancer-network", "internal"),
    ("service.beta.kubernetes.io/oci-load-balancer-internal", "true"),
    ("service.beta.kubernetes.io/openstack-internal-load-balancer", "true"),
    ("service.kubernetes.io/ibm-load-balancer-cloud-provider-ip-type", "private"),
];

/// The annotation by which a Service asks for an internal load balancer, if it has one.
pub fn internal_annotation(annotations: &Value) -> Option<&'static str> {
    let is_set = |(name, value): &(&str, &str)| {
        annotations[*name].as_str().is_some_and(|set| set.eq_ignore_ascii_case(value))
    };
    INTERNAL.into_iter().find(is_set).map(|(name, _)| name)
}

/// The field manager of a Service's addresses, if it is another controller, such as MetalLB.
pub fn foreign_manager(managed_fields: &Value) -> Option<&str> {
    let owners = items(managed_fields, "")
        .filter(|entry| entry["fieldsV1"]["f:status"]["f:loadBalancer"]["f:ingress"].is_object());
    owners.map(|entry| text(entry, "/manager")).find(|manager| !OWN_MANAGERS.contains(manager))
}

/// Whether another load balancer than knarr's serves a Service.
pub fn is_of_another(service: &Value) -> bool {
    let is_proxy = |ingress: &Value| ingress["ip"].is_null() || ingress["ipMode"] == "Proxy";
    service["spec"]["loadBalancerClass"].is_string()
        || items(service, "/status/loadBalancer/ingress").any(is_proxy)
        || foreign_manager(&service["metadata"]["managedFields"]).is_some()
}
