//! One page of a migration: its list request, and the meaning of the API server's answers.

use alloc::format;
use alloc::string::String;

use knarr_api_core::json::{items, text};
use knarr_api_core::{ObjectKey, Resource, encoded};
use knarr_json_core::Value;
use knarr_reconcile_core::{Ask, error_message};
use serde::{Deserialize, Serialize};

/// The most objects of a migration that are in memory, or being written, at once.
const PAGE_SIZE: usize = 50;
/// The most characters of an error that go into a condition.
const MAX_ERROR: usize = 1024;

/// A page that was listed.
#[derive(Serialize, Deserialize)]
pub(super) struct Page {
    pub(super) objects: usize,
    /// The `continue` token of the next page; empty after the last.
    pub(super) next_token: String,
}

/// Why a page is not finished.
pub(super) enum Failure {
    /// The list's revision is compacted. The token continues at the latest one; an empty token
    /// starts again.
    Expired { token: String },
    /// The page is tried again.
    Temporary(String),
    /// The migration fails.
    Permanent(String),
}

impl Failure {
    /// The failure in an answer; `None` if the request succeeded.
    fn of(answer: &Value) -> Option<Self> {
        let message = error_message(answer)?.chars().take(MAX_ERROR).collect();
        Some(match answer["code"].as_i64() {
            // A 404 may come from a server that does not know the resource yet.
            Some(401 | 404 | 408 | 409 | 410 | 429 | 500..) => Self::Temporary(message),
            _ => Self::Permanent(message),
        })
    }
}

impl Page {
    pub(super) fn read(list: &Value) -> Result<Self, Failure> {
        let token = text(list, "/metadata/continue").into();
        match Failure::of(list) {
            Some(_) if list["code"] == 410 => Err(Failure::Expired { token }),
            Some(failure) => Err(failure),
            None if !list["metadata"].is_object() => {
                Err(Failure::Temporary("the response is not a list".into()))
            }
            None => Ok(Self { objects: items(list, "/items").count(), next_token: token }),
        }
    }
}

/// The query for a page of all namespaces.
pub(super) fn list(resource: Resource, token: &str) -> Ask {
    let first = format!("{}?limit={PAGE_SIZE}", resource.path(""));
    Ask::Path(if token.is_empty() { first } else { format!("{first}&continue={}", encoded(token)) })
}

/// The revision of a list. Objects that are written after it need no migration.
pub(super) fn checkpoint(list: &Value) -> Result<&str, Failure> {
    let version = text(list, "/metadata/resourceVersion");
    match version.parse::<u64>() {
        Ok(1..) => Ok(version),
        _ => Err(Failure::Permanent("the list has no valid resourceVersion".into())),
    }
}

/// The objects of a list that are not known to be written after the checkpoint.
pub(super) fn written_until<'a>(
    list: &'a Value,
    checkpoint: &str,
) -> impl Iterator<Item = ObjectKey> + use<'a> {
    let checkpoint = checkpoint.parse().unwrap_or(u64::MAX);
    let outdated = items(list, "/items").filter(move |object| {
        text(object, "/metadata/resourceVersion").parse::<u64>().unwrap_or(0) <= checkpoint
    });

    outdated.map(|object| {
        ObjectKey::new(text(object, "/metadata/namespace"), text(object, "/metadata/name"))
    })
}

/// Fails unless each object was rewritten or has been deleted.
pub(super) fn check_rewrites(answers: &[(Ask, Value)]) -> Result<(), Failure> {
    for (ask, answer) in answers {
        if let Some(failure) = Failure::of(answer)
            && !is_deleted(ask, answer)
        {
            return Err(failure);
        }
    }
    Ok(())
}

/// Whether an error is a 404 for the object itself, and not for its namespace or its resource.
fn is_deleted(ask: &Ask, status: &Value) -> bool {
    let Ask::Rewrite { resource, object } = ask else { return false };

    let details = &status["details"];
    status["code"] == 404 && details["kind"] == resource.plural && details["name"] == *object.name
}
