//! Quota usage of Services: count, node ports and load balancers.

use alloc::borrow::ToOwned;

use knarr_api_core::quantity::Quantity;
use knarr_api_core::resources::ResourceList;
use knarr_json_core::Value;

pub(crate) const NAMES: [&str; 3] = ["services", "services.nodeports", "services.loadbalancers"];

pub(crate) fn usage(service: &Value) -> ResourceList {
    let spec = &service["spec"];
    let ports = || spec["ports"].as_array().into_iter().flatten();
    let kind = spec["type"].as_str().unwrap_or_default();

    // Node ports that are not yet allocated count too.
    let node_ports = match kind {
        "LoadBalancer" if spec["allocateLoadBalancerNodePorts"] == false => {
            ports().filter(|port| port["nodePort"].as_i64().is_some_and(|port| port != 0)).count()
        }
        "NodePort" | "LoadBalancer" => ports().count(),
        _ => 0,
    };

    let balancers = i64::from(kind == "LoadBalancer");
    let node_ports = i64::try_from(node_ports).unwrap_or(i64::MAX);
    let amounts = NAMES.into_iter().zip([1, node_ports, balancers]);
    amounts.map(|(name, amount)| (name.to_owned(), Quantity::from_units(amount))).collect()
}
