//! `kubectl top`.

use knarr_json_core::Value;
use knarr_kubectl_core::report::top;
use knarr_kubectl_core::resource::{ApiResource, Target};
use knarr_kubectl_core::{Error, Result};

use crate::api::Request;
use crate::console;
use crate::context::Context;

pub(super) fn run(cx: &Context<'_>) -> Result<()> {
    let flags = cx.flags;
    let is_node = cx.flags.command.name() == "node";
    check_arguments(cx, is_node)?;

    let resource = cx.resolve(|mapper, _| {
        mapper.by_kind("metrics.k8s.io/v1beta1", if is_node { "NodeMetrics" } else { "PodMetrics" })
    });
    let resource = resource.map_err(|it| {
        if matches!(it, Error::NoMatch(_)) { "Metrics API not available".into() } else { it }
    })?;

    let mut metrics = read(cx, resource)?;
    if metrics.is_empty() {
        let has_no_pods = !is_node && read(cx, cx.resource("pods")?)?.is_empty();
        if !has_no_pods {
            return Err("metrics not available yet".into());
        }
        cx.note_nothing_found(cx.scope()?);
    } else if is_node {
        let nodes = read(cx, cx.resource("nodes")?)?;
        console::print(&top::nodes(flags, &mut metrics, &nodes));
    } else {
        console::print(&top::pods(flags, &mut metrics));
    }
    Ok(())
}

fn check_arguments(cx: &Context<'_>, is_node: bool) -> Result<()> {
    let flags = cx.flags;
    if flags.args.len() > 1 {
        return Err(flags.usage_error(format!("{} [NAME | -l label]", flags.command.name())));
    }

    let has_selector = flags.has("selector") || flags.has("field-selector");
    Error::first(&[
        (
            !matches!(flags.text("sort-by"), "" | "cpu" | "memory"),
            "--sort-by accepts only cpu or memory",
        ),
        (
            has_selector && !flags.args.is_empty(),
            &format!(
                "only one of NAME or {}selector can be provided",
                if is_node { "--" } else { "" }
            ),
        ),
    ])?;
    Ok(())
}

fn read(cx: &Context<'_>, resource: &ApiResource) -> Result<Vec<Value>> {
    let flags = cx.flags;
    let namespace = cx.scope()?;
    if let Some(name) = flags.args.first() {
        return Ok(vec![cx.get(&Target {
            resource,
            namespace: namespace.to_owned(),
            name: name.clone(),
        })?]);
    }
    let request =
        Request::get(resource.path(namespace)).param("labelSelector", flags.text("selector"));
    cx.list(&request.param("fieldSelector", flags.text("field-selector")))
}
