//! Parsed MutatingWebhookConfigurations and ValidatingWebhookConfigurations, for request matching.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::Kind;
use serde::Deserialize;
use serde_json::Value;

use crate::admission::Operation;
use crate::admission::match_conditions::MatchConditions;
use crate::admission::matching::{FailurePolicy, MatchResources};
use crate::admission::reinvocation::ReinvocationPolicy;
use crate::webhook::WebhookClientConfig;

/// All mutating or all validating webhooks, by configuration name, which is their call order.
#[derive(Clone, Default)]
pub(crate) struct Webhooks(BTreeMap<String, Vec<Arc<Webhook>>>);

impl Webhooks {
    /// Adds, replaces or removes (`None`) a configuration.
    pub(crate) fn put(&mut self, name: String, configuration: Option<Value>) {
        let webhooks = configuration.iter().flat_map(|c| c["webhooks"].as_array()).flatten();
        let webhooks = webhooks.filter_map(|webhook| Webhook::deserialize(webhook).ok());
        let webhooks: Vec<Arc<Webhook>> = webhooks.map(Arc::new).collect();
        match webhooks.is_empty() {
            true => drop(self.0.remove(&name)),
            false => drop(self.0.insert(name, webhooks)),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Webhook>> {
        self.0.values().flatten()
    }
}

/// admissionregistration/v1 MutatingWebhook and ValidatingWebhook.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Webhook {
    pub(crate) name: String,
    pub(crate) client_config: WebhookClientConfig,
    #[serde(flatten)]
    pub(crate) matching: MatchResources,
    #[serde(default)]
    pub(crate) match_conditions: MatchConditions,
    #[serde(default)]
    pub(crate) failure_policy: FailurePolicy,
    pub(crate) side_effects: String,
    #[serde(default = "ten")]
    pub(crate) timeout_seconds: u64,
    pub(crate) admission_review_versions: Vec<String>,
    #[serde(default)]
    pub(in crate::admission) reinvocation_policy: ReinvocationPolicy,
}

fn ten() -> u64 {
    10
}

impl Operation {
    /// The name in rules and AdmissionReviews.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// Whether a resource is exempt from webhooks. Otherwise a webhook could block its own removal.
pub(crate) fn is_exempt(kind: &Kind) -> bool {
    const EXEMPT: [&str; 6] = [
        "ValidatingWebhookConfiguration",
        "MutatingWebhookConfiguration",
        "ValidatingAdmissionPolicy",
        "ValidatingAdmissionPolicyBinding",
        "MutatingAdmissionPolicy",
        "MutatingAdmissionPolicyBinding",
    ];
    kind.group == "admissionregistration.k8s.io" && EXEMPT.contains(&kind.kind.as_str())
}
