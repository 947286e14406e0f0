//! `kubectl events`.

use knarr_api_core::FieldSelector;
use knarr_api_core::json::text;
use knarr_json_core::{Value, json};
use knarr_kubectl_core::report::events;
use knarr_kubectl_core::{Error, Result};
use knarr_printers_core::TabWriter;

use crate::api::Request;
use crate::console;
use crate::context::Context;
use crate::output::Output;
use crate::watch::Watch;

pub(super) fn run(cx: &Context<'_>) -> Result<()> {
    let flags = cx.flags;
    let types = cx.flags.list("types");
    let is_valid = |it: &String| ["normal", "warning"].contains(&it.to_lowercase().as_str());
    Error::when(!types.iter().all(is_valid), "valid --types are Normal or Warning")?;
    let is_wanted = |event: &Value| {
        types.is_empty() || types.iter().any(|it| it.eq_ignore_ascii_case(text(event, "/type")))
    };

    let request = request(cx)?;
    let mut output = Output::new(flags)?;
    let has_format = flags.has("output") || output.shows_objects();

    let mut table = TabWriter::for_tables();
    let mut needs_header = !flags.is_on("no-headers");
    let mut print_rows = |events: &[Value]| {
        let namespace_cell = |text: &str| {
            if flags.is_on("all-namespaces") { format!("{text}\t") } else { String::new() }
        };
        if std::mem::take(&mut needs_header) {
            table.write(&(namespace_cell("NAMESPACE") + events::HEADER));
        }
        for event in events {
            let namespace = namespace_cell(text(event, "/metadata/namespace"));
            table.write(&(namespace + &events::row(event, knarr_os::clock::now())));
        }
        console::print_coloured(&table.flush(), knarr_printers_core::colour::table);
    };

    if flags.is_on("watch") {
        let mut watch = Watch::start(cx.api()?, request, "")?;
        while let Some((kind, event)) = watch.next()? {
            if kind != "DELETED" && is_wanted(&event) {
                if has_format { output.print(event, "")? } else { print_rows(&[event]) }
            }
        }
        return Ok(());
    }

    let mut listed = cx.list(&request)?;
    listed.retain(is_wanted);
    listed.sort_by_cached_key(events::last_seen);
    match cx.scope()? {
        "" if listed.is_empty() => console::note("No events found."),
        namespace if listed.is_empty() => {
            console::note(format!("No events found in {namespace} namespace."))
        }
        _ if has_format => output.print(
            json!({"apiVersion": "v1", "kind": "EventList", "metadata": {}, "items": listed}),
            "",
        )?,
        _ => print_rows(&listed),
    }
    Ok(())
}

fn request(cx: &Context<'_>) -> Result<Request> {
    let request = Request::get(knarr_api_core::Resource::new("v1", "events").path(cx.scope()?));
    let subject = cx.flags.text("for");
    if subject.is_empty() {
        return Ok(request);
    }

    Error::when(!subject.contains('/'), "--for must be in resource/name form")?;
    let problem = "arguments in resource/name form may not have more than one slash";
    Error::when(subject.matches('/').count() > 1, problem)?;

    let target = cx.target(subject)?;
    let kind = &target.resource.kind;
    let version = target.resource.api_version();
    let name = FieldSelector::escape(&target.name);
    let selector = format!(
        "involvedObject.kind={kind},involvedObject.apiVersion={version},involvedObject.name={name}"
    );
    Ok(request.param("fieldSelector", &selector))
}
