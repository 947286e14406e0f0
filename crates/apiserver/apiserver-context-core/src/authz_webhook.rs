//! Webhook authorization: pending SubjectAccessReviews and their results.
//!
//! Authorizers are called from many places that cannot await. A check without a webhook result is
//! therefore recorded and provisionally denied. Before it writes anything, the request sends the
//! recorded checks and restarts with the results.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem;

use knarr_api_core::{Status, User};
use knarr_auth_core::Webhook;
use knarr_json_core::{Value, json};
use spin::Mutex;

use crate::rbac::Attributes;

/// A question to a webhook.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Question {
    /// The webhook's name.
    pub webhook: String,
    /// The `spec` of a SubjectAccessReview, JSON.
    pub spec: String,
}

/// An authorizer's decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Allowed; later authorizers are skipped.
    Allow,
    /// Denied, with the reason; later authorizers are skipped.
    Deny(String),
    /// No opinion, with the reason; the next authorizer decides.
    NoOpinion(String),
}

/// The webhook authorization checks of one call, and their results.
#[derive(Clone, Debug, Default)]
pub struct Verdicts(Arc<Mutex<WebhookReviews>>);

#[derive(Debug, Default)]
struct WebhookReviews {
    answered: BTreeMap<Question, Verdict>,
    pending: Vec<Question>,
}

impl Verdicts {
    pub(crate) fn of(&self, webhook: &Webhook, user: &User, request: &Attributes) -> Verdict {
        let spec = spec(user, request);
        match webhook.matches_conditions(&spec).map_err(|error| alloc::format!("{error}")) {
            Ok(true) => {}
            Ok(false) => return Verdict::NoOpinion(String::new()),
            Err(error) if webhook.denies_on_failure => return Verdict::Deny(error),
            Err(error) => return Verdict::NoOpinion(error),
        }

        let question = Question { webhook: webhook.name.clone(), spec: spec.to_string() };
        let WebhookReviews { answered, pending } = &mut *self.0.lock();
        if let Some(verdict) = answered.get(&question) {
            return verdict.clone();
        }

        pending.push(question);
        Verdict::Deny("the authorization webhook has not been called yet".to_string())
    }

    /// Fails while a webhook's decision is still pending.
    pub fn settled(&self) -> Result<(), Status> {
        let why = "an authorizer has not been called yet";
        if self.0.lock().pending.is_empty() { Ok(()) } else { Err(Status::internal(why)) }
    }

    pub(crate) fn take_open(&self) -> Vec<Question> {
        mem::take(&mut self.0.lock().pending)
    }

    pub(crate) fn learn(&self, answers: impl Iterator<Item = (Question, Verdict)>) {
        self.0.lock().answered.extend(answers);
    }
}

/// A selector's requirements, or `Null` if there are none.
fn selector(requirements: Value) -> Value {
    match requirements.as_array().is_none_or(Vec::is_empty) {
        true => Value::Null,
        false => json!({"requirements": requirements}),
    }
}

/// Builds the `spec` of a SubjectAccessReview, omitting empty fields.
fn spec(user: &User, request: &Attributes) -> Value {
    let mut spec = json!({"user": user.name, "uid": user.uid, "groups": user.groups,
        "extra": user.extra});
    let (resource, subresource) =
        request.resource.split_once('/').unwrap_or((&request.resource, ""));
    let (key, mut attributes) = match &request.path {
        Some(path) => ("nonResourceAttributes", json!({"path": path, "verb": request.verb})),
        None => (
            "resourceAttributes",
            json!({"namespace": request.namespace, "verb": request.verb, "group": request.group,
                "version": request.version, "resource": resource, "subresource": subresource,
                "name": request.name, "fieldSelector": selector(request.fields.requirements()),
                "labelSelector": selector(request.labels.requirements())}),
        ),
    };
    remove_empty_fields(&mut spec);
    remove_empty_fields(&mut attributes);
    spec[key] = attributes;
    spec
}

fn remove_empty_fields(object: &mut Value) {
    let Some(fields) = object.as_object_mut() else { return };
    fields.retain(|_, value| match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    });
}
