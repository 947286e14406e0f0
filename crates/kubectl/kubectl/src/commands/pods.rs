//! Finds the Pod and the container that a streaming command targets.

use std::ops::ControlFlow;

use knarr_api_core::json::text;
use knarr_json_core::Value;
use knarr_kubectl_core::resource::Target;
use knarr_kubectl_core::tree::{group_kind, name};
use knarr_kubectl_core::{Error, Result, pods};

use crate::api::Request;
use crate::context::Context;
use crate::selection::Fetch;
use crate::{console, watch};

/// The object of `POD`, `TYPE/NAME` or `-f`.
pub(super) fn owner<'a>(cx: &'a Context<'a>, names: &[String]) -> Result<Value> {
    let problem = "--pod-running-timeout must be higher than zero";
    Error::when(!cx.flags.duration("pod-running-timeout").is_positive(), problem)?;
    let infos = cx.select_names("pods", names)?.all(Fetch::Nothing)?;
    Error::when(
        infos.len() != 1,
        &format!("cannot {} into multiple objects at a time", cx.flags.command.name()),
    )?;
    cx.get(&infos[0].target)
}

/// A Pod itself, or the Pods of a workload or Service, the most active first. Waits for one.
pub(super) fn pods_of(cx: &Context<'_>, owner: &Value) -> Result<Vec<Value>> {
    if group_kind(owner) == ("", "Pod") {
        return Ok(vec![owner.clone()]);
    }

    let selector = pods::selector(owner).map_err(|error| {
        let verb = if cx.flags.command.path == "logs" { "get the logs from" } else { "attach to" };
        error.context(format!("cannot {verb} {}", knarr_kubectl_core::tree::go_type(owner)))
    })?;

    let request = Request::get(cx.resource("pods")?.path(text(owner, "/metadata/namespace")));
    let request = request.param("labelSelector", &selector);
    let mut selected = cx.list(&request)?;
    if selected.is_empty() {
        Error::when(cx.flags.has("at"), "there were no Pods at that time")?;
        let deadline = cx.deadline("pod-running-timeout");
        let first = watch::until(cx.api()?, request, deadline, watch::TIMED_OUT, &mut |pod| {
            Ok(pod.map_or(ControlFlow::Continue(()), ControlFlow::Break))
        });
        selected.push(first?);
    }

    pods::sort_by_activity(&mut selected);
    Ok(selected)
}

pub(super) fn target<'a>(cx: &'a Context<'_>, pod: &Value) -> Result<Target<'a>> {
    let namespace = text(pod, "/metadata/namespace").to_owned();
    Ok(Target { resource: cx.resource("pods")?, namespace, name: name(pod).to_owned() })
}

/// A request for a subresource of a Pod.
pub(super) fn request(cx: &Context<'_>, pod: &Value, subresource: &str) -> Result<Request> {
    Ok(Request::get(format!("{}/{subresource}", target(cx, pod)?.path()?)))
}

/// The container of this name or the default one, which is announced unless `--quiet` is set.
pub(super) fn container<'a>(cx: &Context<'_>, pod: &'a Value, wanted: &str) -> Result<&'a Value> {
    let mut notes = Vec::new();
    let container = pods::container(pod, wanted, &mut notes)?;
    if !cx.flags.is_on("quiet") && !cx.flags.is_on("all-pods") {
        console::notes(notes);
    }
    Ok(container)
}
