//! Targets of proxied requests, and the choice of an endpoint of a Service.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_api_core::ip::Class;
use knarr_api_core::{GroupResource, ObjectKey, Reason, Status};
use knarr_json_core::Value;

use crate::context::Context;
use crate::object::text;

/// A request that the shell proxies, for example to a node or a Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyTarget {
    /// The destination, `host:port`.
    pub host: String,
    /// Path and query there.
    pub target: String,
    /// The protocol and TLS settings.
    pub transport: Transport,
    /// Which parts of the request are proxied.
    pub mode: ProxyMode,
}

/// The transport to a [`ProxyTarget`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transport {
    /// A kubelet, with the name that its certificate must have. Uses mutual TLS with the cluster's
    /// certificates.
    Node(String),
    /// Plain HTTP.
    Http,
    /// TLS without verification, because there is no CA for a Pod's certificate.
    Https,
    /// TLS to an aggregated API server, with the front-proxy certificate.
    Aggregated {
        /// The name that the server's certificate must have.
        name: String,
        /// The CA bundle in PEM; empty uses the system's roots.
        ca_bundle: Bytes,
        /// Whether to skip certificate verification.
        insecure: bool,
    },
}

/// Which parts of a request are proxied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProxyMode {
    /// A GET; the answer streams back, a refusal becomes a Status.
    Stream,
    /// An upgraded connection and nothing else.
    Upgrade,
    /// Proxies the method, headers, body, response and any upgrade. Links in the response are
    /// rewritten to go through the proxy.
    Http {
        /// The path of the proxy itself.
        prefix: String,
    },
    /// Proxies without rewriting, and adds these headers to identify the user.
    Delegate(Vec<(String, String)>),
}

/// The path at which a node offers a reverse tunnel to its kubelet.
pub const TUNNEL_PATH: &str = "/node-tunnel";
/// The path at which an agent opens its multiplexed watch stream.
pub const WATCH_STREAM_PATH: &str = "/watch-stream";
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// `host:port`, with brackets around an IPv6 address.
pub fn joined(host: &str, port: &str) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Refuses a node's or Pod's address that is local to the API server: loopback, link-local or
/// multicast. It cannot verify who owns any other address.
pub fn proxyable(address: &str) -> Result<&str, Status> {
    use Class::{Broadcast, LinkLocal, LocalMulticast, Loopback, Multicast, Unspecified};
    let class = address.parse().map_or(Unspecified, Class::of);
    let forbidden = [Unspecified, Loopback, LinkLocal, LocalMulticast, Multicast, Broadcast];
    if forbidden.contains(&class) {
        return Err(Status::bad_request("address not allowed"));
    }
    Ok(address)
}

/// The `host:port` of a webhook's or an APIService's Service. Unlike the target of a proxy request,
/// it need not be a Pod: an administrator chose the Service.
pub(crate) fn service_host(
    ctx: &Context,
    service: &Value,
    key: &ObjectKey,
    port: &str,
) -> Result<String, Status> {
    if service["spec"]["type"] == "ExternalName" {
        return Ok(joined(text(service, "/spec/externalName"), port));
    }
    let is_allowed = |endpoint: &Value| proxyable(text(endpoint, "/addresses/0")).is_ok();
    ready_endpoint(ctx, service, key, port, is_allowed)
}

/// A random ready endpoint of a Service, for the port of this name or number.
pub fn ready_endpoint(
    ctx: &Context,
    service: &Value,
    key: &ObjectKey,
    wanted: &str,
    is_allowed: impl Fn(&Value) -> bool,
) -> Result<String, Status> {
    let name = &key.name;
    let unavailable = |message: String| Status::new(Reason::ServiceUnavailable, message);

    let Some(port) = find_service_port(service, wanted) else {
        return Err(unavailable(format!("no service port {wanted:?} found for service {name:?}")));
    };

    let mut hosts: Vec<String> = slices_of(ctx, key)
        .iter()
        .flat_map(|slice| ready(slice, text(port, "/name"), &is_allowed))
        .collect();
    if hosts.is_empty() {
        return Err(unavailable(format!("no endpoints available for service {name:?}")));
    }

    let index = usize::try_from(ctx.seed % (hosts.len() as u128)).unwrap_or_default();
    Ok(hosts.swap_remove(index))
}

/// Finds a port by name or number. An empty name selects a Service's only port.
fn find_service_port<'a>(service: &'a Value, wanted: &str) -> Option<&'a Value> {
    let ports = service.pointer("/spec/ports")?.as_array()?;
    if ports.len() == 1 && wanted.is_empty() {
        return ports.first();
    }

    let number = wanted.parse::<u64>().ok();
    ports.iter().find(|port| {
        let has_number = number.is_some() && port["port"].as_u64() == number;
        has_number || text(port, "/name") == wanted
    })
}

/// The EndpointSlices of a Service.
pub fn slices_of(ctx: &Context, service: &ObjectKey) -> Vec<Value> {
    let slices = GroupResource { group: "discovery.k8s.io", resource: "endpointslices" };
    let Some(kind) = ctx.catalog().preferred(slices) else { return Vec::new() };
    let slices = ctx.snapshot.prefix(&kind.namespace_prefix(&service.namespace));
    let slices = slices.iter().filter_map(|kv| crate::object::tree(&kv.value).ok());
    slices.filter(|slice| slice["metadata"]["labels"][SERVICE_NAME] == *service.name).collect()
}

/// The addresses of a slice's ready endpoints for a named port.
fn ready(slice: &Value, port: &str, counts: impl Fn(&Value) -> bool) -> Vec<String> {
    let list = |name: &str| slice[name].as_array().cloned().unwrap_or_default();
    let port = list("ports").into_iter().find(|p| text(p, "/name") == port);
    let Some(port) = port.map(|port| port["port"].to_string()) else { return Vec::new() };
    let ready =
        |endpoint: &Value| endpoint.pointer("/conditions/ready") != Some(&Value::Bool(false));
    let endpoints = list("endpoints").into_iter().filter(ready).filter(counts);
    endpoints.map(|endpoint| joined(text(&endpoint, "/addresses/0"), &port)).collect()
}
