//! Upstream's errors for a request body or a patched object that does not fit its type.

use alloc::format;
use alloc::string::{String, ToString};
use core::fmt::Display;

use knarr_api_core::{Cause, Status};
use knarr_gostd_core::hex;
use knarr_json_core::Value;
use knarr_schema_core::{DecodeError, go_fmt};

/// The most bytes of a body that an error quotes.
const MAX_EXCERPT: usize = 30;

/// The error for a body that is valid JSON but not a valid object of this kind.
pub(crate) fn invalid_object(api_version: &str, kind: &str, why: &dyn Display) -> Status {
    let version = api_version.rsplit('/').next().unwrap_or_default();
    Status::bad_request(format!(
        "{kind} in version {version:?} cannot be handled as a {kind}: {why}"
    ))
}

pub(crate) fn unrecognized(kind: &str, why: &dyn Display) -> Status {
    Status::bad_request(format!(
        "the object provided is unrecognized (must be of type {kind}): {why}"
    ))
}

pub(crate) fn of_body(api_version: &str, kind: &str, body: &[u8], error: &DecodeError) -> Status {
    let DecodeError::Syntax(why) = error else { return invalid_object(api_version, kind, error) };
    let start = &body[..body.len().min(MAX_EXCERPT)];
    let excerpt = match start.first() {
        None => "<empty>".into(),
        Some(b'{') => String::from_utf8_lossy(start).into_owned(),
        Some(_) => hex::encode(start),
    };
    let more = if start.len() < body.len() { " ..." } else { "" };
    let cause = format!("couldn't get version/kind; json parse error: {why} ({excerpt}{more})");
    unrecognized(kind, &cause)
}

/// The error for an invalid result of a JSON patch, a merge patch or an apply.
pub(crate) fn of_patched(result: &Value, why: &str) -> Status {
    invalid_patch(result.to_string(), why)
}

/// The error for an invalid result of a strategic merge patch.
pub(crate) fn of_strategic(patch: &Value, why: &str) -> Status {
    invalid_patch(go_fmt(patch), conversion_error(why).as_deref().unwrap_or(why))
}

fn invalid_patch(quoted: String, why: &str) -> Status {
    Status::invalid_options("", &[Cause::invalid("patch", &Value::from(quoted), why)])
}

/// Upstream's message for a type mismatch after a strategic merge patch. It differs because
/// upstream converts that result without a JSON decoder.
fn conversion_error(mismatch: &str) -> Option<String> {
    let found = match mismatch.strip_prefix("json: cannot unmarshal ")?.split(' ').next()? {
        "array" => "slice",
        "object" => "map",
        "number" => "int64",
        other => other,
    };
    match mismatch.rsplit_once(" of type ")?.1 {
        wanted if wanted.starts_with("map[") => Some(format!("cannot restore map from {found}")),
        wanted if wanted.starts_with("[]") => Some(format!("cannot restore slice from {found}")),
        "string" => Some(format!("cannot convert {found} to string")),
        _ => None,
    }
}
