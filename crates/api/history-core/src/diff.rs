//! The versions of an object, and of what was deleted with it, at a past revision and now.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::encoded;
use knarr_json_core::Value;
use serde::{Deserialize, Serialize};

use crate::{DIFF_PATH, ObjectRef, Scope};

/// The response of [`DIFF_PATH`]. It has whole objects, including the values of Secrets.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Diff {
    /// The past revision.
    pub since: u64,
    /// The current revision.
    pub revision: u64,
    /// The named object; `None` if it exists at neither revision.
    pub target: Option<ObjectVersions>,
    /// The changed objects of a Namespace. If the target's deletion has begun, also all that is or
    /// will be deleted with it: contents, custom resources, dependents. None is
    /// [generated](crate::is_generated).
    pub related: Vec<ObjectVersions>,
    /// For each resource that is missing from `related`, the reason.
    pub withheld: BTreeSet<String>,
}

/// The versions of one name. One that does not exist is null.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ObjectVersions {
    /// In the API version in which `then` was stored.
    pub object: ObjectRef,
    /// At the past revision.
    pub then: Value,
    /// One revision later. Only the target has it.
    pub next: Value,
    /// At the current revision.
    pub now: Value,
    /// The status that the object of `then` had when it was removed.
    pub last_status: Value,
    /// The owners of `then` whose kinds are served, by UID.
    pub owners: BTreeMap<String, ObjectRef>,
}

impl Diff {
    /// The path and query for one object and a moment.
    pub fn path(scope: &Scope, since: &str) -> String {
        format!("{DIFF_PATH}?{}&since={}", scope.query(), encoded(since))
    }
}
