//! Finds what the defaults of release 0.6.0 break in a cluster of an earlier release.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ip::Family;
use knarr_api_core::json::{items, text};
use knarr_api_core::quantity::Quantity;
use knarr_json_core::Value;
use knarr_network_api_core::load_balancer::{internal_annotation, is_of_another};

/// The first state format with these defaults.
pub const FORMAT: u32 = 6;
/// The excess that a kubelet overlooks, in bytes.
const SLACK: i64 = 1 << 20;

/// The warning about a bound PersistentVolume that holds `used` bytes, if its claim has asked for
/// less.
pub fn overgrown_claim(volume: &Value, used: u64) -> Option<String> {
    let capacity: Quantity = text(volume, "/spec/capacity/storage").parse().ok()?;
    let excess = i64::try_from(used).unwrap_or(i64::MAX).saturating_sub(capacity.value());
    let namespace = text(volume, "/spec/claimRef/namespace");
    let name = text(volume, "/spec/claimRef/name");

    (excess > SLACK && text(volume, "/status/phase") == "Bound").then(|| {
        format!(
            "claim {namespace}/{name}: it requests {capacity} and holds about {}Mi, so its Pods \
             will be stopped when the disk runs low; raise spec.resources.requests.storage",
            used >> 20
        )
    })
}

/// The warning about a Service that asks for an internal load balancer, and has the address of one
/// of the `nodes`.
pub fn internal_service(service: &Value, nodes: &[Value]) -> Option<String> {
    let annotation = internal_annotation(&service["metadata"]["annotations"])?;
    let is_of_node = |ingress: &Value| {
        let mut addresses = nodes.iter().flat_map(|node| items(node, "/status/addresses"));
        addresses.any(|it| it["address"] == ingress["ip"])
    };

    let is_affected =
        !is_of_another(service) && items(service, "/status/loadBalancer/ingress").any(is_of_node);
    is_affected.then(|| {
        format!(
            "it will lose the nodes' addresses and be pending, because of {annotation}: create an \
             IPPool that selects it, or remove the annotation"
        )
    })
}

/// The warning about a machine that has not been made a router for a family, but forwards it on
/// the `links` of that name.
///
/// A connection needs two forwarding links, one for each direction. Whether another machine sends
/// any through this one cannot be seen here.
pub fn transit(family: Family, links: &[String]) -> Option<String> {
    let is_foreign =
        |link: &&str| !link.starts_with("kn") && !["all", "default", "lo"].contains(link);
    let links = Vec::from_iter(links.iter().map(String::as_str).filter(is_foreign));
    let sysctl = match family {
        Family::V4 => "net.ipv4.ip_forward",
        Family::V6 => "net.ipv6.conf.all.forwarding",
    };

    (links.len() > 1).then(|| {
        format!(
            "this machine can route between the links {} although {sysctl} is 0, and will stop \
             doing so; if other machines use it as a router, set {sysctl}=1",
            links.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn only_a_bound_claim_beyond_its_request_is_named() {
        let warning = |phase: &str, mebibytes: u64| {
            let claim = json!({"namespace": "shop", "name": "data"});
            let spec = json!({"capacity": {"storage": "10Mi"}, "claimRef": claim});
            overgrown_claim(&json!({"spec": spec, "status": {"phase": phase}}), mebibytes << 20)
        };

        let expected = "claim shop/data: it requests 10Mi and holds about 12Mi";
        assert!(warning("Bound", 12).unwrap().starts_with(expected));
        assert_eq!([warning("Bound", 11), warning("Released", 12)], [None, None]);
    }

    #[test]
    fn internal_service_is_named_only_on_the_addresses_of_nodes() {
        let nodes = [json!({"status": {"addresses": [{"address": "192.0.2.1"}]}})];
        let is_named = |scheme: &str, ip: &str| {
            let annotations =
                json!({"service.beta.kubernetes.io/aws-load-balancer-scheme": scheme});
            let status = json!({"loadBalancer": {"ingress": [{"ip": ip}]}});
            let service = json!({"metadata": {"annotations": annotations}, "status": status});
            internal_service(&service, &nodes).is_some()
        };

        assert!(is_named("internal", "192.0.2.1"));
        assert!(!is_named("internal", "192.0.2.200"));
        assert!(!is_named("internet-facing", "192.0.2.1"));
    }

    #[test]
    fn transit_needs_two_links_that_knarr_has_not_made() {
        let warning = |links: [&str; 3]| transit(Family::V4, &links.map(String::from));

        assert!(warning(["eth0", "eth1", "kn1a2b"]).unwrap().contains("links eth0, eth1 although"));
        assert_eq!(warning(["eth0", "lo", "kn1a2b"]), None);
    }
}
