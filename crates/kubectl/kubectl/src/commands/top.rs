//! `kubectl top`.

use knarr_json_core::Value;
use knarr_kubectl_core::report::top;
use knarr_kubectl_core::resource::{ApiResource, Mapper, Target};
use knarr_kubectl_core::{Error, Result};

use crate::api::Request;
use crate::console;
use crate::context::Context;

pub(super) fn run(cx: &Context<'_>) -> Result<()> {
    let flags = cx.flags;
    let is_node = cx.flags.command.name() == "node";
    check_arguments(cx, is_node)?;

    let selector = flags.text("field-selector");
    let read_pods = || -> Result<Vec<Value>> { read(cx, cx.resource("pods")?, selector) };
    let mut metrics = if is_node {
        read_metrics(cx, "NodeMetrics", "")?
    } else if top::is_metrics_selector(selector) {
        read_metrics(cx, "PodMetrics", selector)?
    } else {
        let mut metrics = read_metrics(cx, "PodMetrics", "")?;
        top::retain_pods(&mut metrics, &read_pods()?);
        metrics
    };

    if metrics.is_empty() {
        let has_no_pods = !is_node && read_pods()?.is_empty();
        if !has_no_pods {
            return Err("metrics not available yet".into());
        }
        cx.note_nothing_found(cx.scope()?);
    } else if is_node {
        let nodes = read(cx, cx.resource("nodes")?, "")?;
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

fn read_metrics(cx: &Context<'_>, kind: &str, field_selector: &str) -> Result<Vec<Value>> {
    let read_with = |mapper: &Mapper| -> Result<Vec<Value>> {
        read(cx, top::metrics_resource(mapper, kind)?, field_selector)
    };

    match read_with(cx.mapper()?) {
        // The discovery cache may lack the API, or have a version that is no longer served.
        Err(error) if matches!(error, Error::NoMatch(_)) || error.is_not_found() => {
            read_with(cx.fresh_mapper()?)
        }
        result => result,
    }
}

fn read(cx: &Context<'_>, resource: &ApiResource, field_selector: &str) -> Result<Vec<Value>> {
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
    cx.list(&request.param("fieldSelector", field_selector))
}
