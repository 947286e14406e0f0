//! API client requests and errors, independent of the transport.

use alloc::string::{String, ToString};

use knarr_json_core::Value;

use crate::{ObjectKey, Reason, Resource, Status};

/// The HTTP methods that the API knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are the methods")]
pub enum Method {
    Get,
    Head,
    Post,
    Put,
    Patch,
    Delete,
    Options,
}

/// The form of a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// RFC 6902.
    Json,
    /// RFC 7396: nulls delete, lists are replaced.
    Merge,
    /// Kubernetes' own: lists merge by their keys.
    Strategic,
}

impl PatchType {
    /// Its `Content-Type`.
    pub fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json-patch+json",
            Self::Merge => "application/merge-patch+json",
            Self::Strategic => "application/strategic-merge-patch+json",
        }
    }
}

/// One request with a JSON answer.
#[derive(Clone, Debug, PartialEq)]
pub struct ApiRequest {
    /// Method.
    pub method: Method,
    /// Path and query, encoded.
    pub target: String,
    /// `Content-Type` of the body.
    pub content_type: &'static str,
    /// The body, if it has one.
    pub body: Option<Value>,
}

impl ApiRequest {
    /// A request with JSON or nothing as its body.
    pub fn new(method: Method, target: String, body: Option<Value>) -> Self {
        Self { method, target, content_type: "application/json", body }
    }

    /// Changes an object, or a part of it.
    pub fn patch(
        resource: Resource,
        object: &ObjectKey,
        subresource: &str,
        form: PatchType,
        body: Value,
    ) -> Self {
        let target = resource.object_path(object, subresource);
        let content_type = form.media_type();
        Self { method: Method::Patch, target, content_type, body: Some(body) }
    }
}

/// Why an API request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// The server answered, and refused.
    #[error("{}", .0.message)]
    Refused(Status),
    /// No response: the request may or may not have been applied.
    #[error("no answer from the API server: {0}")]
    Unknown(String),
}

impl ClientError {
    /// Parses an error response. A body that is not a Status is wrapped in one.
    pub fn of_answer(code: u16, body: &[u8]) -> Self {
        let status: Value = serde_json::from_slice(body).unwrap_or_default();

        let reason = status["reason"].as_str().and_then(Reason::parse).unwrap_or(Reason::Unknown);
        let unknown_reason = status["reason"].as_str().filter(|text| Reason::parse(text).is_none());
        let unknown_reason = unknown_reason.map(ToString::to_string);

        let message = status["message"].as_str().map(ToString::to_string);
        let message = message.unwrap_or_else(|| String::from_utf8_lossy(body).into_owned());
        let details = status.get("details").cloned();
        let continue_token = status["metadata"]["continue"].as_str().map(ToString::to_string);

        match reason {
            // After a timeout, the write may or may not have been applied.
            Reason::ServerTimeout | Reason::Timeout => Self::Unknown(message),
            _ => Self::Refused(Status {
                own_reason: unknown_reason,
                code,
                details,
                continue_token,
                ..Status::new(reason, message)
            }),
        }
    }

    /// Whether the server refused for this reason.
    pub fn is(&self, reason: Reason) -> bool {
        matches!(self, Self::Refused(status) if status.reason == reason)
    }
}

/// The type of a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventType {
    /// The object was created, or began to match.
    Added,
    /// The object changed.
    Modified,
    /// The object was deleted, or no longer matches.
    Deleted,
}

impl EventType {
    /// The name on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
        }
    }
}
