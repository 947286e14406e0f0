//! Executes a plan: yields the next API requests and interprets their results. The shell only sends
//! them.

use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{ClientError, ObjectKey, OptionalResource, Reason, Resource, json};
use knarr_json_core::{Value, json};

use crate::engine::{Outcome, WorkItem};
use crate::gate::Written;
use crate::plan::{Ask, Event, Write};

/// The next requests of a plan, which may be sent concurrently.
#[derive(Debug, PartialEq)]
pub enum Step<'a> {
    /// Run these queries.
    Ask(&'a [Ask]),
    /// Execute these writes.
    Write(&'a [Write]),
}

/// The effect of a failed write on its plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The desired state already holds.
    Done,
    /// Another writer was first, or the object or its namespace is terminating. The cache will show
    /// it.
    Late,
    /// The server rejected the write.
    Refused,
    /// The write may or may not have been applied.
    Unknown,
}

/// Whether API servers may differ in serving a resource, by their version or their flags.
pub fn is_optional(resource: Resource) -> bool {
    OptionalResource::all().iter().any(|optional| optional.resource == resource)
}

/// Whether a 404 says that this server lacks an optional resource. The object may still exist.
fn is_unserved(resource: Resource, error: &ClientError) -> bool {
    let ClientError::Refused(status) = error else { return false };

    let names_object = status.details.as_ref().is_some_and(|details| details["name"].is_string());
    status.code == 404 && !names_object && is_optional(resource)
}

/// Whether a failed query shows that there is nothing to read.
fn is_absent(ask: &Ask, error: &ClientError) -> bool {
    let is_unknown = matches!(ask, Ask::Get { resource, .. } if is_unserved(*resource, error));
    error.is(Reason::NotFound) && !is_unknown
}

/// Judges a failed write.
pub fn classify_failure(write: &Write, error: &ClientError) -> Verdict {
    let ClientError::Refused(status) = error else { return Verdict::Unknown };
    if is_unserved(write.resource(), error) {
        return Verdict::Refused;
    }

    if let Write::Delete { options, .. } = write {
        // A conflict means that the object was replaced, unless the precondition was a
        // resourceVersion.
        let any_version = options.pointer("/preconditions/resourceVersion").is_none();
        if error.is(Reason::NotFound) || error.is(Reason::Conflict) && any_version {
            return Verdict::Done;
        }
    }

    let causes = status.details.as_ref().and_then(|details| details["causes"].as_array());
    let mut causes = causes.into_iter().flatten();
    let is_stale = error.is(Reason::NotFound)
        || error.is(Reason::Conflict)
        || causes.any(|cause| cause["reason"] == "NamespaceTerminating");
    if is_stale { Verdict::Late } else { Verdict::Refused }
}

/// The execution state of a work item.
#[derive(Debug)]
pub struct Execution {
    job: WorkItem,
    stage: usize,
    written: Vec<Written>,
    /// The targets of the successful writes, if the plan has Events for single writes.
    succeeded: BTreeSet<(Resource, ObjectKey, &'static str)>,
    has_failed: bool,
    /// The error of the last rejected write.
    refused: Option<String>,
    /// The Events that report rejected stages.
    refusal_events: Vec<Event>,
    /// Set after the queries, or after a write with an unknown outcome.
    outcome: Option<Outcome>,
}

/// A work item's outcome, and the Events to record.
#[derive(Debug)]
pub struct Finished {
    /// The job.
    pub job: WorkItem,
    /// For [`Engine::finish`](crate::Engine::finish).
    pub outcome: Outcome,
    /// The Events to record.
    pub events: Vec<Event>,
}

impl Execution {
    /// Starts executing a work item.
    pub fn new(job: WorkItem) -> Self {
        Self {
            job,
            stage: 0,
            written: Vec::new(),
            succeeded: BTreeSet::new(),
            has_failed: false,
            refused: None,
            refusal_events: Vec::new(),
            outcome: None,
        }
    }

    /// The next step; `None` when the plan is finished.
    pub fn next(&self) -> Option<Step<'_>> {
        let plan = &self.job.plan;
        match &self.outcome {
            Some(_) => None,
            None if !plan.asks.is_empty() => Some(Step::Ask(&plan.asks)),
            None => plan.stages.get(self.stage).map(|writes| Step::Write(writes)),
        }
    }

    /// Handles the responses to the requests from [`Execution::next`], in order.
    pub fn handle(&mut self, answers: Vec<Result<Value, ClientError>>) {
        if self.job.plan.asks.is_empty() {
            self.handle_writes(answers);
        } else {
            self.outcome = Some(self.handle_asks(answers));
        }
    }

    fn handle_asks(&self, answers: Vec<Result<Value, ClientError>>) -> Outcome {
        let mut results = Vec::new();
        for (ask, answer) in self.job.plan.asks.iter().zip(answers) {
            results.push(match answer {
                Ok(answer) => ask.read(answer),
                Err(ClientError::Refused(status)) if ask.expects_errors() => status.to_json(),
                Err(error) if is_absent(ask, &error) => Value::Null,
                Err(ClientError::Refused(status)) if self.job.plan.reports_query_errors => {
                    status.to_json()
                }
                // Nothing was written, so the query is simply retried.
                Err(ClientError::Unknown(_)) => return Outcome::Failed(Vec::new(), None),
                Err(error) => return Outcome::Failed(Vec::new(), Some(error.to_string())),
            });
        }
        Outcome::Answered(results)
    }

    fn handle_writes(&mut self, answers: Vec<Result<Value, ClientError>>) {
        let mut resources_to_relist = BTreeSet::new();
        let mut has_stage_failed = false;
        let mut last_refusal = None;

        for (write, answer) in self.job.plan.stages[self.stage].iter().zip(answers) {
            let error = match answer {
                Ok(answer) => {
                    self.written.extend(mark(write, &answer));
                    if !self.job.plan.write_events.is_empty() {
                        self.succeeded.insert(write.target());
                    }
                    continue;
                }
                Err(error) => error,
            };

            match classify_failure(write, &error) {
                Verdict::Done => {}
                Verdict::Late => has_stage_failed = true,
                Verdict::Refused => last_refusal = Some(refusal_message(write, &error)),
                Verdict::Unknown => drop(resources_to_relist.insert(write.resource())),
            }
        }

        let plan = &self.job.plan;
        // An independent stage has its own refusal Event. It stops later stages only if the
        // outcome of a write is unknown.
        let independent = plan.independent_stages.get(self.stage);
        if let Some(message) = last_refusal {
            let event = independent.unwrap_or(&plan.on_refusal).clone();
            self.refusal_events.extend(event.map(|event| refusal(event, &message)));
            self.refused = Some(message);
            has_stage_failed = true;
        }
        self.has_failed |= has_stage_failed;

        if !resources_to_relist.is_empty() {
            let written = core::mem::take(&mut self.written);
            self.outcome =
                Some(Outcome::Unknown(written, resources_to_relist.into_iter().collect()));
        } else if has_stage_failed && independent.is_none() {
            self.stage = plan.stages.len();
        } else {
            self.stage += 1;
        }
    }

    /// The outcome, once [`Execution::next`] has returned `None`.
    pub fn finish(self) -> Finished {
        let Self { mut job, written, succeeded, .. } = self;
        let outcome = match self.outcome {
            Some(outcome) => outcome,
            None if self.has_failed => Outcome::Failed(written, self.refused),
            None => Outcome::Done(written),
        };

        let write_events = core::mem::take(&mut job.plan.write_events).into_iter();
        let write_events = write_events.filter(|report| succeeded.contains(&report.target));
        let other_events = match &outcome {
            Outcome::Done(_) => core::mem::take(&mut job.plan.events),
            _ => self.refusal_events,
        };
        let events = write_events.map(|report| report.event).chain(other_events).collect();
        Finished { job, outcome, events }
    }
}

/// The server's error, with a generated name replaced by its `generateName`. Each attempt has
/// another name, which would make every retry a new Event and a new condition message.
fn refusal_message(write: &Write, error: &ClientError) -> String {
    let message = error.to_string();
    let Write::Create { object, .. } = write else { return message };
    let metadata = &object["metadata"];
    match metadata["name"].as_str().zip(metadata["generateName"].as_str()) {
        Some((name, prefix)) if is_generated(name, prefix) => message.replace(name, prefix),
        _ => message,
    }
}

/// Whether a name came from `generateName`: the prefix, whole or cut to 58 characters, and five
/// more.
fn is_generated(name: &str, prefix: &str) -> bool {
    let base = name.len().checked_sub(5).and_then(|end| name.get(..end));
    base.is_some_and(|base| base == prefix || Some(base) == prefix.get(..58))
}

fn refusal(event: Event, why: &str) -> Event {
    let message: String = [&*event.message, why].concat();
    Event { message, ..event }
}

/// Parses what [`Execution::handle`] reads of a write's response. Of an object, that is only its
/// resource version.
///
/// # Errors
/// The response has no resource version and is not JSON, so the write's outcome is unknown.
pub fn parse_write_response(response: &[u8]) -> Result<Value, ClientError> {
    let version = json::raw(response, &["metadata", "resourceVersion"]);
    let version = version.and_then(|raw| json::parse::<String>(raw).ok());
    match version.filter(|version| version.parse::<u64>().is_ok()) {
        Some(version) => Ok(json!({"metadata": {"resourceVersion": version}})),
        None => json::parse(response).map_err(|error| ClientError::Unknown(error.to_string())),
    }
}

/// The cache state that will confirm a write.
fn mark(write: &Write, answer: &Value) -> Option<Written> {
    let revision = answer.pointer("/metadata/resourceVersion").and_then(Value::as_str);
    if let Some(revision) = revision.and_then(|text| text.parse().ok()) {
        return Some(Written::At(write.resource(), revision));
    }
    let uid = answer.pointer("/details/uid").and_then(Value::as_str)?;
    match write {
        Write::Delete { resource, object, .. } => {
            Some(Written::Gone(*resource, object.clone(), uid.into()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_to_a_write_keeps_the_version_or_the_deleted_uid() {
        let pod = br#"{"spec":{"resourceVersion":"1"},"metadata":{"resourceVersion":"7"}}"#;
        let expected = json!({"metadata": {"resourceVersion": "7"}});
        assert_eq!(parse_write_response(pod).unwrap(), expected);

        let status = br#"{"metadata":{"resourceVersion":""},"details":{"uid":"a"}}"#;
        assert_eq!(parse_write_response(status).unwrap()["details"]["uid"], "a");

        assert!(matches!(parse_write_response(b"<html>"), Err(ClientError::Unknown(_))));
    }
}
