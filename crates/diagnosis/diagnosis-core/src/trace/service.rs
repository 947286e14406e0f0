//! Traces a Service address through kube-proxy's rules.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::Family;
use knarr_kube_proxy_core::{Key, Policy, Service, ServicePort, Services};

use super::{Client, Step, names};
use crate::finding::abbreviated_list;
use crate::snapshot::Unknown;
use crate::{Code, Finding, Object, gateway_service, traffic};

const GATEWAY_HINT: &str =
    "the gateway routes by the request's host: `knarr trace ingress/NAME` continues from there";

impl Client<'_> {
    /// The endpoints to which the node sends a connection to a Service address. Empty if the
    /// connection ends there; `None` if no Service has the address.
    pub(super) fn translate(
        &self,
        to: IpAddr,
        port: u16,
        steps: &mut Vec<Step>,
    ) -> Result<Option<Vec<(IpAddr, u16)>>, Unknown> {
        let services = self.zone.services();
        let has_address = |list: &[IpAddr]| list.contains(&to);
        let is_external = |it: &Service| {
            (has_address(&it.external_ips) || has_address(&it.ingress_ips))
                && it.ports.iter().any(|declared| declared.port == port)
        };
        if let Some((key, _)) = services.iter().find(|(_, service)| is_external(service)) {
            let Key { namespace, name } = key;
            let message = format!(
                "{to} is an external address of service/{name}: from a Pod, trace \
                 service/{namespace}/{name}:{port}"
            );
            return Err(message.into());
        }

        let owner = services.iter().find(|(_, service)| has_address(&service.cluster_ips));
        let Some((key, service)) = owner else { return Ok(None) };
        // The built-in DNS listens on its cluster IP, so that is not translated.
        if names::servers(&self.zone).contains(&to) {
            return Ok(None);
        }

        let gateway = self.gateway_object(key)?;
        if !service.is_proxied() && gateway.is_some() {
            steps.push(Step::end("service", self.no_endpoints(key, service)?));
            return Ok(Some(Vec::new()));
        }
        if !service.is_proxied() {
            return Err(format!("service/{} is handled by another service proxy", key.name).into());
        }

        let fits = |it: &&ServicePort| it.port == port && it.protocol == self.protocol;
        let Some(service_port) = service.ports.iter().find(fits) else {
            steps.push(Step::end("service", self.no_port(key, service, port)));
            return Ok(Some(Vec::new()));
        };

        let node = self.pod.text("/spec/nodeName");
        let topology = self.nodes([node])?.seen_from(node).topology;
        let chosen = services.chosen(key, service_port, Family::of(to), &topology);
        let others = unused_endpoints(services, key, service_port, Family::of(to), &chosen);
        if chosen.is_empty() {
            steps.push(Step::end("service", self.no_endpoints(key, service)?.because(others)));
        } else {
            let endpoints = abbreviated_list(chosen.iter().map(|(ip, port)| endpoint(*ip, *port)));
            let text = format!("port {port} of service/{} forwards to {endpoints}", key.name);
            let hint = gateway.map(|_| Finding::detail(GATEWAY_HINT));
            let finding = Finding::new(Code::Passed, text).because(others).because(hint);
            steps.push(Step::passed("service", finding));
        }
        Ok(Some(chosen))
    }

    fn no_port(&self, key: &Key, service: &Service, port: u16) -> Finding {
        let protocol = |it: &ServicePort| it.protocol.name().to_uppercase();
        let ports = service.ports.iter().map(|it| format!("{} {}", protocol(it), it.port));
        let name = &key.name;
        let wanted = self.protocol.name().to_uppercase();
        let ports = ports.collect::<Vec<_>>().join(", ");

        Finding::new(
            Code::ServicePortNotFound,
            format!("service/{name} has no {wanted} port {port}; its ports are {ports}"),
        )
    }

    /// Why a Service has no ready endpoints.
    fn no_endpoints(&self, key: &Key, service: &Service) -> Result<Finding, Unknown> {
        let object = self.service_object(key)?;
        let cause = object.as_ref().and_then(|object| match gateway_service::is_gateway(object) {
            true => gateway_service::explain(object, self.cluster),
            false => traffic::no_endpoints(object, self.cluster),
        });
        if let Some(cause) = cause {
            return Ok(cause);
        }

        let problem = match (service.selects, service.internal_policy) {
            (_, Policy::Local) => {
                "has no ready endpoints on the Pod's node, and internalTrafficPolicy: Local"
            }
            (false, _) => "has no selector, and no EndpointSlice lists ready endpoints for it",
            (true, _) => "has no ready endpoints in its EndpointSlices",
        };
        Ok(Finding::new(Code::NoEndpoints, format!("service/{} {problem}", key.name)))
    }

    /// The Service, if it is the gateway's.
    fn gateway_object(&self, key: &Key) -> Result<Option<Object<'_>>, Unknown> {
        if key.name != knarr_kube_proxy_core::gateway_service::NAME {
            return Ok(None);
        }
        Ok(self.service_object(key)?.filter(gateway_service::is_gateway))
    }

    fn service_object(&self, key: &Key) -> Result<Option<Object<'_>>, Unknown> {
        let services = self.cluster.try_list(Services::SERVICES, &key.namespace)?;
        let mut services = services.into_iter().map(|tree| Object::new("service", tree));
        Ok(services.find(|it| it.name() == key.name))
    }
}

/// Findings for the endpoints of a port that kube-proxy does not select, with the reason.
fn unused_endpoints(
    services: &Services,
    key: &Key,
    port: &ServicePort,
    family: Family,
    chosen: &[(IpAddr, u16)],
) -> Vec<Finding> {
    let endpoints = services.endpoints(key, (&port.name, port.protocol), family);
    let mut unready = Vec::new();
    let mut unused = Vec::new();
    for (&(ip, port), backend) in &endpoints {
        if chosen.contains(&(ip, port)) {
            continue;
        }
        let name = match &backend.target {
            Some(target) => format!("{}/{}", target.kind.to_lowercase(), target.name),
            None => endpoint(ip, port),
        };
        if backend.ready {
            unused.push(name);
        } else {
            unready.push(name);
        }
    }

    let mut findings = Vec::new();
    for (reason, names) in [("not ready", unready), ("ready, but not used from this node", unused)]
    {
        if !names.is_empty() {
            findings.push(Finding::detail(format!(
                "{reason}: {}",
                abbreviated_list(names.into_iter())
            )));
        }
    }
    findings
}

pub(super) fn endpoint(address: IpAddr, port: u16) -> String {
    core::net::SocketAddr::new(address, port).to_string()
}
