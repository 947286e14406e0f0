//! `kubectl patch`, `replace` and `scale`.

use std::time::Duration;

use http::Method;
use knarr_api_core::PatchType;
use knarr_api_core::json::text;
use knarr_json_core::{Value, json};
use knarr_kubectl_core::edit::record_change_cause;
use knarr_kubectl_core::patch::Patch;
use knarr_kubectl_core::resource::{NoName, Target};
use knarr_kubectl_core::tree::map_at;
use knarr_kubectl_core::{Error, Result};

use super::create::annotated;
use super::delete::Deleter;
use crate::context::{Context, SCHEMA};
use crate::output::Output;
use crate::selection::{Fetch, Info, ignore_not_found};
use crate::writer::{self, Writer};
use crate::{files, watch};

const POLL_PERIOD: Duration = Duration::from_millis(200);

pub(super) fn patch<'a>(cx: &'a Context<'a>) -> Result<()> {
    let writer = Writer::new(cx)?;
    let mut output = Output::new(cx.flags)?;
    let patch = patch_from_flags(cx)?;

    cx.select(&cx.flags.args, NoName::NeedsAllFlag)?.visit_some(Fetch::Named, &mut |info| {
        let patched = if writer.is_local() {
            patch.apply(&SCHEMA, &info.object)?
        } else {
            let patched = writer.patch(&info.target, &patch);
            patched.map_err(|error| explain_unsupported_type(error, &patch, &info.object))?
        };

        let operation = if patched == info.object { "patched (no change)" } else { "patched" };
        output.print(record(&writer, &info.target, patched)?, operation)
    })
}

/// Adds the patch type and the kind to an Unsupported Media Type error.
fn explain_unsupported_type(error: Error, patch: &Patch, object: &Value) -> Error {
    if error.status_code() != Some(415) {
        return error;
    }
    let kind = knarr_kubectl_core::tree::group_version_kind(object);
    error.context(format!("{} is not supported by {kind}", patch.kind.media_type()))
}

fn patch_from_flags(cx: &Context<'_>) -> Result<Patch> {
    let flags = cx.flags;
    Error::first(&[
        (
            flags.has("patch") && flags.has("patch-file"),
            "cannot specify --patch and --patch-file together",
        ),
        (
            !flags.has("patch") && !flags.has("patch-file"),
            "must specify --patch or --patch-file containing the contents of the patch",
        ),
        (
            flags.is_on("local") && !flags.args.is_empty(),
            "cannot specify --local and server resources",
        ),
    ])?;
    flags.check_selection()?;

    let kind = match flags.text("type").to_lowercase().as_str() {
        "" | "strategic" => PatchType::Strategic,
        "merge" => PatchType::Merge,
        "json" => PatchType::Json,
        _ => {
            return Err(format!(
                "--type must be one of [json merge strategic], not {:?}",
                flags.text("type")
            )
            .into());
        }
    };

    let bytes = match flags.text("patch-file") {
        "" => flags.text("patch").into(),
        file => files::read(file).map_err(|error| error.context("unable to read patch file"))?,
    };
    let body = serde_json::from_slice(&bytes).or_else(|_| knarr_yaml_core::to_json(&bytes));
    let body =
        body.map_err(|error| format!("unable to parse {:?}: yaml: {error}", flags.text("patch")))?;
    Ok(Patch { kind, body })
}

/// Implements `--record` for `kubectl patch` and `scale`: sets the change-cause annotation in a
/// second patch.
fn record(writer: &Writer<'_>, target: &Target<'_>, object: Value) -> Result<Value> {
    let mut body = json!({});
    record_change_cause(writer.cx.flags, &mut body);
    let patch = Patch { kind: PatchType::Merge, body };
    if patch.is_empty() || writer.is_local() {
        Ok(object)
    } else {
        writer.patch_at(target.path()?, &patch)
    }
}

pub(super) fn replace<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    let is_forced = cx.flags.is_on("force");
    super::require_files(cx)?;
    let writer = Writer::new(cx)?;
    let mut output = Output::new(flags)?;

    Error::first(&[
        (
            flags.integer("grace-period") >= 0 && !is_forced,
            "--grace-period must have --force specified",
        ),
        (
            !flags.duration("timeout").is_zero() && !is_forced,
            "--timeout must have --force specified",
        ),
        (
            is_forced && !writer.dry_run.suffix().is_empty(),
            "--dry-run can not be used when --force is set",
        ),
    ])?;

    if flags.has("raw") {
        return writer::send_raw(cx, Method::PUT);
    }

    let selection = cx.select(&[], NoName::NeedsAllFlag)?;
    if is_forced {
        return recreate(&writer, &mut output, selection.all(Fetch::Nothing)?);
    }
    selection.visit(Fetch::Nothing, &mut |Info { target, source, object }| {
        let mut object = annotated(cx, object);
        if !writer.is_local() {
            object = overwrite(&writer, &target, object)
                .map_err(|it| it.with_source("replacing", &source))?;
        }
        output.print(object, "replaced")
    })
}

/// Replaces an object. Some resources refuse an update without a resourceVersion, so the current
/// one is added.
fn overwrite(writer: &Writer<'_>, target: &Target<'_>, mut object: Value) -> Result<Value> {
    if text(&object, "/metadata/resourceVersion").is_empty()
        && let Ok(live) = writer.cx.get(target)
    {
        map_at(&mut object, "/metadata")
            .insert("resourceVersion", live["metadata"]["resourceVersion"].clone());
    }
    writer.replace(writer.cx.path(target)?, &object)
}

fn recreate<'a>(writer: &Writer<'a>, output: &mut Output<'_>, infos: Vec<Info<'a>>) -> Result<()> {
    Error::when(infos.is_empty(), "no objects passed to replace")?;
    let mut deleter = Deleter::new(writer.cx)?;
    ignore_not_found(Error::all(infos.iter().filter_map(|info| deleter.delete(info).err())))?;
    deleter.wait()?;
    Error::all(infos.into_iter().filter_map(|info| {
        let created = writer.create(&info.target, &annotated(writer.cx, info.object));
        created.and_then(|object| output.print(object, "replaced")).err()
    }))
}

pub(super) fn scale<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    let replicas = cx.flags.integer("replicas");
    let writer = Writer::new(cx)?;
    let mut output = Output::new(flags)?;
    Error::first(&[
        (
            replicas < 0,
            "The --replicas=COUNT flag is required, and COUNT must be greater than or equal to 0",
        ),
        (
            flags.integer("current-replicas") < -1,
            "The --current-replicas must specify an integer of -1 or greater",
        ),
    ])?;

    let (infos, read_result) = cx.select(&flags.args, NoName::NeedsAllFlag)?.collect(Fetch::Named);
    Error::when(
        flags.has("resource-version") && infos.len() > 1,
        "cannot use --resource-version with multiple resources",
    )?;
    Error::when(infos.is_empty() && read_result.is_ok(), "no objects passed to scale")?;

    for Info { target, mut object, .. } in infos {
        if !writer.is_local() {
            set_scale(&writer, &target)?;
        }
        if let Some(old) = object.pointer_mut("/spec/replicas") {
            *old = replicas.into();
        }
        output.print(record(&writer, &target, object)?, "scaled")?;
    }
    read_result
}

fn set_scale(writer: &Writer<'_>, target: &Target<'_>) -> Result<()> {
    let cx = writer.cx;
    let path = format!("{}/scale", target.path()?);
    let replicas = cx.flags.integer("replicas");
    let mut body = json!({"spec": {"replicas": replicas}});
    loop {
        if let Some(version) = check_scale_preconditions(cx, &path)? {
            body["metadata"] = json!({"resourceVersion": version});
        }
        match writer.patch_at(path.clone(), &Patch { kind: PatchType::Merge, body: body.clone() }) {
            Ok(_) => break,
            Err(error) if error.is_conflict() => std::thread::sleep(POLL_PERIOD),
            Err(error) => return Err(error),
        }
    }

    let deadline = cx.deadline("timeout");
    let is_dry_run = !writer.dry_run.suffix().is_empty();
    if deadline.is_none() || is_dry_run {
        return Ok(());
    }

    loop {
        let scale = cx.api()?.get(&path)?;
        let is_scaled_again = replica_count(&scale, "spec") != replicas;
        if is_scaled_again || replica_count(&scale, "status") == replicas {
            return Ok(());
        }

        let problem = format!("timed out waiting for {:?} to be synced", target.name);
        Error::when(watch::has_passed(deadline), &problem)?;
        std::thread::sleep(POLL_PERIOD);
    }
}

fn replica_count(scale: &Value, part: &str) -> i64 {
    scale[part]["replicas"].as_i64().unwrap_or_default()
}

/// Checks `--current-replicas` and `--resource-version`, if given, and returns the version checked.
fn check_scale_preconditions(cx: &Context<'_>, path: &str) -> Result<Option<String>> {
    let expected = cx.flags.integer("current-replicas");
    if expected == -1 && !cx.flags.has("resource-version") {
        return Ok(None);
    }

    let scale = cx.api()?.get(path)?;
    let actual = replica_count(&scale, "spec");
    let problem = format!("Expected replicas to be {expected}, was {actual}");
    Error::when(expected != -1 && actual != expected, &problem)?;

    let version = text(&scale, "/metadata/resourceVersion");
    let wanted = cx.flags.given("resource-version").filter(|it| !it.is_empty()).unwrap_or(version);
    let problem = format!("Expected resource version to be {wanted}, was {version}");
    Error::when(wanted != version, &problem)?;
    Ok(Some(version.to_owned()))
}
