//! Traces an HTTP request through the gateway's own routing table.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::SocketAddr;

use knarr_api_core::Resource;
use knarr_api_core::ip::{Cidr, Family};
use knarr_gateway_core::{
    BOUND_PORTS, Config, Decision, Filters, Kind, Model, Place, Protocol, RequestHead, Router,
    Rule, WeightedBackend, normalised_path,
};
use knarr_ingress_annotations_core::{CLASS, INGRESSES, Review};
use knarr_json_core::Value;
use knarr_kube_proxy_core::gateway_service::Published;

use super::{Client, Step};
use crate::credentials::covers;
use crate::finding::abbreviated_list;
use crate::ingress_backends::{mismatches, routes};
use crate::object::{metadata, strings};
use crate::policies::put;
use crate::sleep::Sleeper;
use crate::snapshot::Unknown;
use crate::{
    Code, Finding, Object, Reference, SECRETS, SERVICES, gateway_api, gateway_service, ingress,
    items, references, responses, text,
};

/// The kinds that decide a request's route, and whether each is namespaced.
const KINDS: [(Kind, bool); 9] = [
    (Kind::Service, true),
    (Kind::EndpointSlice, true),
    (Kind::Namespace, false),
    (Kind::ReferenceGrant, true),
    (Kind::IngressClass, false),
    (Kind::GatewayClass, false),
    (Kind::Ingress, true),
    (Kind::Gateway, true),
    (Kind::HttpRoute, true),
];
/// The words of the annotations that affect the route. Checks of the client are not traced.
const ROUTING: [&str; 7] =
    ["regex", "rewrite", "redirect", "app-root", "canary", "server-alias", "from-to-www"];

pub(super) struct Request<'a> {
    pub(super) host: &'a str,
    /// The port on the host.
    pub(super) port: u16,
    /// The path and the query.
    pub(super) path: &'a str,
}

impl<'a> Request<'a> {
    /// A request for a path of an Ingress; its first path if `path` is empty.
    pub(super) fn of_ingress(ingress: &Object<'a>, path: &'a str) -> Self {
        let (host, first) = routes(ingress).next().unwrap_or_default();
        let first = first.path().split(['(', '*', '$']).next().unwrap_or_default();
        let port = if ingress.as_ingress().spec().tls().is_empty() { 80 } else { 443 };
        Self { host, port, path: if path.is_empty() { first } else { path } }
    }
}

impl Client<'_> {
    /// The gateway's routing table for a namespace, or for all.
    fn router(&self, namespace: &str) -> Result<Router<()>, Unknown> {
        // Every trace starts inside the cluster.
        let own = self.addresses.iter().filter_map(|it| Cidr::new(*it, Family::of(*it).bits()));
        let config = Config {
            internal_ranges: own.collect(),
            http_port: 80,
            https_port: 443,
            addresses: self.addresses.clone(),
            ..Config::default()
        };
        let mut model = Model::new(config, |_, _| Ok(()), |_| true);

        let lists = KINDS.map(|(kind, is_namespaced)| {
            (
                kind,
                self.cluster.try_list(kind.resource(), if is_namespaced { namespace } else { "" }),
            )
        });
        for (kind, list) in lists {
            for tree in list? {
                let mut tree = tree.clone();
                if kind == Kind::Ingress
                    && let Some(Value::Object(annotations)) =
                        tree.pointer_mut("/metadata/annotations")
                {
                    annotations
                        .retain(|key, _| key == CLASS || ROUTING.iter().any(|it| key.contains(it)));
                }

                // The gateway also skips the objects that it cannot decode.
                for secret in self.certificates(&tree) {
                    let _ = model.apply(Kind::Secret, &put(secret.tree));
                }
                let _ = model.apply(kind, &put(&tree));
            }
        }

        Ok(model.router())
    }

    /// The Secrets of a Gateway's listeners, which are not served without them.
    fn certificates(&self, gateway: &Value) -> Vec<Object<'_>> {
        let certificate_refs =
            items(gateway, "/spec/listeners").flat_map(|it| items(it, "/tls/certificateRefs"));
        let secrets = certificate_refs.filter_map(|it| {
            let namespace = references::field_or(it, "/namespace", metadata(gateway).namespace());
            self.cluster.find(SECRETS, namespace, text(it, "/name"))
        });
        secrets.collect()
    }

    /// The listener that the gateway has bound to a port of the host.
    fn listener(&self, port: u16) -> u16 {
        let service = self.cluster.find(SERVICES, "kube-system", "gateway");
        let bound = service.and_then(|it| it.metadata().annotation(BOUND_PORTS));
        let mut pairs = bound.unwrap_or_default().split(',').filter_map(|it| it.split_once('='));
        pairs
            .find(|(_, host)| host.parse() == Ok(port))
            .and_then(|it| it.0.parse().ok())
            .unwrap_or(port)
    }

    /// Why no gateway accepts connections for a listener, by the gateways' own Service.
    fn outage(&self, listener: u16) -> Option<Finding> {
        let service = self.cluster.find(SERVICES, "kube-system", "gateway")?;
        let mut outages = gateway_service::outages(self.cluster).into_iter();
        if let Some(finding) = outages.find(|it| it.code == Code::GatewayUnavailable) {
            return Some(finding);
        }

        // The Service has a port for each listener that a gateway needs, bound or not.
        let published = Published::of(service.tree)?;
        let mut ports = service.as_service().spec().ports();
        let is_needed =
            ports.any(|it| it.protocol() != Some("UDP") && it.port() == Some(listener.into()));
        let is_bound =
            published.bound_ports.contains_key(&listener) || published.is_bound(listener);

        (is_needed && !is_bound).then(|| {
            let message = format!("no gateway has bound the host port for {listener}");
            Finding::new(Code::GatewayUnavailable, message).remedy(
                "stop the program that uses it, which `knarr check host` names on a server, or \
                 give the gateway another port",
            )
        })
    }

    /// Follows a request through the gateway. Returns whether it listens on the request's port.
    pub(super) fn through_gateway(
        &self,
        request: &Request<'_>,
        namespace: &str,
        steps: &mut Vec<Step>,
    ) -> Result<bool, Unknown> {
        let router = self.router(namespace)?;
        let number = self.listener(request.port);
        let Some(port) = router.ports().into_iter().find(|(_, (listening, protocol))| {
            *listening == number && matches!(protocol, Protocol::Http | Protocol::Tls)
        }) else {
            return Ok(false);
        };
        if let Some(outage) = self.outage(number) {
            steps.push(Step::end("gateway", outage));
            return Ok(true);
        }

        let (path, query) = request.path.split_once('?').unwrap_or((request.path, ""));
        let path = normalised_path(if path.is_empty() { "/" } else { path })
            .ok_or(String::from("invalid path"))?;
        let host = request.host.replace('*', "any");
        let (_, (_, protocol)) = port;
        let is_https = protocol == Protocol::Tls;
        let head = RequestHead {
            client: self.addresses[0],
            is_https,
            host: &host,
            path: &path,
            query,
            method: "GET",
            header: &|_| None,
        };

        let mut ingresses = self.cluster.objects(INGRESSES, namespace);
        let has_host = |it: &Object<'_>| routes(it).any(|(rule_host, _)| rule_host == request.host);
        let Ok(decision) = router.route(port, &head) else {
            // Another controller may serve the host.
            if let Some(ingress) =
                ingresses.find(|it| has_host(it) && ingress::is_foreign(it, self.cluster))
            {
                return Err(foreign(&ingress));
            }
            steps.push(Step::end("gateway", self.no_rule(&head, namespace)));
            return Ok(true);
        };

        let (step, endpoints) = self.forward(&router, &decision, &head);
        steps.push(step);
        self.is_gateway.set(true);

        let endpoints: Vec<_> = endpoints.iter().map(|it| (it.ip(), it.port())).collect();
        self.trace_endpoints(&endpoints, None, steps)?;

        if !steps.iter().any(|step| step.ends) {
            for finding in self.responses(&decision.rule, &head) {
                steps.push(Step { layer: "response", ends: !finding.is_suspicion, finding });
            }
        }
        Ok(true)
    }

    fn no_rule(&self, head: &RequestHead<'_>, namespace: &str) -> Finding {
        let message = format!(
            "no Ingress or route matches {}{}, so the gateway answers 404",
            head.host, head.path
        );

        let ingresses: Vec<Object<'_>> = self.cluster.objects(INGRESSES, namespace).collect();
        let with_host = ingresses.iter().filter(|it| routes(it).any(|(host, _)| host == head.host));
        let hints = with_host.map(|ingress| {
            if !ingress::has_address(ingress) {
                return ingress::explain(ingress, self.cluster).unwrap_or_default();
            }
            let paths = routes(ingress).filter(|(host, _)| *host == head.host);
            let paths = paths
                .map(|(_, it)| format!("{} ({})", it.path(), it.path_type().unwrap_or_default()));
            ingress.finding(
                Code::Hint,
                &format!("has that host with the paths {}", abbreviated_list(paths)),
            )
        });

        let http_routes = self.routes_with_host(head.host, namespace);
        let hosts: Vec<&str> = ingresses.iter().flat_map(routes).map(|(host, _)| host).collect();
        let similar_hosts = if hosts.contains(&head.host) || !http_routes.is_empty() {
            None
        } else {
            references::alternatives(head.host, &hosts, "Ingresses have the hosts")
        };
        Finding::new(Code::NoRoute, message)
            .because(hints.take(3))
            .because(http_routes)
            .because(similar_hosts)
    }

    /// The HTTPRoutes that name a host, with the problem of those that are not accepted.
    fn routes_with_host(&self, host: &str, namespace: &str) -> Vec<Finding> {
        let candidates = self.cluster.objects(Kind::HttpRoute.resource(), namespace);
        let with_host = candidates
            .filter(|it| strings(it.tree, "/spec/hostnames").any(|name| covers(name, host)));

        let findings = with_host.take(3).map(|route| {
            let mut conditions =
                route.list("/status/parents").flat_map(|it| items(it, "/conditions"));
            let is_accepted =
                conditions.any(|it| it["type"] == "Accepted" && it["status"] == "True");
            let problem = if is_accepted { None } else { gateway_api::route(&route, self.cluster) };
            problem.unwrap_or_else(|| route.finding(Code::Hint, "has that host"))
        });
        findings.collect()
    }

    /// The failed responses that the gateway has recently seen for a rule's route.
    fn responses(&self, rule: &Rule, head: &RequestHead<'_>) -> Vec<Finding> {
        let Some((_, route)) = self.object_of(rule) else { return Vec::new() };

        // An Event names no host or scheme, and no path but the root.
        let mut hosts =
            routes(&route).map(|(host, _)| host).chain(strings(route.tree, "/spec/hostnames"));
        let is_same_url =
            head.path == "/" && head.query.is_empty() && hosts.all(|it| it == head.host);
        let faults = responses::faults(&route, self.cluster).into_iter();
        faults.map(|it| it.suspicion_if(!is_same_url)).chain(self.canary_responses(rule)).collect()
    }

    /// The failed responses of a rule's canary, which gets only some of the requests.
    fn canary_responses(&self, rule: &Rule) -> Vec<Finding> {
        let canary = rule.canary_route().and_then(|name| {
            self.cluster.objects(INGRESSES, &name.namespace).find(|it| it.name() == &*name.name)
        });
        let Some(canary) = canary else { return Vec::new() };

        let findings = responses::faults(&canary, self.cluster).into_iter().map(|fault| {
            let text = format!("for the canary {}, {}", canary.id(), fault.text);
            Finding { text, ..fault }.suspicion()
        });
        findings.collect()
    }

    /// The Ingress or HTTPRoute of a rule.
    fn object_of(&self, rule: &Rule) -> Option<(Resource, Object<'_>)> {
        let name = rule.route.as_ref()?;
        let resource = if name.kind == "Ingress" { INGRESSES } else { Kind::HttpRoute.resource() };
        let mut objects = self.cluster.objects(resource, &name.namespace);
        Some((resource, objects.find(|it| it.name() == &*name.name)?))
    }

    /// The sleeping workload that a request for a backend wakes.
    fn sleeper(&self, backend: &WeightedBackend) -> Option<Sleeper<'_>> {
        let Reference { namespace, name, .. } = service_of(backend)?;
        let service = self.cluster.objects(SERVICES, &namespace).find(|it| it.name() == name)?;
        Sleeper::behind(&service, self.cluster).filter(|sleeper| sleeper.is_woken_by(&service))
    }

    /// The gateway's step for a request that matches a rule, and the endpoints that get it.
    fn forward(
        &self,
        router: &Router<()>,
        decision: &Decision,
        head: &RequestHead<'_>,
    ) -> (Step, Vec<SocketAddr>) {
        let rule = &decision.rule;
        let request = format!("{}{}", head.host, head.path);
        let route = self.object_of(rule);
        let route_finding = |code, text: String| match &route {
            Some((_, object)) => object.finding(code, &text),
            None => Finding::new(code, format!("the gateway {text}")),
        };

        let ingress = route.filter(|(resource, _)| *resource == INGRESSES);
        if let Some(reason) = ingress.and_then(|(_, it)| Review::of(it.tree).refusal()) {
            let finding =
                route_finding(Code::InvalidAnnotation, format!("is not served: {reason}"));
            return (Step::end("gateway", finding), Vec::new());
        }

        let Some(backend) = backend_to_trace(router, decision) else {
            let text = format!(
                "redirects {request} or sends it out of the cluster; the rest is not traced"
            );
            return (Step::passed("gateway", route_finding(Code::Passed, text)), Vec::new());
        };

        let backend_finding = |code, text| {
            let mut finding = route_finding(code, text);
            finding.objects.extend(service_of(backend));
            finding
        };

        if let Some(sleeper) = router.backend(&backend.name).and_then(|_| self.sleeper(backend)) {
            let text = format!("holds {request} until service/{} has a Pod", backend.name);
            let finding = backend_finding(Code::Passed, text).because([sleeper.note()]);
            return (Step::passed("gateway", finding), Vec::new());
        }

        let Some(resolved) = router.backend(&backend.name).filter(|it| !it.endpoints.is_empty())
        else {
            let problem = route.and_then(|(resource, it)| {
                crate::explain(&resource.to_string(), &it, self.cluster)
            });
            let text = format!("matches {request}, but a backend is missing or not ready");
            let finding = backend_finding(Code::NoEndpoints, text)
                .because(problem.unwrap_or_default().causes);
            return (Step::end("gateway", finding), Vec::new());
        };

        let filters = backend.filters.as_ref().or(rule.filters.as_ref());
        let rewrite_note = match rewritten(filters, decision.prefix, head) {
            Some(path) if path != head.path => format!(", as {path}"),
            _ => Default::default(),
        };

        let text = format!("forwards {request} to service/{}{rewrite_note}", backend.name);
        let suspicions = ingress.into_iter().flat_map(|(_, it)| mismatches(&it, self.cluster));
        let finding = backend_finding(Code::Passed, text).because(suspicions);
        (Step::passed("gateway", finding), resolved.endpoints.clone())
    }
}

/// The Service of a backend, whose name is `NAMESPACE/NAME:PORT`.
fn service_of(backend: &WeightedBackend) -> Option<Reference> {
    let (namespace, rest) = backend.name.split_once('/')?;
    let (name, _) = rest.split_once(':')?;
    Some(Reference::new("service", namespace, name))
}

/// The backend to follow; `None` if the request is redirected or has none in the cluster.
fn backend_to_trace<'a>(
    router: &Router<()>,
    decision: &'a Decision,
) -> Option<&'a WeightedBackend> {
    let rule = &decision.rule;
    if rule.filters.as_ref().is_some_and(|it| it.redirect.is_some()) {
        return None;
    }

    // A share of the requests fails if any backend with a weight has no endpoints.
    let lacks_endpoints =
        |name: &str| router.backend(name).is_none_or(|it| it.endpoints.is_empty());
    let mut weighted = rule.backends.iter().filter(|it| it.weight > 0 && it.external.is_none());
    if let Some(failing) = weighted.find(|it| lacks_endpoints(&it.name)) {
        return Some(failing);
    }

    let chosen_index = decision.backend.or(rule.backend(0)).unwrap_or_default();
    rule.backends.get(chosen_index).filter(|backend| backend.external.is_none())
}

/// The error for an Ingress that knarr's gateway does not serve.
pub(super) fn foreign(ingress: &Object<'_>) -> Unknown {
    let id = ingress.id();
    format!("{id} is served by another controller: trace from one of that controller's Pods").into()
}

/// The path that the backend gets, if a filter changes it.
fn rewritten(
    filters: Option<&Arc<Filters>>,
    prefix: usize,
    head: &RequestHead<'_>,
) -> Option<String> {
    let filters = filters?;
    let RequestHead { host, path, query, method, .. } = *head;
    let (scheme, port) = if head.is_https { ("https", 443) } else { ("http", 80) };
    let place = Place { method, scheme, host, authority: host, port, path, prefix, query };
    let edited = || filters.path.as_ref().map(|edit| edit.apply(path, prefix));
    filters.rewrite.as_ref().and_then(|rewrite| rewrite.apply(&place)).or_else(edited)
}
