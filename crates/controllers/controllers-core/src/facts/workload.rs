//! The common fields of ReplicaSets, ReplicationControllers and Deployments.

use alloc::string::String;

use knarr_api_core::LabelSelector;
use knarr_json_core::Value;
use knarr_reconcile_core::{CachedObject, or_default};
use serde::Deserialize;

use super::Selects;

/// The fields of a workload that match it to its objects.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Object")]
pub(crate) struct Workload {
    pub(crate) selector: Option<LabelSelector>,
    /// Whether it is a Deployment with the Recreate strategy.
    pub(crate) recreates: bool,
}

impl Workload {
    pub(crate) fn of(workload: &CachedObject) -> &Self {
        workload.facts()
    }
}

impl Selects for Workload {
    fn selector(&self) -> Option<&LabelSelector> {
        self.selector.as_ref()
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    kind: String,
    #[serde(deserialize_with = "or_default")]
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    selector: Value,
    #[serde(deserialize_with = "or_default")]
    strategy: Strategy,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Strategy {
    #[serde(rename = "type")]
    kind: Option<String>,
}

impl From<Object> for Workload {
    fn from(Object { kind, spec }: Object) -> Self {
        Self {
            selector: match &*kind {
                "ReplicationController" => Some(LabelSelector::from_map(&spec.selector)),
                _ => LabelSelector::from_object(&spec.selector),
            },
            recreates: spec.strategy.kind.as_deref() == Some("Recreate"),
        }
    }
}
