//! The `facts` subresource of Pods, which their kubelet answers.
//!
//! It is authorized as `log`, so that existing roles grant it. It is not in the catalog of kinds,
//! so discovery and OpenAPI stay as upstream's.

use alloc::format;

use knarr_api_core::{GroupResource, ObjectKey, Reason, Status};
use knarr_apiserver_context_core::Context;
use knarr_apiserver_context_core::object::text;
use knarr_apiserver_context_core::proxy::{ProxyMode, ProxyTarget};
use knarr_apiserver_context_core::request::RequestInfo;

use crate::response::Response;
use crate::streams;

const KUBELET_PATH: &str = "/podFacts/";
const HOLLOW_LABEL: &str = "knarr.io/hollow";

/// The same request for the Pod's log; `None` unless it is for a Pod's facts.
pub(crate) fn as_log(info: &RequestInfo) -> Option<RequestInfo> {
    let is_facts = info.group.is_empty() && info.resource == "pods" && info.subresource == "facts";
    is_facts.then(|| RequestInfo { subresource: "log".into(), ..info.clone() })
}

/// Routes an authorized request to the Pod's kubelet.
pub(crate) fn serve(ctx: &Context, info: &RequestInfo) -> Result<Response, Status> {
    let kind = info.kind.as_ref().filter(|_| info.rest.is_empty());
    let pod = streams::pod(ctx, kind.ok_or_else(Status::no_such_path)?, info)?;
    let (host, transport) = streams::node_of(ctx, &pod)?;
    if is_hollow(ctx, text(&pod, "/spec/nodeName")) {
        return Err(unsupported("it is a hollow node"));
    }
    let ObjectKey { namespace, name } = &info.object;
    let uid = text(&pod, "/metadata/uid");
    let target = format!("{KUBELET_PATH}{namespace}/{name}/{uid}");
    Ok(streams::proxied(ProxyTarget { host, target, transport, mode: ProxyMode::Stream }))
}

fn is_hollow(ctx: &Context, node: &str) -> bool {
    let kind = ctx.catalog().preferred(GroupResource { group: "", resource: "nodes" }).cloned();
    let node = kind.and_then(|kind| ctx.snapshot.tree(&kind, &ObjectKey::new("", node)));
    node.is_some_and(|node| node["metadata"]["labels"][HOLLOW_LABEL] == "true")
}

fn unsupported(why: &str) -> Status {
    Status::new(Reason::NotFound, format!("the Pod's node does not report facts: {why}"))
}

/// Whether a proxied request is for a Pod's facts.
pub fn is_target(target: &ProxyTarget) -> bool {
    target.mode == ProxyMode::Stream && target.target.starts_with(KUBELET_PATH)
}

/// The error for a kubelet's refusal. Only a kubelet without the endpoint answers 404.
pub fn refusal(code: u16, message: &str) -> Status {
    match code {
        404 => unsupported("its kubelet is not knarr's, or is of an earlier release"),
        410 => Status::new(Reason::NotFound, message),
        429 => Status::new(Reason::TooManyRequests, message),
        504 => Status::new(Reason::Timeout, message),
        _ => Status::internal(format!("failed to get the Pod's facts from its node: {message}")),
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn only_a_kubelet_without_the_endpoint_is_reported_as_unsupported() {
        let is_unsupported = |code| refusal(code, "").to_string().contains("does not report facts");
        assert_eq!([404, 410, 429, 500].map(is_unsupported), [true, false, false, false]);
    }
}
