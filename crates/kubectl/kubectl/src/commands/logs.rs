//! `kubectl logs`.

use std::time::Duration;

use jiff::Timestamp;
use knarr_api_core::json::text;
use knarr_json_core::Value;
use knarr_kubectl_core::cli::Invocation;
use knarr_kubectl_core::pods::forget_missing_default;
use knarr_kubectl_core::tree::name;
use knarr_kubectl_core::{Error, Result};

use super::pods;
use crate::api::Request;
use crate::context::{Context, parallel};
use crate::selection::Fetch;
use crate::{console, watch};

const USAGE: &str = "expected 'logs [-f] [-p] (POD | TYPE/NAME) [-c CONTAINER]'.\n\
                     POD or TYPE/NAME is a required argument for the logs command";
const RETRY_DELAY: Duration = Duration::from_secs(1);

struct Log {
    request: Request,
    prefix: String,
}

pub(super) fn run<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    let container = match (flags.args.as_slice(), flags.has("selector")) {
        ([_], true) => {
            return Err(flags.usage_error("only a selector (-l) or a POD name is allowed"));
        }
        ([], true) | ([_], false) => flags.text("container"),
        ([_, container], false) => container,
        _ => return Err(flags.usage_error(USAGE)),
    };
    check_flags(flags, container)?;

    let logs = select_logs(cx, container)?;
    if flags.is_on("follow") && logs.len() > 1 {
        return follow_concurrently(cx, &logs);
    }
    logs.iter().try_for_each(|log| print(cx, log, logs.len()))
}

/// The log request for each selected container of each selected Pod.
fn select_logs<'a>(cx: &'a Context<'a>, container: &str) -> Result<Vec<Log>> {
    let flags = cx.flags;
    let mut logs = Vec::new();
    for mut pod in find_pods(cx)? {
        if container.is_empty() && !flags.is_on("all-containers") {
            console::notes(Vec::from_iter(forget_missing_default(&mut pod)));
        }
        let containers = match flags.is_on("all-containers") {
            true => knarr_kubectl_core::pods::containers(&pod).collect(),
            false => vec![pods::container(cx, &pod, container)?],
        };

        for container in containers.into_iter().map(|it| text(it, "/name")) {
            let request =
                with_options(flags, pods::request(cx, &pod, "log")?.param("container", container))?;
            let has_prefix = flags.is_on("prefix") || flags.is_on("all-pods");
            let prefix = if has_prefix {
                format!("[pod/{}/{container}] ", name(&pod))
            } else {
                String::new()
            };
            logs.push(Log { request, prefix });
        }
    }
    Ok(logs)
}

fn follow_concurrently(cx: &Context<'_>, logs: &[Log]) -> Result<()> {
    let count = logs.len();
    let limit = cx.flags.integer("max-log-requests");
    let problem = format!(
        "you are attempting to follow {count} log streams, but maximum allowed concurrency is \
         {limit}, use --max-log-requests to increase the limit"
    );
    Error::when(i64::try_from(count).is_ok_and(|count| count > limit), &problem)?;

    // Exit at the first error, because the other streams may never end.
    parallel(logs, count, |log| {
        if let Err(error) = print(cx, log, count) {
            console::note(error.to_string());
            console::exit(error.exit_code().into());
        }
    });
    Ok(())
}

fn check_flags(flags: &Invocation<'_>, container: &str) -> Result<()> {
    Error::first(&[
        (
            flags.has("since-time") && !flags.duration("since").is_zero(),
            "at most one of `sinceTime` or `sinceSeconds` may be specified",
        ),
        (
            flags.is_on("all-containers") && !container.is_empty(),
            &format!(
                "--all-containers=true should not be specified with container name {container}"
            ),
        ),
        (
            flags.is_set("container") && flags.args.len() == 2,
            "only one of -c or an inline [CONTAINER] arg is allowed",
        ),
        (flags.has("at") && flags.is_on("follow"), "--at cannot be used with --follow"),
        (flags.integer("limit-bytes") < 0, "--limit-bytes must be greater than 0"),
        (flags.duration("since").is_negative(), "--since must be greater than 0"),
        (flags.integer("tail") < -1, "--tail must be greater than or equal to -1"),
    ])
}

fn find_pods<'a>(cx: &'a Context<'a>) -> Result<Vec<Value>> {
    let namespace = &cx.namespace()?.name;
    if cx.flags.has("selector") {
        let infos = cx.select_names("pods", &[])?.all(Fetch::All)?;
        if infos.is_empty() {
            cx.note_nothing_found(namespace);
        }
        return Ok(infos.into_iter().map(|info| info.object).collect());
    }

    let owner =
        pods::owner(cx, &cx.flags.args[..1]).map_err(|error| match error.is_not_found() {
            true => {
                format!("error from server (NotFound): {} in namespace {namespace:?}", error.text())
                    .into()
            }
            false => error,
        })?;

    let mut candidates = pods::pods_of(cx, &owner)?;
    if candidates.len() > 1 && !cx.flags.is_on("all-pods") {
        console::note(format!(
            "Found {} pods, using pod/{}",
            candidates.len(),
            name(&candidates[0])
        ));
        candidates.truncate(1);
    }
    Ok(candidates)
}

fn with_options(flags: &Invocation<'_>, request: Request) -> Result<Request> {
    let positive = |number: i64| if number > 0 { number.to_string() } else { String::new() };
    let tail = match flags.integer("tail") {
        -1 if flags.has("selector") && !flags.is_set("tail") => "10".to_owned(),
        -1 => String::new(),
        lines => lines.to_string(),
    };

    let since =
        flags.has("since-time").then(|| flags.text("since-time").parse::<Timestamp>()).transpose();
    let since = since
        .map_err(|_| format!("parsing time {:?}: expected RFC 3339", flags.text("since-time")))?;

    Ok(request
        .long_running("follow", flags.is_on("follow"))
        .switch("insecureSkipTLSVerifyBackend", flags.is_on("insecure-skip-tls-verify-backend"))
        .param("limitBytes", &positive(flags.integer("limit-bytes")))
        .switch("previous", flags.is_on("previous"))
        .param("sinceSeconds", &positive(flags.duration("since").as_secs_f64().round() as i64))
        .param("sinceTime", &since.map(|time| format!("{time:.0}")).unwrap_or_default())
        .param("tailLines", &tail)
        .switch("timestamps", flags.is_on("timestamps")))
}

/// Prints one log. With `--follow`, it waits for a container that has not started yet.
fn print(cx: &Context<'_>, log: &Log, streams: usize) -> Result<()> {
    let deadline = cx.deadline("pod-running-timeout");
    loop {
        match copy(cx, log, streams) {
            Err(error) if cx.flags.is_on("ignore-errors") => {
                console::line(format!("error: {}", error.text()));
                return Ok(());
            }
            Err(error @ Error::Server(_))
                if cx.flags.is_on("follow") && !watch::has_passed(deadline) =>
            {
                console::note(error.text());
                std::thread::sleep(RETRY_DELAY);
            }
            outcome => return outcome,
        }
    }
}

/// Copies a log to standard output; line by line if there are several, so that they do not mix.
fn copy(cx: &Context<'_>, log: &Log, streams: usize) -> Result<()> {
    let mut body = cx.api()?.open(log.request.clone())?;
    if streams == 1 && log.prefix.is_empty() {
        return body.copy_out();
    }
    while let Some(line) = body.line()? {
        console::write(&[log.prefix.as_bytes(), &line].concat());
    }
    Ok(())
}
