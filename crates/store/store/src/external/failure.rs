//! Classifies a failed etcd call: not executed, rejected, or outcome unknown.

use std::error::Error;
use std::sync::Arc;

use knarr_mvcc_core::{Refusal, Revision};
use tonic::{Code, ConnectError, Status};

use crate::error::StoreError;

/// The outcome of a failed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// etcd rejected the request.
    Refused,
    /// It had no effect, and may be retried on another member.
    Undone,
    /// It may have been applied, or may still be.
    Unknown,
}

/// etcd's errors for requests that it has not started.
const BEFORE: [&str; 4] = [
    "etcdserver: no leader",
    "etcdserver: too many requests",
    "etcdserver: unhealthy cluster",
    "etcdserver: rpc not supported for learner",
];

/// The refusals that have the same message in etcd and here.
const REFUSALS: [Refusal; 9] = [
    Refusal::EmptyKey,
    Refusal::DuplicateKey,
    Refusal::KeyNotFound,
    Refusal::LeaseNotFound,
    Refusal::LeaseExists,
    Refusal::LeaseTtlTooLarge,
    // etcd's message does not include the revision.
    Refusal::Compacted(Revision(0)),
    Refusal::FutureRevision(Revision(0)),
    Refusal::TooDeep,
];

impl Failure {
    pub(crate) fn of(status: &Status) -> Self {
        if BEFORE.contains(&status.message()) || never_sent(status) {
            return Self::Undone;
        }

        match status.code() {
            Code::Unavailable
            | Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Unknown
            | Code::Internal
            | Code::Aborted
            | Code::DataLoss => Self::Unknown,
            _ => Self::Refused,
        }
    }
}

/// Whether the request certainly never left this process.
fn never_sent(status: &Status) -> bool {
    causes(status).any(|error| {
        error.is::<ConnectError>()
            || error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled)
    })
}

/// Converts etcd's rejection to a store error.
pub(crate) fn refusal(status: &Status) -> StoreError {
    let text = status.message();
    if text == "etcdserver: mvcc: database space exceeded" {
        return StoreError::NoSpace;
    }

    let text = text.trim_start_matches("etcdserver: ").trim_start_matches("mvcc: ");
    let matching = REFUSALS.into_iter().find(|refusal| refusal.to_string().starts_with(text));
    if !text.is_empty()
        && let Some(refusal) = matching
    {
        return StoreError::Refused(refusal);
    }

    match status.code() {
        Code::PermissionDenied => StoreError::EtcdPermissionDenied(Arc::from(text)),
        _ => StoreError::Etcd(Arc::from(text)),
    }
}

/// Formats an error with its chain of causes.
pub(crate) fn chain(error: &(dyn Error + 'static)) -> String {
    let mut text = String::new();
    for error in causes(error) {
        let more = match error.downcast_ref::<Status>() {
            Some(status) => status.message().to_owned(),
            None => error.to_string(),
        };
        if !text.contains(&more) {
            text.push_str(if text.is_empty() { "" } else { ": " });
            text.push_str(&more);
        }
    }
    text
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error: &&'a (dyn Error + 'static)| (*error).source())
}
