//! `kubectl apply`, client-side and server-side.

use std::time::Duration;

use knarr_api_core::json::text;
use knarr_json_core::Value;
use knarr_kubectl_core::cli::DryRun;
use knarr_kubectl_core::edit::record_change_cause;
use knarr_kubectl_core::patch::{
    Conflicts, DiffError, LAST_APPLIED, MergeRules, Patch, annotation_to_keep, apply_patch,
    last_applied, remove_nulls, upgrade_managers, with_last_applied, without_last_applied,
};
use knarr_kubectl_core::resource::{NoName, Target};
use knarr_kubectl_core::{Error, Result, go_json};
use knarr_printers_core::yaml;

use super::delete::Deleter;
use super::prune::Pruner;
use crate::console;
use crate::context::{Context, SCHEMA};
use crate::output::{Output, list_of};
use crate::selection::{Fetch, Info};
use crate::writer::{Ownership, Writer};

/// Upstream's retry limit for patches that conflict.
const MAX_RETRIES: usize = 5;

const CONFLICT_ADVICE: &str = "\
Other field managers own these fields. To resolve this, do one of the following:
* Run the command again with --force-conflicts, which makes you their only owner.
* Remove the fields from your manifest, which leaves them to their owners.
* Give the fields their current values, which shares them with their owners.
See https://kubernetes.io/docs/reference/using-api/server-side-apply/#conflicts";

pub(super) fn run<'a>(cx: &'a Context<'a>) -> Result<()> {
    super::require_files(cx)?;
    let writer = writer(cx)?;
    let mut output = Output::new(cx.flags)?;
    check_flags(&writer)?;

    let mut pruner = Pruner::new(writer)?;
    let (mut infos, read_result) = cx.select(&[], NoName::NeedsAllFlag)?.collect(Fetch::Nothing);
    Error::when(infos.is_empty() && read_result.is_ok(), "no objects passed to apply")?;
    pruner.prepare(&mut infos)?;

    let mut errors = Vec::from_iter(read_result.err());
    let mut objects = Vec::new();
    for mut info in infos {
        record_change_cause(cx.flags, &mut info.object);
        let (object, operation) = match apply(&writer, &info) {
            Ok(applied) => applied,
            Err(error) => {
                errors.push(error);
                continue;
            }
        };

        warn_if_deleting(&object, &info.target.name);
        pruner.mark_applied(&info.target, &object);
        if output.shows_objects() {
            objects.push(object);
        } else {
            output.print(object, operation)?;
        }
    }

    Error::all(errors)?;
    match objects.len() {
        0 => {}
        1 => output.print(objects.remove(0), "")?,
        _ => output.print(list_of(objects), "")?,
    }
    pruner.prune(&mut output)
}

fn warn_if_deleting(object: &Value, name: &str) {
    if object["metadata"]["deletionTimestamp"].is_string() {
        console::note(format!(
            "Warning: Detected changes to resource {name} which is currently being deleted."
        ));
    }
}

/// The writer of `apply` and `diff`, whose default field manager depends on `--server-side`.
pub(super) fn writer<'a>(cx: &'a Context<'a>) -> Result<Writer<'a>> {
    let flags = cx.flags;
    let mut writer = Writer::new(cx)?;
    let problem = "--force-conflicts only works with --server-side";
    Error::when(flags.is_on("force-conflicts") && !flags.is_on("server-side"), problem)?;
    if flags.is_on("server-side") && !flags.is_set("field-manager") {
        writer.manager = "kubectl";
    }
    Ok(writer)
}

fn check_flags(writer: &Writer<'_>) -> Result<()> {
    let flags = writer.cx.flags;
    let server_side = flags.is_on("server-side");
    let force = flags.is_on("force");
    let selects_all = flags.is_on("all");
    let prune = flags.is_on("prune");
    let has_set = flags.is_set("applyset");
    let has_selector = flags.has("selector");

    Error::first(&[
        (
            server_side && writer.dry_run == DryRun::Client,
            "--dry-run=client doesn't work with --server-side (did you mean \
             --dry-run=server instead?)",
        ),
        (server_side && force, "--force cannot be used with --server-side"),
        (force && writer.dry_run == DryRun::Server, "--dry-run=server cannot be used with --force"),
        (selects_all && has_selector, "cannot set --all and --selector at the same time"),
        (has_set && !prune, "--applyset requires --prune"),
        (prune && force, "--force cannot be used with --prune"),
        (has_set && selects_all, "--all is incompatible with --applyset"),
        (has_set && has_selector, "--selector is incompatible with --applyset"),
        (
            has_set && flags.is_set("prune-allowlist"),
            "--prune-allowlist is incompatible with --applyset",
        ),
        (
            prune && !has_set && !selects_all && !has_selector,
            "all resources selected for prune without explicitly passing --all. To prune \
             all resources, pass the --all flag. If you did not mean to prune all \
             resources, specify a label selector",
        ),
        (
            prune && !has_set && server_side,
            "--prune is in alpha and doesn't currently work on objects created by \
             server-side apply",
        ),
        (
            flags.has("subresource") && !server_side,
            "--subresource can only be specified for --server-side",
        ),
    ])
}

/// Applies one object. Returns the result, and the operation to print, such as `configured`.
fn apply<'a>(writer: &Writer<'a>, info: &Info<'a>) -> Result<(Value, &'static str)> {
    let Info { target, source, object } = info;
    let prefix = text(object, "/metadata/generateName");
    Error::when(
        target.name.is_empty() && !prefix.is_empty(),
        &format!("from {prefix}: cannot use generate name with apply"),
    )?;

    if writer.cx.flags.is_on("server-side") {
        let applied = server_side(writer, info)?;
        return Ok((take_over_fields(writer, info, applied), "serverside-applied"));
    }

    let Some(live) = find_live(writer.cx, info)? else {
        return Ok((
            create(writer, info).map_err(|it| it.with_source("creating", source))?,
            "created",
        ));
    };

    if last_applied(&live).is_none() {
        console::note(format!(
            "Warning: resource {}/{} is missing the {LAST_APPLIED} annotation which is required \
             by kubectl apply. kubectl apply should only be used on resources created \
             declaratively by either kubectl create --save-config or kubectl apply. The missing \
             annotation will be patched automatically.",
            target.resource.plural, target.name
        ));
    }
    update(writer, info, live)
}

pub(super) fn find_live(cx: &Context<'_>, info: &Info<'_>) -> Result<Option<Value>> {
    let operation = format!(
        "retrieving current configuration of:\n{}\nfrom server for:",
        summary(&info.target)
    );
    cx.find(&info.target).map_err(|error| error.with_source(&operation, &info.source))
}

fn summary(Target { resource, namespace, name }: &Target<'_>) -> String {
    let version = format!("{}/{}", resource.group, resource.version);
    format!(
        "Resource: \"{version}, Resource={}\", GroupVersionKind: \"{version}, Kind={}\"\n\
         Name: {name:?}, Namespace: {namespace:?}",
        resource.plural, resource.kind
    )
}

fn create(writer: &Writer<'_>, info: &Info<'_>) -> Result<Value> {
    let mut object = with_last_applied(&info.object);
    remove_nulls(&mut object);
    if writer.is_local() { Ok(object) } else { writer.create(&info.target, &object) }
}

pub(super) fn update<'a>(
    writer: &Writer<'a>,
    info: &Info<'a>,
    mut live: Value,
) -> Result<(Value, &'static str)> {
    let mut retries = 0;
    loop {
        let patch = three_way_patch(writer.cx, info, &live);
        let outcome = match &patch {
            Err(error) => Err(error.clone()),
            Ok(patch) if patch.is_empty() => Ok((live.clone(), "unchanged")),
            Ok(patch) if writer.is_local() => {
                patch.apply(&SCHEMA, &live).map(|it| (it, "configured"))
            }
            Ok(patch) => writer.patch(&info.target, patch).map(|it| (it, "configured")),
        };

        match outcome {
            Err(error) if error.is_conflict() && retries < MAX_RETRIES => {
                // The first retry is immediate.
                if retries > 0 {
                    std::thread::sleep(Duration::from_secs(1));
                }
                live = writer.cx.get(&info.target)?;
                retries += 1;
            }
            Err(error)
                if matches!(error.status_code(), Some(409 | 422))
                    && writer.cx.flags.is_on("force") =>
            {
                return Ok((recreate(writer, info, &live)?, "configured"));
            }
            Err(error) => {
                let body = patch.map(|patch| go_json::encode(&patch.body)).unwrap_or_default();
                let operation =
                    format!("applying patch:\n{body}\nto:\n{}\nfor:", summary(&info.target));
                return Err(error
                    .with_source("patching", &info.source)
                    .with_source(&operation, &info.source));
            }
            done => return done,
        }
    }
}

fn three_way_patch(cx: &Context<'_>, info: &Info<'_>, live: &Value) -> Result<Patch> {
    let is_on_by_default = |flag| !cx.flags.is_set(flag) || cx.flags.is_on(flag);
    let builtin = MergeRules::builtin(&SCHEMA, live);
    // Without the OpenAPI document, a JSON merge patch is used, as for a custom resource.
    let document = (builtin.is_none() && is_on_by_default("openapi-patch"))
        .then(|| cx.openapi(info.target.resource).ok())
        .flatten();
    let rules = builtin.or_else(|| MergeRules::from_openapi(document.as_deref()?, live));

    let conflicts =
        if is_on_by_default("overwrite") { Conflicts::Overwrite } else { Conflicts::Refuse };
    // In `diff`, a new annotation would repeat every change, and raise a Deployment's generation.
    let configure =
        if cx.flags.command.path == "diff" { without_last_applied } else { with_last_applied };

    apply_patch(rules, &configure(&info.object), live, conflicts).map_err(|error| match error {
        DiffError::Invalid(message) => message.into(),
        DiffError::Conflict { patch, changes } => {
            let patch = yaml::to_string(&patch);
            let changes = yaml::to_string(&changes);
            format!(
                "patch:\n{patch}\nconflicts with changes made from original to \
             current:\n{changes}\n"
            )
            .into()
        }
    })
}

/// Implements `--force`: deletes and recreates an object. The old one is restored if the new one is
/// refused.
fn recreate<'a>(writer: &Writer<'a>, info: &Info<'a>, live: &Value) -> Result<Value> {
    let mut deleter = Deleter::new(writer.cx)?;
    deleter.delete_quietly(&info.target)?;
    deleter.wait()?;
    create(writer, info).map_err(|error| match writer.create(&info.target, live) {
        Ok(_) => error,
        Err(also) => format!(
            "failed to recreate the object: {}\nfailed to restore the old object: {}",
            error.text(),
            also.text()
        )
        .into(),
    })
}

pub(super) fn server_side(writer: &Writer<'_>, info: &Info<'_>) -> Result<Value> {
    let ownership = if writer.cx.flags.is_on("force-conflicts") {
        Ownership::Force
    } else {
        Ownership::Respect
    };
    writer.apply(&info.target, &info.object, ownership).map_err(|error| match error.status_code() {
        Some(409) => format!("{}\n{CONFLICT_ADVICE}", error.text()).into(),
        Some(415) => {
            format!("Server-side apply not available on the server: ({})", error.text()).into()
        }
        _ => error,
    })
}

/// Migrates the fields owned by client-side `apply` to the server-side field manager. A failure is
/// only a warning.
fn take_over_fields(writer: &Writer<'_>, info: &Info<'_>, applied: Value) -> Value {
    if writer.cx.flags.has("subresource") {
        return applied;
    }
    migrate_managers(writer, info, applied.clone()).unwrap_or_else(|error| {
        console::note(format!(
            "Warning: failed to migrate the fields of client-side apply; the next apply will try \
                 again: {}",
            error.text()
        ));
        applied
    })
}

fn migrate_managers(writer: &Writer<'_>, info: &Info<'_>, mut object: Value) -> Result<Value> {
    if writer.manager == "kubectl"
        && let Some(annotation) = annotation_to_keep(&object)
    {
        let mut annotation_writer = *writer;
        annotation_writer.manager = "kubectl-last-applied";
        object = annotation_writer.apply(&info.target, &annotation, Ownership::Respect)?;
    }

    for _ in 0..MAX_RETRIES {
        let Some(patch) = upgrade_managers(&object, writer.manager) else { break };
        match writer.patch(&info.target, &patch) {
            Ok(_) => return server_side(writer, info),
            Err(error) if error.is_conflict() => object = writer.cx.get(&info.target)?,
            Err(error) => return Err(error),
        }
    }
    Ok(object)
}
