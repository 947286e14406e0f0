//! Watches, and waiting for objects to reach a state.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use knarr_api_core::FieldSelector;
use knarr_api_core::json::text;
use knarr_json_core::Value;
use knarr_kubectl_core::resource::Target;
use knarr_kubectl_core::{Error, Result, ServerError};

use crate::api::{self, Api, Body, Request};
use crate::console;
use crate::selection::into_items;

pub(crate) const TIMED_OUT: &str = "timed out waiting for the condition";
/// The delay before a relist, so that a server which ends each watch at once is not flooded.
const RELIST_DELAY: Duration = Duration::from_millis(250);
/// How long the server may answer 5xx. A removed conversion webhook causes it for ever.
const SERVER_ERROR_LIMIT: Duration = Duration::from_secs(60);

/// The events of a collection.
pub(crate) struct Watch(Body);

impl Watch {
    pub(crate) fn start(api: &Api, list: Request, version: &str) -> Result<Self> {
        api.open(list.param("resourceVersion", version).long_running("watch", true)).map(Self)
    }

    /// The type and the object of the next event; `None` at the end or the timeout.
    pub(crate) fn next(&mut self) -> Result<Option<(String, Value)>> {
        let Some(line) = self.0.line_before_deadline()? else { return Ok(None) };
        let mut event = api::parse(&line)?;
        let object = event.get_mut("object").map(Value::take).unwrap_or_default();
        match text(&event, "/type") {
            "ERROR" => Err(ServerError::from_status(&object).into()),
            kind => Ok(Some((kind.to_owned(), object))),
        }
    }
}

/// The request for a collection that holds only this object.
pub(crate) fn only(target: &Target<'_>) -> Request {
    let name = FieldSelector::escape(&target.name);
    let request = Request::get(target.resource.path(&target.namespace));
    request.param("fieldSelector", &format!("metadata.name={name}"))
}

/// A callback that gets each object, or `None` if the collection is empty or an object was deleted.
pub(crate) type Check<'c, T> = &'c mut dyn FnMut(Option<Value>) -> Result<ControlFlow<T>>;

/// Calls `check` on each state of a collection until it returns a result, and fails with
/// `timeout_message` at the deadline. It outlasts a restart of the server.
pub(crate) fn until<T>(
    api: &Api,
    list: Request,
    deadline: Option<Instant>,
    timeout_message: &str,
    check: Check<'_, T>,
) -> Result<T> {
    let list = list.until(deadline);
    let mut outage = Outage::default();
    loop {
        let outcome = match api.json(list.clone()) {
            Ok(listed) => {
                outage = Outage::default();
                follow(api, &list, listed, check)
            }
            Err(_) if has_passed(deadline) => Ok(None),
            Err(error) => outage.tolerate(error).map(|()| None),
        };

        match outcome {
            Ok(Some(result)) => return Ok(result),
            _ if has_passed(deadline) => return Err(outage.timed_out(timeout_message)),
            Ok(None) => std::thread::sleep(RELIST_DELAY),
            Err(error) => return Err(error),
        }
    }
}

/// A series of failed attempts.
#[derive(Default)]
pub(crate) struct Outage {
    last_cause: Option<String>,
    /// The start of an unbroken series of 5xx responses.
    server_errors_since: Option<Instant>,
}

impl Outage {
    /// Returns the error if it is final. Otherwise, prints a warning if the cause has changed.
    pub(crate) fn tolerate(&mut self, error: Error) -> Result<()> {
        if let Some(cause) = self.record(error, Instant::now())? {
            console::note(format!("Warning: failed to reach the server; will retry: {cause}"));
        }
        Ok(())
    }

    /// The cause, if it differs from the last one.
    fn record(&mut self, error: Error, now: Instant) -> Result<Option<String>> {
        let since = self.server_errors_since.unwrap_or(now);
        self.server_errors_since = matches!(error.status_code(), Some(500..)).then_some(since);
        let is_lasting = self.server_errors_since.is_some_and(|it| now >= it + SERVER_ERROR_LIMIT);
        if is_lasting || !error.is_transient() {
            return Err(error);
        }
        let cause = error.text();
        let previous = self.last_cause.replace(cause.clone());
        Ok((previous != self.last_cause).then_some(cause))
    }

    pub(crate) fn timed_out(&self, message: &str) -> Error {
        match &self.last_cause {
            Some(cause) => format!("{message}; last error: {cause}").into(),
            None => message.into(),
        }
    }
}

pub(crate) fn has_passed(deadline: Option<Instant>) -> bool {
    deadline.is_some_and(|deadline| Instant::now() >= deadline)
}

/// Checks a list and then watches it once. A watch that breaks or expires is not an error.
fn follow<T>(api: &Api, list: &Request, listed: Value, check: Check<'_, T>) -> Result<Option<T>> {
    let version = text(&listed, "/metadata/resourceVersion").to_owned();
    let mut states: Vec<_> = into_items(listed).into_iter().map(Some).collect();
    // `None` tells `check` that the object does not exist.
    if states.is_empty() {
        states.push(None);
    }
    for state in states {
        if let ControlFlow::Break(result) = check(state)? {
            return Ok(Some(result));
        }
    }

    let mut watch = match Watch::start(api, list.clone(), &version) {
        Err(error) if error.status_code() == Some(410) || error.is_transient() => return Ok(None),
        watch => watch?,
    };
    while let Ok(Some((kind, object))) = watch.next() {
        let state = (kind != "DELETED").then_some(object);
        if let ControlFlow::Break(result) = check(state)? {
            return Ok(Some(result));
        }
    }
    Ok(None)
}

/// Waits for an object to be in a state. Its deletion is an error.
pub(crate) fn until_state(
    api: &Api,
    target: &Target<'_>,
    deadline: Option<Instant>,
    is_reached: &mut dyn FnMut(&Value) -> Result<bool>,
) -> Result<Value> {
    until(api, only(target), deadline, TIMED_OUT, &mut |object| {
        let missing = || ServerError::not_found(&target.resource.qualified_name(), &target.name);
        let object = object.ok_or_else(missing)?;
        Ok(if is_reached(&object)? {
            ControlFlow::Break(object)
        } else {
            ControlFlow::Continue(())
        })
    })
}

/// Waits until no object has this name and, unless it is empty, this UID.
pub(crate) fn until_deleted(
    api: &Api,
    target: &Target<'_>,
    uid: &str,
    deadline: Option<Instant>,
) -> Result<()> {
    let is_replaced = |object: &Value| !uid.is_empty() && object["metadata"]["uid"] != uid;
    // Most objects are gone at once, and this needs no permission to list.
    match api.get(target.path()?) {
        Err(error) if error.is_not_found() => return Ok(()),
        Ok(object) if is_replaced(&object) => return Ok(()),
        Err(error) if error.is_network_failure() => {}
        result => drop(result?),
    }

    until(api, only(target), deadline, &timeout_message(target), &mut |object| {
        Ok(if object.as_ref().is_none_or(is_replaced) {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        })
    })
}

pub(crate) fn timeout_message(target: &Target<'_>) -> String {
    format!("{TIMED_OUT} on {}/{}", target.resource.plural, target.name)
}

#[cfg(test)]
mod tests {
    use knarr_kubeconfig::CredentialError;

    use super::*;
    use crate::connection_error::{from_credentials, from_transport};

    fn connection(cause: &str) -> Error {
        from_transport("server", &std::io::Error::other(cause))
    }

    #[test]
    fn server_errors_are_final_after_a_minute_without_a_break() {
        let mut outage = Outage::default();
        let start = Instant::now();
        let failed = Error::from(ServerError::from_response(500, b""));
        let refused = connection("connection refused");
        assert!(!failed.is_network_failure());
        let attempts =
            [(0, &failed), (70, &refused), (80, &failed), (139, &failed), (140, &failed)];
        let retried = attempts.map(|(seconds, error)| {
            outage.record(error.clone(), start + Duration::from_secs(seconds)).is_ok()
        });
        assert_eq!(retried, [true, true, true, true, false]);
    }

    #[test]
    fn certificate_credential_and_decoding_errors_are_final() {
        let missing_plugin = CredentialError::Config("exec: executable p not found".into());
        for (error, is_final) in [
            (connection("invalid peer certificate: UnknownIssuer"), true),
            (connection("received fatal alert: CertificateExpired"), true),
            (from_credentials("server", &missing_plugin), true),
            (api::parse(b"<html>").unwrap_err(), true),
            (connection("TLS handshake timeout"), false),
            (Error::Interrupted("connection reset by peer".into()), false),
            (Error::Interrupted("context deadline exceeded".into()), false),
        ] {
            let outcome = Outage::default().record(error.clone(), Instant::now());
            assert_eq!(outcome.is_err(), is_final, "{error}");
        }
    }

    #[test]
    fn changed_cause_is_reported_and_ends_the_timeout_message() {
        let mut outage = Outage::default();
        assert_eq!(outage.timed_out("timed out").text(), "timed out");
        let reported = ["refused", "refused", "reset"]
            .map(|cause| outage.record(connection(cause), Instant::now()).unwrap().is_some());
        assert_eq!(reported, [true, false, true]);
        assert_eq!(outage.timed_out("timed out").text(), "timed out; last error: reset");
    }
}
