//! `kubectl describe`.

use jiff::tz::TimeZone;
use knarr_api_core::{ClientError, Reason, Status};
use knarr_describe_core::{Answers, Events, Request as Lookup};
use knarr_kubectl_core::resource::{NoName, Target, Targets};
use knarr_kubectl_core::{Error, Result, tree};
use serde_json::{Value, json};

use crate::api::Request;
use crate::console;
use crate::context::Context;
use crate::selection::Fetch;

pub(super) fn run<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    Error::when(flags.args.is_empty() && !flags.has_files(), &super::missing_type("describe"))?;
    let selection = cx.select(&flags.args, NoName::SelectsAll)?;
    let (infos, outcome) = selection.collect(Fetch::All);
    if let (Err(error), Targets::Named(named), 2) = (&outcome, &selection.targets, flags.args.len())
        && let ([target], true) = (named.as_slice(), error.is_not_found())
    {
        return if by_prefix(cx, target)? { Ok(()) } else { outcome };
    }
    // Upstream shows Events by default only for one object.
    let wants_events =
        flags.is_on("show-events") && (infos.len() == 1 || flags.is_set("show-events"));
    let (mut errors, mut separator) = (Vec::from_iter(outcome.err()), "");
    for info in &infos {
        match describe(cx, &info.object, if wants_events { Events::Show } else { Events::Hide }) {
            Ok(text) => {
                console::print(&format!("{}{text}", std::mem::replace(&mut separator, "\n\n")))
            }
            Err(error) => errors.push(error),
        }
    }
    if infos.is_empty() && errors.is_empty() {
        cx.note_nothing_found(&selection.namespace);
    }
    Error::all(errors)
}

/// Describes the objects whose names start with the target's; returns whether there are any.
fn by_prefix(cx: &Context<'_>, target: &Target<'_>) -> Result<bool> {
    let mut objects = cx.list(&Request::get(target.resource.path(&target.namespace)))?;
    objects.retain(|object| tree::name(object).starts_with(&target.name));
    let flags = cx.flags;
    let wants_events = flags.is_on("show-events") && flags.is_set("show-events");
    for object in &objects {
        console::line(describe(
            cx,
            object,
            if wants_events { Events::Show } else { Events::Hide },
        )?);
    }
    Ok(!objects.is_empty())
}

fn describe(cx: &Context<'_>, object: &Value, events: Events) -> Result<String> {
    let answer = |lookup: Lookup| {
        let answer = match &lookup {
            Lookup::Object { path } => cx.api().and_then(|api| api.get(path)),
            Lookup::List { .. } => {
                cx.list(&Request::get(lookup.target())).map(|it| json!({"items": it}))
            }
        };
        (lookup, answer.map_err(client_error))
    };
    render(
        object,
        events,
        &knarr_describe_core::requests(object, events).into_iter().map(answer).collect(),
    )
}

fn render(object: &Value, events: Events, answers: &Answers) -> Result<String> {
    let now = knarr_clock::now().to_zoned(local_zone().unwrap_or(TimeZone::UTC));
    knarr_describe_core::describe(object, events, answers, &now).map_err(|error| match &error {
        knarr_describe_core::Error::Request(ClientError::Refused(status)) => {
            knarr_kubectl_core::ServerError::from_status(&status.to_json()).into()
        }
        _ => error.to_string().into(),
    })
}

/// The section `Pod Template` of a workload's description.
pub(super) fn pod_template(template: &Value) -> Result<String> {
    let object =
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "spec": {"template": template}});
    let text = render(&object, Events::Hide, &Answers::new())?;
    Ok(text[text.find("Pod Template:").unwrap_or_default()..].to_owned())
}

fn client_error(error: Error) -> ClientError {
    let Error::Server(error) = error else { return ClientError::Unknown(error.text()) };
    let reason = Reason::parse(&error.reason).unwrap_or(Reason::Unknown);
    ClientError::Refused(Status { code: error.code, ..Status::new(reason, error.message) })
}

/// The zone of `TZ` or `/etc/localtime`, by Go's rules.
fn local_zone() -> Option<TimeZone> {
    let name = std::env::var("TZ").unwrap_or_else(|_| "/etc/localtime".to_owned());
    let file = std::path::Path::new("/usr/share/zoneinfo").join(name.trim_start_matches(':'));
    TimeZone::tzif(&name, &std::fs::read(file).ok()?).ok()
}
