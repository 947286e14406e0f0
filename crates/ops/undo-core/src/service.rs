//! Gives a recreated Service its former addresses, as far as they are free.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Status;
use knarr_api_core::json::{items, text};
use knarr_json_core::Value;

use crate::merge::unset;

pub(crate) const REQUESTED_ADDRESS: &str = "/spec/loadBalancerIP";
const INGRESS: &str = "/status/loadBalancer/ingress";

/// Removes the addresses and ports that a refusal names as taken. Returns whether there were any.
pub(crate) fn drop_taken(body: &mut Value, refusal: &Status) -> bool {
    if !refusal.message.contains("already allocated") {
        return false;
    }

    let before = body.clone();
    for cause in items(refusal.details.as_ref().unwrap_or_default(), "/causes") {
        let field = text(cause, "/field");
        if field.starts_with("spec.clusterIP") {
            unset(body, "/spec/clusterIP");
            unset(body, "/spec/clusterIPs");
        } else if field.ends_with(".nodePort") || field == "spec.healthCheckNodePort" {
            unset(body, &format!("/{}", field.replace(['.', '['], "/").replace(']', "")));
        }
    }
    *body != before
}

/// The load balancer address that a Service had without requesting it. The undo requests it until
/// it is assigned, after which the Service keeps it.
pub(crate) fn address_to_request(then: &Value) -> Option<&str> {
    let [only] = items(then, INGRESS).as_slice() else { return None };
    let address = only["ip"].as_str()?;

    let mut annotations = then["metadata"]["annotations"].as_object().into_iter().flatten();
    let is_requested = !text(then, REQUESTED_ADDRESS).is_empty()
        || annotations.any(|(_, value)| value.as_str() == Some(address));
    let is_built_in =
        then["spec"]["type"] == "LoadBalancer" && then["spec"]["loadBalancerClass"].is_null();
    (is_built_in && !is_requested).then_some(address)
}

pub(crate) fn has_balancer_address(service: &Value) -> bool {
    items(service, INGRESS).next().is_some()
}

/// The former addresses that a recreated Service lacks.
pub(crate) fn lost_addresses(then: &Value, live: &Value) -> Vec<String> {
    let mut lost = Vec::from_iter(allocations(then).difference(&allocations(live)).cloned());
    if let Some(address) = address_to_request(then)
        && !items(live, INGRESS).any(|ingress| ingress["ip"] == address)
    {
        lost.push(format!("load balancer address {address}"));
    }
    lost
}

fn allocations(service: &Value) -> BTreeSet<String> {
    let addresses = items(service, "/spec/clusterIPs").filter_map(Value::as_str);
    let addresses = addresses.map(|address| format!("cluster IP {address}"));

    let ports = items(service, "/spec/ports").map(|port| &port["nodePort"]);
    let ports = ports.chain([&service["spec"]["healthCheckNodePort"]]).filter_map(Value::as_u64);
    addresses.chain(ports.map(|port| format!("node port {port}"))).collect()
}
