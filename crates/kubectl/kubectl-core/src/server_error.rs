//! A server's refusal of a request, and the way kubectl prints it.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use knarr_api_core::json::{items, text};
use knarr_json_core::Value;

/// The code, reason and message that stand for a response without a `Status`.
const GENERIC: [(u16, &str, &str); 11] = [
    (400, "BadRequest", "the server rejected our request for an unknown reason"),
    (401, "Unauthorized", "the server has asked for the client to provide credentials"),
    (404, "NotFound", "the server could not find the requested resource"),
    (405, "MethodNotAllowed", "the server does not allow this method on the requested resource"),
    (
        406,
        "NotAcceptable",
        "the server was unable to respond with a content type that the client supports",
    ),
    (409, "Conflict", "the server reported a conflict"),
    (415, "UnsupportedMediaType", "the server does not support the request's content type"),
    (422, "Invalid", "the server rejected our request due to an error in our request"),
    (
        429,
        "TooManyRequests",
        "the server has received too many requests and has asked us to try again later",
    ),
    (503, "ServiceUnavailable", "the server is currently unable to handle the request"),
    (
        504,
        "Timeout",
        "the server was unable to return a response in the time allotted, but may still be \
         processing the request",
    ),
];

/// A `Status` that reports a failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerError {
    /// The HTTP status code.
    pub code: u16,
    /// The machine-readable reason; may be empty.
    pub reason: String,
    /// The message.
    pub message: String,
    /// `details`, or null.
    pub details: Value,
}

impl ServerError {
    /// Reads a `Status` object.
    pub fn from_status(status: &Value) -> Self {
        Self {
            code: status["code"].as_u64().and_then(|it| it.try_into().ok()).unwrap_or(500),
            reason: text(status, "/reason").to_string(),
            message: text(status, "/message").to_string(),
            details: status["details"].clone(),
        }
    }

    /// Reads an error response, whose body need not be a `Status`.
    pub fn from_response(code: u16, body: &[u8]) -> Self {
        let status: Value = serde_json::from_slice(body).unwrap_or_default();
        if status["kind"] == "Status" && status["status"] != "Success" {
            return Self { code, ..Self::from_status(&status) };
        }

        let body = String::from_utf8_lossy(&body[..body.len().min(2048)]);
        let (reason, message) = match GENERIC.iter().find(|it| it.0 == code) {
            Some((_, reason, message)) => (*reason, message.to_string()),
            None if code == 403 => ("Forbidden", body.trim().to_string()),
            None if code >= 500 => {
                let effect = "has prevented the request from succeeding";
                ("InternalError", format!("an error on the server ({:?}) {effect}", body.trim()))
            }
            None => {
                let rest = "but did not return more information";
                ("", format!("the server responded with the status code {code} {rest}"))
            }
        };

        Self { code, reason: reason.to_string(), message, details: Value::Null }
    }

    /// The error for a missing object of a resource such as `deployments.apps`.
    pub fn not_found(resource: &str, name: &str) -> Self {
        let message = format!("{resource} {name:?} not found");
        Self { code: 404, reason: "NotFound".to_string(), message, details: Value::Null }
    }

    /// The distinct causes, as `FIELD: MESSAGE`.
    pub fn causes(&self) -> Vec<String> {
        let mut causes = Vec::new();
        for cause in items(&self.details, "/causes") {
            let line = format!("{}: {}", text(cause, "/field"), text(cause, "/message"));
            if !causes.contains(&line) {
                causes.push(line);
            }
        }
        causes
    }

    /// Formats the error as one line among several errors.
    pub(crate) fn line(&self) -> String {
        let message = &self.message;
        match self.reason.as_str() {
            "Unauthorized" => format!("error: You must be logged in to the server ({message})"),
            "" => format!("Error from server: {message}"),
            reason => format!("Error from server ({reason}): {message}"),
        }
    }
}

/// Formats the error as a command's only error.
impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.reason != "Invalid" {
            return f.write_str(&self.line());
        }

        let causes = self.causes();
        match (text(&self.details, "/kind"), text(&self.details, "/name")) {
            ("", "") if causes.is_empty() && !self.message.is_empty() => {
                write!(f, "The request is invalid: {}", self.message)
            }
            ("", "") => f.write_str("The request is invalid"),
            (kind, name) => write!(f, "The {kind} {name:?} is invalid"),
        }?;

        match causes.as_slice() {
            [] => Ok(()),
            [only] => write!(f, ": {only}"),
            several => write!(f, ": \n* {}", several.join("\n* ")),
        }
    }
}
