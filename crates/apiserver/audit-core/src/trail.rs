//! The audit context of one request, filled in while it is served.

use alloc::borrow::ToOwned;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem;

use jiff::Timestamp;
use knarr_api_core::{RequestAttributes, User};
use knarr_json_core::Value;
use spin::Mutex;

use crate::event::{AuthenticationMetadata, Event, ObjectReference, ResponseStatus, Stage};
use crate::policy::{Level, Policy, Verdict};

/// The size limit of a logged object, the same as that of a request body.
pub const MAX_OBJECT: usize = 3 << 20;
const TRUNCATED: &str = "audit.k8s.io/truncated";
const MAX_USER_AGENT: usize = 1024;

/// The details of a request that are known on arrival.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The request's own id.
    pub id: String,
    /// Path and query.
    pub uri: String,
    /// `User-Agent`.
    pub user_agent: String,
    /// The client and proxy addresses, with the direct peer last.
    pub source_ips: Vec<String>,
    /// When the request was received.
    pub received: Timestamp,
}

/// The shared audit context of one request; empty if there is no audit policy.
#[derive(Clone, Debug, Default)]
pub struct Trail(Option<Arc<Mutex<Record>>>);

/// The details recorded so far.
#[derive(Debug)]
pub struct Record {
    policy: Arc<Policy>,
    verdict: Verdict,
    authenticated: bool,
    event: Event,
    due: Vec<Event>,
}

impl Trail {
    /// Starts a record. Nothing is recorded before [`Trail::identify`].
    pub fn new(policy: Arc<Policy>, origin: Origin) -> Self {
        let Origin { id, uri, mut user_agent, source_ips, received } = origin;
        if user_agent.len() > MAX_USER_AGENT {
            user_agent.truncate(user_agent.floor_char_boundary(MAX_USER_AGENT));
            user_agent.push_str("...TRUNCATED");
        }

        let request_received_timestamp = received;
        let event =
            Event { id, uri, source_ips, user_agent, request_received_timestamp, ..<_>::default() };

        let record = Record {
            policy,
            verdict: Verdict::default(),
            authenticated: false,
            event,
            due: Vec::new(),
        };
        Self(Some(Arc::new(Mutex::new(record))))
    }

    /// Evaluates the policy for the request's attributes. An unauthenticated user has no name.
    pub fn identify(&self, request: &RequestAttributes<'_>) {
        let Some(record) = &self.0 else { return };
        let mut record = record.lock();
        record.verdict = record.policy.evaluate(request);
        record.authenticated = !request.user.name.is_empty();

        let event = &mut record.event;
        event.user = request.user.clone();
        event.verb = request.verb.to_owned();
        event.object_ref = object_reference(request);

        let received = event.request_received_timestamp;
        if record.authenticated {
            record.stage(Stage::RequestReceived, received);
        }
    }

    /// Logs a read that is part of this request as a request of its own, with the same audit ID and
    /// without bodies. So the rules for its resource apply, whatever the level of this request.
    /// `read.user` is the user after impersonation.
    pub fn nested_read(&self, read: &RequestAttributes<'_>, code: u16, at: Timestamp) {
        let Some(record) = &self.0 else { return };
        let mut record = record.lock();

        let user = &record.event.user;
        let verdict = record.policy.evaluate(&RequestAttributes { user, ..*read });
        if verdict.level == Level::None {
            return;
        }

        let received = Event {
            level: Level::Metadata,
            stage: Stage::RequestReceived,
            stage_timestamp: at,
            verb: read.verb.to_owned(),
            impersonated_user: (read.user != user).then(|| read.user.clone()),
            object_ref: object_reference(read),
            ..record.event.clone()
        };
        let complete = Event {
            stage: Stage::ResponseComplete,
            response_status: Some(ResponseStatus { code, ..ResponseStatus::default() }),
            ..received.clone()
        };

        let events = [received, complete].into_iter();
        record.due.extend(events.filter(|event| !verdict.omit_stages.contains(&event.stage)));
    }

    /// Updates the record if the request is logged at `level` or higher.
    pub fn note(&self, level: Level, note: impl FnOnce(&mut Record)) {
        let Some(record) = &self.0 else { return };
        let mut record = record.lock();
        if record.verdict.level >= level {
            note(&mut record);
        }
    }

    /// Adds an annotation, unless its key is already set.
    pub fn annotate(&self, key: &str, value: impl FnOnce() -> String) {
        self.note(Level::Metadata, |record| {
            record.event.annotations.entry(key.to_owned()).or_insert_with(value);
        });
    }

    /// Records the response code, from this server or a proxied one.
    pub fn responded(&self, code: u16) {
        self.note(Level::Metadata, |record| {
            record.event.response_status.get_or_insert_default().code = code;
        });
    }

    /// Records that the response of a long-running request has started.
    pub fn started(&self, at: Timestamp) {
        self.note(Level::Metadata, |record| record.stage(Stage::ResponseStarted, at));
    }

    /// Records that the response is complete. A rejected unauthenticated request is logged as
    /// `ResponseStarted`.
    pub fn completed(&self, at: Timestamp) {
        self.note(Level::Metadata, |record| {
            let stage = match record.authenticated {
                true => Stage::ResponseComplete,
                false => Stage::ResponseStarted,
            };
            record.stage(stage, at);
        });
    }

    /// Records that the handler panicked.
    pub fn panicked(&self, at: Timestamp) {
        self.note(Level::Metadata, |record| {
            let status = record.event.response_status.get_or_insert_default();
            for (field, word) in [
                (&mut status.status, "Failure"),
                (&mut status.reason, "InternalError"),
                (&mut status.message, "APIServer panic'd"),
            ] {
                word.clone_into(field);
            }
            record.stage(Stage::Panic, at);
        });
    }

    /// Takes the pending events.
    pub fn take(&self) -> Vec<Event> {
        self.0.as_ref().map(|record| mem::take(&mut record.lock().due)).unwrap_or_default()
    }
}

impl Record {
    /// Records the impersonated user and the verb of constrained impersonation.
    pub fn impersonated(&mut self, user: User, constraint: &str) {
        self.event.impersonated_user = Some(user);
        self.event.authentication_metadata = (!constraint.is_empty())
            .then(|| AuthenticationMetadata { impersonation_constraint: constraint.to_owned() });
    }

    /// Records the request's object, which may supply a name that the path lacks.
    pub fn request_object(&mut self, object: Value) {
        let target = self.event.object_ref.get_or_insert_default();
        for (field, key) in [
            (&mut target.namespace, "namespace"),
            (&mut target.name, "name"),
            (&mut target.uid, "uid"),
            (&mut target.resource_version, "resourceVersion"),
        ] {
            if field.is_empty()
                && let Some(text) = object["metadata"][key].as_str()
            {
                *field = text.to_owned();
            }
        }

        if self.verdict.level >= Level::Request {
            self.event.request_object = Some(self.apply_omissions(object));
        }
    }

    /// Records the request's patch.
    pub fn request_patch(&mut self, patch: Option<Value>) {
        self.event.request_object = patch;
    }

    /// Records the response status.
    pub fn response_status(&mut self, status: ResponseStatus) {
        self.event.response_status = Some(status);
    }

    /// Records the response object; `None` if it is too large.
    pub fn response_object(&mut self, object: Option<Value>) {
        if object.is_none() {
            self.event.annotations.insert(TRUNCATED.to_owned(), "true".to_owned());
        }
        self.event.response_object = object.map(|object| self.apply_omissions(object));
    }

    /// Queues the event of a stage, unless the policy omits it.
    fn stage(&mut self, stage: Stage, at: Timestamp) {
        if self.verdict.level > Level::None && !self.verdict.omit_stages.contains(&stage) {
            self.event.level = self.verdict.level;
            self.due.push(Event { stage, stage_timestamp: at, ..self.event.clone() });
        }
    }

    fn apply_omissions(&self, mut object: Value) -> Value {
        if self.verdict.omit_managed_fields {
            omit_managed_fields(&mut object);
        }
        object
    }
}

fn object_reference(request: &RequestAttributes<'_>) -> Option<ObjectReference> {
    request.path.is_none().then(|| ObjectReference {
        resource: request.resource.to_owned(),
        namespace: request.namespace.to_owned(),
        name: request.name.to_owned(),
        api_group: request.group.to_owned(),
        api_version: request.version.to_owned(),
        subresource: request.subresource.to_owned(),
        ..ObjectReference::default()
    })
}

/// Removes `managedFields` from an object, or from the items of a list or table.
fn omit_managed_fields(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
    for list in ["items", "rows"] {
        let items = object.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        items.for_each(|item| match item.get_mut("object") {
            Some(row) if list == "rows" => omit_managed_fields(row),
            _ => omit_managed_fields(item),
        });
    }
}
