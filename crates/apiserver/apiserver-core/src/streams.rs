//! Routes streaming requests to a node or Pod: logs, exec, attach, port-forward and proxy.
//!
//! Invariant: a user's proxy request goes only to a node or to a Pod's address.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::json::elements;
use knarr_api_core::names::node_server_name;
use knarr_api_core::{Cause, GroupResource, Kind, ObjectKey, Status, encoded};
use knarr_apiserver_context_core::object::text;
use knarr_apiserver_context_core::proxy::{
    ProxyMode, ProxyTarget, Transport, joined, proxyable, ready_endpoint,
};
use knarr_apiserver_context_core::request::{Query, Request, RequestInfo};
use knarr_apiserver_context_core::{Context, User};
use knarr_json_core::{Value, json};

use crate::auth;
use crate::response::{Body, Response};

const KUBELET_PORT: &str = "10250";

pub(crate) fn proxied(target: ProxyTarget) -> Response {
    let mut response = Response::chunks(200, Vec::new());
    response.content_type = "text/plain";
    response.body = Body::Proxy(target);
    response
}

/// Serves a Pod's `log` subresource.
pub(crate) fn log(
    ctx: &Context,
    kind: &Kind,
    info: &RequestInfo,
    query: &str,
) -> Result<Response, Status> {
    let causes = validate_log_options(&info.query)?;
    if !causes.is_empty() {
        return Err(Status::invalid_options("PodLogOptions", &causes));
    }

    let pod = pod(ctx, kind, info)?;
    let container = container_of(&pod, info)?;
    if text(&pod, "/spec/nodeName").is_empty() {
        // As upstream: the log is still empty.
        return Ok(Response::text(200, ""));
    }

    let ObjectKey { namespace, name } = &info.object;
    let target = format!("/containerLogs/{namespace}/{name}/{container}?{query}");
    let (host, transport) = node_of(ctx, &pod)?;
    Ok(proxied(ProxyTarget { host, target, transport, mode: ProxyMode::Stream }))
}

/// Serves the log of the container instance that a Pod had in a past state.
pub(crate) fn past_log(
    ctx: &Context,
    pod: &Value,
    info: &RequestInfo,
    query: &str,
) -> Result<Response, Status> {
    let mut causes = validate_log_options(&info.query)?;
    if info.query.flag("follow") {
        causes.push(Cause::forbidden("follow", "a past log cannot be followed"));
    }
    if !causes.is_empty() {
        return Err(Status::invalid_options("PodLogOptions", &causes));
    }

    let ObjectKey { namespace, name } = &info.object;
    let container = container_of(pod, info)?;
    let attempt = attempt_of(pod, &container, &info.query).ok_or_else(|| {
        Status::bad_request(format!(
            "previous terminated container {container:?} in pod {name:?} not found"
        ))
    })?;

    // The UID keeps out the Pods of an earlier namespace. An older kubelet lacks this path, and so
    // cannot answer for another Pod of the name.
    let uid = text(pod, "/metadata/uid");
    let target = format!("/pastLogs/{namespace}/{name}/{uid}/{container}/{attempt}?{query}");
    let (host, transport) = node_of(ctx, pod)?;
    Ok(proxied(ProxyTarget { host, target, transport, mode: ProxyMode::Stream }))
}

/// The restart count of the requested instance; `None` if there is no previous one.
fn attempt_of(pod: &Value, container: &str, query: &Query) -> Option<u64> {
    let lists = ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"];
    let mut statuses = lists.into_iter().flat_map(|list| elements(&pod["status"][list]));
    let status = statuses.find(|status| status["name"] == container).unwrap_or(&Value::Null);
    let restarts = status["restartCount"].as_u64().unwrap_or(0);

    // During a back-off, the last instance is also the previous one.
    let is_backing_off =
        status["state"]["waiting"].is_object() && status["lastState"]["terminated"].is_object();
    if query.flag("previous") && !is_backing_off { restarts.checked_sub(1) } else { Some(restarts) }
}

/// Validates PodLogOptions.
fn validate_log_options(query: &Query) -> Result<Vec<Cause>, Status> {
    let numbers = [
        ("tailLines", 0, "must be greater than or equal to 0"),
        ("limitBytes", 1, "must be greater than 0"),
        ("sinceSeconds", 1, "must be greater than 0"),
    ];
    let mut causes: Vec<Cause> = Vec::new();
    for (name, min, rule) in numbers {
        let number = query.int(name)?.filter(|number| *number < min);
        causes.extend(number.map(|number| Cause::invalid(name, &number.into(), rule)));
    }

    if query.has("sinceSeconds") && query.has("sinceTime") {
        let rule = "at most one of `sinceTime` or `sinceSeconds` may be specified";
        causes.push(Cause::forbidden("", rule));
    }

    let streams = ["All", "Stderr", "Stdout"];
    match query.get("stream") {
        "" | "All" => {}
        stream if !streams.contains(&stream) => {
            causes.push(Cause::not_supported("stream", &stream.into(), &streams));
        }
        _ if query.has("tailLines") => {
            let rule = "`tailLines` and specific `stream` are mutually exclusive for now";
            causes.push(Cause::forbidden("", rule));
        }
        _ => {}
    }
    Ok(causes)
}

/// Serves exec, attach and port-forward. They need the `create` verb, whatever the HTTP method.
pub(crate) fn session(
    ctx: &Context,
    kind: &Kind,
    info: &RequestInfo,
    user: &User,
) -> Result<Response, Status> {
    auth::authorize(ctx, user, &RequestInfo { verb: "create", ..info.clone() })?;

    let pod = pod(ctx, kind, info)?;
    let ObjectKey { namespace, name } = &info.object;
    // An earlier Pod of this name may still be terminating on the node.
    let uid = text(&pod, "/metadata/uid");
    let target = match info.subresource.as_str() {
        "portforward" => {
            let ports = info.query.all("ports").collect::<Vec<_>>().join(",");
            format!("/portForward/{namespace}/{name}/{uid}?port={}", encoded(&ports))
        }
        verb => {
            let container = container_of(&pod, info)?;
            format!("/{verb}/{namespace}/{name}/{uid}/{container}?{}", options(info)?)
        }
    };

    let (host, transport) = node_of(ctx, &pod)?;
    Ok(proxied(ProxyTarget { host, target, transport, mode: ProxyMode::Upgrade }))
}

/// The options of a connection, such as PodExecOptions, for admission.
pub(crate) fn connect_options(info: &RequestInfo) -> Value {
    let sub = info.kind.as_ref().and_then(|kind| kind.subresource(&info.subresource));
    let mut options = json!({
        "kind": sub.map(|sub| sub.kind.as_str()),
        "apiVersion": sub.map(|sub| sub.api_version.as_str()),
    });

    for name in ["stdin", "stdout", "stderr", "tty"].into_iter().filter(|n| info.query.flag(n)) {
        options[name] = true.into();
    }
    if info.query.has("command") {
        options["command"] = info.query.all("command").collect();
    }
    if info.query.has("container") {
        options["container"] = info.query.get("container").into();
    }
    options
}

/// Exec and attach options as the kubelet's query string.
fn options(info: &RequestInfo) -> Result<String, Status> {
    let names = [("stdin", "input"), ("stdout", "output"), ("stderr", "error")];
    let wanted = names.iter().filter(|(name, _)| info.query.flag(name));
    let streams: Vec<&str> = wanted.map(|(_, kubelet_name)| *kubelet_name).collect();
    if streams.is_empty() {
        return Err(Status::bad_request("you must specify at least 1 of stdin, stdout, stderr"));
    }

    let terminal = info.query.flag("tty").then_some("tty");
    let flags = streams.into_iter().chain(terminal).map(|name| format!("{name}=1"));
    let commands: Vec<String> =
        info.query.all("command").map(|word| format!("command={}", encoded(word))).collect();
    if info.subresource == "exec" && commands.is_empty() {
        let text = "you must specify at least one command for the container";
        return Err(Status::bad_request(text));
    }

    Ok(flags.chain(commands).collect::<Vec<_>>().join("&"))
}

/// Proxies HTTP to a node, a Pod or a Service.
pub(crate) fn proxy(
    ctx: &Context,
    kind: &Kind,
    info: &RequestInfo,
    request: &Request,
) -> Result<Response, Status> {
    let query =
        if request.query.is_empty() { String::new() } else { format!("?{}", request.query) };
    // Redirect to add the trailing slash, so that a page's relative links work.
    if request.path.ends_with("/proxy") && info.verb == "get" {
        return Ok(Response::moved_permanently(format!("{}/{query}", request.path)));
    }

    let wanted = ProxyTargetName::parse(&info.object.name).ok_or_else(|| {
        let singular = kind.singular.as_str();
        Status::bad_request(format!("invalid {singular} request {:?}", info.object.name))
    })?;
    let key = ObjectKey::new(&info.object.namespace, wanted.name);
    let missing = || Status::not_found(kind.group_resource(), wanted.name);
    let object = ctx.snapshot.tree(kind, &key).ok_or_else(missing)?;

    let transport = if wanted.scheme == "https" { Transport::Https } else { Transport::Http };
    let (host, transport) = match info.resource.as_str() {
        "nodes" if wanted.port.is_empty() || wanted.port == kubelet_port(&object) => {
            server_of(ctx, wanted.name)?
        }
        "nodes" => {
            let address = address(&object, "InternalIP").unwrap_or(wanted.name).to_owned();
            (joined(proxyable(&address)?, wanted.port), transport)
        }
        "pods" => (pod_host(&object, wanted.port)?, transport),
        _ => (pod_endpoint(ctx, &object, &key, wanted.port)?, transport),
    };

    let path = proxy_suffix(&request.path);
    let prefix = request.path.strip_suffix(path).unwrap_or_default().trim_end_matches('/').into();
    let target = format!("/{path}{query}");
    let mode = ProxyMode::Http { prefix };
    Ok(proxied(ProxyTarget { host, target, transport, mode }))
}

/// Whether a path is a `proxy` subresource, whose body is forwarded unread.
pub(crate) fn is_proxy(path: &str) -> bool {
    matches!(
        path.split('/').collect::<Vec<_>>()[..],
        ["", "api", _, "nodes", _, "proxy", ..]
            | ["", "api", _, "namespaces", _, "pods" | "services", _, "proxy", ..]
    )
}

/// The path after `/proxy/`, still percent-encoded.
fn proxy_suffix(path: &str) -> &str {
    let namespaced = path.split('/').nth(3) == Some("namespaces");
    path.splitn(if namespaced { 9 } else { 7 }, '/')
        .nth(if namespaced { 8 } else { 6 })
        .unwrap_or("")
}

/// A proxy target: `NAME`, `NAME:PORT` or `SCHEME:NAME:PORT`.
struct ProxyTargetName<'a> {
    scheme: &'a str,
    name: &'a str,
    port: &'a str,
}

impl<'a> ProxyTargetName<'a> {
    fn parse(id: &'a str) -> Option<Self> {
        let (scheme, name, port) = match id.split(':').collect::<Vec<_>>()[..] {
            [name] => ("", name, ""),
            [name, port] => ("", name, port),
            [scheme @ ("" | "http" | "https"), name, port] => (scheme, name, port),
            _ => return None,
        };
        (!name.is_empty()).then_some(Self { scheme, name, port })
    }
}

fn pod_host(pod: &Value, port: &str) -> Result<String, Status> {
    let containers = pod.pointer("/spec/containers").and_then(Value::as_array);
    let mut ports = containers.into_iter().flatten().filter_map(|c| c.pointer("/ports/0"));
    let first = ports.next().map(|port| port["containerPort"].to_string());
    let port = if port.is_empty() { first.unwrap_or("80".to_owned()) } else { port.to_owned() };
    Ok(joined(proxyable(text(pod, "/status/podIP"))?, &port))
}

/// A ready endpoint that is a Pod in the Service's namespace. Slices are user-written, so other
/// addresses are not trusted.
fn pod_endpoint(
    ctx: &Context,
    service: &Value,
    key: &ObjectKey,
    port: &str,
) -> Result<String, Status> {
    let pods = GroupResource { group: "", resource: "pods" };
    let pods = ctx.catalog().preferred(pods).ok_or_else(Status::no_such_path)?;

    ready_endpoint(ctx, service, key, port, |endpoint| {
        let pod = ObjectKey::new(&*key.namespace, text(endpoint, "/targetRef/name"));
        let pod = ctx.snapshot.tree(pods, &pod).unwrap_or_default();
        let addresses = pod["status"]["podIPs"].as_array().into_iter().flatten();
        let mut addresses = addresses.map(|address| &address["ip"]);
        text(endpoint, "/targetRef/namespace") == key.namespace
            && addresses.any(|address| *address == endpoint["addresses"][0])
    })
}

pub(crate) fn pod(ctx: &Context, kind: &Kind, info: &RequestInfo) -> Result<Value, Status> {
    let missing = || Status::not_found(kind.group_resource(), &info.object.name);
    ctx.snapshot.tree(kind, &info.object).ok_or_else(missing)
}

/// The kubelet address and transport for a Pod's node.
pub(crate) fn node_of(ctx: &Context, pod: &Value) -> Result<(String, Transport), Status> {
    match text(pod, "/spec/nodeName") {
        "" => {
            let name = text(pod, "/metadata/name");
            Err(Status::bad_request(format!("pod {name} does not have a host assigned")))
        }
        node => server_of(ctx, node),
    }
}

/// A kubelet's `host:port`, and the name to verify. By default that is the node's name, because a
/// node reports its addresses itself.
pub(crate) fn server_of(ctx: &Context, node: &str) -> Result<(String, Transport), Status> {
    let nodes = GroupResource { group: "", resource: "nodes" };
    let kind = ctx.catalog().preferred(nodes).ok_or_else(Status::no_such_path)?;
    let missing = || Status::not_found(nodes, node);
    let object = ctx.snapshot.tree(kind, &ObjectKey::new("", node)).ok_or_else(missing)?;
    let port = kubelet_port(&object);

    let types = &ctx.config.kubelet_address_types;
    if types.is_empty() {
        let host = joined(address(&object, "InternalIP").unwrap_or(node), &port);
        return Ok((host, Transport::Node(node_server_name(node))));
    }

    let address = types.iter().find_map(|kind| address(&object, kind)).ok_or_else(|| {
        Status::internal(format!("node {node} has no address of the types {}", types.join(", ")))
    })?;
    Ok((joined(address, &port), Transport::Node(address.to_owned())))
}

fn address<'a>(node: &'a Value, kind: &str) -> Option<&'a str> {
    let mut addresses = node.pointer("/status/addresses")?.as_array()?.iter();
    addresses.find(|address| address["type"] == kind).map(|address| text(address, "/address"))
}

/// The port that a Node reports, which is 0 or absent until its kubelet has posted a status.
fn kubelet_port(node: &Value) -> String {
    let port = node.pointer("/status/daemonEndpoints/kubeletEndpoint/Port").and_then(Value::as_i64);
    port.filter(|port| *port > 0).map_or(KUBELET_PORT.to_owned(), |port| port.to_string())
}

/// The requested container, or the only one.
fn container_of(pod: &Value, info: &RequestInfo) -> Result<String, Status> {
    let name = &info.object.name;
    let wanted = info.query.get("container");
    let names = |list: &str| -> Vec<&str> {
        let list = pod["spec"][list].as_array().into_iter().flatten();
        list.map(|container| text(container, "/name")).collect()
    };
    let all_names = ["initContainers", "containers", "ephemeralContainers"].map(names).concat();

    match (wanted, &names("containers")[..]) {
        ("", [only]) => Ok((*only).to_owned()),
        ("", _) => Err(Status::bad_request(format!(
            "a container name must be specified for pod {name}, choose one of: [{}]",
            all_names.join(" ")
        ))),
        (wanted, _) if all_names.contains(&wanted) => Ok(wanted.to_owned()),
        (wanted, _) => {
            Err(Status::bad_request(format!("container {wanted} is not valid for pod {name}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn past_status_selects_the_container_instance() {
        let attempts = |state: Value, restarts: u64| {
            let pod = json!({"status": {"containerStatuses": [{"name": "c", "state": state,
                "restartCount": restarts, "lastState": {"terminated": {}}}]}});
            ["", "previous=true"].map(|query| attempt_of(&pod, "c", &Query::parse(query)))
        };

        assert_eq!(attempts(json!({"running": {}}), 0), [Some(0), None]);
        assert_eq!(attempts(json!({"running": {}}), 3), [Some(3), Some(2)]);
        assert_eq!(attempts(json!({"waiting": {}}), 3), [Some(3), Some(3)]);
    }

    #[test]
    fn proxy_path_is_forwarded_verbatim() {
        assert_eq!(proxy_suffix("/api/v1/nodes/n/proxy/a%2Fb/"), "a%2Fb/");
        assert_eq!(proxy_suffix("/api/v1/nodes/n/proxy"), "");
        assert_eq!(proxy_suffix("/api/v1/namespaces/x/pods/p:80/proxy/a/b"), "a/b");
        assert!(is_proxy("/api/v1/namespaces/x/services/https:s:web/proxy/"));
        assert!(!is_proxy("/api/v1/namespaces/x/pods/proxy"));
        assert!(!is_proxy("/api/v1/namespaces/proxy/pods/x"));
    }
}
