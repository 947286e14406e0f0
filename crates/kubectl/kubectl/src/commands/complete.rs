//! Shell completion: the lookups of candidates.

use std::process::{Command, Stdio};

use knarr_api_core::json::{items, text};
use knarr_json_core::Value;
use knarr_kubectl_core::cli::{Completion, Lookup};
use knarr_kubectl_core::resource::ApiResource;
use knarr_kubectl_core::tree::{group_kind, name};
use knarr_kubectl_core::{Result, pods};

use crate::api::Request;
use crate::console;
use crate::context::Context;
use crate::files::failed;

/// Prints the candidates. A lookup that fails has none.
pub(crate) fn complete(mut completion: Completion<'_>, version: &'static str) {
    if let Some(lookup) = &completion.lookup {
        let names = look_up(&Context::new(&completion.invocation, version), lookup);
        completion.add(names.unwrap_or_default());
    }
    console::write(completion.render().as_bytes());
}

fn look_up(cx: &Context<'_>, lookup: &Lookup) -> Result<Vec<String>> {
    match lookup {
        Lookup::Types => readable_types(cx),
        Lookup::Names(kind) => names(cx, kind, cx.scope()?, ""),
        Lookup::PodsIn(namespace) => names(cx, "pods", namespace, ""),
        Lookup::CopySources => {
            let namespaces = names(cx, "namespaces", "", "/").unwrap_or_default();
            Ok([namespaces, names(cx, "pods", cx.scope()?, ":")?].concat())
        }
        Lookup::Containers(owner) => {
            let pod = pod_of(cx, get(cx, owner)?)?;
            Ok(pods::containers(&pod).map(|it| text(it, "/name").to_owned()).collect())
        }
        Lookup::Ports(owner) => ports(cx, get(cx, owner)?),
        Lookup::Plugin { program, args } => {
            let output = Command::new(program).args(args).stderr(Stdio::inherit()).output();
            let output = output.map_err(failed("run", program))?;
            if !output.status.success() {
                return Ok(Vec::new());
            }
            Ok(String::from_utf8_lossy(&output.stdout).lines().map(String::from).collect())
        }
    }
}

fn readable_types(cx: &Context<'_>) -> Result<Vec<String>> {
    let resources = cx.mapper()?.resources().iter();
    let readable = resources.filter(|it| it.verbs.iter().any(|verb| verb == "get"));
    let mut names: Vec<_> = readable.map(ApiResource::qualified_name).collect();
    names.sort();
    Ok(names)
}

fn names(cx: &Context<'_>, kind: &str, namespace: &str, suffix: &str) -> Result<Vec<String>> {
    let objects = cx.list(&Request::get(cx.resource(kind)?.path(namespace)))?;
    Ok(objects.iter().map(|object| format!("{}{suffix}", name(object))).collect())
}

/// The object of `POD` or `TYPE/NAME`.
fn get(cx: &Context<'_>, argument: &str) -> Result<Value> {
    let default_type = if argument.contains('/') { "" } else { "pods/" };
    cx.get(&cx.target(&format!("{default_type}{argument}"))?)
}

/// The Pod that a command would use, without waiting for one.
fn pod_of(cx: &Context<'_>, owner: Value) -> Result<Value> {
    if group_kind(&owner) == ("", "Pod") {
        return Ok(owner);
    }
    let request = Request::get(cx.resource("pods")?.path(text(&owner, "/metadata/namespace")));
    let mut candidates = cx.list(&request.param("labelSelector", &pods::selector(&owner)?))?;
    pods::sort_by_activity(&mut candidates);
    Ok(candidates.into_iter().next().unwrap_or_default())
}

fn ports(cx: &Context<'_>, owner: Value) -> Result<Vec<String>> {
    if group_kind(&owner) == ("", "Service") {
        return Ok(items(&owner, "/spec/ports").map(|it| it["port"].to_string()).collect());
    }
    let pod = pod_of(cx, owner)?;
    let ports = items(&pod, "/spec/containers").flat_map(|it| items(it, "/ports"));
    Ok(ports.map(|it| it["containerPort"].to_string()).collect())
}
