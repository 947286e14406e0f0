//! Finds Pods to which a CNI provider has given an address outside the cluster's Pod CIDR.

use alloc::format;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ObjectKey;
use knarr_api_core::ip::{Cidr, Family};

use crate::{Answer, CONFIG_MAPS, Code, Finding, Object, Snapshot};

/// kube-proxy takes such a Pod for an outside client, and masquerades its connections to Services.
pub(crate) fn of_pod(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let addresses = pod.as_pod().status().pod_ips().filter_map(|it| it.ip().parse().ok());
    let addresses: Vec<IpAddr> = addresses.collect();
    if addresses.is_empty() || pod.as_pod().spec().host_network() {
        return None;
    }

    // A user who may not read the settings still gets the rest of the answer.
    let path = CONFIG_MAPS.object_path(&ObjectKey::new("kube-system", "knarr-node-config"), "");
    let Answer::Found(settings) = cluster.peek(&path)? else { return None };
    let words = |key: &str| settings["data"][key].as_str().unwrap_or_default().split(',');
    if words("disabled").any(|add_on| add_on == "kube-proxy") {
        return None;
    }

    let mut ranges = words("clusterCIDRs").filter_map(|word| word.parse::<Cidr>().ok());
    let range = ranges.find(|range| {
        addresses.iter().any(|ip| Family::of(*ip) == range.family() && !range.contains(*ip))
    })?;
    let message = format!(
        "its address is outside the cluster's Pod CIDR {range}, so its connections to Services \
         arrive from its node's address, which defeats network policies by source"
    );
    let remedy = format!("set the CNI provider's address range to {range}, and recreate the Pods");
    Some(Finding::new(Code::OutsidePodCidr, message).remedy(remedy))
}
