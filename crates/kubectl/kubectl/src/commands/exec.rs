//! `kubectl exec` and `kubectl attach`.

use knarr_api_core::json::{items, text};
use knarr_json_core::Value;
use knarr_kubectl_core::detach::DetachKeys;
use knarr_kubectl_core::pods::is_finished;
use knarr_kubectl_core::tree::name;
use knarr_kubectl_core::{Error, Result};
use knarr_printers_core::Change;

use super::pods;
use crate::console;
use crate::context::Context;
use crate::streams::remote_command::{Mode, Process};
use crate::streams::terminal;

pub(super) fn exec<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    let has_misplaced_command = match flags.dash {
        None => flags.args.len() > usize::from(!flags.has_files()),
        Some(before_dash) => before_dash > 1 && cx.has(Change::ExecArgumentsError),
    };
    if has_misplaced_command {
        return Err(flags.usage_error(
            "exec [POD] [COMMAND] is not supported anymore. Use exec [POD] -- [COMMAND] instead",
        ));
    }

    let names = flags.before_dash();
    let command = flags.after_dash();
    Error::when(
        names.is_empty() && !flags.has_files(),
        "pod, type/name or --filename must be specified",
    )?;
    Error::when(command.is_empty(), "you must specify at least one command for the container")?;
    if names.len() > 1 {
        console::note(format!(
            "Warning: arguments before -- are ignored: {}",
            names[1..].join(" ")
        ));
    }

    let pod = pods::pods_of(cx, &pods::owner(cx, &names[..names.len().min(1)])?)?.remove(0);
    let container = exec_container(cx, &pod)?;
    let mode = terminal::mode(flags, flags.is_on("tty"));
    terminal::interact(start(cx, &pod, container, command, mode)?, mode, DetachKeys::default())
}

/// The container that `-c` selects, in a Pod that has not completed.
pub(super) fn exec_container<'a>(cx: &Context<'_>, pod: &'a Value) -> Result<&'a str> {
    let problem = "cannot exec into a container in a completed pod; current phase is";
    Error::when(is_finished(pod), &format!("{problem} {}", text(pod, "/status/phase")))?;
    Ok(text(pods::container(cx, pod, cx.flags.text("container"))?, "/name"))
}

pub(super) fn start(
    cx: &Context<'_>,
    pod: &Value,
    container: &str,
    command: &[impl AsRef<str>],
    mode: Mode,
) -> Result<Process> {
    let request = pods::request(cx, pod, "exec")?;
    let request = command
        .iter()
        .fold(request, |request, word| request.empty_or_param("command", word.as_ref()));
    Process::connect(cx.api()?, request.param("container", container), mode)
}

pub(super) fn attach<'a>(cx: &'a Context<'a>) -> Result<()> {
    let args = &cx.flags.args;
    Error::when(args.is_empty(), "at least 1 argument is required for attach")?;
    let problem = "expected POD, TYPE/NAME, or TYPE NAME, (at most 2 arguments) saw";
    Error::when(args.len() > 2, &format!("{problem} {}: [{}]", args.len(), args.join(" ")))?;
    let pod = pods::pods_of(cx, &pods::owner(cx, &[args.join("/")])?)?.remove(0);
    let problem = "cannot attach a container in a completed pod; current phase is";
    Error::when(is_finished(&pod), &format!("{problem} {}", text(&pod, "/status/phase")))?;
    attach_to(cx, &pod, cx.flags.text("container"))
}

pub(super) fn attach_to(cx: &Context<'_>, pod: &Value, container: &str) -> Result<()> {
    let flags = cx.flags;
    let keys = DetachKeys::parse(cx.flags.text("detach-keys"))?;
    let container = pods::container(cx, pod, container)
        .map_err(|it| it.context("cannot attach to the container"))?;
    let container_name = text(container, "/name");
    let has_tty = container["tty"] == true;

    let is_quiet = flags.is_on("quiet");
    if flags.is_on("tty") && !has_tty && !is_quiet {
        console::note(format!(
            "error: Unable to use a TTY - container {container_name} did not allocate one"
        ));
    }
    let mode = terminal::mode(flags, has_tty);
    if !is_quiet {
        console::note(
            "All commands and output from this session will be recorded in container logs, \
             including credentials and sensitive information passed through the command prompt.\n\
             If you don't see a command prompt, try pressing enter.",
        );
    }

    let process = Process::connect(
        cx.api()?,
        pods::request(cx, pod, "attach")?.param("container", container_name),
        mode,
    )?;
    let keys = if mode == Mode::Terminal { keys } else { DetachKeys::default() };
    terminal::interact(process, mode, keys)?;

    if mode == Mode::Terminal && !is_quiet {
        console::line(reattach_hint(pod, container_name));
    }
    Ok(())
}

fn reattach_hint(pod: &Value, container_name: &str) -> String {
    let command = format!(
        "'kubectl attach {} -c {container_name} -n {} -i -t'",
        name(pod),
        text(pod, "/metadata/namespace")
    );

    let is_ephemeral =
        items(pod, "/spec/ephemeralContainers").any(|it| it["name"] == container_name);
    if is_ephemeral {
        format!(
            "Session ended, the ephemeral container will not be restarted but may be reattached \
             using {command} if it is still running"
        )
    } else {
        format!("Session ended, resume using {command} command")
    }
}
