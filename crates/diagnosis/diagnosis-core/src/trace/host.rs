//! Traces a connection that starts on the host: to the gateway, a node port, a load balancer or a
//! cluster IP.

use alloc::format;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::Cidr;
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::Key;
use knarr_kube_proxy_core::gateway_service::{NAME, NAMESPACE, Published};
use knarr_views_core::{ServiceExternalTrafficPolicy, ServicePort, ServiceType};

use super::gateway::Request;
use super::{Client, Step, TraceTarget, names};
use crate::finding::abbreviated_list;
use crate::snapshot::Unknown;
use crate::{
    Code, Finding, NODE_SUMMARIES, NODES, Object, SERVICES, announcers, node, pod, ports, traffic,
};

/// A node as a Pod in its own network, which is how the rest of a trace sees it.
pub(super) fn as_pod(node: &Object<'_>, namespace: &str) -> Value {
    let addresses = node::addresses(node).into_iter().map(|ip| json!({"ip": ip}));
    json!({"metadata": {"name": node.name(), "namespace": namespace},
        "spec": {"nodeName": node.name(), "hostNetwork": true, "containers": []},
        "status": {"podIPs": addresses.collect::<Vec<_>>()}})
}

impl Client<'_> {
    pub(super) fn by_host_name(
        &self,
        host: &str,
        wanted: &TraceTarget,
        steps: &mut Vec<Step>,
    ) -> Result<(), Unknown> {
        let Some(address) = self.resolve_on_host(host, steps)? else { return Ok(()) };

        let entry_node = self.node_with_address(address)?;
        let is_node = entry_node.is_some();

        for tree in self.cluster.try_list(SERVICES, "")? {
            let service = Object::of(SERVICES, tree);
            let Some(port) = self.exposed_port(&service, address, is_node, wanted.port) else {
                continue;
            };
            if let Some(finding) = announcers::of_address(&service, address, self.cluster) {
                // A node's own connections to the address need no announcement.
                steps.push(Step::passed("address", finding));
            }
            // The gateway's Service is traced below.
            if service.name() == "gateway" && !service.as_service().spec().selector().is_object() {
                continue;
            }

            if let Some(refusal) = self.refusal(&service, entry_node, address, wanted.port) {
                steps.push(Step::end("host", refusal));
                return Ok(());
            }

            let is_other_node = entry_node.is_some_and(|node| node != self.pod.name());
            self.is_forwarded.set(is_other_node || self.outsider.is_some());
            let message = format!("is exposed at port {} of {address}", wanted.port);
            steps.push(Step::passed("host", service.finding(Code::Passed, &message)));
            return self.to_service(&Key::new(service.namespace(), service.name()), port, steps);
        }

        let request = Request { host, port: wanted.port, path: &wanted.path };
        let is_gateway = self
            .cluster
            .find(SERVICES, "kube-system", "gateway")
            .is_some_and(|it| has_address(&it, address));
        if (is_node || is_gateway) && self.through_gateway(&request, "", steps)? {
            return Ok(());
        }
        if !is_node {
            return self.by_name(&format!("{address}"), wanted.port, steps);
        }

        steps.push(Step::end("host", port_not_exposed(address, wanted.port)));
        Ok(())
    }

    /// The name of the node that has an address. Loopback is the client's own node.
    pub(super) fn node_with_address(&self, address: IpAddr) -> Result<Option<&str>, Unknown> {
        let list = self.cluster.try_read(NODE_SUMMARIES)?;
        for tree in crate::items(list, "/items") {
            let node = Object::of(NODES, tree);
            if node::addresses(&node).contains(&address) {
                return Ok(Some(node.name()));
            }
        }
        Ok(address.is_loopback().then(|| self.pod.name()))
    }

    /// The reason that a Service drops the host's connections to an external address.
    fn refusal(
        &self,
        service: &Object<'_>,
        node: Option<&str>,
        to: IpAddr,
        port: u16,
    ) -> Option<Finding> {
        let is_node_port = service.as_service().spec().ports().any(|it| is_node_port(it, port));
        let ranges = service.as_service().spec().load_balancer_source_ranges();
        let ranges: Vec<Cidr> = ranges.filter_map(|it| it.trim().parse().ok()).collect();
        let sources =
            if self.outsider.is_some() { self.outsider.as_slice() } else { &self.addresses };
        let is_listed = sources.iter().any(|source| ranges.iter().any(|it| it.contains(*source)));
        // Node ports stay open to the cluster's own machines.
        let is_exempt = to.is_loopback() || (is_node_port && self.outsider.is_none());
        if !ranges.is_empty() && !is_exempt && !is_listed {
            let client = if self.outsider.is_some() { "client" } else { "host" };
            let message =
                format!("has loadBalancerSourceRanges, which lack the {client}'s address");
            return Some(service.finding(Code::InvalidExposure, &message));
        }

        // A node's own connections may use all endpoints.
        let node = node.filter(|node| *node != self.pod.name() || self.outsider.is_some())?;
        let pods = traffic::selected(service, self.cluster)?;
        let is_local =
            |it: &Object<'_>| pod::is_ready(it) && it.as_pod().spec().node_name() == node;
        if service.as_service().spec().external_traffic_policy()
            != ServiceExternalTrafficPolicy::Local
            || pods.iter().any(is_local)
        {
            return None;
        }

        let message = format!("has externalTrafficPolicy: Local, and no Ready Pod on node/{node}");
        Some(service.finding(Code::LocalTrafficPolicy, &message))
    }

    pub(super) fn resolve_on_host(
        &self,
        host: &str,
        steps: &mut Vec<Step>,
    ) -> Result<Option<IpAddr>, Unknown> {
        if let Ok(address) = host.parse() {
            return Ok(Some(address));
        }

        let resolved = match host == "localhost" || host.ends_with(".localhost") {
            true => [[127, 0, 0, 1].into()].into(),
            false => names::outside(host, self.cluster)?,
        };

        if resolved.is_empty() {
            let message =
                format!("{host} does not resolve on this machine, which does not use cluster DNS");
            let remedy = "add a DNS record, or trace from ingress/NAME or to service/NAME";
            steps.push(Step::end(
                "name",
                Finding::new(Code::NameNotResolved, message).remedy(remedy),
            ));
        } else {
            let message = format!("{host} resolves to {}", abbreviated_list(resolved.iter()));
            steps.push(Step::passed("name", Finding::new(Code::Passed, message)));
        }
        Ok(self.pair(&resolved).or(resolved.first().copied()))
    }

    /// The port of a Service that an address and port outside the cluster lead to.
    pub(super) fn exposed_port(
        &self,
        service: &Object<'_>,
        address: IpAddr,
        is_node: bool,
        port: u16,
    ) -> Option<u16> {
        let is_on_loopback = address.is_loopback()
            && service.as_service().spec().type_() == ServiceType::LoadBalancer;
        let is_load_balancer =
            has_address(service, address) || (is_on_loopback && !self.is_gateway_port(port));

        let fits = |spec: &ServicePort<'_>| {
            let has_protocol = ports::protocol(*spec).eq_ignore_ascii_case(self.protocol.name());
            let is_node_port = is_node && is_node_port(*spec, port);
            let is_balanced_port = is_load_balancer && spec.port() == Some(port.into());
            has_protocol && (is_node_port || is_balanced_port)
        };

        service.as_service().spec().ports().find(fits)?.port()?.try_into().ok()
    }

    /// Whether the gateway has bound a port, so that no Service has it on the loopback.
    fn is_gateway_port(&self, port: u16) -> bool {
        let service = self.cluster.find(SERVICES, NAMESPACE, NAME);
        service.and_then(|it| Published::of(it.tree)).is_some_and(|it| it.is_bound(port))
    }

    /// Follows a connection to a Service's cluster IP, without a lookup.
    pub(super) fn to_service(
        &self,
        key: &Key,
        port: u16,
        steps: &mut Vec<Step>,
    ) -> Result<(), Unknown> {
        let addresses = self.zone.services().get(key).and_then(|it| self.pair(&it.cluster_ips));
        let headless =
            || format!("service/{} has no cluster IP: trace to one of its Pods", key.name);
        self.by_name(&format!("{}", addresses.ok_or_else(headless)?), port, steps)
    }
}

fn port_not_exposed(address: IpAddr, port: u16) -> Finding {
    let message = format!(
        "no Service or gateway has port {port} of {address}; whether a hostPort or another \
         program does is unknown"
    );
    Finding::new(Code::NotListening, message)
        .remedy("use a NodePort or LoadBalancer Service, or an Ingress")
}

/// Whether a Service has an external or load balancer address.
pub(super) fn has_address(service: &Object<'_>, address: IpAddr) -> bool {
    let balanced = service.as_service().status().load_balancer().ingress().map(|it| it.ip());
    service.as_service().spec().external_ips().chain(balanced).any(|it| it.parse() == Ok(address))
}

/// An absent node port reads as 0.
fn is_node_port(spec: knarr_views_core::ServicePort<'_>, port: u16) -> bool {
    port != 0 && spec.node_port() == i64::from(port)
}
