//! Parsed MutatingWebhookConfigurations and ValidatingWebhookConfigurations, for request matching.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{Feature, Kind};
use knarr_json_core::Value;
use serde::Deserialize;

use crate::attributes::Attributes;
use crate::dynamic_admission::match_conditions::MatchConditions;
use crate::dynamic_admission::matching::{FailurePolicy, MatchResources};
use crate::dynamic_admission::policy::ReinvocationPolicy;
use crate::webhook::WebhookClientConfig;

/// All mutating or all validating webhooks, by configuration name, which is their call order.
#[derive(Clone, Default)]
pub struct Webhooks(BTreeMap<String, Vec<Arc<Webhook>>>);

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

    /// All webhooks, in call order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Webhook>> {
        self.0.values().flatten()
    }
}

/// admissionregistration/v1 MutatingWebhook and ValidatingWebhook.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Webhook {
    /// Identifies the webhook in messages.
    pub name: String,
    /// Its address and CA bundle.
    pub client_config: WebhookClientConfig,
    /// Its rules and selectors.
    #[serde(flatten)]
    pub matching: MatchResources,
    /// Evaluated after `matching`.
    #[serde(default)]
    pub match_conditions: MatchConditions,
    /// Applies to failed calls and match conditions.
    #[serde(default)]
    pub failure_policy: FailurePolicy,
    /// Dry runs need `None` or `NoneOnDryRun`.
    pub side_effects: String,
    /// The timeout of a call.
    #[serde(default = "default_timeout")]
    pub timeout_seconds: u64,
    /// The preferred one first.
    pub admission_review_versions: Vec<String>,
    /// Only for mutating webhooks.
    #[serde(default)]
    pub reinvocation_policy: ReinvocationPolicy,
}

fn default_timeout() -> u64 {
    10
}

/// Whether no webhook is called for a request.
pub fn is_exempt(attributes: &Attributes<'_>) -> bool {
    let skips_reviews = attributes.features.has(Feature::ExcludeAdmissionWebhookVirtualResources);
    is_admission_configuration(attributes.kind) || skips_reviews && is_review(attributes.kind)
}

/// Whether a kind is a token or access review. A refusal of those would break other components'
/// authentication and authorization.
pub(crate) fn is_review(kind: &Kind) -> bool {
    !kind.custom && matches!(kind.group.as_str(), "authentication.k8s.io" | "authorization.k8s.io")
}

/// Whether a kind configures webhooks or policies, which must not block their own removal.
pub(crate) fn is_admission_configuration(kind: &Kind) -> bool {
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
