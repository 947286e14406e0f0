//! `kubectl run` and `kubectl debug`, which start a container and may attach to it.

use knarr_api_core::json::text;
use knarr_json_core::Value;
use knarr_kubectl_core::generate::{DebugPlan, DebugRequest};
use knarr_kubectl_core::pods::{container_status, is_finished, is_ready};
use knarr_kubectl_core::resource::Manifest;
use knarr_kubectl_core::tree::name;
use knarr_kubectl_core::{Error, Result};

use super::create::submit;
use super::delete::Deleter;
use super::{exec, pods};
use crate::context::Context;
use crate::output::Output;
use crate::selection::{Fetch, Info, ignore_not_found};
use crate::writer::Writer;
use crate::{console, watch};

pub(super) fn run<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    Error::when(flags.has("kustomize"), "run takes no files; use create or apply")?;
    let writer = Writer::new(cx)?;
    let mut output = Output::new(flags)?;

    let (pod, service) = cx.generator()?.run()?;
    let pod = submit(&writer, pod)?;
    // The Pod exists by now, so a failure of the Service is reported only at the end.
    let (service, expose_result) = match service.map(|service| submit(&writer, service)).transpose()
    {
        Ok(service) => (service, Ok(())),
        Err(error) => (None, Err(error)),
    };
    if let Some(service) = &service {
        output.print(service.clone(), "created")?;
    }
    if !flags.attaches() {
        return output.print(pod, "created").and(expose_result);
    }

    let outcome = follow(cx, &pod);
    // The exit code is the container's, whether or not the objects can be deleted.
    if flags.is_on("rm") {
        for object in [pod].into_iter().chain(service) {
            if let Err(error) = ignore_not_found(remove(cx, object)) {
                console::note(format!("warning: failed to clean up: {}", error.text()));
            }
        }
    }
    outcome.and(expose_result)
}

fn remove<'a>(cx: &'a Context<'a>, object: Value) -> Result<()> {
    let mut deleter = Deleter::new(cx)?;
    deleter.delete(&cx.locate(Manifest { source: String::new(), object })?)?;
    if cx.flags.is_on("wait") { deleter.wait() } else { Ok(()) }
}

/// Attaches to the Pod of `kubectl run`, and exits with its exit code.
fn follow(cx: &Context<'_>, pod: &Value) -> Result<()> {
    let target = pods::target(cx, pod)?;
    let wait = |is_reached: &dyn Fn(&Value) -> bool| -> Result<Value> {
        watch::until_state(cx.api()?, &target, cx.deadline("pod-running-timeout"), &mut |it| {
            Ok(is_reached(it))
        })
    };

    let pod = wait(&|pod| is_finished(pod) || is_ready(pod))?;
    let container = text(pods::container(cx, &pod, "")?, "/name");
    let logged = print_log(cx, &pod, container);
    if is_finished(&pod) {
        logged?;
    } else {
        if let Err(error) = logged {
            console::note(format!("warning: couldn't fetch pre-attach logs: {}", error.text()));
        }
        attach_or_print_log(cx, &pod, container)?;
    }

    if cx.flags.is_on("leave-stdin-open") {
        return Ok(());
    }
    let pod = match text(&pod, "/spec/restartPolicy") {
        "Never" => wait(&is_finished)?,
        "OnFailure" => wait(&|pod| pod["status"]["phase"] == "Succeeded")?,
        _ => return Ok(()),
    };

    exit_result(&pod, &format!("pod {}/{}", target.namespace, target.name))
}

/// Turns the exit code of a finished Pod's first container into the command's own.
fn exit_result(pod: &Value, subject: &str) -> Result<()> {
    let terminated = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
    match terminated["exitCode"].as_u64().and_then(|code| u8::try_from(code).ok()) {
        _ if pod["status"]["phase"] == "Succeeded" => Ok(()),
        Some(code @ 1..) => {
            let message = format!(
                "{subject} terminated ({})\n{}",
                text(terminated, "/reason"),
                text(terminated, "/message")
            );
            Err(Error::Exit { code, message })
        }
        _ => Err(format!("{subject} failed with unknown exit code").into()),
    }
}

fn print_log(cx: &Context<'_>, pod: &Value, container: &str) -> Result<()> {
    cx.api()?.open(pods::request(cx, pod, "log")?.param("container", container))?.copy_out()
}

fn attach_or_print_log(cx: &Context<'_>, pod: &Value, container: &str) -> Result<()> {
    exec::attach_to(cx, pod, container).or_else(|error| {
        let pod_name = name(pod);
        let why = error.text();
        console::note(format!(
            "warning: couldn't attach to pod/{pod_name}, falling back to streaming logs: {why}"
        ));
        print_log(cx, pod, container)
    })
}

pub(super) fn debug<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    cx.generator()?.check_debug()?;

    if flags.has("target") && !flags.is_on("quiet") {
        console::line(format!(
            "Targeting container {:?}. If you don't see processes from this container it may be \
             because the container runtime doesn't support this feature.",
            flags.text("target")
        ));
    }
    if flags.text("profile") == "legacy" {
        console::note(
            "--profile=legacy is deprecated and planned to be removed in v1.39. It is recommended \
             to specify other profile, for example \"--profile=general\".",
        );
    }

    cx.select_names("pods", flags.before_dash())?
        .visit(Fetch::All, &mut |info| debug_one(cx, &info))
}

fn debug_one<'a>(cx: &'a Context<'a>, info: &Info<'_>) -> Result<()> {
    let flags = cx.flags;
    let writer = Writer::new(cx)?;
    let DebugPlan { request, container, notes, warnings } = cx.generator()?.debug(&info.object)?;
    notes.iter().for_each(console::line);
    console::notes(warnings);

    let pod = match request {
        DebugRequest::Create(pod) => submit(&writer, pod)?,
        DebugRequest::Ephemeral(patch) => {
            writer.patch_at(format!("{}/ephemeralcontainers", info.target.path()?), &patch)?
        }
    };
    if flags.is_on("replace") && info.object["kind"] == "Pod" {
        writer.delete(&info.target, &writer.delete_options(0)?)?;
    }
    if !flags.attaches() || container.is_empty() {
        return Ok(());
    }

    attach_when_started(cx, &pod, &container)
}

/// Waits for a container to start, and attaches to it. Prints its log if it has already exited.
fn attach_when_started(cx: &Context<'_>, pod: &Value, container: &str) -> Result<()> {
    let flags = cx.flags;
    let state = |pod: &Value| {
        container_status(pod, container).map_or(Value::Null, |it| it["state"].clone())
    };

    let target = pods::target(cx, pod)?;
    let pod = watch::until_state(cx.api()?, &target, None, &mut |pod| {
        let state = state(pod);
        if !flags.is_on("quiet")
            && let Some(message) = state["waiting"]["message"].as_str()
        {
            console::note(format!("Warning: container {container}: {message}"));
        }
        Ok(state["running"].is_object() || state["terminated"].is_object())
    })?;

    if state(&pod)["terminated"].is_object() {
        print_log(cx, &pod, container)
    } else {
        attach_or_print_log(cx, &pod, container)
    }
}
