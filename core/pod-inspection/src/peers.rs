//! Decides which addresses of dropped connections a Pod's namespace may see.

use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use core::net::IpAddr;

use knarr_json_core::Value;

use crate::{items, text};

/// The owners of addresses, as far as a node can see them.
#[derive(Debug, Default)]
pub struct Owners {
    own: BTreeSet<IpAddr>,
    foreign: BTreeSet<IpAddr>,
}

impl Owners {
    /// Adds the addresses of a Pod, an EndpointSlice or a Service, seen from `namespace`.
    pub fn add(&mut self, namespace: &str, object: &Value) {
        let is_local = object["metadata"]["namespace"] == namespace;
        let spec = &object["spec"];
        let status = &object["status"];

        let balancers = items(&status["loadBalancer"]["ingress"]).map(|it| &it["ip"]);
        // A tenant can claim any address this way, so a claim only hides it from others.
        let claimed = items(&spec["externalIPs"]).chain(balancers).filter(|_| !is_local);
        let service = items(&spec["clusterIPs"]).chain(claimed);

        let has_address = spec["hostNetwork"] != true
            && !matches!(text(&status["phase"]), "Succeeded" | "Failed");
        let pod = items(&status["podIPs"]).filter(|_| has_address).map(|it| &it["ip"]);

        let is_local_pod = |it: &&Value| is_local && it["targetRef"]["namespace"] == namespace;
        let endpoints = items(&object["endpoints"]).filter(is_local_pod);

        let addresses = service.chain(pod).chain(endpoints.flat_map(|it| items(&it["addresses"])));
        let set = if is_local { &mut self.own } else { &mut self.foreign };
        set.extend(addresses.filter_map(|address| text(address).parse::<IpAddr>().ok()));
    }

    /// A peer's address, or an empty string if it may be another namespace's. `is_external` says
    /// that it is known to lie outside the cluster's Pod and Service ranges.
    pub fn disclosed(&self, peer: IpAddr, is_external: bool) -> String {
        let is_visible = !self.foreign.contains(&peer) && (is_external || self.own.contains(&peer));
        if is_visible { peer.to_string() } else { String::new() }
    }
}
