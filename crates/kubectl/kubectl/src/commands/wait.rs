//! `kubectl wait`.

use std::time::{Duration, Instant};

use knarr_api_core::json::text;
use knarr_json_core::Value;
use knarr_kubectl_core::resource::NoName;
use knarr_kubectl_core::wait::Condition;
use knarr_kubectl_core::{Error, Result};

use crate::context::Context;
use crate::output::Output;
use crate::selection::{Fetch, Info, ignore_not_found};
use crate::watch;

/// The poll interval of `--for=create`; upstream's period.
const POLL_PERIOD: Duration = Duration::from_millis(500);

pub(super) fn run<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    let mut output = Output::new(cx.flags)?;
    let conditions = Condition::parse_all(flags.list("for"))?;
    let selection = cx.select(&flags.args, NoName::NeedsAllFlag)?;
    let deadline = cx.deadline("timeout");

    let (mut infos, mut read_result) = selection.collect(Fetch::All);
    let mut outage = watch::Outage::default();
    // With `--for=create`, poll until the objects exist.
    while conditions.iter().any(|it| matches!(it, Condition::Create))
        && (infos.is_empty() || read_result.is_err())
    {
        ignore_not_found(read_result)?;
        if watch::has_passed(deadline) || flags.duration("timeout").is_zero() {
            return Err(outage.timed_out(watch::TIMED_OUT));
        }

        std::thread::sleep(POLL_PERIOD);
        (infos, read_result) = selection.collect(Fetch::All);
        let mut errors = read_result.clone().err().into_iter().flat_map(Error::into_parts);
        if let Some(error) = errors.find(Error::is_transient) {
            outage.tolerate(error)?;
            (infos, read_result) = (Vec::new(), Ok(()));
        } else {
            outage = watch::Outage::default();
        }
    }

    if conditions.iter().any(|it| matches!(it, Condition::Delete)) {
        read_result = ignore_not_found(read_result);
    } else {
        Error::when(infos.is_empty() && read_result.is_ok(), "no matching resources found")?;
    }

    let mut errors = Vec::from_iter(read_result.err());
    for info in &infos {
        let result = conditions.iter().try_for_each(|condition| {
            let object = wait(cx, info, condition, deadline)?;
            output.print(object, "condition met")
        });
        errors.extend(result.err());
    }
    Error::all(errors)
}

/// Waits for an object to meet the condition, and returns it in that state.
fn wait(
    cx: &Context<'_>,
    info: &Info<'_>,
    condition: &Condition,
    deadline: Option<Instant>,
) -> Result<Value> {
    let Info { target, object, .. } = info;
    if matches!(condition, Condition::Create) {
        return Ok(object.clone());
    }
    if cx.flags.duration("timeout").is_zero() || cx.flags.is_on("local") {
        let problem = format!("condition not met for {}/{}", target.resource.plural, target.name);
        return Error::when(!condition.is_met(object)?, &problem).map(|()| object.clone());
    }

    if matches!(condition, Condition::Delete) {
        let deleted =
            watch::until_deleted(cx.api()?, target, text(object, "/metadata/uid"), deadline);
        return deleted.map(|()| object.clone());
    }

    let message = watch::timeout_message(target);
    // A deleted object may be created again, and meet the condition then.
    watch::until(cx.api()?, watch::only(target), deadline, &message, &mut |object| match object {
        Some(object) if condition.is_met(&object)? => Ok(std::ops::ControlFlow::Break(object)),
        _ => Ok(std::ops::ControlFlow::Continue(())),
    })
}
