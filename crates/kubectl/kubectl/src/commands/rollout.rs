//! `kubectl rollout status`, `history` and `undo`.

use std::ops::ControlFlow;

use knarr_describe_core::pod_template;
use knarr_json_core::Value;
use knarr_kubectl_core::edit::CHANGE_CAUSE;
use knarr_kubectl_core::edit::rollout::{self, Progress, Revision};
use knarr_kubectl_core::patch::{LAST_APPLIED, last_applied};
use knarr_kubectl_core::resource::NoName;
use knarr_kubectl_core::tree::{group_kind, map_at, qualified};
use knarr_kubectl_core::{Error, Result, pods};
use knarr_printers_core::TabWriter;

use crate::api::Request;
use crate::context::Context;
use crate::output::Output;
use crate::selection::{Fetch, Info, Selection};
use crate::writer::Writer;
use crate::{console, watch};

fn select<'a>(cx: &'a Context<'a>) -> Result<Selection<'a>> {
    let flags = cx.flags;
    let revision = cx.flags.integer("revision");
    Error::when(flags.args.is_empty() && !flags.has_files(), "required resource not specified")?;
    Error::when(revision < 0, &format!("revision must be a positive integer: {revision}"))?;
    cx.select(&flags.args, NoName::SelectsAll)
}

pub(super) fn status<'a>(cx: &'a Context<'a>) -> Result<()> {
    let selection = select(cx)?;
    let mut is_empty = true;
    selection.visit(Fetch::All, &mut |info| {
        is_empty = false;
        let api = cx.api()?;
        let request = watch::only(&info.target);
        let deadline = cx.deadline("timeout");
        watch::until(api, request, deadline, watch::TIMED_OUT, &mut |object| {
            let object = object.ok_or("object has been deleted")?;
            let progress = rollout::status(&object, cx.flags.integer("revision"))?;
            let is_last = matches!(progress, Progress::Complete(_)) || !cx.flags.is_on("watch");

            let (Progress::Waiting(line) | Progress::Complete(line)) = progress;
            console::line(line);
            Ok(if is_last { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })
    })?;

    if is_empty {
        cx.note_nothing_found(&selection.namespace);
    }
    Ok(())
}

/// The ReplicaSets or ControllerRevisions that may belong to a workload.
fn records(cx: &Context<'_>, info: &Info<'_>, role: &str) -> Result<Vec<Value>> {
    let kind = match group_kind(&info.object) {
        ("apps", "Deployment") => "replicasets.apps",
        ("apps", "DaemonSet" | "StatefulSet") => "controllerrevisions.apps",
        (group, kind) => {
            return Err(
                format!("no {role} has been implemented for {:?}", qualified(kind, group)).into()
            );
        }
    };
    let request = Request::get(cx.resource(kind)?.path(&info.target.namespace));
    cx.list(&request.param("labelSelector", &pods::selector(&info.object)?))
}

pub(super) fn history<'a>(cx: &'a Context<'a>) -> Result<()> {
    let mut output = Output::new(cx.flags)?;
    let wanted = cx.flags.integer("revision");

    select(cx)?.visit(Fetch::All, &mut |info| {
        let records = records(cx, &info, "history viewer")?;
        let mut revisions = rollout::history(&info.object, &records);
        let has_history = !revisions.is_empty();
        revisions.retain(|revision| wanted == 0 || revision.number == wanted);
        Error::when(has_history && revisions.is_empty(), "unable to find the specified revision")?;

        if cx.flags.has("output") {
            return revisions.iter().try_for_each(|it| output.print(it.record.clone(), ""));
        }
        let text = match revisions.as_slice() {
            [] => "\nNo rollout history found.".to_owned(),
            [revision, ..] if wanted > 0 => {
                format!("with revision #{wanted}\n{}", revision_template(cx, revision))
            }
            listed => format!("\n{}", revision_table(listed)),
        };
        output.print(info.object, &text)
    })
}

fn revision_template(cx: &Context<'_>, revision: &Revision<'_>) -> String {
    let mut template = revision.template.clone();
    if !revision.cause.is_empty() && revision.record["kind"] == "ReplicaSet" {
        map_at(&mut template, "/metadata/annotations").insert(CHANGE_CAUSE, revision.cause.into());
    }
    pod_template(&template, &|change| cx.has(change))
}

fn revision_table(revisions: &[Revision<'_>]) -> String {
    let mut table = TabWriter::for_descriptions();
    table.write("REVISION\tCHANGE-CAUSE\n");
    for Revision { number, cause, .. } in revisions {
        table.write(&format!("{number}\t{}\n", if cause.is_empty() { "<none>" } else { cause }));
    }
    table.flush()
}

pub(super) fn undo<'a>(cx: &'a Context<'a>) -> Result<()> {
    let writer = Writer::new(cx)?;
    let mut output = Output::new(cx.flags)?;

    select(cx)?.visit(Fetch::All, &mut |info| {
        let records = records(cx, &info, "rollbacker")?;
        let revision = cx.flags.integer("to-revision");
        if last_applied(&info.object).is_some() {
            console::note(format!(
                "Warning: resource {}/{} was previously managed with 'kubectl apply'. Rolling \
                 back will not update the {LAST_APPLIED} annotation, which may cause unexpected \
                 behavior on future 'kubectl apply' operations. Consider using 'kubectl apply' \
                 with your previous configuration file instead.",
                info.target.resource.plural, info.target.name
            ));
        }

        let undo = rollout::undo(&info.object, &records, revision)?;
        if writer.is_local() {
            let prefix =
                if info.object["kind"] == "Deployment" { "" } else { "will roll back to " };
            let template = pod_template(&undo.template, &|change| cx.has(change));
            return output.print(info.object, &format!("{prefix}{template}"));
        }

        if let Some(patch) = &undo.patch {
            let patched = writer.patch(&info.target, patch);
            patched
                .map_err(|error| error.context(format!("failed restoring revision {revision}")))?;
        }
        output.print(info.object, &undo.outcome)
    })
}
