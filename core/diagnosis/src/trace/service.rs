//! Traces a Service address through kube-proxy's rules.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::Family;
use knarr_kube_proxy_core::{Endpoint, Key, Policy, Service, ServicePort, Services};

use super::{Client, Step, names};
use crate::finding::some;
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
        let has = |list: &[IpAddr]| list.contains(&to);
        let outer = |it: &Service| {
            (has(&it.external_ips) || has(&it.ingress_ips))
                && it.ports.iter().any(|own| own.port == port)
        };
        if let Some((key, _)) = services.iter().find(|(_, service)| outer(service)) {
            let Key { namespace, name } = key;
            let why = format!(
                "{to} is an external address of service/{name}: from a Pod, trace \
                 service/{namespace}/{name}:{port}"
            );
            return Err(why.into());
        }
        let mut all = services.iter().filter(|(_, service)| has(&service.cluster_ips));
        let Some((key, service)) = all.next().filter(|_| !names::servers(&self.zone).contains(&to))
        else {
            return Ok(None);
        };

        let gateway = self.gateway_object(key)?;
        if !service.is_proxied() && gateway.is_some() {
            steps.push(Step::end("service", self.no_endpoints(key, service)?));
            return Ok(Some(Vec::new()));
        }
        if !service.is_proxied() {
            return Err(format!("service/{} is handled by another service proxy", key.name).into());
        }
        let fits = |it: &&ServicePort| it.port == port && it.protocol == self.protocol;
        let Some(found) = service.ports.iter().find(fits) else {
            steps.push(Step::end("service", self.no_port(key, service, port)));
            return Ok(Some(Vec::new()));
        };
        let node = self.pod.text("/spec/nodeName");
        let place = self.nodes([node])?.seen_from(node).place;
        let chosen = services.chosen(key, found, Family::of(to), &place);
        let others = others(services, key, found, Family::of(to), &chosen);
        steps.push(match chosen.is_empty() {
            true => Step::end("service", self.no_endpoints(key, service)?.because(others)),
            false => {
                let all = chosen.iter().map(|(ip, port)| endpoint(*ip, *port));
                let text = format!("port {port} of service/{} forwards to {}", key.name, some(all));
                let hint = gateway.map(|_| Finding::detail(GATEWAY_HINT));
                Step::passed(
                    "service",
                    Finding::new(Code::Passed, text).because(others).because(hint),
                )
            }
        });
        Ok(Some(chosen))
    }

    fn no_port(&self, key: &Key, service: &Service, port: u16) -> Finding {
        let protocol = |it: &ServicePort| it.protocol.name().to_uppercase();
        let all = service.ports.iter().map(|it| format!("{} {}", protocol(it), it.port));
        let name = &key.name;
        let wanted = self.protocol.name().to_uppercase();
        let all = all.collect::<Vec<_>>().join(", ");
        Finding::new(
            Code::ServicePortNotFound,
            format!("service/{name} has no {wanted} port {port}; its ports are {all}"),
        )
    }

    /// Why a Service has no ready endpoints.
    fn no_endpoints(&self, key: &Key, service: &Service) -> Result<Finding, Unknown> {
        let object = self.service_object(key)?;
        let why = object.as_ref().and_then(|object| match gateway_service::is_gateway(object) {
            true => gateway_service::explain(object, self.cluster),
            false => traffic::no_endpoints(object, self.cluster),
        });
        Ok(why.unwrap_or_else(|| {
            let why = match (service.selects, service.internal_policy) {
                (_, Policy::Local) => {
                    "has no ready endpoints on the Pod's node, and internalTrafficPolicy: Local"
                }
                (false, _) => "has no selector, and no EndpointSlice lists ready endpoints for it",
                (true, _) => "has no ready endpoints in its EndpointSlices",
            };
            Finding::new(Code::NoEndpoints, format!("service/{} {why}", key.name))
        }))
    }

    /// The Service, if it is the gateway's.
    fn gateway_object(&self, key: &Key) -> Result<Option<Object<'_>>, Unknown> {
        if key.name != knarr_kube_proxy_core::gateway_service::NAME {
            return Ok(None);
        }
        Ok(self.service_object(key)?.filter(gateway_service::is_gateway))
    }

    fn service_object(&self, key: &Key) -> Result<Option<Object<'_>>, Unknown> {
        let all = self.cluster.all(Services::SERVICES, &key.namespace)?;
        let mut all = all.into_iter().map(|tree| Object::new("service", tree));
        Ok(all.find(|it| it.name() == key.name))
    }
}

/// Findings for the endpoints of a port that kube-proxy does not select, with the reason.
fn others(
    services: &Services,
    key: &Key,
    port: &ServicePort,
    family: Family,
    chosen: &[(IpAddr, u16)],
) -> Vec<Finding> {
    let all = services.endpoints(key, (&port.name, port.protocol), family);
    let name = |((ip, port), it): (&(IpAddr, u16), &&Endpoint)| match &it.target {
        Some(target) => format!("{}/{}", target.kind.to_lowercase(), target.name),
        None => endpoint(*ip, *port),
    };
    let of = |ready: bool, why: &str| {
        let rest = all.iter().filter(|(at, it)| !chosen.contains(at) && it.ready == ready);
        let names: Vec<String> = rest.map(name).collect();
        (!names.is_empty()).then(|| Finding::detail(format!("{why}: {}", some(names.into_iter()))))
    };
    let unready = of(false, "not ready");
    unready.into_iter().chain(of(true, "ready, but not used from this node")).collect()
}

pub(super) fn endpoint(address: IpAddr, port: u16) -> String {
    core::net::SocketAddr::new(address, port).to_string()
}
