//! `kubectl apply view-last-applied` and `set-last-applied`.

use knarr_api_core::PatchType;
use knarr_json_core::{Value, json};
use knarr_kubectl_core::patch::{LAST_APPLIED, Patch, last_applied};
use knarr_kubectl_core::resource::NoName;
use knarr_kubectl_core::{Error, Result, go_json};
use knarr_printers_core::yaml;

use crate::console;
use crate::context::Context;
use crate::output::Output;
use crate::selection::Fetch;
use crate::writer::Writer;

pub(super) const MISSING: &str = "no last-applied-configuration annotation found on resource";

/// The last applied configuration of an object, if it has one.
pub(super) fn configuration(object: &Value) -> Result<Option<Value>> {
    let parsed = last_applied(object).map(serde_json::from_str).transpose();
    Ok(parsed.map_err(|why| format!("the annotation {LAST_APPLIED} is not JSON: {why}"))?)
}

/// The patch that makes a manifest the last applied configuration.
pub(super) fn annotation_patch(manifest: &Value) -> Patch {
    let annotations = json!({LAST_APPLIED: format!("{}\n", go_json::encode(manifest))});
    Patch { kind: PatchType::Merge, body: json!({"metadata": {"annotations": annotations}}) }
}

pub(super) fn view<'a>(cx: &'a Context<'a>) -> Result<()> {
    let format = cx.flags.text("output");
    if !matches!(format, "yaml" | "json") {
        let rule = "the flag 'output' must be one of yaml|json";
        return Err(cx.flags.usage_error(format!("Unexpected -o output mode: {format}, {rule}")));
    }

    cx.select(&cx.flags.args, NoName::SelectsAll)?.visit(Fetch::All, &mut |info| {
        let applied = configuration(&info.object)?
            .ok_or_else(|| format!("{MISSING}: {}", info.target.name))?;
        console::print(&if format == "json" {
            format!("{applied:#}\n")
        } else {
            yaml::to_string(&applied)
        });
        Ok(())
    })
}

pub(super) fn set<'a>(cx: &'a Context<'a>) -> Result<()> {
    let writer = Writer::new(cx)?;
    let mut output = Output::new(cx.flags)?;

    let mut changes = Vec::new();
    for info in cx.select(&[], NoName::NeedsAllFlag)?.all(Fetch::Nothing)? {
        let live = cx.get(&info.target)?;
        let name = &info.target.name;
        let remedy = "to create the annotation, run the command with --create-annotation";
        let is_missing = last_applied(&live).is_none() && !cx.flags.is_on("create-annotation");
        Error::when(is_missing, &format!("{MISSING}: {name}, {remedy}"))?;

        if configuration(&live).is_ok_and(|it| it.as_ref() == Some(&info.object)) {
            console::line(format!("set-last-applied {name}: no changes required."));
        } else {
            changes.push((info, live));
        }
    }

    changes.into_iter().try_for_each(|(info, live)| {
        let object = if writer.is_local() {
            live
        } else {
            writer.patch(&info.target, &annotation_patch(&info.object))?
        };
        output.print(object, "configured")
    })
}
