//! `label`, `annotate`, `taint`, `set` and `rollout pause|resume|restart`: each object is read,
//! changed by the core's `Edit`, and patched.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use knarr_api_core::json::text;
use knarr_json_core::Value;
use knarr_kubectl_core::cli::Invocation;
use knarr_kubectl_core::edit::{Circumstances, Edit, Edited, downward_value};
use knarr_kubectl_core::resource::NoName;
use knarr_kubectl_core::tree::qualified;
use knarr_kubectl_core::{Error, Result};

use crate::console;
use crate::context::{Context, SCHEMA};
use crate::output::Output;
use crate::selection::{Fetch, Info};
use crate::writer::Writer;

pub(super) fn run<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    let writer = Writer::new(cx)?;
    let mut output = Output::new(flags)?;
    let edit = parse(cx)?;

    let is_rollout = flags.command.path.starts_with("rollout");
    let no_name = if is_rollout { NoName::SelectsAll } else { NoName::NeedsAllFlag };
    let selection = cx.select(edit.objects, no_name)?;
    let problem = "--resource-version may only be used with a single resource";
    Error::when(flags.has("resource-version") && !selection.is_single(), problem)?;

    let is_set_command = flags.command.path.starts_with("set");
    let mut is_empty = true;
    selection.visit(Fetch::All, &mut |info| {
        is_empty = false;
        let resource = (!flags.is_on("local")).then_some(info.target.resource);
        let Edited { mut object, patch, report } = edit.apply(&SCHEMA, resource, &info.object)?;
        report.notes.iter().for_each(console::line);
        console::notes(report.warnings);

        let lists_env = is_set_command && flags.is_on("list");
        if !writer.is_local() && !patch.is_empty() && !lists_env {
            object =
                writer.patch(&info.target, &patch).map_err(|error| patch_error(flags, error))?;
        }

        let prints_unchanged = !is_set_command || flags.command.name() == "selector";
        if lists_env {
            let listing =
                edit.list_env(&object, &mut |container, from| resolve(cx, &info, container, from))?;
            console::print(&listing);
        } else if flags.is_on("list") {
            list_metadata(flags, &object, selection.is_single());
        } else if !patch.is_empty() || prints_unchanged {
            output.print(object, report.outcome)?;
        }
        Error::any(report.errors)
    })?;

    if is_rollout && is_empty {
        cx.note_nothing_found(&cx.namespace()?.name);
    }
    Ok(())
}

fn parse<'a>(cx: &'a Context<'a>) -> Result<Edit<'a>> {
    let flags = cx.flags;
    let is_env = flags.command.path == "set env";
    let reads_stdin = flags.reads_variables();
    let problem = "standard input cannot be used for multiple arguments";
    Error::when(reads_stdin && flags.list("filename").iter().any(|file| file == "-"), problem)?;
    let stdin = if reads_stdin { console::read_stdin()? } else { Vec::new() };

    let namespace = &cx.namespace()?.name;
    let now = knarr_os::clock::now();
    let mut edit = Edit::parse(
        flags,
        Circumstances { namespace, now, stdin: &String::from_utf8_lossy(&stdin) },
    )?;

    if is_env && flags.has("from") {
        let mut warnings = Vec::new();
        edit.add_env_from(&cx.get(&cx.target(flags.text("from"))?)?, &mut warnings)?;
        console::notes(warnings);
    }
    Ok(edit)
}

fn patch_error(flags: &Invocation<'_>, error: Error) -> Error {
    let start = match flags.command.name() {
        "env" => "failed to patch env update to pod template:",
        "image" => "failed to patch image update to pod template:",
        "resources" => "failed to patch resources update to pod template",
        "serviceaccount" => "failed to patch ServiceAccountName",
        "subject" => "failed to patch subjects to rolebinding:",
        "pause" | "resume" | "restart" => "failed to patch:",
        _ => return error,
    };
    format!("{start} {}", error.text()).into()
}

fn list_metadata(flags: &Invocation<'_>, object: &Value, is_single: bool) {
    let field = if flags.command.path == "label" { "labels" } else { "annotations" };
    if !is_single {
        let api_version = text(object, "/apiVersion");
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let kind = qualified(text(object, "/kind"), group);
        let dot = if group.is_empty() { "." } else { "" };
        let name = text(object, "/metadata/name");
        console::note(format!("Listing {field} for {kind}{dot}.{version}/{name}:"));
    }
    let indent = if is_single { "" } else { " " };
    for (key, value) in object["metadata"][field].as_object().into_iter().flatten() {
        console::line(format!("{indent}{key}={}", value.as_str().unwrap_or_default()));
    }
}

/// The value of a `valueFrom`, with `--resolve`.
fn resolve(cx: &Context<'_>, info: &Info<'_>, container: &Value, from: &Value) -> Option<String> {
    if !cx.flags.is_on("resolve") {
        return None;
    }
    if let Some(encoded) = read_key(cx, info, "secrets", &from["secretKeyRef"])
        && let Ok(bytes) = STANDARD.decode(encoded)
    {
        return Some(String::from_utf8_lossy(&bytes).into_owned());
    }
    read_key(cx, info, "configmaps", &from["configMapKeyRef"])
        .or_else(|| downward_value(&info.object, container, from))
}

/// The stored value of a `secretKeyRef` or `configMapKeyRef`. A failed request is printed.
fn read_key(cx: &Context<'_>, info: &Info<'_>, kind: &str, reference: &Value) -> Option<String> {
    let mut target = cx.target(&format!("{kind}/{}", reference["name"].as_str()?)).ok()?;
    if !info.target.namespace.is_empty() {
        target.namespace.clone_from(&info.target.namespace);
    }

    let object = cx
        .get(&target)
        .inspect_err(|error| console::note(format!("error: {}", error.text())))
        .ok()?;
    object["data"][text(reference, "/key")].as_str().map(String::from)
}
