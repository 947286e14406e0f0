//! The aggregation layer (kube-aggregator): group versions served by extension API servers.
//!
//! Requests are proxied with the caller's identity in headers, which the extension server trusts
//! because of the front-proxy certificate. The shell probes each server with [`discovery_check`]
//! and reports the result through [`availability`] and [`Views::discovered`]. A locally served
//! group version is never proxied, except `metrics.k8s.io`: an installed metrics server takes
//! precedence over [`crate::resource_metrics`].
//!
//! Invariant: redirects of an aggregated API server never reach the client, and only the API server
//! sets the identity headers.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use knarr_api_core::{GroupResource, ObjectKey, Status, encoded};
use knarr_schema_core::filter_paths;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::call::World;
use crate::meta::seconds;
use crate::object::text;
use crate::request::{Request, User};
use crate::resource_metrics;
use crate::response::{ProxyMode, ProxyTarget, Response, Transport};
use crate::streams::{proxied, service_host, slices_of};
use crate::views::Views;
use crate::webhook::ServiceReference;

pub(crate) const API_SERVICES: GroupResource<'_> =
    GroupResource { group: "apiregistration.k8s.io", resource: "apiservices" };

/// The APIServices that name a Service, and that of `metrics.k8s.io`, by name.
#[derive(Clone)]
pub(crate) struct ApiServices(BTreeMap<String, ApiService>);

/// The APIServiceSpec of a group version that is not in the catalog.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ApiService {
    pub(crate) group: String,
    pub(crate) version: String,
    /// `None` if it is served locally.
    service: Option<ServiceReference>,
    /// PEM in base64.
    #[serde(default)]
    ca_bundle: String,
    #[serde(default, rename = "insecureSkipTLSVerify")]
    insecure: bool,
    #[serde(default)]
    group_priority_minimum: i64,
    #[serde(default)]
    version_priority: i64,
    #[serde(skip)]
    is_available: bool,
    /// Its APIResources, as last fetched from its server.
    #[serde(skip)]
    pub(crate) resources: Vec<Value>,
    /// Its `/openapi/v2` document, as JSON.
    #[serde(skip)]
    openapi: Bytes,
}

impl Default for ApiServices {
    fn default() -> Self {
        let metrics = ApiService::metrics();
        Self([(metrics.name(), metrics)].into())
    }
}

impl ApiServices {
    /// Adds, replaces or removes (`None`) an APIService.
    pub(crate) fn put(&mut self, name: String, object: Option<Value>) {
        let service = object.as_ref().and_then(|tree| {
            let known = self.0.get(&name);
            tree["spec"]["service"].as_object()?;
            Some(ApiService {
                is_available: condition(tree).is_some_and(|is| is["status"] == "True"),
                resources: known.map(|known| known.resources.clone()).unwrap_or_default(),
                openapi: known.map(|known| known.openapi.clone()).unwrap_or_default(),
                ..ApiService::deserialize(&tree["spec"]).ok()?
            })
        });
        let metrics = Some(ApiService::metrics()).filter(|own| own.name() == name);
        match service.or(metrics) {
            Some(service) => drop(self.0.insert(name, service)),
            None => drop(self.0.remove(&name)),
        }
    }

    /// In discovery order, preferred first.
    pub(crate) fn by_priority(&self) -> Vec<&ApiService> {
        let mut all: Vec<&ApiService> = self.0.values().collect();
        all.sort_by_key(|one| (-one.group_priority_minimum, &one.group, -one.version_priority));
        all
    }

    pub(crate) fn get(&self, group: &str, version: &str) -> Option<&ApiService> {
        self.0.get(&format!("{version}.{group}"))
    }

    fn discovered(&mut self, name: &str, resources: Vec<Value>) {
        if let Some(service) = self.0.get_mut(name) {
            service.resources = resources;
        }
    }
}

impl ApiService {
    /// Whether the API server itself serves it.
    pub(crate) fn is_built_in(&self) -> bool {
        self.service.is_none()
    }

    fn metrics() -> Self {
        Self {
            group: resource_metrics::GROUP.to_owned(),
            version: "v1beta1".to_owned(),
            service: None,
            ca_bundle: String::new(),
            insecure: false,
            group_priority_minimum: 100,
            version_priority: 100,
            is_available: true,
            resources: resource_metrics::resources(),
            openapi: Bytes::new(),
        }
    }

    fn name(&self) -> String {
        format!("{}.{}", self.version, self.group)
    }

    /// Its resources as APIResourceDiscovery.
    pub(crate) fn discovered(&self) -> Vec<Value> {
        let kind = |resource: &Value| {
            let or = |field: &str, own: &String| match text(resource, field) {
                "" => own.clone(),
                other => other.to_owned(),
            };
            json!({"group": or("/group", &self.group), "version": or("/version", &self.version),
                "kind": resource["kind"]})
        };
        let mut found: Vec<Value> = Vec::new();
        for resource in &self.resources {
            let name = text(resource, "/name");
            let Some((of, subresource)) = name.split_once('/') else {
                let scope = if resource["namespaced"] == true { "Namespaced" } else { "Cluster" };
                let mut entry = json!({"resource": name, "responseKind": kind(resource),
                    "scope": scope, "singularResource": resource["singularName"],
                    "verbs": resource["verbs"]});
                for list in ["shortNames", "categories"] {
                    if let Some(words) = resource.get(list) {
                        entry[list] = words.clone();
                    }
                }
                found.push(entry);
                continue;
            };
            let entry = json!({"subresource": subresource, "responseKind": kind(resource),
                "verbs": resource["verbs"]});
            let of = found.iter_mut().find(|one| one["resource"] == *of);
            if let Some(subresources) = of.map(|one| &mut one["subresources"]) {
                match subresources {
                    Value::Array(list) => list.push(entry),
                    none => *none = json!([entry]),
                }
            }
        }
        found
    }

    fn target(
        &self,
        world: &World,
        target: String,
        identity: Vec<(String, String)>,
    ) -> Result<ProxyTarget, Status> {
        let service = self.service.as_ref().ok_or_else(Status::no_such_path)?;
        let ServiceReference { namespace, name, port, .. } = service;
        let key = ObjectKey::new(namespace, name);
        let services = GroupResource { group: "", resource: "services" };
        let missing = || Status::not_found(services, name);
        let kind = world.catalog().preferred(services).ok_or_else(missing)?;
        let service = world.snapshot.tree(kind, &key).ok_or_else(missing)?;
        let transport = Transport::Aggregated {
            name: format!("{name}.{namespace}.svc"),
            ca_bundle: STANDARD.decode(&self.ca_bundle).map(Bytes::from).unwrap_or_default(),
            insecure: self.insecure,
        };
        let host = service_host(world, &service, &key, &format!("{port}"))?;
        Ok(ProxyTarget { host, target, transport, mode: ProxyMode::Delegate(identity) })
    }
}

impl Views {
    /// The APIService that serves a path, if it is aggregated: `/apis/GROUP/VERSION/…` or
    /// `/openapi/v3/apis/GROUP/VERSION`.
    pub(crate) fn aggregated(&self, path: &str) -> Option<&ApiService> {
        let path = path.strip_prefix("/openapi/v3").unwrap_or(path);
        let mut parts = path.strip_prefix("/apis/")?.split('/');
        let (group, version) = (parts.next()?, parts.next()?);
        let service = self.api_services.get(group, version)?;
        service.service.as_ref()?;
        let mut ours = self.catalog.kinds();
        let is_ours = ours.any(|kind| kind.group == group && kind.version == version);
        (!is_ours).then_some(service)
    }

    /// Whether requests for this path are proxied with their body unread.
    pub fn passes_on(&self, path: &str) -> bool {
        crate::streams::is_proxy(path) || self.aggregated(path).is_some()
    }

    /// The names of the APIServices that are backed by other servers.
    pub fn aggregated_names(&self) -> Vec<String> {
        let all = self.api_services.0.iter().filter(|(_, service)| service.service.is_some());
        all.map(|(name, _)| name.clone()).collect()
    }

    /// Records an aggregated API server's APIResourceList.
    pub fn discovered(&mut self, name: &str, list: &Value) {
        let resources = list["resources"].as_array().cloned().unwrap_or_default();
        Arc::make_mut(&mut self.api_services).discovered(name, resources);
    }

    /// Records an aggregated API server's response to [`openapi_request`]. Only its own group
    /// version is used.
    pub fn described(&mut self, name: &str, mut document: Value) {
        let Some(known) = self.api_services.0.get(name) else { return };
        filter_paths(&mut document, &format!("/apis/{}/{}/", known.group, known.version));
        let text = serde_json::to_vec(&document).unwrap_or_default();
        if known.openapi != text
            && let Some(own) = Arc::make_mut(&mut self.api_services).0.get_mut(name)
        {
            own.openapi = text.into();
        }
    }

    /// The OpenAPI documents of aggregated API servers, in order of preference.
    pub fn openapi_elsewhere(&self) -> Vec<Bytes> {
        let all = self.api_services.by_priority().into_iter();
        let elsewhere = |own: &&ApiService| {
            let path = format!("/apis/{}/{}", own.group, own.version);
            !own.openapi.is_empty() && self.aggregated(&path).is_some()
        };
        all.filter(elsewhere).map(|own| own.openapi.clone()).collect()
    }
}

/// The request for an aggregated API server's OpenAPI document.
pub fn openapi_request(world: &World, name: &str) -> Option<ProxyTarget> {
    let own = world.views.api_services.0.get(name).filter(|own| own.is_available)?;
    let user = User { name: "system:aggregator".to_owned(), ..User::default() };
    own.target(world, "/openapi/v2".to_owned(), identity(&user)).ok()
}

/// Proxies a request, if its path is aggregated.
pub(crate) fn proxy(world: &World, request: &Request, user: &User) -> Option<Response> {
    let service = world.views.aggregated(&request.path)?;
    let query = if request.query.is_empty() { "" } else { "?" };
    let target = format!("{}{query}{}", request.path, request.query);
    let target =
        service.target(world, target, identity(user)).ok().filter(|_| service.is_available);
    Some(match target {
        Some(target) => proxied(target),
        None => Response::text(503, "service unavailable\n"),
    })
}

/// The front-proxy headers that identify the user.
fn identity(user: &User) -> Vec<(String, String)> {
    let header = |name: &str, value: &String| (name.to_owned(), value.clone());
    let uid = Some(&user.uid).filter(|uid| !uid.is_empty());
    let extras = user.extra.iter().flat_map(|(key, values)| {
        let name = format!("x-remote-extra-{}", encoded(key).to_lowercase());
        values.iter().map(move |value| (name.clone(), value.clone()))
    });
    [header("x-remote-user", &user.name)]
        .into_iter()
        .chain(uid.map(|uid| header("x-remote-uid", uid)))
        .chain(user.groups.iter().map(|group| header("x-remote-group", group)))
        .chain(extras)
        .collect()
}

/// Why an APIService is available, or is not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Availability {
    /// Whether requests are passed on.
    pub is_available: bool,
    /// The condition's reason.
    pub reason: &'static str,
    /// The condition's message.
    pub message: String,
}

impl Availability {
    fn missing(reason: &'static str, message: String) -> Self {
        Self { is_available: false, reason, message }
    }

    /// Interprets the result of a [`discovery_check`] request.
    pub fn of_answer(target: &ProxyTarget, answer: Result<u16, String>) -> Self {
        let url = format!("https://{}{}", target.host, target.target);
        let why = match answer {
            Ok(200..300) => {
                let message = "all checks passed".to_owned();
                return Self { is_available: true, reason: "Passed", message };
            }
            Ok(code) => format!("bad status from {url}: {code}"),
            Err(why) => why,
        };
        let message = format!("failing or missing response from {url}: {why}");
        Self::missing("FailedDiscoveryCheck", message)
    }
}

/// The availability probe for an aggregated API server: a request for its discovery document.
///
/// # Errors
/// If the server cannot be probed.
pub fn discovery_check(world: &World, name: &str) -> Result<ProxyTarget, Availability> {
    let gone = || Availability::missing("ServiceNotFound", String::new());
    let own = world.views.api_services.0.get(name).ok_or_else(gone)?;
    let ServiceReference { namespace, name, port, .. } = own.service.as_ref().ok_or_else(gone)?;
    let service = format!("service/{name} in {namespace:?}");
    let key = ObjectKey::new(namespace, name);
    let services = GroupResource { group: "", resource: "services" };
    let kind = world.catalog().preferred(services);
    let found = kind.and_then(|kind| world.snapshot.tree(kind, &key)).ok_or_else(|| {
        Availability::missing("ServiceNotFound", format!("{service} is not present"))
    })?;
    let mut ports = found["spec"]["ports"].as_array().into_iter().flatten();
    let service_port = ports.find(|one| one["port"] == *port);
    let has_endpoints = found["spec"]["type"] != "ExternalName";
    if has_endpoints && service_port.is_none() {
        let why = format!("{service} is not listening on port {port}");
        return Err(Availability::missing("ServicePortError", why));
    }
    if has_endpoints && slices_of(world, &key).is_empty() {
        let why = format!("cannot find endpointslices for {service}");
        return Err(Availability::missing("EndpointsNotFound", why));
    }
    let user = User { name: "system:kube-aggregator".to_owned(), ..User::default() };
    let user = User { groups: ["system:masters".to_owned()].into(), ..user };
    let path = format!("/apis/{}/{}", own.group, own.version);
    own.target(world, path, identity(&user)).map_err(|_| {
        let port = service_port.map_or("", |port| text(port, "/name"));
        let why = format!("endpointslices for {service} have no addresses with port name {port:?}");
        Availability::missing("MissingEndpoints", why)
    })
}

/// The strategic merge patch for an APIService's status; `None` if it is up to date.
pub fn availability(world: &World, name: &str, now: &Availability) -> Option<Value> {
    let kind = world.catalog().preferred(API_SERVICES)?;
    let object = world.snapshot.tree(kind, &ObjectKey::new("", name))?;
    let status = if now.is_available { "True" } else { "False" };
    let old = condition(&object).unwrap_or(&Value::Null);
    if old["status"] == status && old["reason"] == now.reason && old["message"] == *now.message {
        return None;
    }
    let mut new = json!({"type": "Available", "status": status, "reason": now.reason,
        "message": now.message});
    if old["status"] != status {
        new["lastTransitionTime"] = seconds(world.now).into();
    }
    Some(json!({"status": {"conditions": [new]}}))
}

fn condition(object: &Value) -> Option<&Value> {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.find(|condition| condition["type"] == "Available")
}
